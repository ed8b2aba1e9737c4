"""`find` searches for faults that make a scenario fail in the simulation; `replay` runs such a case again."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import sys
import time
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from operator import attrgetter
from typing import Any, Final

from tallystick._inspection.stacks import last_line_outside
from tallystick.testing.fault import Fault
from tallystick.testing.fault_runner import TRIAL, Trial, as_python
from tallystick.testing.nemesis import in_order
from tallystick.testing.shrink import shrink
from tallystick.testing.sim_cluster import SimCluster

type Scenario[T] = Callable[[SimCluster], Awaitable[T]]

WITHIN_S: Final = 600.0
"""Default limit of one run, in virtual seconds."""
SHRINK_RUNS: Final = 100
"""Default number of runs that shrinking may take."""
SHRINK_S: Final = 300.0
"""Default time after which shrinking begins no further run, in real seconds."""
PROGRESS_S: Final = 10.0
"""Time between two lines about the progress of shrinking."""

_LIBRARIES: Final = ("tallystick", "tallystick_node", "asyncio", "contextlib", "_pytest")
_MESSAGE_CHARS: Final = 500


class FailureFound(AssertionError):
    """`find` found a failure. The message has a regression test; `__cause__` is the scenario's error.

    Attributes:
        seed: seed of the cluster.
        faults: the fewest faults found that cause it, for `replay`.
    """

    def __init__(self, message: str, seed: int = 0, faults: Sequence[Fault] = ()) -> None:
        super().__init__(message)
        self.seed = seed
        self.faults = list(faults)


def replay[T](
    scenario: Scenario[T],
    faults: Iterable[Fault],
    *,
    seed: int = 0,
    cluster: Callable[..., SimCluster] = SimCluster,
    within_s: float = WITHIN_S,
) -> T:
    """Run a scenario with these faults in place of those of its `faults` block, and return its result.

    Example:
        replay(scenario, [Fault("kill", "leader", at_s=0.5, for_s=2.0)], seed=7)

    Args:
        seed: seed of the cluster.
        cluster: as in `find`.
        within_s: as in `find`.

    Raises:
        ValueError: the scenario has no `faults` block, or several. Its own errors pass through.
    """
    trial = Trial(list(faults))
    result: T = _Runs(scenario, seed, cluster, within_s).run(trial)
    _check_blocks(trial, least=1)
    return result


def find(
    scenario: Scenario[object],
    seeds: int | Iterable[int] = 20,
    *,
    cluster: Callable[..., SimCluster] = SimCluster,
    within_s: float = WITHIN_S,
    shrink_runs: int = SHRINK_RUNS,
    shrink_s: float = SHRINK_S,
) -> None:
    """Run a scenario on a new simulated cluster for each seed, and shrink the faults of the first one that fails.

    Shrinking removes faults, and moves later ones forward, as long as the same type of error comes from the same line
    of the scenario's code. Logging is off until the last run, which repeats the failure.

    Example:
        async def scenario(cluster):
            async with cluster.connect(timeout_s=2) as client, faults(cluster):
                await book_trip(client)
            async with cluster.connect() as client:
                assert (await client.agent("trip").read()).state["booked"] == ["flight", "hotel"]

        find(scenario, range(50))

    Args:
        scenario: has one `async with faults(cluster)` block, and keeps no state between runs.
        seeds: the seeds, or their number.
        cluster: called with `seed=` for each run, such as `functools.partial(SimCluster, nodes=5)`.
        within_s: a run that takes more virtual time fails with `TimeoutError`.
        shrink_runs: maximum number of runs for shrinking; three more confirm the failure.
        shrink_s: real time after which shrinking ends with the fewest faults found so far. Every 10 s it prints its
            progress to standard error.

    Raises:
        FailureFound: a seed failed.
        ValueError: nothing was tested: no seed, no `faults` block or several, or no fault began in any run.
    """
    has_faults = False
    for seed in range(seeds) if isinstance(seeds, int) else seeds:
        runs, trial = _Runs(scenario, seed, cluster, within_s), Trial(None)
        with _no_logging():
            error = runs.error(trial)
        _check_blocks(trial, least=1 if error is None else 0)
        if error is not None:
            found, cause = _shrunk(runs, trial, error, _Shrinking(seed, shrink_runs, shrink_s))
            raise found from cause
        has_faults = has_faults or bool(trial.blocks[0].begun)
    if not has_faults:
        raise ValueError(
            "no fault began in any run: give more seeds, let the block take longer, for example by"
            " `await cluster.sleep(0.5)` in place of a model's call, or lower faults(cluster, every_s=...)"
        )


@dataclass(frozen=True, slots=True)
class _Runs:
    """Runs of one scenario with one seed."""

    scenario: Scenario[Any]
    seed: int
    cluster: Callable[..., SimCluster]
    within_s: float

    def run(self, trial: Trial) -> Any:
        token = TRIAL.set(trial)
        try:
            with self.cluster(seed=self.seed) as cluster:
                return cluster.run(self.scenario, within_s=self.within_s)
        finally:
            TRIAL.reset(token)

    def error(self, trial: Trial) -> BaseException | None:
        try:
            self.run(trial)
        except BaseException as error:
            if not is_failure(error):
                raise
            return error
        return None

    def fails(self, plan: Sequence[Fault], kind: object) -> bool:
        with _no_logging():
            error = self.error(Trial(plan))
        return error is not None and kind_of(error) == kind


class _Shrinking:
    """The limits of shrinking, and its progress. That is printed, since logging is off meanwhile."""

    def __init__(self, seed: int, max_runs: int, limit_s: float) -> None:
        self._seed, self._max_runs, self._limit_s = seed, max_runs, limit_s
        self._runs = 0
        self._began_s = self._said_s = time.monotonic()

    def is_over(self) -> bool:
        return self._runs >= self._max_runs or time.monotonic() - self._began_s >= self._limit_s

    def saw_run(self, fewest: int) -> None:
        self._runs += 1
        now_s = time.monotonic()
        if now_s - self._said_s >= PROGRESS_S:
            self._said_s = now_s
            sys.stderr.write(
                f"shrinking seed {self._seed}: it fails with {fewest} faults, after {self._runs} of {self._max_runs}"
                f" runs and {now_s - self._began_s:.0f} of {self._limit_s:g} s\n"
            )


def is_failure(error: BaseException) -> bool:
    """Whether an error fails a scenario, rather than ending the test, as an interrupt or a skip does."""
    if type(error).__name__ == "Failed":  # of `pytest.fail` and `pytest.raises`, but also of pytest-timeout
        return not str(error).startswith("Timeout")
    return isinstance(error, Exception | asyncio.CancelledError)


def kind_of(error: BaseException) -> tuple[str, str]:
    """Return the type of an error, and the last line outside of libraries that it passed."""
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    return type(error).__name__, last_line_outside(error, _LIBRARIES)


def _shrunk(runs: _Runs, trial: Trial, error: BaseException, limits: _Shrinking) -> tuple[FailureFound, BaseException]:
    """Return the report of a failed trial, and the error of its shortest version."""
    kind = kind_of(error)
    plan, begun = (
        (sorted(trial.blocks[0].plan, key=attrgetter("at_s")), trial.blocks[0].begun) if trial.blocks else ([], [])
    )
    # A fault that was skipped, or came too late, can still have shifted the run.
    first = next((each for each in (begun, plan) if runs.fails(each, kind)), None)
    if first is not None:
        fewest = _fewest(first, lambda fewer: runs.fails(fewer, kind), limits)
        last = runs.error(Trial(fewest))
        if last is not None and kind_of(last) == kind:
            count = f"{len(fewest)} of its {len(first)} faults" if fewest else "no fault at all"
            message = f"seed {runs.seed} fails with {count}: {_summary(last)}\n{_regression_test(runs, fewest)}"
            return FailureFound(message, runs.seed, fewest), last
    message = (
        f"seed {runs.seed} failed, but not again with the same faults: {_summary(error)}\nThe scenario doesn't repeat"
        f" itself: check_repeatable(scenario, {runs.seed}) says where. Its faults were {as_python(begun)}"
    )
    return FailureFound(message, runs.seed, begun), error


def _fewest(plan: Sequence[Fault], fails: Callable[[Sequence[Fault]], bool], limits: _Shrinking) -> list[Fault]:
    """Remove faults. Early ones may only delay the agent until a later one hits it, so try that one in their place."""
    fewest = len(plan)

    def counted(fewer: Sequence[Fault]) -> bool:
        nonlocal fewest
        has_failed = fails(fewer)
        fewest = len(fewer) if has_failed else fewest
        limits.saw_run(fewest)
        return has_failed

    while True:
        plan = shrink(plan, counted, max_runs=sys.maxsize, is_over=limits.is_over)
        moved = (
            in_order(plan[first:], earlier_s=plan[first].at_s - fault.at_s)
            for first in range(len(plan) - 1, 0, -1)
            for fault in plan[:first]
            if not limits.is_over() and fault.at_s < plan[first].at_s
        )
        shorter = next(filter(counted, moved), None)
        if shorter is None:
            return plan
        plan = shorter


def _summary(error: BaseException) -> str:
    name, line = kind_of(error)
    return f"{name}{line and f' at {line}'}: {str(error)[:_MESSAGE_CHARS]}"


def _regression_test(runs: _Runs, plan: Sequence[Fault]) -> str:
    name = getattr(runs.scenario, "__name__", "")
    arguments = [name if name.isidentifier() else "scenario", "found", f"seed={runs.seed}"]
    if runs.cluster is not SimCluster:
        arguments.append("cluster=cluster")
    if runs.within_s != WITHIN_S:
        arguments.append(f"within_s={runs.within_s}")
    return (
        "As a regression test:\n\nfrom tallystick.testing import Fault, replay\n\n"
        f"found = {as_python(plan)}\nreplay({', '.join(arguments)})\n"
    )


def _check_blocks(trial: Trial, *, least: int) -> None:
    if not least <= len(trial.blocks) <= 1:
        raise ValueError(
            f"the scenario entered {len(trial.blocks)} blocks of faults: put the agent's work into one"
            " `async with faults(cluster):`, and the checks after it"
        )


@contextlib.contextmanager
def _no_logging() -> Iterator[None]:
    """Nodes log many errors under faults, which would hide those of the one run that matters."""
    before = logging.root.manager.disable
    logging.disable(logging.CRITICAL)
    try:
        yield
    finally:
        logging.disable(before)
