"""The replay: every execution of a run gets the same results and failures as the first one, in the same order.

Each call of a run takes the path of `Replay.call`, whether it is a step, a question, a wait or a child run:

1. Identify it. Its name has its function, its arguments and a count; see `call_identity/matching.py`.
2. Look up what an earlier execution has stored under that name.
3. Wait for its turn, which `journal.py` decides.
4. Return its stored result, or raise its stored failure. If it has neither, make it. A step gets several attempts.
5. Store the result, or the last attempt's error, before the code sees it. Parallel calls return in the stored order.

A stored failure holds while the code handles it. If an error ends the execution, `retries/` forgets some
failures, so that a retry makes those calls again. A call that is cancelled or killed while its function runs stores no
outcome, so the next execution makes it again. A result that is already on its way to the store survives a cancel.

Most calls are new, and succeed in a run without threads, races or limits. So the path asks a part only if that has
something to do: if the run is a replay, if it has a note of the part's kind, or if the code has used the part.

A workflow also has to be suspended and cancelled, and has output. It adds all that through `Control`. The cancel of a
whole workflow is remembered: a replay raises it in the same calls, and doesn't make them again.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
import math
from collections.abc import Awaitable, Callable, Container, Mapping, Sequence
from concurrent.futures import Future
from contextlib import AbstractAsyncContextManager, suppress
from copy import replace
from functools import partial
from random import Random
from typing import TYPE_CHECKING, Final, Protocol
from weakref import proxy

from tallystick._model.digests import digest_of
from tallystick._model.json import JSON
from tallystick._model.limit import PERMIT_THREAD_S
from tallystick._model.log import Operation
from tallystick._util.blocks import within
from tallystick._util.lazy import lazy
from tallystick._warnings import WarningCode, warn
from tallystick.errors import Invalid, Reason, TallystickError
from tallystick.leases.write_epoch import PauseGate
from tallystick.runs.call import Call
from tallystick.runs.call_identity.former_calls import former_once_name, take_former
from tallystick.runs.call_identity.identity import (
    ASK,
    CHILD,
    EDIT_CONTEXT,
    EVENT_WAITS,
    LIMIT,
    ONCE,
    RECEIVE,
    SLEEP,
    call_key,
    call_name,
    stored_label,
)
from tallystick.runs.call_identity.lanes import count_call
from tallystick.runs.call_identity.matching import Matching
from tallystick.runs.call_identity.origin import Origin, arguments_text
from tallystick.runs.call_identity.swappable_calls import SwappableCalls, is_known_by_order
from tallystick.runs.errors.error_classes import local_error_classes
from tallystick.runs.history import RunHistory, StoredCall
from tallystick.runs.journal import Journal
from tallystick.runs.limits.spare_threads import collecting_jobs
from tallystick.runs.log import EarlierStep, Effect, RunLog, returning
from tallystick.runs.notes import BEGUN, CANCELLED, CHILD_BEGUN, COUNTED, CUT, FAILURE, KEYED, Note, Notes
from tallystick.runs.outliving_steps import OnceOrders, is_mark_of, marking
from tallystick.runs.parameters import EFFECT_KEY
from tallystick.runs.previews import error_line
from tallystick.runs.races.contestants import (
    MadeCall,
    contestants_around,
    contestants_in,
    record_effect,
    record_new_call,
)
from tallystick.runs.refusals import refuse
from tallystick.runs.retries.after_error import AfterError
from tallystick.runs.retries.effect_keys import EffectKeys
from tallystick.runs.retries.failed_calls import (
    end_attempts,
    forget_after_cancel,
    forget_inner_failures,
    handler_mark,
    may_undo,
    replayed_error,
    store_failure,
    to_try_again,
    warn_before_attempt,
)
from tallystick.runs.retries.failures import cancels_of_task, is_own_cancel, replaces_cancel
from tallystick.runs.retries.lost_tasks import LostTasks
from tallystick.runs.retries.step_writes import note_writes
from tallystick.runs.retry import RetryPolicy, mark_final
from tallystick.runs.scope import CURRENT, Scope, outside_runs
from tallystick.runs.serialization.hidden_fields import marks_with_subclass_fields
from tallystick.runs.serialization.lookalikes import classes_in, has_objects
from tallystick.runs.serialization.losses import SCALARS
from tallystick.runs.state import STATE, SpareCopies, StepState
from tallystick.runs.step_function import StepCall, StepFunction
from tallystick.runs.steps import INPUT_DIGEST
from tallystick.runs.threads import end_of

if TYPE_CHECKING:
    from tallystick.runs.details import Recorder
    from tallystick.runs.limits.permits import Permits
    from tallystick.runs.retries.from_call import FromCall
    from tallystick.secrets.guard import Guard

type Invoke = Callable[[StepCall, Scope, Mapping[str, object]], Awaitable[JSON]]
"""Calls the function of a step with the parameters that the run fills, and returns the result as JSON."""

_OUTER_STEPS: Final = 16
"""The origin of a call names this many of the steps around it, including the innermost one. It must fit into 1 KiB."""

_KEY_FOR_OTHER_ARGUMENTS: Final = (
    "{} is repeated with its effect_key, but with other arguments. If the service already knows that key, it may "
    "ignore them, so check which call it has accepted. If the step takes effect_key as a parameter, it is repeated "
    "with its first arguments"
)

logger = logging.getLogger(__name__)


class Control(Protocol):
    """What a workflow adds to the path of a call, in the order of that path. `workflows/control.py` implements it."""

    async def call_begins(self, call: Call) -> None:
        """Count a call, and refuse it if the run is suspended or has made too many."""

    def call_is_identified(self, call: Call) -> None:
        """Record a call as in progress, so that a cancel can note where it has reached the code."""

    def cancel_seq(self, call: Call) -> int:
        """Return where an earlier execution has stored a cancel that this call may get again, or 0."""

    async def replay_cancel(self, call: Call) -> None:
        """Raise that cancel if it came to this call."""

    async def admit(self, call: Call) -> None:
        """Raise the run's cancel if it is due here. Hold back a new call if the worker stops."""

    def queueing(self, call: Call, lock: asyncio.Lock) -> AbstractAsyncContextManager[None]:
        """Hold the lock of the state. The run can be suspended while a call waits for that."""

    async def resume_attempts(self, call: Call) -> int:
        """Wait for the rest of a pause that an earlier execution has stored, and return how many attempts failed."""

    async def wait_for_threads(self, call: Call) -> bool:
        """Wait for the threads that earlier attempts have left. Return False if that takes too long."""

    def attempt_begins(self, call: Call) -> None:
        """Keep the run from ending until `attempt_ends`. Refuse the attempt if the function has ended."""

    def attempt_ends(self, call: Call) -> None:
        """Record that the outcome of an attempt is stored."""

    async def attempt(self, call: Call, scope: Scope, function: Callable[[], Awaitable[JSON]]) -> JSON:
        """Call the function of a step, and store its output before its result."""

    async def pause(self, call: Call, failed: int, error: str, pause_s: float) -> None:
        """Wait between two attempts. A long pause is stored, and the run gives up its worker."""

    async def call_was_made(self, call: Call, error: BaseException | None) -> None:
        """Raise `Suspended` in place of an error which says that the store is lost, so that it isn't remembered."""

    def call_ends(self, call: Call, error: BaseException | None) -> None:
        """Record that the code gets the outcome of a call, or the cancel."""

    def calling(self, scope: Scope) -> AbstractAsyncContextManager[None]:
        """Count work that doesn't take this path as a call, and refuse it if the run is suspended or held."""

    def open_calls(self, scope: Scope) -> int:
        """Return how many calls of a scope are in progress, including such work."""

    async def check_not_over(self) -> None:
        """Raise `Suspended` if the execution is over."""

    def unwinding(self) -> BaseException:
        """Return what code raises that has begun a hold, and can't await the suspension."""

    def is_cut(self, call: Call) -> bool:
        """Return whether the code itself has cancelled a call that ends with `CancelledError`."""

    def replays_cancel(self, label: str) -> bool:
        """Return whether a later execution takes the same way after a call of this kind was cancelled."""


class Replay:
    """Finds, makes and stores the calls of one execution of a run.

    Args:
        run: the first part of the names of its steps.
        gate: holds back its steps during a pause.
        guard: that of the client, if it redacts secrets.
        module, classes: those of the run's function and of its arguments, as in `Origin`.

    Attributes:
        control: None for a run that is no workflow.
        retries: how often a workflow's run has been retried.
        stored_path: names a file of the program in what the run stores; see `Environment.stored_path`.
        class_problem: the warning about a stored error or result that may have come back with another class, or "".
        earlier_error_classes: those that functions had defined before this execution, if it has a stored error.
        is_replay: an earlier execution has stored a call or a note.
        made_labels: those of the calls that this execution has begun, since they had no stored outcome.
        permits: None until the code uses a limit.
        from_call: None unless the run has been retried from a call.
        recorder: None until a call has a request or usage to record.
        has_blocks: an earlier execution has entered a block of `Agent.limit`.
        has_races: the code has called `Agent.first`.
        skips_pauses: a test has set it, so an attempt follows the last one at once.
        is_trial: it is never replayed, and its calls don't take the time that they would really take.
    """

    is_trial = False

    def __init__(
        self,
        agent: str,
        run: str,
        log: RunLog,
        gate: PauseGate,
        rng: Random,
        guard: Guard | None = None,
        *,
        module: str = "",
        classes: str = "",
    ) -> None:
        self.run_name: Final = run
        self.log: Final = log
        self.notes: Final = Notes(run, log)
        self.stored: Final = RunHistory(run, log)
        self.journal: Final = Journal(proxy(self))  # A cycle would be left to the garbage collector.
        self.stored_path: Callable[[str], str] = str
        self.keys: Final = EffectKeys(proxy(self))
        self.swappable: Final = SwappableCalls()
        self.retries = 0
        self.class_problem = ""
        self.earlier_error_classes: Container[type] = ()
        self.is_replay = False
        self.made_labels: Final[set[str]] = set()
        self.control: Control | None = None
        self.permits: Permits | None = None
        self.from_call: FromCall | None = None
        self.recorder: Recorder | None = None
        self.skips_pauses = self.has_races = self.has_blocks = False
        self._agent, self._module, self._classes = agent, module, classes
        self._gate, self._rng, self.guard = gate, rng, guard
        self._completed: dict[str, int] = {}
        self._key_readers: set[str] = set()
        self._spare_copies: SpareCopies = {}

    @lazy
    def cause(self) -> str:
        """That of the entries which belong to the run as a whole."""
        return Origin(run_module=self._module, run_classes=self._classes).cause

    @lazy
    def once_orders(self) -> OnceOrders:
        return OnceOrders(self.log)

    @lazy
    def matching(self) -> Matching:
        return Matching(self.run_name, self.stored, self.journal.decisions)

    @lazy
    def lost_tasks(self) -> LostTasks:
        return LostTasks(self.stored, self.notes)

    async def load(self, steps: Sequence[EarlierStep]) -> None:
        """Learn what earlier executions have stored. The lasting steps must have been loaded."""
        notes = await self.notes.load(steps)
        steps = [*steps, *self._unfinished_children(steps)]
        self.is_replay = bool(steps)
        await self.stored.load(steps, notes)
        self.journal.load(notes)
        self.keys.load()
        if any(note.kind in (FAILURE, BEGUN) and "error" in note.value for note in notes):
            self.earlier_error_classes = local_error_classes()
        self.has_blocks = self.stored.has_label(LIMIT)
        self._completed |= {step.name: step.ended_seq for step in steps if step.is_completed}
        self._key_readers |= {note.value["step"] for note in notes if note.kind == KEYED}

    def _unfinished_children(self, steps: Sequence[EarlierStep]) -> list[EarlierStep]:
        """A plain child gets its step only with its result. Until then, its note stands for a step that has begun."""
        notes = self.notes.of_kind(CHILD_BEGUN)
        by_name = {step.name: step for step in steps} if notes else {}
        return [
            replace(by_name[note.name], name=note.value["call"], is_completed=False, ended_seq=0)
            for note in notes
            if note.value["call"] not in by_name
        ]

    def redirect(self, call: StoredCall, name: str) -> None:
        """Let adapters, which work out the names of their calls, find the call that has replaced a stored one."""
        self.stored.redirect(call, name)
        self._completed.pop(call.name, None)
        if name in self._completed:
            self._completed[call.name] = self._completed[name]

    def after_error(self, scope: Scope) -> AfterError:
        """Return what keeps a retry from taking the calls that have followed an error in a scope."""
        if scope.after_error is None:
            scope.after_error = AfterError(self.notes, scope.id, self.retries if self.control else None)
        return scope.after_error

    # The path of a call

    async def call(self, call: Call, make: Callable[[Call], Awaitable[JSON]]) -> JSON:
        """Return the stored result of a call, or raise its stored failure. If it has neither, make it.

        Args:
            make: makes the call and stores its result, with `attempt`, `store` or `keep`. For a step, `run.py` passes
                `with_retries` around `attempt`.
        """
        outer = CURRENT.set(None)  # as in `outside_runs`
        try:
            if not await self.begin(call):
                return call.result
            try:
                result = await (make(call) if call.once_per is None else within(marking(call), partial(make, call)))
                if self.permits:
                    await self.permits.check_outcome(call)
            except BaseException as error:
                await self.end(call, error)
                raise
            await self.end(call, None)
            return result
        finally:
            CURRENT.reset(outer)

    async def begin(self, call: Call) -> bool:
        """Find a call and wait for its turn. Return True if it has no outcome, and must be made and passed to `end`."""
        scope = call.caller.scope
        scope.call_begins(call)
        try:
            await self._count(call)
            looking = scope.order.begin_looking()
            try:
                await self._identify(call)
                await self._look_up(call)
            finally:
                scope.order.end_looking(looking)
            await self._take_turn(call)
            await self._proceed(call)
            if not call.has_outcome:
                if self.permits:
                    await self.permits.take_for_blocks(call)
                call.began = scope.order.now()
                self.made_labels.add(stored_label(call.label))
                return True
            await self._replay_outcome(call)
        except BaseException as error:
            self._call_ends(call, error)
            raise
        self._call_ends(call, None)
        return False

    async def _count(self, call: Call) -> None:
        """Count a call in the workflow and in the races around it."""
        scope = call.caller.scope
        call.began_s, call.keys_at = scope.run.loop.time(), self.keys.now()
        if self.control:
            await self.control.call_begins(call)
        elif self.is_replay:
            count_call(1)
            if is_known_by_order(call):
                self.swappable.check_replayed(call)
        call.number = scope.failures.call_begins(call.label, call.caller.handling)
        if self.has_races:
            call.contestants, call.all_contestants = contestants_in(scope), contestants_around(scope)
            for each in call.all_contestants:
                each.loose_ends.call_begins(call, is_cleanup=each.is_stopped)
            for each in call.contestants:
                with self.journal.resting(call):
                    await each.call_begins()
        if self.is_replay:
            after_error = self.after_error(scope)
            call.count = call.count or await after_error.own_count(call)

    async def _take_turn(self, call: Call) -> None:
        """Return when a call may proceed. A cancel that has reached it in an earlier execution comes first."""
        journal, control, noted = self.journal, self.control, self.notes.kinds
        if self.is_replay and self.lost_tasks:
            self.lost_tasks.check(call)
        for each in call.contestants:
            with journal.resting(call):
                await each.admit(call.key, has_outcome=call.has_outcome)
        if control and CANCELLED in noted and (cancel_seq := control.cancel_seq(call)):
            await journal.turn(call, cancel_seq)
            with journal.resting(call):
                await control.replay_cancel(call)
        await journal.turn(call)
        if control:
            await control.admit(call)
        if self.from_call:
            await self.from_call.check(call)
        call.is_admitted = True
        if CUT in noted:
            journal.call_is_made(call)

    async def _proceed(self, call: Call) -> None:
        """Record a call that has had its turn, for the retries, races and adapters around it."""
        scope = call.caller.scope
        chain = scope.chain
        if self.is_replay and (decision := self.matching.keep_counting(call)):
            self.journal.decisions.add([decision])
            self.notes.add(COUNTED, digest_of(call.name), {**decision})
        if may_undo(call):
            for around in chain:
                around.failures.step_runs(call)
        if scope.after_error:
            await scope.after_error.call_begins(call)
        if call.does_work:
            call.work_numbers = [around.failures.count_work() for around in chain]
        if self.keys.has_failures:
            await self.keys.call_proceeds(call)
        if call.step and call.step.step.on_admitted:
            call.step.step.on_admitted()
        if self.has_races:
            await self._proceed_in_races(call)
        if scope.inside:
            takes_key = call.step is not None and call.step.step.takes_key
            scope.report(
                call.label,
                call.name,
                uses_key=takes_key or self.reads_key(call.label),
                own_id=call.own_id,
                handling=call.caller.handling,
                takes_key=takes_key,
            )
            self.journal.add_inner(call)

    async def _replay_outcome(self, call: Call) -> None:
        """Wait until a stored outcome is next, and raise it if it is a failure."""
        scope = call.caller.scope
        if self.permits:
            await self.permits.check_outcome(call)
        if call.failure is not None and not call.contestants and not call.is_question:
            scope.failures.on_their_way[call.failure.name] = call.failure
        if not call.caller.is_thread or (scope.run.is_async_workflow and not scope.inside):
            await scope.order.wait(call.stored_seq, call.key, call.contestants)
        for each in call.contestants:
            await each.before_outcome(call.key)
        if call.failure is not None:
            raise replayed_error(call, call.failure)

    async def _proceed_in_races(self, call: Call) -> None:
        if not call.has_outcome:
            record_new_call(call.caller.scope)
            for each in call.contestants if self.stored.get(call.name) else ():
                each.loose_ends.call_resumes(call)
            for each in call.contestants if call.does_work and not call.has_lost else ():
                await each.before_work()
        for each in call.contestants:
            each.loose_ends.call_proceeds(call, is_late=each.is_late)
        if call.effect or call.name.startswith(ONCE):
            record_effect(call.caller.scope)

    def was_interrupted(self, call: Call) -> bool:
        """Return whether an earlier execution has ended within a step that may have a cleanup."""
        stored = self.stored.get(call.name) if call.may_clean_up else None
        return stored is not None and not (stored.step and stored.step.ended_seq)

    async def end(self, call: Call, error: BaseException | None) -> None:
        """Store the failure of a call that was really made, and wait until its caller may see how it has ended."""
        scope = call.caller.scope
        try:
            if error is None and scope.inside and call.label != LIMIT:
                self.was_stored(call)
            if self.control:
                await self.control.call_was_made(call, error)
            if scope.failures.has_ended or scope.run.has_ended or error is self.journal.refusal is not None:
                if isinstance(error, Exception):
                    await forget_inner_failures(call)
                return  # The code has left this call behind.
            if isinstance(error, Exception):  # Its note has to be stored before the failure.
                self.keys.call_ends(call, has_failed=True)
                self.keys.begins(call.name)
            if error is None:
                await self._return_in_order(call, call.name)
            elif isinstance(error, Exception) or call.has_raised_cancel:
                self.storing(call)
                await self._return_in_order(call, (await store_failure(call, error)).name)
        except BaseException as later:
            error = later
            raise
        finally:
            self._call_ends(call, error)

    def storing(self, call: Call) -> None:
        """Hold back the outcomes of parallel calls while that of this one is being stored, since it may come first."""
        if call.caller.scope.is_parallel and not call.caller.is_thread:
            call.caller.scope.order.hold(call)

    async def _return_in_order(self, call: Call, stored_as: str) -> None:
        """Let the code get new outcomes as a replay will deliver them: one at a time, and in the order of the log."""
        order = call.caller.scope.order
        if call.caller.is_thread:
            return
        if call.caller.scope.is_parallel:
            seq = self.log.ended_seq(stored_as)
            if not seq and call.label == RECEIVE and (found := await self.log.find(stored_as)):
                seq = found.ended_seq
            order.release(call)
            await order.wait(seq or math.inf, call.key, call.contestants)
        else:
            await order.after_kept(call.began, call.key, call.contestants)
        for each in call.contestants:
            await each.before_outcome(call.key)

    def _call_ends(self, call: Call, error: BaseException | None) -> None:
        scope, control = call.caller.scope, self.control
        scope.calling.pop(call, None)
        if scope.is_parallel:
            scope.order.release(call)
        concerns_keys = (
            self.keys.has_failures if error is None else isinstance(error, Exception | asyncio.CancelledError)
        )
        if concerns_keys and not scope.run.has_ended:
            self.keys.call_ends(call, has_failed=error is not None)
        for each in call.contestants:
            each.call_ends(call.key)
        for each in call.all_contestants:
            each.loose_ends.call_ends(call, error)
        if isinstance(error, asyncio.CancelledError) and call.key:
            if call.label == ASK and call.has_lost:
                scope.open_questions[call.digest] = call.count  # as after a timeout
            is_own = call.has_raised_cancel or (call.failure is not None and call.failure.value.get("is_cancel"))
            if not (is_own or call.is_in_loser or scope.run.has_ended) and (control is None or control.is_cut(call)):
                self.journal.call_is_cut(call, scope.run.loop.time() - call.began_s)
        for around in scope.chain if self.is_effect(call) else ():
            around.failures.effect_ends(call, error)
        if error is None and call.label in EVENT_WAITS and call.label != SLEEP:
            scope.failures.count_work()  # What others have done meanwhile may have replaced a failed call.
        if error is not None or self.is_replay or scope.after_error:
            self.after_error(scope).call_ends(call, error)
        if control:
            control.call_ends(call, error)
        elif self.is_replay:
            count_call(-1)

    def is_effect(self, call: Call) -> bool:
        """Return whether a call must not happen twice: it has a key, writes, or outlives the run."""
        return bool(call.effect or call.once_per is not None or (self._key_readers and self.reads_key(call.label)))

    # Identify it, and look it up

    async def _identify(self, call: Call) -> None:
        """Equal calls are counted, so each happens. Calls inside a step count from 1 in each attempt."""
        scope = call.caller.scope
        if call.once_per:
            await self.once_orders.check(call.label, call.once_per)
        if call.step:
            values = [call.step.arguments[name] for name in call.step.identity]
            classes = "" if SCALARS.issuperset(map(type, values)) else classes_in(values)
            call.classes = marks_with_subclass_fields(values) if call.effect and has_objects(classes) else classes
        elif call.values and (call.values.is_sent or call.label.startswith(CHILD)):
            call.classes = classes_in([call.values.objects])
        elif (once := call.once_step) and has_objects(call.classes):
            call.name = await former_once_name(once.step, once.once_values, self.log) or call.name
            call.digest = digest_of([call.name, scope.inside])
        digest = call.digest
        call.count = call.count or self._take_count(call)
        while scope.after_error and scope.after_error.is_outdated(call):
            call.count = scope.counts.next(call.digest)
        if call.label == EDIT_CONTEXT and call.once_given:
            self.after_error(scope).separate_edit(call)
        if not (call.name or (self.from_call and self.from_call.rename_replaced(call))):
            if self.is_replay and self.stored.has_label(call.label):
                if call.digest == digest:  # Otherwise a retry has just set it apart from the stored call.
                    await take_former(call, self.run_name, self.stored)
                await self.matching.take_stored(call)
            call.name = call_name(self.run_name, call.label, call.digest, call.count)
        if self.from_call and call.step:
            self.from_call.rename_changed(call)
        if self.journal.decisions.keep:
            self.matching.take_kept(call)
        wait = scope.counts.next(f"{call.digest}:{call.count}") if call.is_question else 1
        call.key, call.cause = call_key(call.digest, call.count, wait), self.origin_of(call).cause
        call.was_begun = self.stored.get(call.name) is not None
        scope.record_call(call.name)
        if self.keys.has_failures:
            self.keys.begins(call.name)
        for each in call.contestants:
            each.call_is_identified(call.key, MadeCall(call.digest, call.count, call.name, call.is_question))
        if self.control:
            self.control.call_is_identified(call)

    def _take_count(self, call: Call) -> int:
        count = call.caller.scope.open_questions.pop(call.digest, 0)
        if not count and call.contestants:
            count = call.contestants[0].own_count(call.digest)
        return count or (
            self.matching.take_count(call) if self.is_replay else call.caller.scope.counts.next(call.digest)
        )

    def origin_of(self, call: Call) -> Origin:
        """Return what is stored about a call beside its name."""
        scope = call.caller.scope
        return Origin(
            module=call.module,
            run_module=self._module,
            outer=outer_of(scope),
            effect=call.effect,
            identity=call.identity,
            classes=call.classes,
            run_classes=self._classes,
            in_handler=handler_mark(call.caller),
            given=call.given,
            tool_input=call.tool_input,
            arguments=arguments_text(call.arguments),
        )

    async def _look_up(self, call: Call) -> None:
        if outer := call.caller.scope.inside:
            await self.log.store_begin(outer)
        call.failure = self.notes.get(FAILURE, call.key) if self.notes.kinds else None
        if call.failure is not None:
            call.outcome_seq = call.failure.seq
        elif call.name in self._completed or not call.name.startswith(self.run_name):
            call.found, call.outcome_seq = await self.log.find(call.name), self._completed.get(call.name, 0)

    # Make it, and store its outcome

    async def with_retries(self, call: Call, step: StepFunction, attempt: Callable[[int], Awaitable[JSON]]) -> JSON:
        """Return the result of the first attempt (0, 1, ...) that succeeds, or raise the error of the last one."""
        failed = await self.control.resume_attempts(call) if self.control else 0
        jobs: set[Future[object]] = set()
        has_jobs = not self.control and step.retry.timeout_s and step.retry.attempts > 1  # A workflow knows them all.
        await self._wait_for_threads(call, jobs)
        for number in itertools.count(failed + 1):
            try:
                if has_jobs:
                    return await within(collecting_jobs(jobs), partial(attempt, number - 1))
                return await attempt(number - 1)
            except Exception as error:
                call.caller.scope.order.release(call)
                if call.cleanups and call.runs_program and step.retry.pause_s(error, number, Random(0)) is not None:
                    await end_attempts(call, error)
                pause_s = self.plan_retry(step.label, step.retry, error, number)
                if pause_s is None:
                    raise
                what = error_line(error, self.guard)
            await self._wait_for_threads(call, jobs)  # A long pause would hand the step to another worker.
            warn_before_attempt(call)
            await (self.control.pause(call, number, what, pause_s) if self.control else asyncio.sleep(pause_s))
            call.has_paused = True
        raise AssertionError("the last attempt returns or raises")

    async def _wait_for_threads(self, call: Call, jobs: set[Future[object]]) -> None:
        """Nothing interrupts a thread, so an attempt would do its work beside that of the last one."""
        if jobs and (ends := [end_of(each) for each in jobs.copy()]):
            await asyncio.wait(ends, timeout=PERMIT_THREAD_S)
        if jobs or (self.control and not await self.control.wait_for_threads(call)):
            raise TimeoutError(
                f"step {call.label} isn't tried again, since an earlier attempt still works on a thread after ten "
                "minutes. Give the call on that thread a timeout of its own"
            )

    def plan_retry(self, label: str, retry: RetryPolicy, error: Exception, number: int) -> float | None:
        """Log a failed attempt and return the seconds until the next one, or return None if it was the last."""
        if (pause_s := retry.pause_s(error, number, self._rng)) is None:
            return None
        text = "step %s of agent %s failed (%s), attempt %d of %d: next one in %.1f s"
        warn(
            logger,
            text,
            label,
            self._agent,
            error_line(error, self.guard),
            number,
            retry.attempts,
            pause_s,
            code=WarningCode.ATTEMPT_FAILED,
        )
        return 0 if self.skips_pauses else pause_s

    async def attempt(
        self, call: Call, step_call: StepCall, invoke: Invoke, *, repeats: bool = True, keeps_arguments: bool = False
    ) -> JSON:
        """Call the function of a step once, and store its result together with its changes of the state.

        Args:
            repeats: False raises `Conflict` if an earlier attempt may have had its effect.
            keeps_arguments: store the arguments first, so that a later run can repeat the call with them.
        """
        scope, step = call.caller.scope, step_call.step
        has_state = step.takes_state
        changes: list[Operation] | None = None

        async def function(inner: Scope, filled: Mapping[str, object]) -> JSON:
            result = await invoke(step_call, inner, filled)
            await self.journal.reach(inner)
            call.has_returned = True
            return result

        async def effect(effect_key: str) -> JSON:
            nonlocal changes
            filled: dict[str, object] = {}
            if step.takes_key:
                filled[EFFECT_KEY] = call.effect_key = effect_key = await self.keys.parameter(call, effect_key)
            if has_state:
                fill = partial(scope.first_defaults, call.name, counts=False)
                state = StepState(await self.log.state(), step.types, self._spare_copies, fill)
                await self.notes.write()
                filled[STATE] = state.value
            inner = Scope(scope.run, call.name, call.caller, has_state=has_state or scope.has_state)
            if self.from_call:
                inner.identity = self.from_call.identity_of(call.name)
            inner.attempt = call.attempts = call.attempts + 1
            # Other steps get the node's key only in those attempts whose begin isn't deferred.
            inner.effect_key = effect_key if step.takes_key or step.once_per else ""
            if not call.effect and step.identified_by is None:
                inner.on_key_read = partial(self._key_was_read, call)
            elif self._has_changed_since_begin(call):
                text = _KEY_FOR_OTHER_ARGUMENTS.format(call.label)
                inner.on_key_read = partial(scope.run.warn, text, code=WarningCode.ARGUMENTS_DIFFER)
            if step.asks_model or step.request:
                await self._record_request(call, step_call)
            result = await self._call_function(call, inner, partial(function, inner, filled))
            if self._key_readers and self.reads_key(call.label):
                await self._store_key_reader(call.label)
            if has_state:
                try:
                    changes = state.operations(self.guard)
                except Invalid as error:
                    if error.reason is Reason.VALUE_LOST:
                        await refuse(inner, error)
                    raise
            self.storing(call)
            return result

        async def make() -> JSON:
            scope.run.check_running()
            if call.to_forget:
                await self.notes.forget(call.to_forget)
                call.to_forget.clear()
            if self.notes.unwritten:
                await self.notes.write()
            # A replay has to know that a tool has begun, since a guardrail may now refuse it. The same goes
            # for whatever follows a timeout, or the replay would make the call that was cut off again, and for
            # a cleanup, or a replay that gets the cancel elsewhere could leave it unfinished.
            follows_cut = CUT in self.notes.kinds and self.notes.has_any(CUT)
            needs_begin = step.is_tool or step.is_budgeted or follows_cut or CANCELLED in self.notes.kinds
            return await self.log.step(
                call.name,
                effect,
                repeats=repeats,
                arguments=step_call.to_record(call.classes) if keeps_arguments else None,
                change=(lambda: changes) if has_state else None,
                cause=Origin(classes=call.classes, given=step_call.free_digest).cause if step.once_per else call.cause,
                # The answer to a begin has the key, and shows whether the state in memory is still the newest.
                may_defer=not (step.once_per or step.takes_key or has_state or needs_begin),
                shown=step_call.given,
            )

        # A running step may be waiting for this one, or for the state that it has locked.
        admitted = self._gate.step(may_join=bool(scope.inside) or has_state)
        async with step.retry.limit.before(admitted, call, step_call.arguments) if step.retry.limit else admitted:
            return await self.as_attempt(call, make)

    async def _record_request(self, call: Call, step_call: StepCall) -> None:
        from tallystick.runs.details import recorder_of

        if recorder := recorder_of(self):
            await recorder.find_bases()
            recorder.add_request(call.name, call.label, step_call.request)

    async def as_attempt(self, call: Call, work: Callable[[], Awaitable[JSON]]) -> JSON:
        """Count some work as an attempt at a step, for which a workflow's end and the permits around it wait."""
        if control := self.control:
            control.attempt_begins(call)
        try:
            return await (within(self.permits.keeping_blocks(call), work) if self.permits else work())
        finally:
            if control:
                control.attempt_ends(call)

    async def _call_function(self, call: Call, inner: Scope, function: Callable[[], Awaitable[JSON]]) -> JSON:
        cancels = cancels_of_task()
        try:
            result = await (self.control.attempt(call, inner, function) if self.control else function())
        except Exception as error:
            if cancels_of_task() > cancels and replaces_cancel(error):
                mark_final(error)  # Another attempt would begin the work that was cancelled.
            if call.is_limited and self.permits:
                await self.permits.wait_for_threads()
            note_writes(inner)
            call.to_forget = to_try_again(inner, error)
            call.cleanups |= inner.failures.cleanups(error)
            if not call.label.startswith("graph."):  # A graph continues from its checkpoint, and not from its top.
                self.after_error(inner).note_calls(call.to_forget)
            raise
        except asyncio.CancelledError as error:
            if not (self.control or call.has_lost) and is_own_cancel(error, cancels):
                call.has_raised_cancel, call.to_forget = True, to_try_again(inner, error)
            elif not call.label.startswith("graph."):
                forget_after_cancel(inner)
            raise
        finally:
            call.has_used_key |= inner.has_used_key
        return result

    async def store(self, call: Call, effect: Effect, *, may_defer: bool = False) -> JSON:
        """Run an effect that is safe to repeat with its key, such as a write, and store its result."""

        async def then_storing(effect_key: str) -> JSON:
            result = await effect(effect_key)
            self.storing(call)
            return result

        await self.notes.write()
        stored = await self.log.step(call.name, then_storing, repeats=True, cause=call.cause, may_defer=may_defer)
        self.was_stored(call)
        return stored

    async def keep(self, call: Call, result: JSON) -> JSON:
        """Store a result that is already known, such as an answer, and return it as it is stored."""
        return await self.store(call, returning(result), may_defer=True)

    def was_stored(self, call: Call) -> None:
        """Record that the result of a call is stored. The next attempt at an outer step looks for it."""
        self._completed.setdefault(call.name, 0)

    def has_result(self, name: str) -> bool:
        """Return whether the result of the call with this name is known to be stored."""
        return name in self._completed

    def add_note(self, kind: str, call: Call, **value: JSON) -> Note:
        """Make a note about a call. It is stored before the next call is made."""
        call.is_noted = True
        about = {**call.record, "digest": call.digest, "count": call.count}
        return self.notes.add(kind, call.key, about | value, self.cause)

    # Steps that take their key from `current_run()`

    def reads_key(self, label: str) -> bool:
        """Return whether a call of this step has read its key in this run, which makes the step an effect."""
        return bool(self._key_readers) and stored_label(label) in self._key_readers

    def _has_changed_since_begin(self, call: Call) -> bool:
        """Return whether a step with `identified_by` but no stored arguments was begun with other ones."""
        stored = self.stored.by_name.get(call.name) if call.given and not call.effect else None
        return bool(stored and stored.step and stored.origin.given not in ("", call.given))

    def _key_was_read(self, call: Call) -> None:
        """The note is written beside the running step, since that may never end."""
        run = call.caller.scope.run
        call.caller.scope.report(call.label, call.name, uses_key=True)

        async def store() -> None:
            with outside_runs(), suppress(TallystickError):  # The end of the step tries again.
                await self._store_key_reader(call.label)

        if not (self.reads_key(call.label) or run.has_ended):
            self._key_readers.add(stored_label(call.label))
            asyncio.run_coroutine_threadsafe(store(), run.loop)

    async def _store_key_reader(self, label: str) -> None:
        if self.notes.get(KEYED, key := digest_of(label)) is None:
            self.notes.add(KEYED, key, {"step": stored_label(label)}, self.cause)
        await self.notes.write()


def outer_of(scope: Scope) -> str:
    """Return `Origin.outer` for the calls that the running code makes in a scope."""
    lasting, mark = INPUT_DIGEST.get()
    if not (scope.outer or mark):
        return ""
    ids = [each.id for each in scope.chain[1:]]
    if is_mark_of(mark, scope.run.name) and digest_of(lasting) not in ids:  # It is the effect of `agent.step`.
        ids.append(digest_of(lasting))
    return ",".join([*ids[:-1][: _OUTER_STEPS - 1], *ids[-1:]])
