"""Warn of what the loser of a race leaves undone: an answer that it hasn't acted on, or the cleanup inside a step."""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING, Final

from tallystick._model.digests import digest_of
from tallystick.runs.identity import ASK
from tallystick.runs.notes import BEGUN, Notes

if TYPE_CHECKING:
    from tallystick.runs.replay import Call, Replay

logger = logging.getLogger(__name__)


class LooseEnds:
    """Follows the calls of one contestant.

    Attributes:
        interrupted: by name, the steps within which an earlier execution ended, until they make a new call or end.
    """

    def __init__(self, replay: Replay) -> None:
        self.interrupted: Final[dict[str, Call]] = {}
        self._replay = replay
        self._answer: Call | None = None

    def call_resumes(self, call: Call) -> None:
        """Record a call that an earlier execution has begun and left without an outcome."""
        if self._replay.was_interrupted(call):
            self.interrupted[call.name] = call
        if not _asks(call):
            self._answer = None

    def call_proceeds(self, call: Call, *, is_late: bool) -> None:
        """Count a call as acting on the last answer. With `is_late`, a wait of a rival is already over."""
        # Code that collects answers goes on to its next question.
        if self._answer and (self._answer.has_outcome or not is_late or call.does_work or call.label == ASK):
            self._answer = None

    def call_ends(self, call: Call, error: BaseException | None) -> None:
        """Record that the code gets the outcome of a call."""
        self.interrupted.pop(call.name, None)
        if error is None and _asks(call):
            self._answer = call

    def warn(self) -> None:
        """Give the run its warnings. Call this when the contestant has lost, and before it is cancelled."""
        if self._answer:
            warn_of_unused_answer(self._replay.notes, self._answer.name)
        for call in self.interrupted.values():
            if not call.attempts or self._has_open_question(call):
                warn_of_skipped_cleanup(call, "a loser of agent.first")

    def _has_open_question(self, call: Call) -> bool:
        noted = (each.value for each in self._replay.notes.of_kind(BEGUN) if "asked_by" in each.value)
        return any(
            digest_of(call.name) in each["steps"] and not self._replay.has_result(each["asked_by"]) for each in noted
        )


def _asks(call: Call) -> bool:
    return call.label == ASK or bool(call.step and call.step.step.only_asks)


def warn_of_unused_answer(notes: Notes, name: str) -> None:
    """Warn that a loser has done nothing with the answer to the call with this name."""
    warning = (
        "a loser of agent.first was cancelled before it could act on an answer, so what a person has approved may "
        "not have happened. Check the run's answers, and ask again if the work is still needed"
    )
    logger.warning("%s", warning)
    notes.add_warning(digest_of(["unused", name]), warning)


def warn_of_skipped_cleanup(call: Call, cancelled: str) -> None:
    """Warn of an interrupted call. Making it again would repeat the effects of its own code after the cancel."""
    warning = (
        f"{cancelled} was cancelled while no worker was executing its call of {call.label}, so cleanup "
        "inside that call may not have run. Check what it has left, and move its cleanup into the workflow"
    )
    logger.warning("%s", warning)
    call.caller.scope.run.replay.notes.add_warning(call.key, warning)
