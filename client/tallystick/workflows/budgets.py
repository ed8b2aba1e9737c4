"""Checks a budget before it is sent to the nodes, which enforce it, and says what it can't count."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from typing import TYPE_CHECKING, Final

from tallystick._model.json import dumps
from tallystick.errors import Invalid, Reason

if TYPE_CHECKING:
    from tallystick.v1 import workflow_pb2

_LARGEST: Final = 2**53


def budget_text(budget: Mapping[str, float] | None) -> bytes:
    """Return a budget as JSON text, which is empty for None. Raises `Invalid` for anything else."""
    if budget is None:
        return b""
    if not isinstance(budget, Mapping) or not all(
        isinstance(name, str) and _is_amount(budget[name]) for name in budget
    ):
        text = 'a budget has a finite number above 0 for each figure of tallystick.usage, as in {"dollars": 5}'
        raise Invalid(text, metadata={"field": "budget"})
    return dumps(dict(budget))


def budget_warnings(run: workflow_pb2.RunInfo) -> list[str]:
    """Return a warning for each figure of a budget that could not have stopped its run."""
    return [
        f"run {run.id} of agent {run.agent} has a budget for {name!r}, but ended without reporting that figure. "
        "If the run has spent anything, pass the figure to tallystick.usage, or correct its name"
        for name in run.unreported
    ]


def uncounted(step: str, reported: Collection[str], budgeted: Iterable[str]) -> Invalid | None:
    """Return the refusal of a step whose model calls a budget of dollars or tokens has missed, or None."""
    missing = [name for name in budgeted if (name == "dollars" or name.endswith("tokens")) and name not in reported]
    if not (missing and any(name.endswith("tokens") for name in reported)):
        return None
    return Invalid(
        f"step {step} has reported tokens but no {missing[0]!r}, so the budget for that figure can't count it",
        reason=Reason.UNCOUNTED_USAGE,
        metadata={"field": "budget"},
        advice=f"Report it in that step too, as in `tallystick.usage(reply.usage, {missing[0]}=...)`, even if it is 0.",
    )


def _is_amount(amount: object) -> bool:
    return isinstance(amount, int | float) and not isinstance(amount, bool) and 0 < amount <= _LARGEST
