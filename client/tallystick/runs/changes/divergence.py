"""Notice a replay that is about to repeat an effect with other arguments, as after a deploy has changed a prompt.

A replay has diverged if it is about to make a new effect, and hasn't asked for a stored call of the same kind. That may
also be an added or reordered call, so by default the call is made after a warning. A strict workflow is held instead.
`candidates.py` finds those stored calls, and this module decides what happens then.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Awaitable, Callable, Iterable, Sequence
from functools import cached_property
from typing import Final, NamedTuple
from weakref import WeakKeyDictionary

from tallystick._model.digests import digest_of
from tallystick.runs.call import Call
from tallystick.runs.changes.candidates import (
    ADDRESSED,
    CANDIDATES,
    Candidates,
    is_adapters_marker,
    is_of_program,
    repeat_key,
)
from tallystick.runs.changes.mix_ups import MADE_OTHERWISE, MixUps, is_later_read
from tallystick.runs.dry_runs import is_dry_run
from tallystick.runs.equal_calls import Origin, Origins
from tallystick.runs.identity import (
    EDIT_CONTEXT,
    NAMED_STEP,
    ONCE,
    OTHERS_STEP,
    STEP,
    call_name,
    call_parts,
    function_in,
    stored_label,
)
from tallystick.runs.lanes import Moment, are_parallel, here
from tallystick.runs.log import RunLog, returning
from tallystick.runs.lookalikes import replaced_marks
from tallystick.runs.notes import BEGUN, DIVERGED, KEPT, PASSED, Note, Notes
from tallystick.runs.pitfalls import warn_once
from tallystick.runs.retries.lost_tasks import LostTasks
from tallystick.runs.scope import Scope
from tallystick.runs.stored_calls import StoredCall, StoredCalls
from tallystick.runs.threads import calling_task

OTHERS_S: Final = 1.0
"""A new effect waits until the run's other tasks have asked for no stored call for this long, if one is left."""

BUSY_OTHERS_S: Final = 30.0
"""The same while one of a workflow's tasks is known to be at work."""

_LEAST_S: Final = 0.02
"""The other tasks get at least this long, since they may have been started together with the new effect."""

NOT_CALLED: Final = (
    "a retried run hasn't called {step} with its new arguments, because {option} makes that call equal to one that has "
    "followed the error. This is right if both are one cleanup in `finally`, or only a deploy has changed them. "
    "Otherwise, make that effect by hand, and add the argument that differs to {option}"
)
_MIXED_UP: Final = (
    " in another order, or more or less often than before, and no key or identified_by distinguishes those calls. One "
    "of them has got the stored result of another instead of being made"
)
_DISPLACED: Final = (
    " more often than before, and an earlier call has got a result that was stored for other arguments. If a call was "
    "inserted, it hasn't been made, and this one is the stored call"
)
_OF_OTHER_OBJECT: Final = (
    " for an object or closure whose stored call has gone to another one, since `self` and captured variables don't "
    "identify a call. That other call hasn't been made"
)
_OF_OTHER_CLASS: Final = (
    " for a value whose stored call has gone to another one with the same JSON, but with another class or other "
    "fields of a subclass. That other call hasn't been made"
)
_SHIFTED: Final = (
    "step {} runs again, and its call of {} has got a result that was stored for other arguments, since such calls are "
    "only counted. If the step loops over items, check their results, and name the item in identified_by"
)
_LATER_EDIT: Final = (
    "it hasn't made an edit of a context, because one with the same key and other values was made before its last "
    "wait. If a deploy has removed that earlier edit, make the later one by hand. Give each edit its own key"
)
_OTHER_EDIT: Final = (
    "step {} runs again, and its edit of a context has other values than the one that it has made with that key. The "
    "context keeps the earlier edit, so check it. Name the item in the key, or make the edit after the step"
)
_LEFT_OVER: Final = (
    "this run has called {} less often than before a deploy, and with other arguments. Only their order distinguishes "
    "those calls, so check whether one item has got the result of another, and name the item in identified_by"
)
_OF_REPLACED_TURN: Final = (
    "`repeat` has replaced a turn, but the call of {} that had followed it hasn't been made again with its new values. "
    "If the new turn's result should count, pass it on by hand"
)
_LATER_READ: Final = (
    "a call of {} has got what this run had read before one of its waits, so the content may be out of date. That "
    "happens if a deploy removes or moves a read, or adds a wait before it. Check what the run has done with it"
)
_IF_REORDERED: Final = (
    ". If the code still uses the earlier key too, as after a change of order, this is a different call, which should "
    "be made"
)
_USE_STRICT: Final = (
    "Use a workflow with strict=True to stop it before such a call, or say with identified_by which arguments identify "
    "a step"
)
_NOT_HELD: Final = (
    "A strict run isn't held for a changed call in the cleanup after a cancel, or after an error that it retries. "
    "Check that effect, and give the steps of a cleanup identified_by"
)
_TWICE: Final = (
    "The run's result may not mention that effect, and if another call has taken its place, it has happened twice"
)
_NO_CLEANUP: Final = "The cancel has stopped its replay before that call, so check whether a cleanup was skipped"
_KEEP_NAMES: Final = "Keep the names that you give to agent.step while runs are open"
_DOUBTED: Final = digest_of([NAMED_STEP])
"""The key of the one warning that a run gets about steps which may not be its own."""

logger = logging.getLogger(__name__)
logger.addFilter(lambda _record: not is_dry_run())


class Decision(NamedTuple):
    """A person's decision about a held call: it either keeps a stored one or is made.

    A call that is made replaces the stored one only if the person has named that, since it may be an added call.
    The note that applies it must withdraw `hold` in the same entry, so that a kill can't lose the decision.
    """

    stored: StoredCall
    keeps: bool
    is_named: bool
    hold: Note


class Divergence:
    """Checks the new effects of one execution.

    Attributes:
        first_new: the label of the first step of this execution that no earlier one had begun.
        asked_s: when the code last asked for a stored call, by the clock of the event loop.
        checked: the calls that are being checked.
        kept: by the name of a stored call, the note by which another call of this execution has kept it.
        mixed_up: the stored calls whose results may have gone to other calls.
        interrupted: for each turn of a graph, the scopes of the tasks that run again after their interrupts, and
            whether each only waits for the approval of middleware.
        lost_tasks: those that someone else has taken before this retry.
        is_strict: the run belongs to a strict workflow or worker.
        is_busy: returns whether other tasks are known to be on their way to further calls.
        decide: gets a call, the stored ones and the warning. It holds the run, or returns None for a mere warning.
    """

    def __init__(self, agent: str, stored: StoredCalls, origins: Origins, notes: Notes, log: RunLog) -> None:
        self.first_new = ""
        self.asked_s = asyncio.get_running_loop().time()
        self.checked: Final[set[Call]] = set()
        self.is_busy: Callable[[], bool] = lambda: False
        self.decide: Callable[[Call, Sequence[StoredCall], str], Awaitable[Decision | None]] | None = None
        self._agent, self._stored, self._notes, self._log = agent, stored, notes, log
        self.is_strict = False
        self.lost_tasks: Final = LostTasks(stored, notes)
        self.mix_ups: Final = MixUps(stored, origins)
        self.candidates: Final = Candidates(stored, origins, self.mix_ups, self.lost_tasks, notes, log)
        self.kept: Final[dict[str, Note]] = {}
        self.mixed_up: Final[list[StoredCall]] = []
        self.interrupted: Final[dict[str, dict[str, bool]]] = {}
        self._kept_at: dict[str, Moment] = {}
        """By the label of a step, where a call of it last got a stored call through `keep`."""
        self._seen_seqs: WeakKeyDictionary[object, int] = WeakKeyDictionary()

    def take_kept_name(self, call: Call) -> None:
        """Give a call the name of the stored one that a person has let it keep, if there is one."""
        while kept := self._notes.get(KEPT, digest_of(call.name)):
            call.name = kept.value["stored"]
            self.kept[call.name], call.is_kept = kept, True
            self._record_keep(call)

    def _record_keep(self, call: Call) -> None:
        if call.effect == STEP and not call.identified_by and (moment := here()):
            self._kept_at[call.label] = moment

    def warn_if_beside_keep(self, call: Call) -> None:
        """Take a new effect. Nothing shows whether `keep` was meant for it, and not for the parallel call."""
        kept_at = None if call.is_kept or self.has_noted(call) else self._kept_at.get(call.label)
        if kept_at and (moment := here()) and are_parallel(kept_at, moment):
            self._notes.warn(
                f"`keep` has given a stored call of {call.label} to one task, and a parallel task now makes a new one. "
                "Check that the stored call was for the same item as the kept one. If it wasn't, one effect has "
                "happened twice and the other not at all"
            )

    def ask_for(self, call: Call) -> None:
        """Record a call of `agent.step`, which its name identifies."""
        self.take_kept_name(call)
        call.caller.scope.record_call(call.name)
        self.call_is_identified(call)

    def call_is_identified(self, call: Call) -> None:
        """Record how far a task has come. A stored call that was taken for replaced counts again if asked for."""
        task = calling_task()
        call.after_seq = self._seen_seqs.get(task, 0)
        if (stored := self._stored.get(call.name)) is None:
            return
        self.mix_ups.asked_with[stored] = call.given
        self._seen_seqs[task] = max(call.after_seq, stored.step.ended_seq if stored.step else 0)
        if stored.step and stored.step.is_completed:
            for name in self._kept_inside.get(stored.id, ()):
                call.caller.scope.record_call(name)
        self.asked_s = asyncio.get_running_loop().time()
        self._stored.was_asked(stored)
        for kind in (DIVERGED, PASSED):
            if (note := self._notes.get(kind, stored.id)) is not None:
                self._notes.withdraw([note])

    @cached_property
    def _kept_inside(self) -> dict[str, list[str]]:
        """By the id of a step, the stored calls that a person has let the calls inside it keep."""
        found: dict[str, list[str]] = {}
        for note in self._notes.of_kind(KEPT):
            for outer in note.value.get("outer", ()):
                found.setdefault(outer, []).append(note.value["stored"])
        return found

    @cached_property
    def _noted(self) -> set[str]:
        return {note.value["new"] for note in self._notes.of_kind(DIVERGED)}

    def has_noted(self, call: Call) -> bool:
        """Return whether a new call has had its warning or decision."""
        return call.name in self._noted

    async def check(self, call: Call) -> bool:
        """Warn, or hold the run, if a new effect passes over a stored one. Return False if there was no such one."""
        passed = await self.candidates.of(call)
        if not passed or (passed[0].is_doubtful and self._notes.get(DIVERGED, _DOUBTED)):
            return False
        if self.has_noted(call):
            return False  # An earlier execution got this far.
        self.checked.add(call)
        try:
            if passed := await self.after_other_tasks(passed, lambda: self.candidates.of(call)):
                await self._diverge(call, passed)
                self._noted.add(call.name)
        finally:
            self.checked.remove(call)
        return True

    async def confirm(self, call: Call, key: str, problem: str, remedy: str) -> bool:
        """Hold a strict run until a person lets a call proceed, once for each key. Return False if it isn't held."""
        if self._notes.get(BEGUN, key):
            return True
        held = Call(call.caller, call.label, "", name=key, key=key, remedy=remedy)
        passed = StoredCall(call_name(call.caller.scope.run.name, call.label, key, 1), key, can_be_kept=False)
        if decision := self.is_strict and self.decide and await self.decide(held, [passed], problem):
            self._notes.replace(BEGUN, key, {}, [decision.hold])
        return bool(decision)

    async def check_result_is_own(self, call: Call) -> None:
        """Hold the run or warn, if a stored result turns out to have gone to another call than its own."""
        scope, stored = call.caller.scope, self._stored.get(call.name)
        if stored and not call.is_kept and (note := self.kept.pop(call.name, None)):
            # The added call needs another name, since its own has a copy of the result.
            self._notes.withdraw([note])
            self._notes.add(KEPT, note.key, {"stored": call_name(scope.run.name, call.label, digest_of(note.name), 1)})
            problem = (
                f"it asks for the stored call of {call.label} that `keep` has given to another call. So that one was "
                "added and hasn't been made. The decision is withdrawn, and `repeat` makes only the added call"
            )
            if self.decide and (decision := await self.decide(call, [stored], problem)):
                self._notes.withdraw([decision.hold])
            self._warn_of_mix_up(call, stored, problem)
        elif mixed_up := await self.mix_ups.shown_by(call):
            self._warn_of_mix_up(call, mixed_up)
        elif stored and not self.follows_failure(stored) and await self.mix_ups.has_shifted_in_step(call, stored):
            if (found := await self._log.find(call.name)) and found.is_completed:
                self._warn_of_mix_up(call, stored, _SHIFTED.format(function_in(scope.inside), call.label))
        elif stored and not call.is_kept and await self.mix_ups.is_other_edit_in_step(call, stored):
            self._notes.warn(_OTHER_EDIT.format(function_in(scope.inside)))
        elif stored and not call.is_kept and await self.mix_ups.is_later_edit(call, stored):
            self._warn_of_mix_up(call, stored, _LATER_EDIT)
        elif stored and scope.run.replay.retries and call.given and not call.is_kept and call.caller.handling is None:
            await self._warn_if_of_handler(call, stored)
        elif stored and call.given and not call.is_kept and scope.run.replay.is_effect(call):
            await self._warn_if_made_otherwise(call, stored)

    async def check_read(self, call: Call) -> None:
        """Warn if a read has taken the place of an earlier one. `AfterError` checks those that followed an error."""
        stored = self._stored.get(call.name)
        if stored and is_later_read(call, stored) and not self._notes.follows_retried_failure(stored.seq):
            self._notes.warn(_LATER_READ.format(call.label))
            await self._notes.write()

    async def _warn_if_of_handler(self, call: Call, stored: StoredCall) -> None:
        """No stored fact distinguishes a `finally` block from two calls that share their `identified_by`."""
        if not (call.step and await self.mix_ups.has_other_arguments(call, stored)):
            return
        if stored.origin.in_handler or (call.effect and self.follows_failure(stored)):
            self._notes.warn(NOT_CALLED.format(step=call.label, option="identified_by"))
            await self._notes.write()

    async def _warn_if_made_otherwise(self, call: Call, stored: StoredCall) -> None:
        """Take a stored effect that only some of its arguments identify."""
        if not (call.has_outcome and await self.mix_ups.has_other_arguments(call, stored)):
            return
        if call.caller.scope.run.replay.replaced_steps.follows_replaced_turn(stored):
            self._notes.warn(_OF_REPLACED_TURN.format(call.label))
        elif call.step and call.effect == STEP:  # Most often, only a text was reworded, so the run gets no warning.
            warn_once(MADE_OTHERWISE.format(call.label))

    def _warn_of_mix_up(self, call: Call, stored: StoredCall, problem: str = "") -> None:
        problem = problem or f"it calls {call.label}{_MIXED_UP}"
        self.mixed_up.append(stored)
        if self._notes.get(DIVERGED, key := digest_of([call.digest])) is None:
            logger.warning("%s", warning := f"a run of agent {self._agent} goes another way in its replay: {problem}")
            self._notes.add_warning(key, warning)

    def warn_of_postponed(self, scope: Scope) -> None:
        """At the end of a plain run's execution, warn about the stored calls that its pools never asked for."""
        for note in self._notes.of_kind(DIVERGED):
            if any(map(scope.asked.isdisjoint, note.value.get("unless_asked", ()))):
                logger.warning("%s", note.value["warning"])

    async def warn_of_unasked(self, scope: Scope, *, cleanup_seq: float | None = None) -> None:
        """Warn if the run's function has ended without asking for a stored effect, whatever change has caused it.

        Args:
            cleanup_seq: for a function that a cancel has ended, as in `Cancellation.cleanup_seq`.
        """
        unasked = await self.candidates.unasked(scope)
        # A workflow replays the errors that no retry has forgotten, so their handlers' effects may be fallbacks.
        is_workflow, is_fallback = bool(scope.run.workflow), self.fallback_test(scope.run.replay.retries)

        def is_before_cleanup(stored: StoredCall) -> bool:
            return cleanup_seq is not None and stored.seq < cleanup_seq

        def counts_in_handler(stored: StoredCall) -> bool:
            return is_workflow and not is_before_cleanup(stored) and is_fallback(stored)

        effects = await self.candidates.unasked_effects(
            unasked, scope, with_unmarked=is_workflow, is_fallback=counts_in_handler
        )
        effects += await self.candidates.passed_by_loops(scope)
        if left := [each for each in effects if await self.candidates.may_have_happened(each)]:
            is_cut = any(map(is_before_cleanup, left))
            warning = (
                f"a run of agent {self._agent} has ended without asking for its stored call of "
                f"{', '.join(sorted({each.label for each in left}))}. {_NO_CLEANUP if is_cut else _TWICE}. "
                "`tallystick agent steps` lists the calls"
            )
            logger.warning("%s", warning)
            self._notes.add_warning(left[0].id, warning)
        if cleanup_seq is None and not self.mixed_up:
            for each in await self.mix_ups.left_over([each for each in unasked if not self.follows_failure(each)]):
                self._notes.warn(_LEFT_OVER.format(each.label))
                self.mixed_up.append(each)
            await self._warn_of_unmarked_effects(scope, unasked)
        if left or self.mixed_up:
            await self._notes.write()

    async def _warn_of_unmarked_effects(self, scope: Scope, unasked: list[StoredCall]) -> None:
        """Log the steps that have run again with other arguments, if they returned nothing and so must have acted."""
        replay = scope.run.replay
        for label, each in {each.label: each for each in unasked if replay.has_result(each.name)}.items():
            if label not in replay.made_labels or each.origin.effect or not is_of_program(scope, label):
                continue
            if not self.follows_failure(each) and (found := await replay.log.find(each.name)) and found.result is None:
                warn_once(
                    f"step {label} has run again with other arguments in a replay. It returns nothing, so it may have "
                    "sent or changed something twice. Give it the parameter effect_key, so that a strict run is held"
                )

    def note_retry_after_cleanup(self, retries: int) -> None:
        """Record that the error before this retry was followed by an effect, which the retry needn't ask for."""
        if self._notes.get(BEGUN, key := _retry_key(retries)) is None:
            self._notes.add(BEGUN, key, {})

    def note_fallbacks(self, retries: int, names: Iterable[str]) -> None:
        """For a run that fails after a cleanup, record the effects in its handlers that were no part of that."""
        self._notes.replace(BEGUN, _fallbacks_key(retries), {"fallbacks": [digest_of(each) for each in names]})

    def fallback_test(self, retries: int) -> Callable[[StoredCall], bool]:
        """Return a function that says whether an effect in a handler is known to be no cleanup before a retry."""
        cleanups = filter(None, (self._notes.get(BEGUN, _retry_key(each + 1)) for each in range(retries)))
        cleanup_seq = max((each.seq or math.inf for each in cleanups), default=0)
        noted = filter(None, (self._notes.get(BEGUN, _fallbacks_key(each)) for each in range(retries)))
        ids = {each for note in noted for each in note.value["fallbacks"]}
        follows_retried = self._notes.follows_retried_failure
        return lambda stored: (stored.seq > cleanup_seq or stored.id in ids) and not follows_retried(stored.seq)

    async def after_other_tasks(
        self, passed: list[StoredCall], find: Callable[[], Awaitable[list[StoredCall]]], since_s: float = -math.inf
    ) -> list[StoredCall]:
        """Give the run's other tasks time to ask for the passed calls, and return those that `find` still finds.

        That time counts from the last request for a stored call, or from `since_s` if that is later.
        """
        now_s = asyncio.get_running_loop().time
        left_s = max(since_s, self.asked_s) + OTHERS_S - now_s()
        while True:
            await self._stored.until_asked(passed[-1], max(left_s, _LEAST_S))
            passed, quiet_s = await find(), now_s() - max(since_s, self.asked_s)
            if not passed or quiet_s >= BUSY_OTHERS_S or (quiet_s >= OTHERS_S and not self.is_busy()):
                return passed
            left_s = OTHERS_S - quiet_s % OTHERS_S

    async def _problem(self, call: Call, passed: Sequence[StoredCall]) -> str:
        """Describe a new effect, with all facts that help a person to judge whether it repeats a stored one."""
        is_taken = call.name in self.mix_ups.taken_by_other_class
        difference, hint = (_OF_OTHER_CLASS, "") if is_taken else _difference(call, passed[0])
        problem = f"it calls {call.label}{difference}, so that effect may happen twice{hint}"
        is_internal = is_adapters_marker(self.first_new) or self.first_new == "graph.run"
        scope = call.caller.scope
        if scope.inside and passed[0].origin.scope_id == scope.id and not call.tool_input:
            problem += (
                f". It is called in {function_in(scope.inside)}, which runs again. If that has computed other "
                "arguments this time, as by asking a model, move the computation into a step of its own"
            )
        if self.first_new not in ("", call.label, function_in(scope.inside)) and not is_internal:
            problem += f". Its first new call was {self.first_new}, whose new result all later calls and cleanups get"
        if all(each.origin.has_other_tool_input(call.tool_input) for each in passed):
            problem += ". The model has chosen other arguments than before, so this may be a different call"
        if self.lost_tasks:
            problem += ". The run has lost a task. If the stored call was for that task, this one should be made"
        elif any(map(self.follows_failure, passed)):
            problem += (
                ". The stored call was made after an error that has been retried since. If it belongs to other work, "
                "such as the next item of a list, this one should be made"
            )
        if set(passed) == await self._stored.inside_asked_steps(passed, call.caller.scope):
            problem += (
                ". The stored call doesn't say whether it was made inside another step. If it was, and the code is "
                "unchanged, this is a different call, which should be made"
            )
        return problem

    async def _diverge(self, call: Call, passed: Sequence[StoredCall]) -> None:
        problem = await self._problem(call, passed)
        if passed[0].is_doubtful:
            problem += f". The log doesn't say whether this run or other code made the step {passed[0].name!r}"
            self._warn(call, passed, problem, _DOUBTED)
            return
        decide, mixed_up = self.decide, await self.mix_ups.before(call)
        if call.caller.handling is None and all(map(self.candidates.was_in_handler, passed)):
            problem += (
                ". The stored call was made while an error was being handled. If it only reported that error or "
                "cleaned up, this is a different call, which should be made"
            )
            if await self._only_tries_again(call.caller.scope, has_origins=bool(passed[0].origin.effect)):
                decide = None
        decision = await decide(call, passed, problem) if decide else None
        if decision is None:
            # A note about a stored call is withdrawn when a replay asks for that call, as it does after a mix-up.
            self._warn(call, passed, problem, digest_of([call.name]) if passed[0] in mixed_up else passed[0].id)
        elif decision.keeps:
            if decision.stored in mixed_up:
                self._warn_of_mix_up(call, decision.stored)
            elif decision.stored.origin.has_other_tool_input(call.tool_input):
                self._notes.warn(
                    f"`keep` has given {call.label} a stored call for which the model had chosen other arguments. If "
                    "these were different calls, the new one hasn't happened, and the model may repeat the stored one"
                )
            elif call.effect == STEP or call.caller.scope.run.replay.reads_key(call.label):
                self._warn_if_unfinished(call, decision.stored)
            await self._keep(call, decision.stored, decision.hold)
        else:
            keys = (repeat_key(each) for each in passed if not self.candidates.was_passed_by_repeat(each))
            key = decision.stored.id if decision.is_named else next(keys, digest_of([call.name]))
            self._notes.add(DIVERGED, key, {"new": call.name, "names": self._notes.drop([decision.hold])})

    def _warn_if_unfinished(self, call: Call, kept: StoredCall) -> None:
        if not call.caller.scope.run.replay.has_result(kept.name) and not (kept.step and kept.step.is_completed):
            self._notes.warn(
                f"`keep` has given a changed call of {call.label} the effect key of a stored call that never finished. "
                "If that one had taken effect, the run's result may not describe what has happened, so check it"
            )

    def follows_failure(self, stored: StoredCall) -> bool:
        """Return whether the code made a call after an error that it had put off, and that a retry has forgotten."""
        return not stored.origin.in_handler and self._notes.follows_retried_failure(stored.seq)

    async def _only_tries_again(self, scope: Scope, *, has_origins: bool) -> bool:
        """Return whether the run or a step is tried again, and has passed over no call outside handlers so far."""
        if not (scope.run.replay.retries or any(each.attempt > 1 for each in scope.chain)):
            return False
        unasked = [each for each in await self.candidates.unasked(scope) if not self.candidates.was_in_handler(each)]
        passed = {each for each in unasked if each.seq <= self._stored.asked_seq}
        return not passed if has_origins else passed == await self._stored.inside_asked_steps(passed, scope)

    def _warn(self, call: Call, passed: Sequence[StoredCall], problem: str, key: str) -> None:
        usual = _NOT_HELD if self.is_strict else _USE_STRICT
        advice = _KEEP_NAMES if call.label in (NAMED_STEP, OTHERS_STEP) else usual
        warning = f"a run of agent {self._agent} goes another way in its replay: {problem}. {advice}"
        root, value = call.caller.scope.chain[0], {"new": call.name, "warning": warning}
        # The tasks that queue behind this one in a pool can ask for their calls only after it.
        has_queue = not root.run.workflow and 0 in list(root.run.threads.values())
        if has_queue and len(passed) < CANDIDATES and all(each.is_unasked(root) for each in passed):
            ids = [[each.id, *each.origin.outer_ids] for each in passed]
            self._notes.add(DIVERGED, digest_of([call.name]), {**value, "unless_asked": ids})
        else:
            logger.warning("%s", warning)
            self._notes.add(DIVERGED, key, value)

    async def _keep(self, call: Call, stored: StoredCall, hold: Note) -> None:
        """Give a call the name, and so the result and the effect key, of a stored one."""
        value = {"stored": stored.name, "outer": Origin.of(call.cause).outer_ids, "names": self._notes.drop([hold])}
        if call.effect != stored.origin.effect:
            value |= {"target": call.effect, "former": stored.origin.effect}
        self.kept[stored.name] = self._notes.add(KEPT, digest_of(call.name), value)
        call.caller.scope.record_call(stored.name)
        await self._notes.write()
        if (found := await self._log.find(stored.name)) is not None and found.is_completed:
            # Workers of 0.3.0 don't read the note.
            await self._log.step(call.name, returning(found.result), repeats=True, cause=call.cause, may_defer=True)
        call.name, call.is_kept, self.asked_s = stored.name, True, asyncio.get_running_loop().time()
        self._record_keep(call)


def _retry_key(retries: int) -> str:
    return digest_of(["retry after cleanup", retries])


def _fallbacks_key(retries: int) -> str:
    return digest_of(["fallbacks", retries])


def _difference(call: Call, stored: StoredCall) -> tuple[str, str]:
    """Return how a call differs from a stored one, and a further sentence if that difference may be harmless."""
    if call.label == OTHERS_STEP:
        return " on another agent, and with another name than it did before", ""
    if call.label in ADDRESSED and stored.origin.effect not in ("", call.effect):
        return " for another agent or workflow than before", ""
    if call.once_per and stored.once_per and stored.label == call.label and not stored.is_redefined:
        return " for another value of its once_per than before, such as an id from a tool's default_factory", ""
    if stored.lasting and (call.once_per is not None or stored.label != call.label):
        return f", which may be its stored call of {stored.label} with another name or another once_per", ""
    if call.owner and call.owner == stored.origin.owner and call_parts(stored.name)[1] == call.digest:
        return _OF_OTHER_OBJECT, ""
    if call.given and stored.origin.given and call_parts(stored.name)[1] == call.digest:
        return _MIXED_UP if call.given == stored.origin.given else _DISPLACED, ""
    if call.label == EDIT_CONTEXT and call.given and stored.origin.given:
        return " with another key or function than before", _IF_REORDERED
    if call.name.startswith(ONCE) or stored.name.startswith(ONCE):
        return f", which has {'gained' if call.name.startswith(ONCE) else 'lost'} once_per since its stored call", ""
    if (label := stored.label) != stored_label(call.label):
        return f", which may be the new name of its stored step {label}", ""
    if stored.origin.identified_by != call.identified_by:
        return ", whose identified_by has changed since its stored call", ""
    if call.identified_by and stored.origin.effect != call.effect:
        return " for an agent of another name than before", ""
    if call.identified_by and call.effect != STEP and not stored.origin.has_identity(call.identity):
        return " for an agent or graph that is run with another key or at another place than before", _IF_REORDERED
    if replaced_marks(stored.origin.classes, call.classes) and call_parts(stored.name)[1] == call.digest:
        return " with an argument of another class than before", ""
    if call.identified_by or call_parts(stored.name)[1] == call.digest:
        return " at another place than it did before", ""
    if stored.origin.effect and bool(stored.origin.outer) != bool(call.caller.scope.inside):
        return f" {'outside' if stored.origin.outer else 'inside'} a step, which it didn't do before", ""
    if stored.origin.outer and stored.origin.scope_id != call.caller.scope.id:
        return " with other arguments than it did before, or within a changed step", ""
    if call.caller.scope.inside and not stored.origin.effect:  # 0.3.0 didn't store the steps around a call.
        return " within another step, or with other arguments than it did before", ""
    return " with other arguments than it did before", ""
