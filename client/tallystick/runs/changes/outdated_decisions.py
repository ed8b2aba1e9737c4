"""Notice that an answer or an effect has followed a result which the run no longer has.

What happened between a replaced step and its replacement rests on the earlier result: a person has approved another
draft, or the run has paid a refund and now chooses a voucher. A child or a team may have worked on that result too,
or the run may have chosen to do nothing and begun to wait. A strict run is held in these cases, and also if its code
skips a question that has got a no. If a step was only added or removed, or the reply was a message, a text or
something that the run has polled for, nothing shows that an approval is at stake, so the run gets a warning. A child's
result counts as an effect, since its parent acts on it and sees none of its warnings.

A step, a tool or a graph's node that runs again is checked for the steps that it calls itself.
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable, Iterable, Sequence
from dataclasses import replace
from functools import partial
from itertools import chain
from typing import TYPE_CHECKING, Final, cast

from tallystick._model.digests import digest_of
from tallystick.runs.call import Call
from tallystick.runs.changes.candidates import ADDRESSED, OF_ADAPTERS, is_of_program, is_unmarked_effect
from tallystick.runs.changes.divergence import Decision
from tallystick.runs.changes.lost_questions import SkippedQuestions
from tallystick.runs.changes.moved_effects import MovedEffects
from tallystick.runs.changes.replaced_steps import ChangedStep, Replacement
from tallystick.runs.identity import (
    ASK,
    EDIT_CONTEXT,
    READS,
    RECEIVE,
    RESULT,
    RESULTS,
    SLEEP,
    WAIT_FOR,
    function_in,
    stored_label,
)
from tallystick.runs.notes import BEGUN, DIVERGED, FAILURE, REPLACED, WAIT, Note
from tallystick.runs.retries.lost_tasks import CLAIM_LABEL
from tallystick.runs.scope import Caller, Scope, outside_runs
from tallystick.runs.stored_calls import StoredCall

if TYPE_CHECKING:
    from tallystick.runs.replay import Control, Replay

SKIPS_ANSWER: Final = (
    "without having come to a question that a person has answered with something other than yes, or has let expire"
)

ACTS_ON_OTHERS: Final = frozenset({CLAIM_LABEL, "claim.finish", "run.cancel", "run.retry", "run.resolve"})
"""These calls do no harm if they are repeated, so they aren't effects. But a changed step may pick another target."""

_OVERTURNS: Final = "before a wait that the run had already reached, so it may act on a matter that was settled"
_HAS_KEY: Final = "which has already taken its effect_key. It may now use that key for another effect"
_HAS_APPROVAL: Final = (
    "which runs again after an approval that may be about the earlier result. If the tool is meant to make two "
    "different calls, name the argument that differs in identified_by"
)
_RESULT_KEY: Final = digest_of(["result for parent"])
_DELEGATES: Final = (*ADDRESSED, EDIT_CONTEXT)
_AWAITS_OTHERS: Final = (WAIT_FOR, RESULT, RESULTS, "agent.run")


class OutdatedDecisions:
    """Checks the answers and the new effects in one execution of a workflow against its replaced steps."""

    def __init__(self, replay: Replay) -> None:
        self._replay, self._stored, self._notes = replay, replay.stored, replay.notes
        self._steps, self._skipped = replay.replaced_steps, SkippedQuestions(replay.notes)
        self._moved = MovedEffects(replay)
        self._effects: list[StoredCall] = []
        """The stored effects that the code has asked for since a step may have been replaced."""
        self._reused: dict[StoredCall, Call] = {}
        """Those of them that only some of their arguments identify, with the calls that have got their results."""
        self._kept: list[StoredCall] = []
        """Those of them that a person has let a changed call keep."""
        self._seqs_after_output: list[int] = []
        """Where calls began that have followed output since then. Their executions have emitted at that place too."""
        self._has_output = False
        self._has_suspect_output = False
        """The workflow's own code has emitted a value after a step that may have been replaced."""
        self._effects_at_cleanup = 0
        self._has_message = self._has_awaited_others = False
        self._sleep_seq = 0
        """Where an earlier execution began the last stored sleep that the code has passed since then."""
        self._polls: dict[str, int] = {}
        """By the label of a read or a repeated step, the first such sleep that it has followed."""
        self._asked_seqs: set[int] = set()
        """Where earlier executions asked the questions that have ended without an approval."""
        self._results_at_answer: dict[str, int] = {}
        """By the id of a scope, how many results its code had got before its last answered question."""
        self._unapproved = ""
        """The label of a step that a retry has made up for, if the last answer is older than its result."""
        self._changed_turns: dict[StoredCall, str] = {}
        self._reuse_keys: set[str] = set()
        """The steps, tools and nodes that may use their keys for new results, after a decision or a warning."""
        self._without_effects: set[str] = set()
        """The passed steps that have no open effect inside them, so that a long loop doesn't repeat that search."""
        self._without_fallbacks: set[Note] = set()
        """The same for the passed failures that no open effect has followed."""
        self._checked: dict[tuple[str, bool], tuple[int, ...]] = {}
        self._skips_nothing: set[tuple[str, int]] = set()
        """Both say in which states a kind of effect has passed a check, so a long loop doesn't repeat the search."""

    def call_returns(self, call: Call) -> None:
        """Record that the code gets the result of a call."""
        has_suspects = self._steps.count_suspects(call.caller.scope.chain[0]) > 0
        effect = self._stored.get(call.name) if self._replay.is_effect(call) else None
        if effect and (has_suspects or self._steps.may_be_rolled_back):
            self._effects.append(effect)
            if call.is_kept:
                self._kept.append(effect)
            elif _has_free_arguments(call):
                self._reused[effect] = call
        if has_suspects:
            self._has_message |= call.label in (RECEIVE, WAIT_FOR)
            self._has_awaited_others |= call.label in _AWAITS_OTHERS
            if self._has_suspect_output and not effect and (seq := self._begun_seq(call)):
                self._seqs_after_output.append(seq)
            if call.label == SLEEP:
                self._sleep_seq = self._begun_seq(call) or self._sleep_seq
            elif self._sleep_seq and self._may_poll(call):
                self._polls.setdefault(call.label, self._sleep_seq)

    def _begun_seq(self, call: Call) -> int:
        note = self._notes.get(WAIT, call.key) or self._notes.get(BEGUN, _sleep_key(call.name))
        return begun.seq if (begun := note or self._stored.get(call.name)) else 0

    def _may_poll(self, call: Call) -> bool:
        is_repeated_step = call.count > 1 and is_of_program(call.caller.scope, call.label)
        return call.label in READS or (is_repeated_step and not self._replay.is_effect(call))

    def code_emits(self, root: Scope) -> None:
        """Record that the workflow's own code emits a value. Any thread may call this."""
        self._has_output = True
        self._has_suspect_output = self._has_suspect_output or self._steps.count_suspects(root) > 0

    async def sleep_begins(self, name: str) -> None:
        """Note that a sleep until a given time has followed output, since that sleep stores no deadline."""
        if self._has_output and not self._notes.get(BEGUN, key := _sleep_key(name)):
            self._notes.add(BEGUN, key, {})
            await self._notes.write()

    def add_reply(self, asked_seq: int) -> None:
        """Record that a question has ended with a no, a stored text or a timeout. Even these can allow an effect."""
        self._asked_seqs.add(asked_seq)

    def add_changed_turn(self, earlier: StoredCall, problem: str) -> None:
        """Record that a turn goes otherwise than it did. `earlier` is the stored call or note that shows it."""
        self._changed_turns[earlier] = problem
        self._notes.warn(f"a replay has found that {problem}")

    @property
    def has_changed_turn(self) -> bool:
        """Whether a turn ends otherwise than it did, and no decision has been about that."""
        return bool(self._not_accepted([*self._changed_turns]))

    async def step_to_keep(self, call: Call, passed: Sequence[StoredCall]) -> ChangedStep | None:
        """For a hold about these stored calls, return the changed step that may have caused it."""
        if self._replay.divergence.lost_tasks:
            return None
        held_seq = call.asked_seq or min((each.seq for each in passed), default=0)
        scope = next(filter(self._steps.count_suspects, call.caller.scope.chain), None)
        return await self._steps.first_change(scope, held_seq, self._accepted()) if scope else None

    # Effects

    async def check_effect(self, call: Call) -> None:
        """Before a new effect, hold the run or warn if an effect or an approval has followed a replaced step."""
        root, divergence = call.caller.scope.chain[0], self._replay.divergence
        await self._check_skipped_work(call)
        if (
            divergence.is_strict
            and not self._replay.before_cancel
            and (turns := self._not_accepted([*self._changed_turns]))
        ):
            remedy, call.remedy = call.remedy, "Make that check decide as it did before"  # There may be no deploy.
            await self._stop(call, turns[0], self._changed_turns[turns[0]], [each.id for each in turns])
            call.remedy = remedy
        if call.caller.handling is not None and not call.is_kept:
            await self._check_cleanup(call)
        elif not call.is_kept:
            await self._warn_of_kept(root)
        if self._unapproved:
            self._notes.warn(
                f"a retry has got a result from {self._unapproved}, and has then used the answer to a question that is "
                "older than that result. Check whether the person has approved what the run has done next. If the "
                "question shows everything that it is about, a retry asks again when that changes"
            )
        for scope in call.caller.scope.chain[1:] if self._replay.control and not self._replay.before_cancel else ():
            await self._check_inner_effect(call, scope)
        if not (call.is_kept or divergence.has_noted(call)):
            await self._check_fallbacks(call, root)
        if self._has_changes(root) and self._checked.get(_kind_of(call)) != self._state(root):
            await self._check_after_changes(call, root)
        if not (call.is_kept or divergence.has_noted(call)):
            await self._check_moved(call)
            await self._moved.warn_if_moved_out(call)
            await self._replay.added_effects.effect_begins(call)

    async def _check_fallbacks(self, call: Call, root: Scope) -> None:
        """Stop a new effect if a changed step has succeeded where the stored one had failed and led to a fallback."""

        async def fallbacks() -> list[StoredCall]:
            failure = self._steps.replaced_failure(root)
            if failure is None or failure in self._without_fallbacks or self._replay.before_cancel:
                return []
            candidates = self._replay.divergence.candidates
            later = [each for each in await candidates.unasked(root) if each.seq > failure.seq]
            later = [each for each in later if not self._notes.follows_retried_failure(each.seq)]
            is_fallback = self._replay.divergence.fallback_test(self._replay.retries)
            effects = await candidates.unasked_effects(later, root, with_unmarked=True, is_fallback=is_fallback)
            if not (effects := self._not_accepted(effects)):
                self._without_fallbacks.add(failure)
            return effects

        if effects := await self._after_other_tasks(fallbacks):
            problem = (
                f"a changed step has returned a result in place of an error that the run had handled, and it now calls "
                f"{call.label} {_passing(effects[0])}"
            )
            # The decision also covers the step that had failed, unless an approval has followed it. That gets its own.
            found = [] if await self._used_answers(root) else await self._undecided(root)
            failed = [digest_of(each.name) for each in found if not self._replay.has_result(each.old.name)]
            await self._stop(call, effects[0], problem, [*(each.id for each in effects), *failed])

    async def _check_moved(self, call: Call) -> None:
        """Hold a strict run before an effect that may replace one of another form. Others warn at their end."""

        if effects := await self._after_other_tasks(partial(self.moved_effects, call)):
            await self._stop(call, effects[0], f"it calls {call.label} {_passing(effects[0])}", [effects[0].id])

    async def moved_effects(self, call: Call) -> list[StoredCall]:
        """Return the stored effect that a new one may repeat in another form, unless a decision has been about it."""
        return self._not_accepted(await self._moved.replaced_by(call))

    async def check_target(self, call: Call) -> None:
        """Before a new call of `ACTS_ON_OTHERS`, hold the run or warn if it rests on a step that has changed."""
        root = call.caller.scope.chain[0]
        if self._has_changes(root) and (steps := await self._after_other_tasks(partial(self._overturned, call))):
            await self._stop_after_change(call, root, steps[-1], _OVERTURNS)
        else:
            await self._replay.added_effects.effect_begins(call)

    async def check_late_effect(self, call: Call) -> None:
        """Warn about a new step that has only become an effect by taking its key, which is too late for a hold."""
        scope, root = call.caller.scope, call.caller.scope.chain[0]

        async def contradicted() -> list[StoredCall]:
            with scope.order.looking():
                answers = await self._used_answers(root)
                return answers or await self._effects_of_replaced(call, root) or await self._overturned(call)

        async with cast("Control", self._replay.control).calling(scope):
            if self._has_changes(root) and await self._after_other_tasks(contradicted):
                self._notes.warn(
                    f"a changed step has returned another result, and the run has then called {call.label}, although "
                    "it had already acted or waited on the earlier result. Check whether that call was right. If "
                    f"{call.label} takes effect_key as a parameter, a strict run is held before such a call"
                )
            else:
                with scope.order.looking():
                    await self._replay.added_effects.effect_begins(call)
                self._replay.added_effects.call_ends(call)

    async def _check_after_changes(self, call: Call, root: Scope) -> None:
        divergence, state = self._replay.divergence, self._state(root)
        if (has_diverged := divergence.has_noted(call)) and not divergence.is_strict:
            return  # The run has a warning about this call.
        if call.is_kept:
            await self._accept(root)
        elif answers := await self._after_other_tasks(partial(self._used_answers, root)):
            how = "with an answer that a person gave before that change"
            await self._stop_after_change(call, root, answers[0], how)
        elif has_diverged:
            await self._accept(root)
        elif effects := await self._after_other_tasks(partial(self._effects_of_replaced, call, root)):
            await self._stop_after_change(call, root, effects[0], _passing(effects[0]))
        elif effects := await self._after_other_tasks(partial(self._delegated, root)):
            how = "after waiting for others, who may have the earlier one"
            await self._stop_after_change(call, root, effects[0], how)
        elif steps := await self._after_other_tasks(partial(self._overturned, call)):
            await self._stop_after_change(call, root, steps[-1], _OVERTURNS)
        elif effects := await self._after_other_tasks(partial(self._used_effects, root)):
            if divergence.is_strict and (reused := await self._reused_in(await self._unreported(root))):
                await self._stop_after_change(call, root, reused[0], _beside(reused[0]))
            else:
                self._warn_of_used(effects[0])
        elif await self._after_other_tasks(partial(self._before_replies, root)):
            self._warn(
                "before a message or answer that may be about the earlier one", "Check whether that was an approval"
            )
        elif await self._after_other_tasks(partial(self._before_polls, root)):
            self._warn(
                "since this run began to poll for something that may be about the earlier one",
                "Check whether that was an approval, and use agent.ask for those",
            )
        elif await self._after_other_tasks(partial(self._after_earlier_output, root)):
            self._warn("since this run has emitted output", "Check whether its readers rely on the earlier one")
        elif steps := await self._after_other_tasks(partial(self._unmarked_effects, root)):
            self._warn(
                f"since this run's call of {steps[0].label}, which may have shown the earlier one to a person",
                "If that step acts, give it the parameter effect_key, so that a strict run is held",
            )
        self._checked[_kind_of(call)] = state

    async def _reused_in(self, replacements: list[Replacement]) -> list[StoredCall]:
        """Return the effects that may have got a replaced result as an argument. `once_per` stores no arguments."""
        effects = _between([each for each in replacements if not _is_for_item(each.old)], self._reused)
        differs, calls = self._replay.divergence.mix_ups.has_other_arguments, self._reused
        return [each for each in effects if each.lasting or await differs(calls[each], each)]

    async def _warn_of_kept(self, root: Scope) -> None:
        """`keep` alone gives an effect its stored result, but the changed step before it has a new one."""
        kept, self._kept = self._kept, []
        steps = [each for each in await self._steps.find(root) if not each.is_turn] if kept else []
        if effects := _between(steps + self._steps.rolled_back(root), kept) if kept else []:
            self._notes.warn(
                f"`keep` has given {effects[0].label} its stored result, but a changed step before it has returned "
                "another result, which the run's later effects and its own result may use. Check that they agree"
            )

    async def _check_inner_effect(self, call: Call, scope: Scope) -> None:
        if call.is_kept or self._replay.divergence.has_noted(call):
            await self._accept(scope)
        elif effects := await self._after_other_tasks(partial(self._effects_of_replaced, call, scope)):
            await self._stop_after_change(call, scope, effects[0], _passing(effects[0]))
        elif effects := await self._after_other_tasks(partial(self._effects_in_passed_steps, call, scope)):
            problem = (
                f"it calls {function_in(scope.inside)} with other arguments than before, and that step now calls "
                f"{call.label} {_passing(effects[0])}"
            )
            await self._stop(call, effects[0], problem, [each.id for each in effects])

    async def _effects_in_passed_steps(self, call: Call, scope: Scope) -> list[StoredCall]:
        """Return the effects inside the stored calls that the step around a new effect may be replacing."""
        passed = await self._steps.passed_around(scope)
        if not (steps := {each.id for each in passed} - self._without_effects):
            return []
        effects = await self._unasked_effects(scope.chain[-2], steps)
        if not (effects := self._not_accepted(effects)):
            self._without_effects |= steps
        return [] if _has_same_kind(effects, call) and all(map(_is_for_item, passed)) else effects

    async def check_inner_outcome(self, call: Call) -> None:
        """Check a result or an error that the code of a step, a tool or a node is about to get."""
        if (scope := call.caller.scope).inside and call.has_outcome and self._is_reused_after_rollback(call):
            async with cast("Control", self._replay.control).calling(scope):
                with scope.order.looking():
                    await self._warn_if_rolled_back(scope)
        if not (scope.inside and self._has_changes(scope)):
            return
        if self._steps.is_suspect(call):
            await self._check_before_own_effect(call)
        elif call.has_outcome and not call.is_kept and self._replay.is_effect(call):
            async with cast("Control", self._replay.control).calling(scope):
                if effects := await self._after_other_tasks(partial(self._if_of_replaced, call)):
                    self._warn_of_used(effects[0])

    def _is_reused_after_rollback(self, call: Call) -> bool:
        return self._stored.get(call.name) in self._reused and bool(self._steps.rolled_back(call.caller.scope))

    async def _if_of_replaced(self, effect: Call) -> list[StoredCall]:
        with effect.caller.scope.order.looking():
            found = await self._undecided(effect.caller.scope)
        return _between(found, filter(None, [self._stored.get(effect.name)]))

    async def _check_before_own_effect(self, call: Call) -> None:
        """Hold the run or warn before code that already has its effect key or its approval gets a changed result.

        That is the last moment at which the run can be stopped, since such code may act without any further call.
        """
        scope, key = call.caller.scope, digest_of(["checked for own key", call.name])
        if self._notes.get(REPLACED, key):
            return

        async def replaced() -> list[StoredCall]:
            with scope.order.looking():
                steps = [each.old for each in await self._steps.find(scope) if each.name == call.name]
                return [each for each in steps if each.origin.scope_id == scope.id or not _is_for_item(each)]

        async def note(decision: Decision | None) -> None:
            self._notes.replace(REPLACED, key, {}, [decision.hold] if decision else [])
            await self._notes.write()

        has_key = scope.has_taken_key or self._replay.reads_key(function_in(scope.inside))
        async with cast("Control", self._replay.control).calling(scope):
            if not (has_key or scope.follows_approval) or scope.id in self._reuse_keys:
                if await replaced():
                    await note(None)  # A key that the code takes from here on belongs to the new result.
            elif steps := await self._after_other_tasks(replaced):
                ending = _ending(has_failed=self._notes.get(FAILURE, call.key) is not None)
                risk = _HAS_APPROVAL if scope.follows_approval else _HAS_KEY
                problem = f"a changed call of {call.label} has {ending} inside {function_in(scope.inside)}, {risk}"
                decision = await self._decide(call, replace(steps[0], can_be_kept=False), problem)
                self._reuse_keys.add(scope.id)
                await note(decision)

    async def _check_cleanup(self, call: Call) -> None:
        """Even `keep` doesn't give a cleanup the result with which the kept effect was made."""
        if len(self._effects) > self._effects_at_cleanup:
            self._effects_at_cleanup = len(self._effects)
            if effects := _between(await self._steps.find(call.caller.scope.chain[0]), self._effects):
                self._notes.warn(
                    f"a changed step has returned another result since this run's call of {effects[0].label}, and its "
                    f"cleanup has then called {call.label}. Check whether it has undone the right thing. A cleanup is "
                    "safe if it uses the result of the effect that it undoes"
                )

    async def _check_skipped_work(self, call: Call) -> None:
        """Stop a new effect if the code has skipped a no, or if a rollback has left the effects of the newer code."""
        root = call.caller.scope.chain[0]
        state = call.label, self._stored.asked_seq
        if not self._replay.control or self._replay.before_cancel or call.is_kept or state in self._skips_nothing:
            return

        async def left_effects() -> list[StoredCall]:
            if self._replay.divergence.has_noted(call):
                return []
            return self._not_accepted(await self._passed_effects(call, root, self._steps.rolled_back(root)))

        if passed := await self._after_other_tasks(partial(self.declined_before, call)):
            ids = [name for each in passed for name in (each.id, f"{each.id}/{call.label}")]
            await self._stop(call, passed[0], f"it calls {call.label} {SKIPS_ANSWER}", ids)
        elif passed := await self._after_other_tasks(left_effects):
            await self._stop_after_rollback(call, passed, _passing(passed[0]))
        elif passed := await self._after_other_tasks(partial(self.made_with_newer_results, root)):
            await self._stop_after_rollback(call, passed, _beside(passed[0]))
        else:
            self._skips_nothing.add(state)
        self._warn_of_replaced_answer()

    async def _stop_after_rollback(self, call: Call, effects: list[StoredCall], how: str) -> None:
        problem = f"a rollback has given a step its earlier result, and it now calls {call.label} {how}"
        remedy, call.remedy = call.remedy, "Let only workers with the newer code execute the run"
        await self._stop(call, effects[0], problem, [each.id for each in effects])
        call.remedy = remedy

    async def made_with_newer_results(self, scope: Scope) -> list[StoredCall]:
        """Return the stored effects that may rest on a result which a rollback has taken from the code in a scope."""
        return self._not_accepted(await self._reused_in(self._steps.rolled_back(scope)))

    async def _warn_if_rolled_back(self, scope: Scope) -> None:
        if effects := await self.made_with_newer_results(scope):
            self._notes.warn(
                f"a rollback has given a step its earlier result, but the run has made its call of {effects[0].label} "
                "with the newer one. Check that this call agrees with the run's later effects and with its result"
            )

    def _warn_of_replaced_answer(self) -> None:
        if self._skipped.has_replaced:
            self._notes.warn(
                f"a replay has continued {SKIPS_ANSWER}. Unless its newer question replaces that one, check whether "
                "the run has ignored a no"
            )

    async def declined_before(self, effect: Call) -> list[StoredCall]:
        """Return the declined questions that the code hasn't come to. A decision covers one kind of effect."""
        declined = await self._skipped.declined(effect.caller.scope.chain[0], with_tools=not _is_of_adapter(effect))
        accepted = self._accepted() if declined else ()
        return [each for each in declined if f"{each.id}/{effect.label}" not in accepted]

    async def declined_so_far(self, root: Scope, *, is_end: bool = False) -> list[StoredCall]:
        """Return those of them that no decision or warning has been about."""
        return self._not_accepted(await self._skipped.declined(root, with_tools=True, is_end=is_end))

    async def result_problem(self, root: Scope) -> tuple[StoredCall, str] | None:
        """Return an effect that the run's result may contradict, and why, if a new effect would be held for it."""
        if not (self._replay.divergence.is_strict and self._steps.count_suspects(root)):
            return None
        used = await self._contradicted_at_end(root, has_result=True)
        doubted = {*await self._delegated(root), *await self._reused_in(await self._unreported(root))}
        skipped = await self._passed_effects_at_end(root)
        if (effect := next(chain((each for each in used if each in doubted), skipped), None)) is None:
            return None
        change = f"{_change_in(await self._undecided(root))} since its call of {effect.label}"
        return effect, f"{change}, so the result for its parent may contradict that call"

    async def _passed_effects_at_end(self, root: Scope) -> list[StoredCall]:
        return _between(await self._unreported(root), await self._unasked_effects(root, None))

    async def hold_result(self, root: Scope, effect: StoredCall, problem: str) -> None:
        """Hold a child before its parent gets its result, unless a person has allowed that."""
        call = Call(Caller(root, is_thread=False, handling=None), RESULT, "", name=_RESULT_KEY, key=_RESULT_KEY)
        if decision := await self._decide(call, replace(effect, can_be_kept=False), problem):
            await self._accept(root, [decision.hold])

    async def check_end(self, root: Scope, *, has_result: bool) -> None:
        """Warn if the run's function has skipped one of those questions, or if its result may contradict an effect."""
        if await self.declined_so_far(root, is_end=True):
            what = "retry" if self._replay.retries else "replay"
            self._notes.warn(f"a {what} has ended {SKIPS_ANSWER}. Check whether the run has ignored a no")
        self._warn_of_replaced_answer()
        if self._has_changes(root) and (effects := await self._contradicted_at_end(root, has_result=has_result)):
            self._warn_of_used(effects[0])
        question = await self._skipped.newest_if_unread(root)
        if question == "open" and not self._accepted():
            self._notes.warn(
                "a replay has ended without having come to its open question. Check whether the run has done something "
                "that a person was still to decide about"
            )
        elif question == "approved" and self._has_changes(root) and await self._unreported(root):
            self._warn("since this run asked for an approval that it hasn't used", "Check whether that work is due")
        if has_result:
            await self._warn_if_rolled_back(root)
            await self._warn_of_kept(root)

    async def _contradicted_at_end(self, root: Scope, *, has_result: bool) -> list[StoredCall]:
        """Return the stored effects that the run's end may contradict."""
        used = await self._used_effects(root) if has_result else []
        # A turn has its own check of its input, and any write but an edit is found only by equal arguments.
        if steps := [each for each in used if is_of_program(root, each.label) or each.label == EDIT_CONTEXT]:
            return steps
        # A team may have worked on an edit, so that counts without a result too.
        return [each for each in await self._delegated(root) if each.label == EDIT_CONTEXT]

    def _warn_of_used(self, effect: StoredCall) -> None:
        self._warn(f"since this run's call of {effect.label}", "Check that they agree")

    def _warn(self, when: str, advice: str) -> None:
        self._notes.warn(
            f"a changed step has returned another result {when}, and the run's later effects and its own result may "
            f"use the new one. {advice}. With identified_by, a step keeps its result when its other arguments change"
        )

    def _has_changes(self, scope: Scope) -> bool:
        """The replay of a cancelled run has its own check."""
        return self._steps.count_suspects(scope) > 0 and not self._replay.before_cancel

    def _state(self, root: Scope) -> tuple[int, ...]:
        replies = self._has_message, self._has_awaited_others, len(self._asked_seqs), bool(self._seqs_after_output)
        return self._stored.asked_seq, self._steps.count_suspects(root), len(self._polls), *replies

    async def _before_replies(self, root: Scope) -> list[StoredCall]:
        """Return the replaced steps that a message or another reply has followed, which may have meant yes."""
        steps = await self._unreported(root)
        return [each.old for each in steps if self._has_message or any(map(each.surrounds, self._asked_seqs))]

    async def _before_polls(self, root: Scope) -> list[StoredCall]:
        """Return the replaced steps with whose results the run has slept, if it has then looked for news."""
        steps = await self._unreported(root) if self._polls else []
        polls = [seq for label, seq in self._polls.items() if all(each.old.label != label for each in steps)]
        return [each.old for each in steps if any(map(each.surrounds, polls))]

    async def _unmarked_effects(self, root: Scope) -> list[StoredCall]:
        """Return the passed steps after a replaced one that have returned nothing, and so must have acted."""
        if not (steps := await self._unreported(root)):
            return []
        passed = _between(steps, await self._replay.divergence.candidates.unasked(root))
        last = {each.label: each for each in passed if is_of_program(root, each.label) and not each.origin.effect}
        found = {each: await self._replay.log.find(each.name) for each in last.values()}
        return [each for each, step in found.items() if step and step.is_completed and step.result is None]

    async def _after_earlier_output(self, root: Scope) -> list[StoredCall]:
        steps = await self._unreported(root) if self._seqs_after_output else []
        return [each.old for each in steps if any(map(each.surrounds, self._seqs_after_output))]

    async def _used_answers(self, root: Scope) -> list[StoredCall]:
        """Return the approvals that have followed a replaced step and still count, also those inside steps."""
        replacements = await self._undecided(root)
        if not (answers := _between(replacements, self._stored.with_label(ASK))):
            return []
        unasked, changed_seq = set(await self._stored.unasked(root, ASK)), max(each.seq for each in replacements)

        def counts(answer: StoredCall) -> bool:
            decided = self._notes.get(REPLACED, answer.id)
            return answer not in unasked and (decided is None or 0 < decided.seq < changed_seq)

        found = {each: await self._replay.log.find(each.name) for each in filter(counts, answers)}
        return [each for each, step in found.items() if step and step.result and not isinstance(step.result, str)]

    async def _effects_of_replaced(self, call: Call, scope: Scope) -> list[StoredCall]:
        found = await self._undecided(scope)
        return await self._passed_effects(call, scope, [each for each in found if not each.is_turn])

    async def _passed_effects(self, call: Call, scope: Scope, found: list[Replacement]) -> list[StoredCall]:
        if not found:
            return []
        effects = await self._unasked_effects(scope, {scope.id} if scope.inside else None)
        if _has_same_kind(effects, call):
            found = [each for each in found if not _is_for_item(each.old)]
        return _between(found, effects)

    async def _overturned(self, call: Call) -> list[StoredCall]:
        """Return the replaced steps whose earlier results had led to a wait that the code has yet to come back to."""
        found = await self._undecided(call.caller.scope.chain[0])
        steps = [each for each in found if not (each.is_turn or _is_for_item(each.old))]
        if _is_of_adapter(call):  # Whoever has answered `repeat` for a turn wants its agent to act on the new results.
            turns = [each for each in found if each.is_turn]
            steps = [each for each in steps if not any(map(each.precedes, turns))]
        control = cast("Control", self._replay.control)
        if steps and control.may_miss_unnoted_wait():
            return [each.old for each in steps]
        wait = await control.wait_ahead() if steps else None
        return [each.old for each in steps if wait and each.old.seq < wait.seq]

    async def _unasked_effects(self, scope: Scope, inside: set[str] | None) -> list[StoredCall]:
        """Return the effects that the code hasn't asked for. `inside` limits them to those in steps with these ids."""
        candidates = self._replay.divergence.candidates
        unasked = await candidates.unasked(scope)
        own = [each for each in unasked if inside is None or not inside.isdisjoint(each.origin.outer_ids)]
        return await candidates.unasked_effects(own, scope, with_unmarked=True)

    async def _used_effects(self, root: Scope) -> list[StoredCall]:
        return _between(await self._unreported(root), self._effects)

    async def _delegated(self, root: Scope) -> list[StoredCall]:
        """Return those of them that have given work to others, if the code has since got a reply from others."""
        effects = await self._used_effects(root) if self._has_awaited_others else []
        return [each for each in effects if each.label in _DELEGATES]

    async def _unreported(self, root: Scope) -> list[Replacement]:
        """Return the replaced steps after which no new call has had a warning or a `repeat`."""
        noted = (note.seq or math.inf for note in self._notes.of_kind(DIVERGED) if note.value["new"])
        noted_seq = max(noted, default=0)
        return [each for each in await self._undecided(root) if each.seq > noted_seq and not each.is_turn]

    async def _stop_after_change(self, call: Call, scope: Scope, stored: StoredCall, how: str) -> None:
        found = await self._undecided(scope)
        problem = f"{_change_in(found)}, and it now calls {call.label} {how}"
        await self._stop(call, stored, problem, [digest_of(each.name) for each in found])

    async def _stop(self, call: Call, stored: StoredCall, problem: str, ids: list[str]) -> None:
        """Hold the run or warn. Afterwards, the calls with these ids count as accepted."""
        await cast("Control", self._replay.control).admit(call)  # A cancel may have come during the search.
        self._replay.divergence.checked.add(call)  # A decision then applies even if the arguments change again.
        try:
            decision = await self._decide(call, replace(stored, can_be_kept=False), problem)
        finally:
            self._replay.divergence.checked.remove(call)
        self._notes.replace(REPLACED, digest_of([*ids]), {"accepted": ids}, [decision.hold] if decision else [])

    def _not_accepted(self, calls: list[StoredCall]) -> list[StoredCall]:
        accepted = self._accepted() if calls else ()
        return [each for each in calls if each.id not in accepted]

    async def _undecided(self, scope: Scope) -> list[Replacement]:
        found = await self._steps.find(scope)
        accepted = self._accepted() if found else ()
        return [each for each in found if digest_of(each.name) not in accepted]

    def _accepted(self) -> set[str]:
        return {each for note in self._notes.of_kind(REPLACED) for each in note.value.get("accepted", ())}

    async def _accept(self, scope: Scope, holds: Sequence[Note] = ()) -> None:
        """Note that a decision or a warning covers the steps that have been replaced so far."""
        if ids := [digest_of(each.name) for each in await self._undecided(scope)]:
            self._notes.replace(REPLACED, digest_of([*ids]), {"accepted": ids}, holds)

    # Answers

    async def is_answer_outdated(self, call: Call, results_before: int) -> bool:
        """Hold the run or warn, if the steps before a question have changed. Return True to ask that question again.

        Args:
            results_before: how many results its scope had got when the code came to the question.
        """
        scope, asked_seq = call.caller.scope, call.asked_seq
        if decided := self._notes.get(REPLACED, digest_of(call.name)):
            if decided.value["asks_again"]:
                return True
            asked_seq = decided.seq
        if self._replay.retries:
            since, self._results_at_answer[scope.id] = self._results_at_answer.get(scope.id, 0), results_before
            follows_error = self._notes.follows_retried_failure(asked_seq)
            self._unapproved = self._steps.first_newer(scope, since, results_before, asked_seq) if follows_error else ""
        if not asked_seq or self._replay.before_cancel:
            return False
        # A framework's turn has its own check of what the code around it has given it.
        scopes = list(filter(self._has_changes, scope.chain[1:] if _is_in_turn(scope) else scope.chain))
        is_newest = not call.outcome_seq or call.name == self._stored.with_label(ASK)[-1].name
        if not (scopes or is_newest):
            return False

        async def replaced() -> list[StoredCall]:
            with scope.order.looking():
                found = [each for around in scopes for each in await self._steps.find(around)]
                steps = [each.old for each in found if each.surrounds(asked_seq)]
                return steps if steps and not await self._has_acted_since(scope, call.outcome_seq) else []

        async with cast("Control", self._replay.control).calling(scope):
            with outside_runs():
                if steps := await self._after_other_tasks(replaced):
                    return await self._asks_again(call, steps[-1])
                if is_newest and _is_in_turn(scope):
                    await self._warn_of_change_before_turn(scope, asked_seq, call.outcome_seq)
                if is_newest and not decided:
                    await self.warn_of_other_steps(scope, results_before, asked_seq, call.outcome_seq)
                return False

    async def _warn_of_change_before_turn(self, scope: Scope, asked_seq: int, answer_seq: int) -> None:
        """A turn checks only its input, but its tools may get a step's result through a closure or a variable."""
        if self._has_changes(root := scope.chain[0]):
            with scope.order.looking():
                is_due = any(each.surrounds(asked_seq) for each in await self._unreported(root))
                if is_due and not await self._has_acted_since(root, answer_seq):
                    self._warn("since an agent asked for an approval", "Check whether its tool uses that result")

    async def warn_of_other_steps(
        self, scope: Scope, results_before: int, asked_seq: float, answer_seq: int = 0
    ) -> None:
        """Warn if the code has come to a question with other results than it had when it asked that question."""

        async def changed() -> list[StoredCall]:
            with scope.order.looking():
                steps = await self._steps.added_or_removed(scope, results_before, asked_seq)
                return steps if steps and not await self._has_acted_since(scope, answer_seq) else []

        if steps := await self._after_other_tasks(changed):
            self._notes.warn(
                f"a call of {steps[0].label} was added, removed or changed before a question that this run had already "
                "asked. Its answer still fits if the question shows everything that the person approves. Otherwise, "
                "check what the run does with that answer"
            )

    async def _asks_again(self, question: Call, replaced: StoredCall) -> bool:
        key = digest_of(question.name)
        problem = (
            f"it gets the answer to a question that was asked before a changed call of {replaced.label} returned "
            "another result, so that answer may be about the earlier result"
        )
        decision = await self._decide(question, StoredCall(question.name, key), problem)
        asks_again = bool(decision and not decision.keeps)
        self._notes.replace(REPLACED, key, {"asks_again": asks_again}, [decision.hold] if decision else [])
        await self._notes.write()
        return asks_again

    async def _has_acted_since(self, scope: Scope, answer_seq: int) -> bool:
        """Return whether an effect has followed a stored answer. Outside steps, only a further effect is then held."""
        if scope.inside or not answer_seq:
            return False
        later = (each for each in await self._replay.divergence.candidates.unasked(scope) if each.seq > answer_seq)
        return any(each.origin.effect or each.lasting or is_unmarked_effect(each) for each in later)

    async def _after_other_tasks(self, find: Callable[[], Awaitable[list[StoredCall]]]) -> list[StoredCall]:
        return (found := await find()) and await self._replay.divergence.after_other_tasks(found, find)

    async def _decide(self, call: Call, stored: StoredCall, problem: str) -> Decision | None:
        decide = self._replay.divergence.decide
        decision = await decide(call, [stored], problem) if decide else None
        if decision is None:
            self._notes.warn(
                f"a run goes another way in its replay: {problem}. Use a workflow with strict=True to stop it there. "
                "With identified_by, a step keeps its result when its other arguments change"
            )
        return decision


def _sleep_key(name: str) -> str:
    return digest_of(["sleep after output", name])


def _is_in_turn(scope: Scope) -> bool:
    return any(not is_of_program(scope, function_in(each.inside)) for each in scope.chain[1:])


def _is_of_adapter(call: Call) -> bool:
    return call.label.startswith(OF_ADAPTERS) or _is_in_turn(call.caller.scope)


def _kind_of(call: Call) -> tuple[str, bool]:
    return call.label, _is_of_adapter(call)


def _has_same_kind(passed: list[StoredCall], call: Call) -> bool:
    """In that case, the code says what identifies these calls, so they may be items that come in another order."""
    return any(each.label == stored_label(call.label) for each in passed)


def _is_for_item(step: StoredCall) -> bool:
    """Return whether a step had `identified_by`. A call with other values is then for another item, and no change."""
    return bool(step.origin.given)


def _change_in(found: list[Replacement]) -> str:
    changed = ", ".join(sorted({each.old.label for each in found}))
    if all(each.old.step and not (each.old.step.is_completed or each.has_failed or each.is_turn) for each in found):
        return f"a changed call of {changed} has returned a result in place of an error that the run had handled"
    return f"a changed call of {changed} has {_ending(has_failed=all(each.has_failed for each in found))}"


def _ending(*, has_failed: bool) -> str:
    return "failed" if has_failed else "returned another result"


def _passing(effect: StoredCall) -> str:
    return f"without having asked for its stored call of {effect.label}. If one effect replaces the other, both happen"


def _beside(effect: StoredCall) -> str:
    return f"after it has made its call of {effect.label} with the other result, so these effects may disagree"


def _has_free_arguments(call: Call) -> bool:
    """Return whether an effect is found again even if some of its arguments have changed."""
    if call.once_per is None:
        return bool(call.given)
    return call.once_step is not None and not call.once_step.given.keys() <= {*call.once_per}


def _between(replacements: list[Replacement], calls: Iterable[StoredCall]) -> list[StoredCall]:
    """Return the calls after the first replaced step and before the last replacement, the oldest first."""
    if not replacements:
        return []
    first_seq, last_seq = min(each.old.seq for each in replacements), max(each.seq for each in replacements)
    found = [each for each in calls if first_seq < each.seq < last_seq]
    if switched := [each for each in replacements if each.earlier]:
        agree = {each for each in found if any(step.was_in_use(each.seq) for step in switched)}
        found = [each for each in found if each not in agree or any(step.surrounds(each.seq) for step in replacements)]
    return sorted(found, key=lambda each: each.seq)
