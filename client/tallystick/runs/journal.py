"""The rule of replay: a run does nothing new until it has repeated its history, and is held if it can't.

1. A call gets its stored outcome only after the code has repeated every call that began before that outcome was stored.
2. Whatever has no stored outcome comes after the whole history: a new call, an unfinished one, an open wait, a new
   cancel, and the end of the function.
3. If the code comes to rest while any of them waits, the run is held. A plain run raises `Conflict` instead.

The rule applies to each scope by itself: to the run's own code, and to each attempt at a step, a tool or a graph's
task. The calls inside a finished step are never needed.

Some stored calls are spare: those that have followed an error which is being retried, those that a tool has made before
it asked its framework for an approval, and those whose scope isn't known. The code may leave them out, but a new call
of the same function waits until they have been repeated. A call that the code has cut off becomes spare if the code
comes to rest before it.

Whether a call may proceed follows from the stored calls alone. `rest.py` only decides when a hold is declared.
"""

from __future__ import annotations

import asyncio
import bisect
import heapq
import itertools
import math
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from copy import replace
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final, NoReturn, cast

from tallystick._model.digests import digest_of
from tallystick._model.divergence import Divergence, error_metadata
from tallystick.errors import Conflict, Reason
from tallystick.runs import divergence, rest
from tallystick.runs.call import Call
from tallystick.runs.call_identity.identity import ASK, EVENT_WAITS, LIMIT, PATCHED, TURN_KEY, stored_label
from tallystick.runs.call_identity.labels import OVERWRITES
from tallystick.runs.call_identity.matching import may_be_for_same_item
from tallystick.runs.call_identity.origin import OWN_ERROR, Origin
from tallystick.runs.decisions import Decision, Decisions
from tallystick.runs.divergence import Difference
from tallystick.runs.earlier_releases import UNRECORDED, EarlierRelease
from tallystick.runs.errors.tracebacks import described
from tallystick.runs.history import THIS_EXECUTION, StoredCall
from tallystick.runs.notes import BEGUN, COUNTED, CUT, DECIDED, OPENED, PATCH, Note
from tallystick.runs.retries.failures import Failure
from tallystick.runs.retries.skipped_work import is_granted
from tallystick.runs.scope import WAKE_ITERATIONS, Scope, outside_runs

if TYPE_CHECKING:
    from tallystick._inspection.tasks import Survey
    from tallystick.runs.replay import Replay
    from tallystick.runs.step_function import StepCall

_FIRST_LOOK_S: Final = 0.005
_LOOK_AGAIN_S: Final = 0.25


@dataclass(order=True, slots=True)
class _Waiter:
    """A call, a cancel or an end that waits for the stored calls before a seq, or for one spare call."""

    seq: float
    number: int
    released: asyncio.Future[bool] = field(compare=False)
    call: Call | None = field(compare=False)
    spare: StoredCall | None = field(compare=False, default=None)
    error: BaseException | None = field(compare=False, default=None)

    def release(self, *, has_turn: bool = True) -> None:
        if not self.released.done():
            self.released.set_result(has_turn)


class Cursor:
    """How far the code of one scope has come in its history.

    Attributes:
        required: the calls that it has yet to repeat, the newest first.
        next_seq: where the last of those began, or infinity. Any thread may read this.
        spare: by their labels, the spare calls that a new one must not replace.
        waived: the labels of the calls that the rule no longer covers.
        after_error: the ids of the calls that have followed an error which is being retried.
        moved_s: when the code last made a call, by the clock of the event loop.
        keeps_order: false once stored outcomes no longer wait, because tasks compete for locks.
    """

    def __init__(self) -> None:
        self.required: list[StoredCall] = []
        self.next_seq: float = math.inf
        self.spare: Final[dict[str, list[StoredCall]]] = defaultdict(list)
        self.waived: Final[set[str]] = set()
        self.after_error: Final[set[str]] = set()
        self.queue: list[_Waiter] = []
        self.behind_spare: Final[list[_Waiter]] = []
        self.waiter_count = 0
        self.watcher: asyncio.Task[None] | None = None
        self.moved_s = 0.0
        self.keeps_order = True

    def waiters(self) -> list[_Waiter]:
        return sorted(each for each in (*self.queue, *self.behind_spare) if not each.released.done())


class Journal:
    """Applies the rule to one execution of a run.

    Attributes:
        hold: holds a workflow's run, and raises once that is suspended.
        refusal: what all calls raise once the run is held.
        earlier_release: reads what a release before 0.5.0 has stored of the run.
    """

    def __init__(self, replay: Replay) -> None:
        self.decisions: Final = Decisions()
        self.hold: Callable[[Scope, Difference], Awaitable[NoReturn]] = _refuse
        self.refusal: BaseException | None = None
        self.earlier_release: EarlierRelease | None = None
        self._replay, self._history, self._notes = replay, replay.stored, replay.notes
        self._failures: dict[str, list[tuple[Note, str, int]]] = defaultdict(list)
        """By the id of a scope, the note of each failure in it, with the name of its call and its place in time."""
        self._resting: set[Call] = set()
        self._numbers = itertools.count()

    def load(self, notes: Sequence[Note]) -> None:
        """Take all notes of earlier executions, once the history is loaded."""
        replay = self._replay
        self.earlier_release = earlier = EarlierRelease(
            replay.run_name, self._history, self._notes, notes, replay.retries
        )
        self.decisions.add(earlier.decisions)
        self.decisions.add(cast("Decision", each.value) for each in notes if each.kind in (DECIDED, COUNTED))
        for note in notes:
            if note.is_failure and "origin" in note.value:
                name = note.value.get("call") or earlier.names[note.name]
                self._failures[Origin.of(note.value["origin"]).scope_id].append((note, name, note.seq))

    # What the code has to repeat

    def cursor(self, scope: Scope) -> Cursor:
        """Return the cursor of a scope. It is made when the code first needs it, after a retry has reopened errors."""
        if scope.cursor is not None:
            return scope.cursor
        cursor = scope.cursor = Cursor()
        if not self._history.ids:
            return cursor
        notes, ids = self._notes, {scope.id, scope.first_id}
        failures = (each for scope_id in ids for each in self._failures.get(scope_id, ()))
        reopened = {name: seq for note, name, seq in failures if notes.get(note.kind, note.key) is not note}
        retried_since = min((seq for seq in reopened.values() if seq >= THIS_EXECUTION), default=math.inf)
        may_be_retried = bool(scope.inside or self._replay.retries or not scope.run.workflow)
        calls = [each for scope_id in ids for each in self._history.in_scope(scope_id)] + self._unplaced_in(scope)
        retries = self._retries_around(scope) if calls else []
        if from_call := self._replay.from_call:  # It guards the calls that it has superseded.
            calls = [each for each in calls if not from_call.supersedes(each)]
        for each in calls:
            has_failed = self._is_reopened(each, retries, has_failed=each.name in reopened)
            follows_error = each.seq > retried_since or any(failed < each.seq < until for failed, until in retries)
            has_handled_error = may_be_retried and each.origin.in_handler == OWN_ERROR
            if (follows_error or has_handled_error) and each.name not in reopened:
                cursor.after_error.add(each.id)
            if each.id in self.decisions.drop or each.label == LIMIT:
                continue
            if has_failed or has_handled_error:
                self._add_spare(cursor, each, is_harmless=True)
            elif follows_error or each.is_unplaced or each.origin.scope_id != scope.id:
                self._add_spare(cursor, each, is_harmless=bool(each.origin.in_handler or self._cut_of(each.name)))
            elif each.name in reopened and each.step and each.step.ended_seq:  # Its retry may have followed new calls.
                cursor.required.append(replace(each, seq=each.step.ended_seq))
            else:
                cursor.required.append(each)
        cursor.required.sort(key=lambda each: -each.seq)
        self.advance(scope)
        return cursor

    def _unplaced_in(self, scope: Scope) -> list[StoredCall]:
        """Return the calls of an unknown scope that an earlier attempt at a step may have made."""
        if not (scope.inside and (own := self._history.find(scope.inside)) and own.step):
            return []
        since_seq = own.seq if own.step.attempt == 1 else 0  # Only the begin of the last attempt is known.
        left = (each for each in self._history.in_scope("") if each.id not in scope.chain[0].asked)
        return [each for each in left if each.is_unplaced and each.seq > since_seq]

    def _retries_around(self, scope: Scope) -> list[tuple[int, float]]:
        """Return the seqs between which each withdrawn failure has held, but for those that were inside other steps."""
        around = {scope_id for each in scope.chain for scope_id in (each.id, each.first_id)}
        found = ((Origin.of(note.value.get("origin")).scope_id, note, to) for note, to in self._notes.retried_failures)
        return [(note.seq, to) for inside, note, to in found if inside in around or inside not in self._history.ids]

    def _is_reopened(self, call: StoredCall, retries: Sequence[tuple[int, float]], *, has_failed: bool) -> bool:
        """Return whether a retry has withdrawn a call's error. A question is still open after its timeout."""
        if call.is_lasting and call.step:
            return not call.step.is_completed and (has_failed or any(call.seq < until for _, until in retries))
        return has_failed and call.label != ASK and not self._replay.has_result(call.name)

    def _add_spare(self, cursor: Cursor, call: StoredCall, *, is_harmless: bool) -> None:
        """A call that has failed, was cut off or has handled an error may be replaced, unless it is an effect."""
        is_effect = call.origin.effect or self._replay.reads_key(call.label) or self._history.in_scope(call.id)
        if (is_effect and call.label not in OVERWRITES) or not is_harmless:
            cursor.spare[call.label].append(call)

    def make_spare(self, scope: Scope, first_seq: float, last_seq: float, *, is_harmless: bool = False) -> None:
        """Let the code leave out the calls that began between two seqs, since their work has gone to someone else.

        With `is_harmless`, the code may also replace those that aren't effects.
        """
        cursor = self.cursor(scope)
        for each in cursor.required:
            if first_seq < each.seq < last_seq:
                self._add_spare(cursor, each, is_harmless=is_harmless)
        cursor.required = [each for each in cursor.required if not first_seq < each.seq < last_seq]
        self.advance(scope)

    def waive(self, scope: Scope, labels: Iterable[str]) -> None:
        """Let the code add and leave out calls with these labels, because their caller prevents repeats by itself."""
        cursor = self.cursor(scope)
        cursor.waived.update(labels)
        cursor.required = [each for each in cursor.required if each.label not in cursor.waived]
        self.advance(scope)

    def advance(self, scope: Scope) -> None:
        """Release whatever has its turn, since the code has repeated another call."""
        if (cursor := scope.cursor) is None:
            return
        required = cursor.required
        while required and required[-1].id in scope.asked:
            required.pop()
        cursor.next_seq = required[-1].seq if required else math.inf
        if cursor.waiter_count:
            cursor.moved_s = scope.run.loop.time()
            while cursor.queue and cursor.queue[0].seq <= cursor.next_seq:
                heapq.heappop(cursor.queue).release()
            for each in cursor.behind_spare:
                if each.spare and each.spare.id in scope.asked:
                    each.release()

    def is_behind(self, scope: Scope, seq: float = math.inf) -> bool:
        """Return whether the code has yet to repeat a call that began before a seq."""
        return self.cursor(scope).next_seq < seq

    # The rule

    async def turn(self, call: Call, before_seq: float = math.inf) -> None:
        """Return when a call may get its stored outcome, or may be made.

        Args:
            before_seq: where a cancel was stored that the call may get, so that no later call can come first.
        """
        scope = call.caller.scope
        if self.refusal:
            self._check_not_refused(scope)
        if self.earlier_release:
            for name in self.earlier_release.recognize(call):
                scope.record_call(name)
        cursor = scope.cursor or self.cursor(scope)
        if not (cursor.required or cursor.spare) or self._is_exempt(call, cursor):
            return
        if call.has_outcome and not self.is_cut(call.name):
            if cursor.keeps_order:
                await self._wait(scope, min(call.stored_seq, before_seq), call)
            return
        has_waited = self.is_behind(scope, before_seq) and await self._wait(scope, before_seq, call)
        if before_seq < math.inf:
            return
        while spare := self._replaced_spares(call, cursor)[:1]:
            has_waited = await self._wait(scope, math.inf, call, spare=spare[0])
        if has_waited or scope.order.is_busy:
            await scope.order.settled()  # A stored outcome may yet make the code cancel it.

    def _is_exempt(self, call: Call, cursor: Cursor) -> bool:
        """Entering a limit does nothing by itself, and an earlier release may have made a read without storing it."""
        is_unrecorded = call.label in UNRECORDED and any(each.is_old for each in cursor.required[-1:])
        is_waived = call.label == LIMIT or call.label in cursor.waived
        return is_waived or is_unrecorded or digest_of(call.name) in self.decisions.allow

    def _replaced_spares(self, call: Call, cursor: Cursor) -> list[StoredCall]:
        """Return the spare calls that a new one may repeat in another form."""
        if not (call.does_work and (spares := cursor.spare.get(label := stored_label(call.label)))):
            return []
        if self._history.find(call.name) or is_granted(call):
            return []
        cursor.spare[label] = spares = [each for each in spares if each.id not in call.caller.scope.asked]
        is_identified = call.step and call.step.step.identified_by and not _begins_turn(call.step)
        names_item = bool(call.once_per or call.once_given or is_identified)
        return [each for each in spares if may_be_for_same_item(call, each)] if names_item else spares

    async def reach(self, scope: Scope, seq: float = math.inf, error: BaseException | None = None) -> None:
        """Return when the code has repeated the calls before a seq, so that it may get a cancel or end.

        Args:
            error: the one with which the code has ended.
        """
        if self.refusal:
            self._check_not_refused(scope)
        if self._history.ids and self.is_behind(scope, seq):
            with scope.in_call(None):
                await self._wait(scope, seq, None, error=error)

    def _check_not_refused(self, scope: Scope) -> None:
        """The code of a plain run can catch its `Conflict`, and must not continue in another way."""
        if self.refusal and not scope.run.workflow:
            raise self.refusal

    async def patched(self, call: Call, name: str) -> bool:
        """Return False if the run has passed this place with code that lacked the call. See `Agent.patched`."""
        scope, control = call.caller.scope, self._replay.control
        own_key, run_key = digest_of([PATCHED, scope.identity, name]), digest_of([PATCHED, name])
        if not (self._notes.get(PATCH, own_key) or self._notes.get(PATCH, run_key)):
            async with control.calling(scope) if control else nullcontext():
                with scope.in_call(call):
                    is_new = not self.is_behind(scope) or await self._wait(scope, math.inf, call)
            # A change may have several places, so a run that has passed one of them keeps the earlier code in all.
            if not (self._notes.get(PATCH, own_key) or self._notes.get(PATCH, run_key)):
                self._notes.add(PATCH, own_key if is_new else run_key, {"patch": name})
        return self._notes.get(PATCH, own_key) is not None

    async def confirm(self, scope: Scope, key: str, doubt: Divergence, answers: Sequence[str] = ("repeat",)) -> str:
        """Return the answer of a person to a doubt that the history can't settle. Hold the run until then."""
        if self._notes.get(BEGUN, key):  # An earlier release has stored the decision in this form.
            return answers[0]
        if key not in self.decisions.answers:
            await self.hold(scope, Difference(doubt, {each: Decision(answers={key: each}) for each in answers}))
        return self.decisions.answers[key]

    @contextmanager
    def resting(self, call: Call) -> Iterator[None]:
        """Within the block, a call only waits for a cancel that comes once the code has repeated more calls."""
        self._resting.add(call)
        try:
            yield
        finally:
            self._resting.discard(call)

    async def _wait(
        self,
        scope: Scope,
        seq: float,
        call: Call | None,
        *,
        spare: StoredCall | None = None,
        error: BaseException | None = None,
    ) -> bool:
        """Return True once the stored calls have been repeated. Only `patched` gets False if they never are."""
        cursor, loop = self.cursor(scope), scope.run.loop
        if spare is None and seq <= cursor.next_seq:
            return True
        waiter = _Waiter(seq, next(self._numbers), loop.create_future(), call, spare, error)
        if spare:
            cursor.behind_spare.append(waiter)
        else:
            heapq.heappush(cursor.queue, waiter)
        cursor.moved_s, cursor.waiter_count = loop.time(), cursor.waiter_count + 1
        if cursor.watcher is None:
            with outside_runs():
                cursor.watcher = asyncio.create_task(self._watch(scope, cursor))
        try:
            return await waiter.released
        finally:
            if spare:
                cursor.behind_spare.remove(waiter)
            cursor.waiter_count -= 1
            if not cursor.waiter_count and cursor.watcher:
                cursor.watcher.cancel()
                cursor.watcher = None

    # Coming to rest

    async def _watch(self, scope: Scope, cursor: Cursor) -> None:
        """Wait for the code to come to rest, and raise what follows in all its waiting calls."""
        try:
            while True:
                await self._until_at_rest(scope, cursor)
                waiters = cursor.waiters()
                if patches := [each for each in waiters if each.call and each.call.label == PATCHED]:
                    for each in patches:
                        each.release(has_turn=False)
                elif cursor.required and self._cut_of(cursor.required[-1].name):
                    self._add_spare(cursor, cursor.required.pop(), is_harmless=True)
                    self.advance(scope)
                else:
                    await self.hold(scope, self._difference(scope, cursor, waiters))
        except asyncio.CancelledError:
            raise
        except BaseException as error:  # noqa: BLE001 - the waiting calls raise it
            self.refusal, cursor.watcher = error, None
            for each in cursor.waiters():
                each.released.set_exception(error)

    async def _until_at_rest(self, scope: Scope, cursor: Cursor) -> None:
        now_s, pause_s = scope.run.loop.time, _FIRST_LOOK_S
        calm_since_s = now_s()
        while True:
            await asyncio.sleep(pause_s)
            pause_s = min(2 * pause_s, _LOOK_AGAIN_S)
            if control := self._replay.control:
                await control.check_not_over()
            moved_s = cursor.moved_s
            if (patience_s := self._patience_s(scope, cursor)) >= rest.BUSY_S:
                calm_since_s = now_s()
            if now_s() - (moved_s if patience_s >= rest.BUSY_S else max(moved_s, calm_since_s)) >= patience_s:
                for _ in range(WAKE_ITERATIONS):  # A task seems to wait for a moment after what it awaits has ended.
                    await asyncio.sleep(0)
                if cursor.moved_s == moved_s and self._patience_s(scope, cursor) <= patience_s:
                    return

    def _patience_s(self, scope: Scope, cursor: Cursor) -> float:
        waiters, control, survey = cursor.waiters(), self._replay.control, rest.survey_of(scope)
        self._let_outcomes_pass(scope, cursor, waiters, survey)
        if not waiters or scope.order.is_busy or any(each.released.done() for each in waiters):
            return math.inf
        calls = [each.call for each in waiters if each.call] + [*self._resting.intersection(scope.calling)]
        # Beside spare calls, a wait may have begun. It must not put off the hold, or a deadline would pass meanwhile.
        waits = sum(each.is_admitted and each.label in EVENT_WAITS and not each.has_outcome for each in scope.calling)
        if max(len(scope.calling), control.open_calls(scope) if control else 0) > len(calls) + waits:
            return rest.BUSY_S
        cuts_s: list[float] = [cut.value["after_s"] for each in calls if (cut := self._cut_of(each.name))]
        # An earlier release didn't store its cuts.
        may_be_cut = any((stored := self._history.find(each.name)) and stored.is_old for each in calls)
        # A loop under a time limit gets further in a replay, whose calls take no time.
        may_be_cut |= any(
            self._history.has_label(each.label) and not self._history.unasked(scope, each.label)
            for each in calls
            if not each.has_outcome
        )
        patience_s = rest.patience_s(scope, survey, calls, expects_cut=bool(cuts_s), may_be_cut=may_be_cut)
        return patience_s + max(cuts_s, default=0)

    def _let_outcomes_pass(self, scope: Scope, cursor: Cursor, waiters: Sequence[_Waiter], survey: Survey) -> None:
        """Release the stored outcomes whose wait would keep the code from repeating its history."""
        if cursor.keeps_order and rest.lacks_places(scope, survey):
            # The missing call may yet come from a busy task, or from one that waits for the answer of `patched`.
            is_recent = scope.run.loop.time() - cursor.moved_s < rest.UNSEEN_S
            is_busy = is_recent and (scope.order.is_busy or bool(survey.left_to_chance()))
            has_patch = any(each.call and each.call.label == PATCHED for each in waiters)
            cursor.keeps_order = is_busy or (has_patch and not survey.count_at_work())
        if cursor.keeps_order and not self._awaits_cut(scope):
            return
        for each in waiters:
            if not ((call := each.call) and call.has_outcome) or self.is_cut(call.name):
                continue
            # A time limit around this call could end before the one that the replay is waiting for.
            if not cursor.keeps_order or survey.is_timed(scope.calling.get(call)):
                each.release()

    def _difference(self, scope: Scope, cursor: Cursor, waiters: Sequence[_Waiter]) -> Difference:
        left = [each for each in reversed(cursor.required) if each.id not in scope.asked]
        calls = [each.call for each in waiters if each.call] + [*self._resting.intersection(scope.calling)]
        new = [each for each in calls if each.name and not (each.has_outcome or self._history.find(each.name))]
        errors = [each.error for each in waiters] + [each.caller.handling for each in new]
        error = next((each for each in errors if scope.failures.is_own_error(each)), None)
        if error is not None and left and left[0].origin.in_handler != OWN_ERROR:
            return divergence.missing_call(scope, left[0], None, described(error, self._replay.stored_path))
        for call in new:
            is_alone = sum(each.label == call.label for each in new) == 1
            if same := [each for each in left if each.label == stored_label(call.label)]:
                return divergence.changed_call(call, same, is_alone=is_alone)
            if not left and (spares := self._replaced_spares(call, cursor)):
                return divergence.changed_call(call, spares, is_alone=is_alone, is_retry=not spares[0].is_unplaced)
        if new:
            return divergence.new_call(new[0], left[0])
        return divergence.missing_call(scope, left[0], calls[0] if calls else None, "")

    # What this execution adds

    def call_is_made(self, call: Call) -> None:
        """Record a call that has had its turn, in a run whose code has cut a call off."""
        if self.is_cut(call.name):
            self._notes.add(OPENED, _again_key(call.name), {})
        if (cuts := call.caller.scope.last_cuts) and not Origin.of(call.cause).in_handler:
            cuts.clear()

    def add_inner(self, call: Call) -> None:
        """Record a call inside a step, since the next attempt at that step has to repeat it."""
        history, is_lasting = self._history, call.once_per is not None
        if not (is_lasting and call.has_outcome):  # Otherwise it may be that of another run.
            number, origin = next(history.clock), Origin.of(call.cause)
            made = history.add(StoredCall(call.name, stored_label(call.label), number, origin, None, is_lasting))
            if not is_lasting:
                history.by_name.setdefault(call.name, made)

    def call_has_failed(self, call: Call, note: Note) -> None:
        """Record a new failure, or a new cut."""
        self._failures[call.caller.scope.id].append((note, call.name, next(self._history.clock)))

    def call_is_cut(self, call: Call, after_s: float) -> None:
        """Note that the code has cancelled a call. A replay waits for the same cut, without making the call."""
        scope = call.caller.scope
        is_made = call.is_admitted and not self.is_behind(scope)
        is_delayed = not call.has_outcome and (self._awaits_cut(scope) or self._history.find(call.name) is not None)
        if (note := self._cut_of(call.name)) is None and (is_made or is_delayed):
            note = self._notes.add(CUT, digest_of(call.name), {**call.record, "after_s": round(after_s, 3)})
            self.call_has_failed(call, note)
        elif not (note or call.is_admitted) and (stored := self._history.find(call.name)) and not stored.is_old:
            self._require_again(scope, stored)
        scope.last_cuts += filter(None, [note])

    def _require_again(self, scope: Scope, stored: StoredCall) -> None:
        """Only this replay's own wait has let a time limit end, so the code must not begin its fallback."""
        scope.asked.discard(stored.id)
        bisect.insort(self.cursor(scope).required, stored, key=lambda each: -each.seq)
        self.advance(scope)

    def note_open(self, calls: Iterable[Call]) -> None:
        """Note the waits among some calls in progress, since most waits store nothing until they end."""
        records = []
        for each in calls:
            known = self._history.find(each.name)
            is_stored = each.is_noted or each.has_outcome or (known is not None and known.seq < THIS_EXECUTION)
            if each.is_admitted and each.label in EVENT_WAITS and not is_stored:
                each.is_noted = True
                records.append(each.record)
        if records:
            self._notes.add(OPENED, digest_of([each["call"] for each in records]), {"records": records})

    def without_handled(self, scope: Scope, failures: Iterable[Failure]) -> list[Failure]:
        """Leave out the failures that were followed by calls which the code has ended too early to repeat.

        Such a call may be a fallback, so a retry must not make the failed call beside it.
        """
        last_seq = next((each.seq for each in self.cursor(scope).required if each.id not in scope.asked), 0)
        return [each for each in failures if each.stored_seq >= last_seq]

    def is_cut(self, name: str) -> bool:
        """Return whether the code has cut a call off, and hasn't made it again since."""
        return self._cut_of(name) is not None and self._notes.get(OPENED, _again_key(name)) is None

    def _awaits_cut(self, scope: Scope) -> bool:
        """Return whether the replay is waiting for the code to cut a call off again."""
        waiting = (each for each in scope.calling if not each.is_admitted)
        return self._notes.has_any(CUT) and any(self._cut_of(each.name) for each in waiting)

    def _cut_of(self, name: str) -> Note | None:
        return self._notes.get(CUT, digest_of(name)) if self._notes.has_any(CUT) else None


def _begins_turn(step: StepCall) -> bool:
    """Return whether a call is the first of a turn without a key, whose whole input identifies it."""
    return TURN_KEY in step.step.further_arguments and not cast("list[object]", step.identity["loop"])[1]


def _again_key(name: str) -> str:
    return digest_of(["again", name])


async def _refuse(scope: Scope, difference: Difference) -> NoReturn:
    found = difference.divergence
    raise Conflict(
        f"the unfinished run of agent {scope.run.agent[1]!r} can't continue. {found.message}",
        reason=Reason.RUN_CONFLICT,
        metadata=error_metadata(found),
        advice="You can also restore the earlier code, or pass resume=False to begin again.",
    )
