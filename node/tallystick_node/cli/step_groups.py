"""Group the steps of an agent by run, for `tallystick agent steps`."""

from __future__ import annotations

from collections.abc import Sequence

from tallystick import Step
from tallystick._model.step_names import RunStep, run_step_of
from tallystick.runs.identity import ONCE

_DIGEST_CHARS = 8


def by_run(steps: Sequence[Step]) -> list[tuple[str, list[Step]]]:
    """Return the title and the steps of each run, in the order in which the runs began.

    Steps outside runs that follow each other form a group whose title is "".

    Args:
        steps: in the order in which they began.
    """
    groups: dict[str | int, list[Step]] = {}
    key: str | int = 0
    for step, run in zip(steps, _runs(steps), strict=True):
        if run is not None:
            key = f"run {run.identity[:_DIGEST_CHARS]}, number {run.number}"
        elif isinstance(key, str):
            key = len(groups)
        groups.setdefault(key, []).append(step)
    return [(key if isinstance(key, str) else "", members) for key, members in groups.items()]


def _runs(steps: Sequence[Step]) -> list[RunStep | None]:
    """Return the run of each step.

    The name of a step that happens once names no run. It belongs to that of the next step under the same lease, or, if
    there is none, to that of the step before it, unless this ended its run.
    """
    runs = [run_step_of(step.name) for step in steps]
    places = range(len(steps))
    for order, looks_back in ((reversed(places), False), (places, True)):
        nearest: dict[int, RunStep | None] = {}
        for at in order:
            step, run = steps[at], runs[at]
            if run is not None:
                nearest[step.epoch] = None if looks_back and step.name.endswith(".ended") else run
            elif step.name.startswith(ONCE):
                runs[at] = nearest.get(step.epoch)
    return runs
