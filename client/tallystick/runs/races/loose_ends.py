"""Warn of what the loser of a race leaves undone: an answer that it hasn't acted on, or a cleanup."""

from __future__ import annotations

import asyncio
import logging
from typing import TYPE_CHECKING, Final

from tallystick._model.digests import digest_of
from tallystick._warnings import WarningCode, warn
from tallystick.runs.call_identity.identity import ASK, IN_LOOP
from tallystick.runs.dry_runs import is_dry_run
from tallystick.runs.notes import BEGUN, CANCELLED, DIVERGED, Notes

if TYPE_CHECKING:
    from tallystick.runs.call import Call
    from tallystick.runs.replay import Replay

_LOSER: Final = "a loser of agent.first"
_GRAPH_STEPS: Final = ("graph.begin", "graph.run", "graph.interrupt")

logger = logging.getLogger(__name__)
logger.addFilter(lambda _record: not is_dry_run())


class LooseEnds:
    """Follows the calls of one contestant.

    Attributes:
        interrupted: by name, the steps within which an earlier execution ended, until they make a new call or end.
    """

    def __init__(self, replay: Replay) -> None:
        self.interrupted: Final[dict[str, Call]] = {}
        self._replay = replay
        self._answer: Call | None = None
        self._open: dict[Call, bool] = {}
        """The calls in progress, also those inside steps, each with whether it began after the cancel."""
        self._ended: set[str] = set()
        self._has_had_effect = False
        self._cut_cleanup: Call | None = None

    def call_begins(self, call: Call, *, is_cleanup: bool) -> None:
        """Record a call as in progress. Unlike the next two methods, this one also gets the calls inside steps."""
        self._open[call] = is_cleanup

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
        """Record that the code gets the outcome of a call, perhaps inside a step."""
        notes, is_cancel = self._replay.notes, isinstance(error, asyncio.CancelledError)
        if self._open.pop(call, False) and is_cancel:
            self._cut_cleanup = call
        self.interrupted.pop(call.name, None)
        self._ended.add(digest_of(call.name))
        self._has_had_effect |= error is None and self._is_effect(call)
        if error is None and _asks(call) and self._is_own(call):
            self._answer = call
        if (is_cancel or isinstance(error, Exception | None)) and (note := notes.get(CANCELLED, _unwinding(call))):
            if is_cancel and not (call.began or call.has_outcome):
                warn_of_skipped_cleanup(call, _LOSER)
            notes.withdraw([note])

    def warn(self) -> None:
        """Give the run its warnings. Call this when the contestant has lost, and before it is cancelled."""
        if self._answer:
            warn_of_unused_answer(self._replay.notes, self._answer.name)
        for call in self.interrupted.values():
            if not call.attempts or self._has_open_question(call):
                warn_of_skipped_cleanup(call, _LOSER)
        for call in self._open:
            if self._is_behind(call):
                warn_of_skipped_cleanup(call, _LOSER)
            elif self._is_effect(call) and (call.has_returned or (call.has_outcome and not call.failure)):
                _warn_of_cut(call, f"after {_shown(call)} had had its effect, but before the code got the result")
            elif self._has_had_effect and _is_about_to_work(call):
                _warn_of_cut(call, f"after an effect, just before its call of {_shown(call)} could begin")

    def note_running_steps(self) -> None:
        """Give each running step a note until it has ended, since a replay doesn't enter it to finish its cleanup.

        Most steps end before the next write, so their notes are never stored.
        """
        notes = self._replay.notes
        for call in filter(self._is_own, self._open):
            if call.began and call.may_clean_up and not notes.get(CANCELLED, _unwinding(call)):
                notes.add(CANCELLED, _unwinding(call), {})

    def warn_of_second_cancel(self) -> None:
        """Warn if the cancel of the whole race has ended a call of this loser's cleanup."""
        if call := self._cut_cleanup:
            _warn_of_cut(call, f"again, together with its whole race, during its call of {_shown(call)}")

    def _is_own(self, call: Call) -> bool:
        return any(each.loose_ends is self for each in call.contestants)

    def _is_effect(self, call: Call) -> bool:
        step = call.step.step if call.step else None
        is_keyed = step is not None and not step.is_tool and (step.takes_key or self._replay.reads_key(call.label))
        return is_keyed or call.once_per is not None

    def _is_behind(self, call: Call) -> bool:
        """Return whether a step that is executed again has yet to get past a call that it had made before."""
        if not (call.attempts and not call.has_returned and self._replay.was_interrupted(call)):
            return False
        own_id, running = digest_of(call.name), {each.name for each in self._open if each.began}
        inner = (each for each in self._replay.stored.by_name.values() if each.step and own_id in each.origin.outer_ids)
        return any(
            each.name not in running and self._ended.isdisjoint([each.id, *each.origin.outer_ids]) for each in inner
        )

    def _has_open_question(self, call: Call) -> bool:
        noted = (each.value for each in self._replay.notes.of_kind(BEGUN) if "asked_by" in each.value)
        return any(
            digest_of(call.name) in each["steps"] and not self._replay.has_result(each["asked_by"]) for each in noted
        )


def _asks(call: Call) -> bool:
    return call.label == ASK or bool(call.step and call.step.step.only_asks)


def _is_about_to_work(call: Call) -> bool:
    """An adapter's calls are no cleanup, and a deadline that ends a wait for a permit is nothing unusual."""
    if call.has_outcome or not call.does_work or (call.step and call.step.step.identified_by == IN_LOOP):
        return False
    return not call.began or (bool(call.step or call.once_per) and not (call.attempts or call.is_limited))


def _is_of_graph(call: Call) -> bool:
    return call.label in _GRAPH_STEPS and bool(call.step and call.step.step.identified_by == IN_LOOP)


def _shown(call: Call) -> str:
    """Return the name by which the user knows a call."""
    return "run_graph" if _is_of_graph(call) else call.label


def _unwinding(call: Call) -> str:
    return digest_of(["unwinding", call.key])


def _warn_of_cut(call: Call, when: str) -> None:
    _warn(
        call,
        f"{_LOSER} was cancelled {when}. If it has a cleanup, that may not have run. Check what it has left, and put "
        "a cleanup that must happen around the race",
    )


def _warn(call: Call, warning: str) -> None:
    notes, key = call.caller.scope.run.replay.notes, call.key or call.digest
    if notes.get(DIVERGED, key) is None:
        warn(logger, warning, code=WarningCode.CLEANUP_SKIPPED)
        notes.add_warning(key, warning, code=WarningCode.CLEANUP_SKIPPED)


def warn_of_unused_answer(notes: Notes, name: str) -> None:
    """Warn that a loser has done nothing with the answer to the call with this name."""
    warning = (
        "a loser of agent.first was cancelled before it could act on an answer, so what a person has approved may "
        "not have happened. Check the run's answers, and ask again if the work is still needed"
    )
    warn(logger, warning, code=WarningCode.ANSWER_UNUSED)
    notes.add_warning(digest_of(["unused", name]), warning, code=WarningCode.ANSWER_UNUSED)


def warn_of_skipped_cleanup(call: Call, cancelled: str) -> None:
    """Warn of an interrupted call. Making it again would repeat the effects of its own code after the cancel."""
    where = "the graph's nodes and tools" if _is_of_graph(call) else "that call"
    warning = (
        f"{cancelled} was cancelled while no worker was executing its call of {_shown(call)}, so cleanup "
        f"inside {where} may not have run. Check what it has left, unless the workflow's own cleanup has made that "
        "call again. Cleanup is safest in the workflow itself"
    )
    _warn(call, warning)
