"""The replay: every execution of a run gets the same results and failures as the first one, in the same order.

Each call of a run takes the path of `Replay.call`, whether it is a step, a question, a wait or a child run:

1. Identify it. Its name has its function, its arguments and a count, but not its position, so new code finds it too.
2. Look up what an earlier execution has stored under that name.
3. If that is a result or a failure, wait until the outcomes that were stored before it have returned, and return it.
4. Otherwise make the call, after checking that it repeats no stored effect. A step gets several attempts.
5. Store the result, or the last attempt's error, before the code sees it.

A stored failure holds while the code handles it. If an error ends the execution, `retries/` forgets some
failures, so that a retry makes those calls again. A call that is cancelled or killed while its function runs stores no
outcome, so the next execution makes it again. A result that is already on its way to the store survives a cancel.

A workflow also has to be suspended and cancelled, and has output. It adds all that through `Control`. The cancel of a
whole workflow is remembered: a replay raises it in the same calls, and doesn't make them again.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
import math
from collections.abc import Awaitable, Callable, Container, Iterator, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, AbstractContextManager, contextmanager, nullcontext, suppress
from dataclasses import replace
from functools import partial
from random import Random
from typing import TYPE_CHECKING, Final, Protocol
from weakref import WeakKeyDictionary

from tallystick._model.digests import digest_of
from tallystick._model.json import JSON
from tallystick._model.log import Operation
from tallystick.errors import TallystickError
from tallystick.leases.write_epoch import PauseGate
from tallystick.runs import pitfalls
from tallystick.runs.call import Call
from tallystick.runs.changes.added_effects import AddedEffects
from tallystick.runs.changes.candidates import is_of_program
from tallystick.runs.changes.delayed_tasks import DelayedTasks
from tallystick.runs.changes.divergence import Divergence
from tallystick.runs.changes.former_calls import find_former, find_respelled, former_once_name
from tallystick.runs.changes.lost_changes import LostChanges
from tallystick.runs.changes.lost_questions import call_with_answers
from tallystick.runs.changes.newest_outcomes import NewestOutcomes
from tallystick.runs.changes.outdated_decisions import ACTS_ON_OTHERS, OutdatedDecisions
from tallystick.runs.changes.replaced_steps import ReplacedSteps
from tallystick.runs.equal_calls import Origin, Origins
from tallystick.runs.equal_questions import EqualQuestions, Wait, call_key
from tallystick.runs.error_classes import local_error_classes
from tallystick.runs.hidden_fields import marks_with_subclass_fields
from tallystick.runs.identity import (
    ASK,
    CHILD,
    EDIT_CONTEXT,
    EVENT_WAITS,
    LIMIT,
    NAMED_STEP,
    ONCE,
    READS,
    SLEEP,
    call_name,
    call_parts,
    stored_label,
)
from tallystick.runs.lanes import count_call
from tallystick.runs.lasting import OnceOrders, marking
from tallystick.runs.log import EarlierStep, Effect, RunLog, returning
from tallystick.runs.lookalikes import classes_in, has_objects
from tallystick.runs.notes import ASKED, BEGUN, CHILD_BEGUN, FAILURE, KEPT, KEYED, WAIT, Note, Notes
from tallystick.runs.previews import error_line
from tallystick.runs.races.contestants import (
    MadeCall,
    contestants_around,
    contestants_in,
    record_effect,
    record_new_call,
)
from tallystick.runs.races.loose_ends import warn_if_repeated
from tallystick.runs.retries.after_error import AfterError
from tallystick.runs.retries.dropped_effects import Effects
from tallystick.runs.retries.failed_calls import (
    forget_after_cancel,
    forget_inner_failures,
    may_undo,
    replayed_error,
    store_failure,
    to_try_again,
    warn_before_attempt,
)
from tallystick.runs.retries.failures import cancels_of_task, is_own_cancel, replaces_cancel
from tallystick.runs.retries.handled_failures import read_later_calls
from tallystick.runs.retries.unknown_outcomes import UnknownOutcomes
from tallystick.runs.retry import RetryPolicy, mark_final
from tallystick.runs.scope import Caller, Scope, outside_runs
from tallystick.runs.state import STATE, SpareCopies, StepState
from tallystick.runs.step_function import EFFECT_KEY, StepCall, StepFunction
from tallystick.runs.stored_calls import StoredCall, StoredCalls
from tallystick.runs.swappable_calls import SwappableCalls, is_known_by_order

if TYPE_CHECKING:
    from tallystick.runs.limits.permits import Permits
    from tallystick.secrets.guard import Guard

type Invoke = Callable[[StepCall, Scope, Mapping[str, object]], Awaitable[JSON]]
"""Calls the function of a step with the parameters that the run fills, and returns the result as JSON."""

_OUTER_STEPS: Final = 24
"""The origin of a call names this many of the steps around it, from the outside in. It must fit into 1 KiB."""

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

    async def admit(self, call: Call) -> None:
        """Raise the run's cancel if it is due here, or came here earlier. Hold back a new call if the worker stops."""

    def queueing(self, call: Call, lock: asyncio.Lock) -> AbstractAsyncContextManager[None]:
        """Hold the lock of the state. The run can be suspended while a call waits for that."""

    async def resume_attempts(self, call: Call) -> int:
        """Wait for the rest of a pause that an earlier execution has stored, and return how many attempts failed."""

    def attempting(self, call: Call) -> AbstractContextManager[None]:
        """Keep the run from ending until the outcome of an attempt is stored. Refuse it if the function has ended."""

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

    def may_miss_unnoted_wait(self) -> bool:
        """Return whether the code has yet to come to a wait in which a worker of 0.3.0 may have left the run."""

    async def wait_ahead(self) -> StoredCall | Note | None:
        """Return the run's last wait, or the note of its suspension, if the code has yet to come back to it."""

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
        asked_in: by the id of a step, the notes about its questions in earlier executions.
        control: None for a run that is no workflow.
        before_cancel: checks each call in the replay of a cancelled run, and returns whether to look it up again.
        retries: how often a workflow's run has been retried.
        class_problem: the warning about a stored error or result that may have come back with another class, or "".
        earlier_error_classes: those that functions had defined before this execution, if it has a stored error.
        is_replay: an earlier execution has stored a call or a note.
        made_labels: those of the calls that this execution has begun, since they had no stored outcome.
        permits: None until the code uses a limit.
        has_blocks: an earlier execution has entered a block of `Agent.limit`.
        has_races: the code has called `Agent.first`.
        skips_pauses: a test has set it, so an attempt follows the last one at once.
    """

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
        self.origins: Final = Origins(log)
        self.once_orders: Final = OnceOrders(log)
        self.stored: Final = StoredCalls(log)
        self.divergence: Final = Divergence(agent, self.stored, self.origins, self.notes, log)
        self.newest_outcomes: Final = NewestOutcomes()
        self.replaced_steps: Final = ReplacedSteps(self)
        self.lost_changes: Final = LostChanges(self)
        self.outdated: Final = OutdatedDecisions(self)
        self.added_effects: Final = AddedEffects(self)
        self.delayed_tasks: Final = DelayedTasks()
        self.unknown_outcomes: Final = UnknownOutcomes(self.notes, self.has_result)
        self.swappable: Final = SwappableCalls()
        self.retries = 0
        self.class_problem = ""
        self.earlier_error_classes: Container[type] = ()
        self.is_replay = False
        self.made_labels: Final[set[str]] = set()
        self._after_errors: WeakKeyDictionary[Scope, AfterError] = WeakKeyDictionary()
        self.cause: Final = Origin(run_module=module, run_classes=classes).cause
        self.asked_in: Final[dict[str, list[Note]]] = {}
        self.control: Control | None = None
        self.before_cancel: Callable[[Call], Awaitable[bool]] | None = None
        self.permits: Permits | None = None
        self.skips_pauses = self.has_races = self.has_blocks = False
        self._agent, self._module, self._classes = agent, module, classes
        self._gate, self._rng, self.guard = gate, rng, guard
        self._completed: dict[str, int] = {}
        self.questions: Final = EqualQuestions(run, self.origins, self.notes, self._completed)
        self._key_readers: set[str] = set()
        self._spare_copies: SpareCopies = {}

    async def load(self, steps: Sequence[EarlierStep]) -> None:
        """Learn what earlier executions have stored. A plain run loads its lasting steps first."""
        notes = await self.notes.load(steps)
        steps = [*steps, *self._unfinished_children(steps)]
        self.is_replay = bool(steps)
        self.stored.load(steps)
        if any(note.kind in (FAILURE, BEGUN) and "error" in note.value for note in notes):
            self.earlier_error_classes = local_error_classes()
        for step in steps:
            label, digest, count = call_parts(step.name)
            self.has_blocks |= label == LIMIT
            self.origins.add(digest, count, step.begun_seq)
            if step.is_completed:
                self._completed[step.name] = step.ended_seq
        if not self.control:
            self.questions.load(steps, notes)
            for each in self.stored.lasting.values():  # A replay doesn't ask `done()` inside a block that it skips.
                if each.step and each.step.ended_seq:
                    self.origins.add_ended(each.id, each.step.ended_seq)
        for note in notes:
            if note.kind in (FAILURE, WAIT):
                self.origins.add(note.value["digest"], note.value["count"], Origin.of(note.value["origin"]), note.seq)
            elif note.kind == KEYED:
                self._key_readers.add(note.value["step"])
            for outer in note.value.get("next", ()) if note.kind == ASKED else ():
                self.asked_in.setdefault(outer, []).append(note)

    def _unfinished_children(self, steps: Sequence[EarlierStep]) -> list[EarlierStep]:
        """A plain child gets its step only with its result. Until then, its note stands for a step that has begun."""
        notes = self.notes.of_kind(CHILD_BEGUN)
        by_name = {step.name: step for step in steps} if notes else {}
        return [
            replace(by_name[note.name], name=note.value["call"], is_completed=False, ended_seq=0)
            for note in notes
            if note.value["call"] not in by_name
        ]

    def after_error(self, scope: Scope) -> AfterError:
        """Return what keeps a retry from taking the calls that have followed an error in a scope."""
        if (found := self._after_errors.get(scope)) is None:
            found = self._after_errors[scope] = AfterError(self.notes, scope.id, self.retries if self.control else None)
        return found

    # The path of a call

    async def call(self, call: Call, make: Callable[[Call], Awaitable[JSON]]) -> JSON:
        """Return the stored result of a call, or raise its stored failure. If it has neither, make it.

        Args:
            make: makes the call and stores its result, with `attempt`, `store` or `keep`. For a step, `run.py` passes
                `with_retries` around `attempt`.
        """
        with outside_runs():
            try:
                await self.begin(call)
                result = call.result if call.has_outcome else await self._make(call, make)
            except Exception:
                if self.is_replay:
                    await self.outdated.check_inner_outcome(call)
                raise
            if self.is_replay:
                await self.outdated.check_inner_outcome(call)
                if self._has_become_effect(call):
                    await self.outdated.check_late_effect(call)
            return result

    async def _make(self, call: Call, make: Callable[[Call], Awaitable[JSON]]) -> JSON:
        try:
            with nullcontext() if call.once_per is None else marking(call):
                result = await make(call)
            if self.permits:
                await self.permits.check_outcome(call)
        except BaseException as error:
            await self.end(call, error)
            raise
        await self.end(call, None)
        return result

    async def begin(self, call: Call) -> None:
        """Identify a call and look it up. Unless it then has an outcome, it must be made and passed to `end`."""
        scope, control = call.caller.scope, self.control
        try:
            if control:
                await control.call_begins(call)
            elif self.is_replay:
                count_call(1)
                if is_known_by_order(call) and not scope.asked_done:  # `done()` sets the calls of its items apart.
                    self.swappable.check_replayed(call)
            call.number = scope.failures.call_begins(call.label, call.caller.handling)
            self.warn_if_past_cancel(scope)
            if self.has_races:
                call.contestants, call.all_contestants = contestants_in(scope), contestants_around(scope)
                for each in call.all_contestants:
                    each.loose_ends.call_begins(call, is_cleanup=each.is_stopped)
            for each in call.contestants:
                await each.call_begins()
            call.count = call.count or await self.after_error(scope).own_count(call)
            with scope.order.looking():
                await self._identify(call)
                if control:
                    control.call_is_identified(call)
                await self._look_up(call)
                if call.given and call.has_outcome:  # A later read would let other results overtake this one.
                    await self.divergence.mix_ups.with_arguments(call)
                if call.failure and call.failure.seq and scope.inside:  # The end of a graph's node can't wait for this.
                    await read_later_calls(scope)
                if call.owner:
                    await self.divergence.mix_ups.check_owner(call)
                if call.once_step and call.has_outcome:
                    await self.divergence.mix_ups.check_once_arguments(call, call.once_step)
                if self.divergence.mix_ups.minds_classes(call):
                    await self.divergence.mix_ups.check_classes(call)
            if self.divergence.lost_tasks:
                self.divergence.lost_tasks.check(call)
            for each in call.contestants:
                await each.admit(call.key, has_outcome=call.has_outcome)
            if control:
                if self.before_cancel and await self.before_cancel(call):
                    control.call_is_identified(call)
                    await self._look_up(call)
                await control.admit(call)
            if self.is_replay:
                self.delayed_tasks.check(call)
            if may_undo(call):
                for around in scope.chain:
                    around.failures.step_runs(call)
            await self.after_error(scope).call_begins(call)
            if call.does_work:
                call.work_numbers = tuple(around.failures.count_work() for around in scope.chain)
            may_repeat = (call.effect or call.once_per is not None) and (
                self.is_replay or self.stored.by_name or self.stored.lasting
            )
            is_new = not (call.has_outcome or self.stored.get(call.name))
            if is_new and may_repeat:
                await self._check_new_effect(call)
            elif is_new and self.is_replay and call.label in ACTS_ON_OTHERS:
                await self.outdated.check_target(call)
            elif call.given or self.divergence.kept:
                await self.divergence.check_result_is_own(call)
            if is_new and not call.is_kept:
                self.unknown_outcomes.check_new_call(call)
            if call.label in READS and call.has_outcome:
                await self.divergence.check_read(call)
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
                if call.name.startswith(self.run_name):
                    self.stored.add_inner(call.name, Origin.of(call.cause))
            if not call.has_outcome:
                if self.is_replay and (call.label in EVENT_WAITS or self.is_effect(call)):
                    await self.replaced_steps.note_results_in_use(scope)
                if self.permits:
                    await self.permits.take_for_blocks(call)
                call.began = scope.order.now()
                self.made_labels.add(stored_label(call.label))
                return
            if self.permits:
                await self.permits.check_outcome(call)
            if call.failure is not None and not call.contestants and not call.is_question:
                scope.failures.on_their_way[call.failure.name] = call.failure
            if not call.caller.is_thread or (scope.run.is_async_workflow and not scope.inside):
                await scope.order.wait(call.stored_seq, call.key, call.contestants)
            await _before_outcome(call)
            if call.failure is not None:
                raise replayed_error(call, call.failure)  # noqa: TRY301
        except BaseException as error:
            self._call_ends(call, error)
            raise
        self._call_ends(call, None)

    async def _proceed_in_races(self, call: Call) -> None:
        if not call.has_outcome:
            record_new_call(call.caller.scope)
            warn_if_repeated(call)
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
            if self.control:
                await self.control.call_was_made(call, error)
            if scope.failures.has_ended or scope.run.has_ended:
                if isinstance(error, Exception):
                    await forget_inner_failures(call)
                return  # The code has left this call behind.
            self.unknown_outcomes.call_was_made(call, error)
            if isinstance(error, Exception) or (error is not None and call.has_raised_cancel):
                await store_failure(call, error)
            if call.caller.is_thread:
                return
            if isinstance(error, Exception | None) or call.has_raised_cancel:
                await scope.order.after_kept(call.began, call.key, call.contestants)
                await _before_outcome(call)
            elif isinstance(error, asyncio.CancelledError) and not call.has_lost:
                scope.cancelled = call.label
        except BaseException as later:
            error = later
            raise
        finally:
            self._call_ends(call, error)

    async def check_named_step(self, caller: Caller, name: str) -> Call:
        """Check a call of `agent.step` in a plain run or inside a step. It stores and finds its outcome by itself."""
        call, divergence = Call(caller, NAMED_STEP, digest_of([NAMED_STEP, name]), name, once_per=()), self.divergence
        if self.stored.lasting:
            call.cause = Origin(outer=outer_of(caller.scope)).cause
            divergence.ask_for(call)
            with outside_runs():
                if self.stored.get(call.name):
                    await divergence.check_result_is_own(call)
                elif await divergence.candidates.of(call) and await self.log.find(call.name) is None:
                    await divergence.check(call)
                await self.notes.write()
        return call

    def _call_ends(self, call: Call, error: BaseException | None) -> None:
        caller = call.caller
        for each in call.contestants:
            each.call_ends(call.key)
        for each in call.all_contestants:
            each.loose_ends.call_ends(call, error)
        if call.label == ASK and call.key and call.has_lost and isinstance(error, asyncio.CancelledError):
            caller.scope.open_questions[call.digest, caller.made_for] = call.count  # as after a timeout
            self.questions.record_lost(call.key)
        if call.once_per and isinstance(error, Exception | None):
            caller.scope.record_end(call.name)
        if self.stored.by_name and call.label != LIMIT and isinstance(error, Exception | None):
            self.newest_outcomes.add(caller.scope, call.label, call.outcome_seq if call.has_outcome else math.inf)
        self.added_effects.call_ends(call)
        if self.is_replay and error is None:
            self.outdated.call_returns(call)
        if self.is_replay and (error is None or self.notes.get(FAILURE, call.key)):
            self.replaced_steps.call_ends(call, has_failed=error is not None)
            self.delayed_tasks.call_ends(call)
        for scope in caller.scope.chain if self.is_effect(call) else ():
            scope.failures.effect_ends(call, error)
        if error is None and call.label in EVENT_WAITS and call.label != SLEEP:
            caller.scope.failures.count_work()  # What others have done meanwhile may have replaced a failed call.
        self.after_error(caller.scope).call_ends(call, error)
        if self.control:
            self.control.call_ends(call, error)
        elif self.is_replay:
            count_call(-1)

    def is_effect(self, call: Call) -> bool:
        """Return whether a call must not happen twice: it has a key, writes, or outlives the run."""
        return bool(call.effect or call.once_per is not None or self.reads_key(call.label))

    # Identify it, and look it up

    async def _identify(self, call: Call) -> None:
        """Equal calls are counted, so each happens. Calls inside a step count from 1 in each attempt."""
        caller, scope = call.caller, call.caller.scope
        wait = 0 if call.is_question else 1
        await self.once_orders.check(call.label, call.once_per or ())
        if call.step:
            values = [call.step.arguments[name] for name in call.step.identity]
            if has_objects(classes := classes_in(values)):
                self.divergence.mix_ups.warn_of_hidden_difference(call, classes, values)
            call.classes = marks_with_subclass_fields(values) if call.effect and has_objects(classes) else classes
        elif call.values and (call.values.is_sent or call.label.startswith(CHILD)):
            call.classes = classes_in([call.values.objects])
        elif (once := call.once_step) and has_objects(call.classes):
            self.divergence.mix_ups.warn_of_hidden_difference(call, call.classes, once.once_values)
            call.name = await former_once_name(once.step, once.once_values, self.log, self.origins) or call.name
            call.digest = digest_of([call.name, scope.inside])
        if call.is_question and scope.asked_done:
            _, call.count, wait = await self.questions.choose(caller, call.digest)
        # After `done()` a former call takes no count, since that may be the count of a later equal call.
        elif not (scope.asked_done and self.stored.by_name and await self._take_former(call)):
            call.count = await self._take_count(call)
            while self.after_error(scope).is_outdated(call):
                call.count = scope.counts.next(call.digest)
            if call.label == EDIT_CONTEXT and call.once_given:
                self.after_error(scope).separate_edit(call)
            if self.stored.by_name and not scope.asked_done:
                await self._take_former(call)
            if self.stored.digests and (former := await find_respelled(call, self.run_name, self.stored, self.origins)):
                _, call.digest, call.count = call_parts(former.name)
        count = call.count
        if caller.made_for:
            _check_asked_ahead(call)
        site = caller.site if caller.made_for or caller.within else ""
        outer = outer_of(scope)
        outer_done = ""
        if call.effect and (step := next((each for each in scope.after_done if each.made_for or each.within), None)):
            outer_done = f"{step.made_for}/{step.site}/{step.within}"
        place = caller.made_for, site, call.module, self._module, caller.within, outer
        effect = call.effect, call.identified_by, call.identity, outer_done
        in_handler = "1" if (call.effect or call.given) and caller.handling is not None else ""
        inputs = call.given, call.tool_input, call.step.step.turn_input if call.step else ""
        origin = Origin(*place, *effect, call.classes, self._classes, in_handler, *inputs, caller.left, call.owner)
        if scope.inside and (caller.made_for or caller.within):  # The next attempt at the outer step needs it.
            self.origins.add(call.digest, count, origin)
        wait = wait or scope.counts.next(f"{call.digest}:{count}")
        if call.is_question and not self.control:
            self.questions.take(caller, Wait(call.digest, count, wait), origin)
        call.name = call.name or call_name(self.run_name, call.label, call.digest, count)
        call.key, call.cause = call_key(call.digest, count, wait), origin.cause
        if self.notes.has_any(KEPT):
            self.divergence.take_kept_name(call)
        scope.record_call(call.name)
        for each in call.contestants:
            each.call_is_identified(call.key, MadeCall(call.digest, count, call.name, call.is_question))
        if self.stored.by_name or self.stored.lasting:
            self.divergence.call_is_identified(call)
        if call.step and not (self.divergence.first_new or call.name in self.stored.by_name):
            self.divergence.first_new = call.label

    async def _take_count(self, call: Call) -> int:
        caller, scope = call.caller, call.caller.scope
        count = call.count or scope.open_questions.pop((call.digest, caller.made_for), 0)
        if not count and (scope.asked_done or call.twins):
            count = await scope.counts.choose(
                call.digest, caller.wanted(call.twins), self.origins, call.label, is_effect=bool(call.effect)
            )
        if not count and call.contestants:
            count = call.contestants[0].own_count(call.digest)
        if call.given and not count and call.step and call.step.identity:  # Parallel calls come in any order.
            count = scope.counts.take_first_free(
                call.digest, call.given, await self.divergence.mix_ups.with_arguments(call)
            )
        if not count and call.digest in self.stored.digests and self.divergence.mix_ups.minds_classes(call):
            count = scope.counts.take_first_free(
                call.digest, call.classes, await self.divergence.mix_ups.counts_for_classes(call)
            )
        return count or scope.counts.next(call.digest)

    async def _take_former(self, call: Call) -> bool:
        if former := await find_former(call, self.run_name, self.stored, self.origins):
            _, call.digest, call.count = call_parts(former.name)
        return former is not None

    async def _look_up(self, call: Call) -> None:
        if outer := call.caller.scope.inside:
            await self.log.store_begin(outer)
        call.failure = self.notes.get(FAILURE, call.key)
        if call.failure is not None:
            call.outcome_seq = call.failure.seq
        elif call.name in self._completed or not call.name.startswith(self.run_name):
            call.found, call.outcome_seq = await self.log.find(call.name), self._completed.get(call.name, 0)

    # Make it, and store its outcome

    async def _check_new_effect(self, call: Call) -> None:
        for each in call.contestants:  # If the call is kept, a wait behind it may have ended before those of rivals.
            each.set_turn(call.key, 0)
        if await self.divergence.check(call):  # It has waited, and a person may have given it another name.
            if self.control:
                self.control.call_is_identified(call)
            await self._look_up(call)
            if self.control:
                await self.control.admit(call)
        self.divergence.warn_if_beside_keep(call)
        await self.outdated.check_effect(call)
        if not call.has_outcome:
            await self.lost_changes.check_effect(call)
        for each in () if call.has_outcome else call.contestants:
            each.set_turn(call.key, math.inf)

    async def with_retries(self, call: Call, step: StepFunction, attempt: Callable[[int], Awaitable[JSON]]) -> JSON:
        """Return the result of the first attempt (0, 1, ...) that succeeds, or raise the error of the last one."""
        failed = await self.control.resume_attempts(call) if self.control else 0
        for number in itertools.count(failed + 1):
            try:
                return await attempt(number - 1)
            except Exception as error:
                pause_s = self.plan_retry(step.label, step.retry, error, number)
                if pause_s is None:
                    raise
                what = error_line(error, self.guard)
            warn_before_attempt(call)
            await (self.control.pause(call, number, what, pause_s) if self.control else asyncio.sleep(pause_s))
            call.has_paused = True
        raise AssertionError("the last attempt returns or raises")

    def plan_retry(self, label: str, retry: RetryPolicy, error: Exception, number: int) -> float | None:
        """Log a failed attempt and return the seconds until the next one, or return None if it was the last."""
        if (pause_s := retry.pause_s(error, number, self._rng)) is None:
            return None
        text = "step %s of agent %s failed (%s), attempt %d of %d: next one in %.1f s"
        logger.warning(text, label, self._agent, error_line(error, self.guard), number, retry.attempts, pause_s)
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
            call.has_returned = True
            return result

        async def effect(effect_key: str) -> JSON:
            nonlocal changes
            filled: dict[str, object] = {EFFECT_KEY: effect_key} if step.takes_key else {}
            if has_state:
                fill = partial(scope.first_defaults, call.name, counts=False)
                state = StepState(await self.log.state(), step.types, self._spare_copies, fill)
                await self.notes.write()
                filled[STATE] = state.value
            inner = Scope(scope.run, call.name, call.caller, has_state=has_state or scope.has_state)
            inner.attempt = call.attempts = call.attempts + 1
            # Other steps get the node's key only in those attempts whose begin isn't deferred.
            inner.effect_key = effect_key if step.takes_key or step.once_per else ""
            if not call.effect and step.identified_by is None:
                inner.on_key_read = partial(self._key_was_read, call)
            elif await self._has_changed_since_begin(call):
                inner.on_key_read = partial(scope.run.warn, _KEY_FOR_OTHER_ARGUMENTS.format(call.label))
            result = await self._call_function(call, inner, partial(function, inner, filled))
            if self.reads_key(call.label):
                await self._store_key_reader(call.label)
            if has_state:
                changes = state.operations(self.guard)
            return result

        # A running step may be waiting for this one, or for the state that it has locked.
        admitted = self._gate.step(may_join=bool(scope.inside) or has_state)
        async with step.retry.limit.before(admitted, call, step_call.arguments) if step.retry.limit else admitted:
            with self.attempting(call):
                scope.run.check_running()
                await self.notes.forget(call.to_forget)
                call.to_forget.clear()
                await self.notes.write()
                # A replay has to know that a tool has begun, since a guardrail may now refuse it.
                needs_begin = step.is_tool or step.is_budgeted or call.needs_origin
                return await self.log.step(
                    call.name,
                    effect,
                    repeats=repeats,
                    arguments=step_call.to_record(call.classes) if keeps_arguments else None,
                    change=(lambda: changes) if has_state else None,
                    cause=_once_origin(call, step_call).cause if step.once_per else call.cause,
                    # The answer to a begin has the key, and shows whether the state in memory is still the newest.
                    may_defer=not (step.once_per or step.takes_key or has_state or needs_begin),
                    shown=step_call.given,
                )

    @contextmanager
    def attempting(self, call: Call) -> Iterator[None]:
        """Count the block as an attempt at a step, for which a workflow's end and the permits around it wait."""
        with (
            self.control.attempting(call) if self.control else nullcontext(),
            self.permits.keeping_blocks(call) if self.permits else nullcontext(),
        ):
            yield

    async def _call_function(self, call: Call, inner: Scope, function: Callable[[], Awaitable[JSON]]) -> JSON:
        cancels = cancels_of_task()
        if inner.id in self.asked_in:
            function = partial(call_with_answers, inner, call.label, function)
        if is_of_program(inner, call.label):  # An adapter checks its tools itself.
            inner.effects = Effects(inner, f"step {call.label}")
            function = partial(inner.effects.around, function)
        try:
            result = await (self.control.attempt(call, inner, function) if self.control else function())
        except Exception as error:
            if cancels_of_task() > cancels and replaces_cancel(error):
                mark_final(error)  # Another attempt would begin the work that was cancelled.
            if call.is_limited and self.permits:
                await self.permits.wait_for_threads()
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
        self.warn_if_past_cancel(inner)
        return result

    async def store(self, call: Call, effect: Effect, *, may_defer: bool = False) -> JSON:
        """Run an effect that is safe to repeat with its key, such as a write, and store its result."""
        await self.notes.write()
        stored = await self.log.step(call.name, effect, repeats=True, cause=call.cause, may_defer=may_defer)
        self.was_stored(call)
        return stored

    async def keep(self, call: Call, result: JSON) -> JSON:
        """Store a result that is already known, such as an answer, and return it as it is stored."""
        return await self.store(call, returning(result), may_defer=True)

    def was_stored(self, call: Call) -> None:
        """Record that the result of a call is stored. The next attempt at an outer step looks for it."""
        self._completed[call.name] = 0

    def has_result(self, name: str) -> bool:
        """Return whether the result of the call with this name is known to be stored."""
        return name in self._completed

    def add_note(self, kind: str, call: Call, **value: JSON) -> Note:
        """Make a note about a call. It is stored before the next call is made."""
        about = {"digest": call.digest, "count": call.count, "origin": call.cause}
        return self.notes.add(kind, call.key, about | value, self.cause)

    def was_retried_after(self, refusal: JSON) -> bool:
        """Note a refusal, and return whether the run has been retried since it first occurred."""
        key = digest_of(refusal)
        note = self.notes.get(BEGUN, key) or self.notes.add(BEGUN, key, {"retries": self.retries})
        return bool(note.value["retries"] != self.retries)

    # Steps that take their key from `current_run()`

    def reads_key(self, label: str) -> bool:
        """Return whether a call of this step has read its key in this run, which makes the step an effect."""
        return bool(self._key_readers) and stored_label(label) in self._key_readers

    def _has_become_effect(self, call: Call) -> bool:
        """Return whether a workflow's new call has begun as a plain step, and has then read its key."""
        if not (self.control and self.reads_key(call.label)) or call.effect or call.has_outcome:
            return False
        return not ((stored := self.stored.get(call.name)) and stored.seq)

    async def _has_changed_since_begin(self, call: Call) -> bool:
        """Return whether a step with `identified_by` but no stored arguments was begun with other ones."""
        stored = self.stored.by_name.get(call.name) if call.given and not call.effect else None
        return bool(stored and stored.step and await self.divergence.mix_ups.has_other_arguments(call, stored))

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

    # Cancels

    def warn_if_past_cancel(self, scope: Scope) -> None:
        """Warn if the code continues after it has cancelled one of its calls, since a run does not remember that."""
        if scope.cancelled and self.control and self.control.replays_cancel(scope.cancelled):
            scope.cancelled = ""
        if scope.cancelled and not ((task := asyncio.current_task()) and task.cancelling()):
            pitfalls.call_was_cancelled(scope.cancelled)
            scope.cancelled = ""


def outer_of(scope: Scope) -> str:
    """Return `Origin.outer` for the calls in a scope."""
    return ",".join([each.id for each in scope.chain[1 : 1 + _OUTER_STEPS]])


def _once_origin(call: Call, made: StepCall) -> Origin:
    """Return what later runs compare with their own call, when they get the result of this step with `once_per`."""
    return Origin(owner=call.owner, classes=call.classes, given=made.free_digest)


async def _before_outcome(call: Call) -> None:
    for each in call.contestants:
        await each.before_outcome(call.key, call.outcome_seq or (0 if call.has_outcome else math.inf))


def _check_asked_ahead(call: Call) -> None:
    """Warn about equal calls in a loop over a list that was filtered by `done()`: nothing says whose each one is."""
    scope, made_for = call.caller.scope, call.caller.made_for
    if call.name and (step := digest_of(call.name)) != made_for and step in scope.asked_done:
        scope.asked_ahead = made_for
    elif call.count > 1 and scope.asked_ahead == made_for:
        pitfalls.asked_done_ahead(call.label)
