"""The results of the scenarios."""

from __future__ import annotations

import enum
from dataclasses import dataclass


class Outcome(enum.StrEnum):
    """How a scenario ended."""

    PASSED = "passed"
    FAILED = "failed"
    NOT_APPLICABLE = "not applicable"


@dataclass(frozen=True, slots=True)
class Result:
    """The result of one scenario.

    Attributes:
        scenario: its name, one of `SCENARIOS`.
        title: the same in words.
        detail: a sentence: the behaviour that was seen, or why the scenario does not apply.
    """

    scenario: str
    title: str
    outcome: Outcome
    detail: str

    def __str__(self) -> str:
        return f"{self.title}: {self.outcome}: {self.detail}"


@dataclass(frozen=True, slots=True)
class Report:
    """The results of `check_saver`. Its text has a line for each; `report["two_writers"]` returns one."""

    results: tuple[Result, ...]

    def __str__(self) -> str:
        return "\n".join(map(str, self.results))

    def __getitem__(self, scenario: str) -> Result:
        return {result.scenario: result for result in self.results}[scenario]

    @property
    def failed(self) -> tuple[Result, ...]:
        """The scenarios that failed."""
        return tuple(result for result in self.results if result.outcome is Outcome.FAILED)

    def raise_if_failed(self) -> None:
        """Raise `AssertionError` with a line for each scenario that failed."""
        if self.failed:
            raise AssertionError("\n".join(map(str, self.failed)))


class Failed(Exception):
    """Ends a scenario; the message is the behaviour that was seen."""


class NotApplicable(Exception):
    """Ends a scenario; the message is the reason."""
