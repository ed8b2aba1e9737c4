"""What a replay must know of the end of a loop: the calls that it overtook or cut off, and the results it rejected."""

from __future__ import annotations

import asyncio
import math
from collections.abc import AsyncIterator, Iterator
from contextlib import ExitStack, asynccontextmanager, contextmanager, suppress
from contextvars import ContextVar
from itertools import chain, islice
from typing import Final
from weakref import WeakKeyDictionary

from tallystick._model.digests import digest_of
from tallystick._model.json import JSON
from tallystick._util.context_variables import setting
from tallystick.runs.call_identity.identity import call_name
from tallystick.runs.notes import BEGUN, WINNER, Note
from tallystick.runs.races.contestants import contestants_in
from tallystick.runs.retries.failures import cancels_of_task, is_own_cancel
from tallystick.runs.scope import Scope
from tallystick.workflows.execution import Execution, execution_of

_LATE_CANCEL_S: Final = 60.0
"""A cancel may come this much later in a replay. After that the call is made, since the code may have changed."""

_CLOSING_S: Final = 5.0
"""How long a framework may take to end its loop after it has cancelled the calls beside a failed one."""

_OVERTAKEN_CALLS: Final = 32
"""A loop notes at most this many of the calls that are still open at its end, the oldest first."""

_cut_calls: Final[WeakKeyDictionary[Scope, list[Note]]] = WeakKeyDictionary()
"""The notes of the calls that the code has cancelled since its last loop began."""
_ENDS_BEFORE_RETRY: Final[ContextVar[tuple[tuple[Note, ExitStack], ...]]] = ContextVar("tallystick_ends", default=())
"""The noted ends of the loops around the code, each with what holds back the calls that it had overtaken."""


def saves_cut_turn(scope: Scope | None) -> bool:
    """Return whether to save a turn that got a `CancelledError` after a tool call.

    A turn that times out inside a step isn't saved, since the next attempt would find it in its own history.
    """
    if scope is None or (execution := execution_of(scope)) is None or execution.suspension.over.done():
        return False
    is_in_workflow = not (scope.inside or scope.run.has_ended or scope.failures.has_ended)
    has_lost = any(each.is_stopped for around in scope.chain for each in contestants_in(around))
    return is_in_workflow or has_lost or execution.cancellation.is_delivered


def is_cut_for_good(scope: Scope) -> bool:
    """Return whether a cancel or a lost race has ended the code. After `asyncio.timeout`, a retry may continue it."""
    races = [each.race for around in scope.chain for each in contestants_in(around) if each.is_stopped]
    has_lost, execution = any(scope.run.replay.notes.get(WINNER, each) for each in races), execution_of(scope)
    return has_lost or bool(execution and execution.cancellation.is_delivered)


@contextmanager
def ending_in_order(scope: Scope, loop_id: JSON) -> Iterator[None]:
    """Let a loop end before the same calls in each replay, although a framework is slower than their stored results."""
    if scope.inside or (execution := execution_of(scope)) is None:
        yield
        return
    note = scope.run.replay.notes.get(BEGUN, digest_of(["overtaken", loop_id]))
    holding = ExitStack()
    retried = [(note, holding)] if note and note.value.get("retries", 0) != execution.retries else []
    try:
        with holding, setting(_ENDS_BEFORE_RETRY, (*_ENDS_BEFORE_RETRY.get(), *retried)):
            holding.enter_context(scope.order.ending_before(note.value["calls"] if note else ()))
            yield
    except Exception:
        _note_overtaken(scope, execution, loop_id)
        raise
    _note_overtaken(scope, execution, loop_id)


def forget_ends_before_retry(scope: Scope) -> None:
    """Take a new call of a loop. If a retry continues that loop, other calls needn't wait for its earlier end."""
    notes = scope.run.replay.notes
    for note, holding in _ENDS_BEFORE_RETRY.get():
        if notes.get(BEGUN, note.key) is note:
            notes.withdraw([note])
            holding.close()


def _note_overtaken(scope: Scope, execution: Execution, loop_id: JSON) -> None:
    replay, key = scope.run.replay, digest_of(["overtaken", loop_id])  # The loop may have got another turn meanwhile.
    own = set(contestants_in(scope))  # Of any other race only the end is held back, which can't change its winner.
    calls = (each for each in execution.cancellation.open.values() if own.issuperset(each.contestants))
    own_races = {each.race for each in own}
    ends = (end for race, (end, outer) in scope.order.open_races.items() if race not in own_races and outer <= own)
    overtaken = (each.key for each in calls if not replay.has_result(each.name))
    if not replay.notes.get(BEGUN, key) and (keys := [*islice(chain(overtaken, ends), _OVERTAKEN_CALLS)]):
        replay.notes.add(BEGUN, key, {"calls": keys, "retries": execution.retries})


class LoopEnd:
    """Follows the calls of the loops in a scope, from the start of the outermost one to its end."""

    def __init__(self, scope: Scope) -> None:
        self._scope, self._began_s = scope, scope.run.loop.time()
        self._notes, self._execution = scope.run.replay.notes, execution_of(scope)
        self._unfinished: dict[str, str] = {}
        self._has_failed_call, self._has_failed, self._closed = False, False, asyncio.Event()
        for note in _cut_calls.pop(scope, ()):  # This loop may build on those cuts, so they now hold in a retry too.
            if note.value["retries"] is not None:
                self._notes.replace(BEGUN, note.key, {**note.value, "retries": None})

    @asynccontextmanager
    async def calling(self, label: str, digest: str, *, is_doomed: bool) -> AsyncIterator[str]:
        """Give the block the name of its call. A call that was cancelled before only waits for that cancel.

        Args:
            is_doomed: the block ends the loop itself if that cancel doesn't come, so the wait can be short.
        """
        scope = self._scope
        while True:
            name = call_name(scope.run.name, label, digest, scope.counts.lowest_free(digest))
            if not self.is_made_again(name):
                break
            scope.counts.next(digest)
            scope.record_call(name)
            self._leave_out_checks(name)
        self._unfinished[name], cancels_before = label, cancels_of_task()
        try:
            if note := self._note("cancelled", name):
                scope.record_call(name)
                if note.value["retries"] in (None, self._execution and self._execution.retries):
                    await asyncio.sleep(note.value["after_s"] + (_CLOSING_S if is_doomed else _LATE_CANCEL_S))
                self._notes.withdraw([note])
            yield name
        except asyncio.CancelledError as cancel:
            if is_own_cancel(cancel, cancels_before) and not is_cut_for_good(scope):  # No replay may wait for that.
                self._unfinished.pop(name, None)
            raise
        except Exception:
            self._unfinished.pop(name, None)
            self._has_failed_call = True
            raise
        self._unfinished.pop(name, None)

    def _leave_out_checks(self, name: str) -> None:
        """The calls between a result and its rejection have judged that result, so a retry doesn't repeat them."""
        replay, note = self._scope.run.replay, self._note("rejected", name)
        if note and (stored := replay.stored.find(name)):
            last_seq = note.seq if stored.seq < note.seq else math.inf  # Otherwise this execution has made them.
            replay.journal.make_spare(self._scope, stored.seq, last_seq, is_harmless=True)

    async def is_cut_by_error(self, name: str) -> bool:
        """Return whether an error of the loop has cut off this call. Only a retry would then get its result."""
        if self._scope.inside:  # The next attempt of that step or tool may already be making the call again.
            return False
        if self._has_failed_call:
            with suppress(TimeoutError):
                await asyncio.wait_for(self._closed.wait(), _CLOSING_S)
        return self._has_failed and name in self._unfinished

    def is_made_again(self, name: str) -> bool:
        """Return whether a retry has dropped the rejected result of this call."""
        return bool(self._note("rejected", name) and not self._note("stands", name))

    def reject(self, error: Exception, names: list[str]) -> None:
        """Let these results stand only while the code handles the error. A retry makes their calls again."""
        if names and not self._note("stands", names[0]) and self._scope.run.replay.journal.is_behind(self._scope):
            return  # Earlier code has accepted them, and its later results wouldn't fit new ones.
        # With an error in these notes, the journal knows which calls have followed the failure that is retried.
        self._forget_with(error, [self._add("stands", name, error=None) for name in names])
        for name in names:
            self._add("rejected", name)

    def close(self, error: BaseException | None) -> None:
        """Remember the unfinished calls, unless the whole execution is being stopped."""
        scope, execution, retries = self._scope, self._execution, None
        self._has_failed = isinstance(error, Exception)
        self._closed.set()
        if not self._unfinished or (execution and execution.suspension.over.done()):
            return
        if not isinstance(error, Exception | None):  # Its caller gets another error, so a retry forgets these calls.
            if scope.run.replay.has_races and any(each.is_stopped for each in contestants_in(scope)):
                return
            if not execution or scope.inside or execution.cancellation.is_delivered:
                return
            retries = execution.retries
        after_s = scope.run.loop.time() - self._began_s
        notes = [self._add("cancelled", name, after_s=after_s, retries=retries) for name in self._unfinished]
        _cut_calls.setdefault(scope, []).extend(notes)
        self._forget_with(error, notes)

    def _forget_with(self, error: BaseException | None, notes: list[Note]) -> None:
        failures = self._scope.failures
        if notes and isinstance(error, Exception):
            # A framework's wrapper must not count as a second failure, which a retry would take for a fallback's.
            failed = next((each for each in (error, error.__cause__) if each and failures.is_of_calls(each)), error)
            failures.add(failed, notes, is_waiting=False)

    def _note(self, topic: str, name: str) -> Note | None:
        return self._notes.get(BEGUN, digest_of([topic, name]))

    def _add(self, topic: str, name: str, **value: object) -> Note:
        return self._note(topic, name) or self._notes.add(BEGUN, digest_of([topic, name]), value)
