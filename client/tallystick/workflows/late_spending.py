"""Bounds what a run spends after its budget has run out, since a cleanup still runs and code can ignore its cancel."""

from __future__ import annotations

import threading
from collections.abc import Mapping
from typing import Final

from msgspec import Struct, field

from tallystick._util.caller_thread import running_loop
from tallystick.errors import QuotaExceeded, Reason
from tallystick.runs.call_identity.identity import function_in
from tallystick.runs.scope import Scope
from tallystick.v1.workflow_pb2 import RunInfo
from tallystick.workflows.delays import Delays
from tallystick.workflows.step_output import StepOutput

_REPORTS: Final = 10
"""How often a step may still report usage."""


class _Attempt(Struct):
    """One attempt at a step or at a part of a graph. The code outside steps counts as one, with an empty label.

    Attributes:
        is_uncounted: it began after the budget ran out, and hasn't reported anything yet.
        figures: the budgeted figures of its last report. Tokens and their price may come separately, so the next
            report begins only when one of these is repeated.
    """

    label: str
    is_uncounted: bool = False
    figures: set[str] = field(default_factory=set)


class LateSpending:
    """Counts the late reports of one execution by the labels of their steps. Any thread may call its methods."""

    def __init__(self, stored: RunInfo, output: StepOutput, delays: Delays) -> None:
        self._stored, self._output, self._delays = stored, output, delays
        self._attempts: dict[str, _Attempt] = {}
        self._counts: dict[str, int] = {}
        self._lock = threading.Lock()

    def admit(self, scope: Scope, label: str) -> None:
        """Let an attempt begin, or raise `QuotaExceeded` if its step has no reports left."""
        self._output.check_countable(scope)
        if self._output.is_over_budget:
            if self._count(label) >= _REPORTS:
                raise self._refusal(label)
            self._attempts[scope.inside] = _Attempt(label, is_uncounted=True)

    def report(self, scope: Scope, figures: Mapping[str, float]) -> None:
        """Count a report, and raise `QuotaExceeded` in an attempt that keeps reporting when none are left."""
        if not self._output.is_over_budget:
            return
        paid = {name for name in self._stored.budgeted if figures.get(name)}
        with self._lock:
            attempt = self._attempts.setdefault(scope.inside, _Attempt(function_in(scope.inside) or scope.inside))
            # Outside steps, `admit` isn't called, so the first report of an execution must count as well.
            is_repeated = bool(paid & attempt.figures if scope.inside or attempt.figures else paid)
            attempt.figures = paid if is_repeated else paid | attempt.figures
            if not (is_repeated or attempt.is_uncounted):
                return
            attempt.is_uncounted = False
            count = self._counts[attempt.label] = self._count(attempt.label) + 1
        if running_loop() is scope.run.loop:
            self._note(attempt.label)
        else:
            scope.run.loop.call_soon_threadsafe(self._note, attempt.label)
        if is_repeated and count > _REPORTS:
            raise self._refusal(attempt.label)

    def _count(self, label: str) -> int:
        return self._counts.get(label) or self._delays.late_spendings(label)

    def _note(self, label: str) -> None:
        self._delays.note_late_spendings(label, self._counts[label])

    def _refusal(self, label: str) -> QuotaExceeded:
        reporter = f"step {label}" if label else "code outside steps"
        return QuotaExceeded(
            f"{reporter} has reported usage {self._count(label)} times since the budget of run "
            f"{self._stored.id!r} ran out. If your code catches the cancel, raise it again. A cancel can't interrupt "
            "blocking code, so make each paid call of a blocking loop a step of its own",
            reason=Reason.RUN_QUOTA,
            metadata={"limit": str(_REPORTS), "field": "budget"},
        )
