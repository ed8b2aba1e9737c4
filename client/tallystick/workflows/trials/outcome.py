"""`Trial`: how a trial has ended."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any, Literal

from tallystick._model.json import JSON
from tallystick.workflows.run_calls import RunCall
from tallystick.workflows.trials.case import Case
from tallystick.workflows.values import TrialStopped


@dataclass(frozen=True, slots=True)
class Trial:
    """What the present code has done on the history of a run. `tallystick.testing.replay_run` returns it.

    Attributes:
        original_result: the result of the original, with the type that the workflow now returns, or as JSON if it
            doesn't fit that; None unless that run is done.
        error: the error with which the workflow has failed, a `TrialStopped`, or None if it has returned.
        difference: names the first step, tool, question, message or child that only one of the two runs has, or is
            "". Models and the run's own state don't count.
        output: the values that it has emitted. A call that got the original's outcome emits nothing.
        state: the copy of the agent's state at its end; None if retention had removed the original's.
    """

    original_result: Any
    error: Exception | None
    difference: str
    output: list[JSON]
    state: JSON
    _result: Any = field(repr=False)
    _own: Case = field(repr=False)
    _original: Case = field(repr=False)

    @property
    def status(self) -> Literal["done", "failed", "stopped"]:
        """Whether the workflow has returned, has raised an error, or was stopped before a call or a write."""
        return "done" if self.error is None else "stopped" if isinstance(self.error, TrialStopped) else "failed"

    @property
    def result(self) -> Any:
        """What the workflow has returned. If it hasn't returned, reading this raises `error`."""
        if self.error is not None:
            raise self.error
        return self._result

    @property
    def calls(self) -> list[RunCall]:
        """Its calls, as `RunHandle.calls` lists them. Only a model that was really asked has a request."""
        return self._own.run_calls()

    @property
    def usage(self) -> dict[str, float]:
        """The sums of what its live calls have passed to `tallystick.usage`."""
        return self._own.usage


def cases_of(trial: Trial) -> tuple[Case, Case]:
    """Return the original of a trial, and the trial itself as a case."""
    return trial._original, trial._own  # noqa: SLF001
