"""Checks a budget before it is sent to the nodes, which enforce it, and words the warnings about what it misses."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from typing import TYPE_CHECKING, Final

from tallystick._model.json import dumps
from tallystick.errors import Invalid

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


def uncounted_warnings(step: str, reported: Collection[str], budgeted: Iterable[str]) -> list[str]:
    """Return a warning for each budget of dollars or tokens that has missed the model calls of a step."""
    if not any(name.endswith("tokens") for name in reported):
        return []
    return [
        f"step {step} has reported tokens but no {name!r}, so the budget for that figure hasn't counted the step. Pass "
        "that figure to tallystick.usage too, as 0 if there was none"
        for name in budgeted
        if (name == "dollars" or name.endswith("tokens")) and name not in reported
    ]


def _is_amount(amount: object) -> bool:
    return isinstance(amount, int | float) and not isinstance(amount, bool) and 0 < amount <= _LARGEST
