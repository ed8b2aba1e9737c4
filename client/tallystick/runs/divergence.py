"""Notice a replay that is about to repeat an effect with other arguments, as after a deploy has changed a prompt.

A replay has diverged if it is about to make a new effect, and hasn't asked for a stored call of the same kind. That may
also be an added or reordered call, so by default the call is made after a warning. A strict workflow is held instead.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace
from functools import cached_property
from typing import TYPE_CHECKING, Final, NamedTuple
from weakref import WeakKeyDictionary

from tallystick._model.digests import digest_of
from tallystick.causality.read_tracker import caller_thread
from tallystick.runs.equal_calls import Origin, Origins
from tallystick.runs.identity import ASK, NAMED_STEP, ONCE, STEP, call_digest, call_name, call_parts, stored_label
from tallystick.runs.log import RunLog, returning
from tallystick.runs.notes import DIVERGED, KEPT, LASTING, Note, Notes
from tallystick.runs.scope import Caller, Scope
from tallystick.runs.stored_calls import StoredCall, StoredCalls
from tallystick.runs.threads import POOL_TASK

if TYPE_CHECKING:
    from tallystick.runs.replay import Call

OTHERS_S: Final = 1.0
"""A new effect waits until the run's other tasks have asked for no stored call for this long, if one is left."""

BUSY_OTHERS_S: Final = 30.0
"""The same while one of a workflow's tasks is known to be at work."""

CANDIDATES: Final = 100
"""Maximum number of stored calls among which a person can choose for a held run. They are the oldest ones."""

_LEAST_S: Final = 0.02
"""The other tasks get at least this long, since they may have been started together with the new effect."""

_MIXED_UP: Final = (
    " in another order or more often than before, and identified_by doesn't distinguish those calls. One of them has "
    "got the stored result of another instead of being made"
)

logger = logging.getLogger(__name__)


class Decision(NamedTuple):
    """A person's decision about a held call: it takes the place of a stored one, and either keeps it or is made."""

    stored: StoredCall
    keeps: bool


class Divergence:
    """Checks the new effects of one execution.

    Attributes:
        first_new: the label of the first step of this execution that no earlier one had begun.
        asked_s: when the code last asked for a stored call, by the clock of the event loop.
        checked: the calls that are being checked.
        kept: by the name of a stored call, the note by which another call of this execution has kept it.
        mixed_up: the stored calls whose results may have gone to other calls.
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
        self._origins = origins
        self.kept: Final[dict[str, Note]] = {}
        self.mixed_up: Final[list[StoredCall]] = []
        self._asked_with: dict[StoredCall, str] = {}
        self._highest_counts: dict[tuple[Scope, str], int] = {}
        self._may_have_happened: dict[StoredCall, bool] = {}
        self._seen_seqs: WeakKeyDictionary[object, int] = WeakKeyDictionary()
        self._alike: dict[tuple[str, str, int], deque[StoredCall]] = {}
        self._searching = asyncio.Lock()
        self._noted: set[str] | None = None

    def call_is_identified(self, call: Call) -> None:
        """Record how far a task has come. A stored call that was taken for replaced counts again if asked for."""
        task = POOL_TASK.get() or caller_thread.get() or asyncio.current_task()
        call.after_seq = self._seen_seqs.get(task, 0)
        if (stored := self._stored.get(call.name)) is None:
            return
        self._asked_with[stored] = call.given
        if stored.step and stored.step.is_completed:
            self._seen_seqs[task] = max(call.after_seq, stored.step.ended_seq)
            for name in self._kept_inside.get(stored.id, ()):
                call.caller.scope.record_call(name)
        self.asked_s = asyncio.get_running_loop().time()
        self._stored.was_asked(stored)
        if (note := self._notes.get(DIVERGED, stored.id)) is not None:
            self._notes.withdraw([note])

    @cached_property
    def _kept_inside(self) -> dict[str, list[str]]:
        """By the id of a step, the stored calls that a person has let the calls inside it keep."""
        found: dict[str, list[str]] = {}
        for note in self._notes.of_kind(KEPT):
            for outer in note.value.get("outer", ()):
                found.setdefault(outer, []).append(note.value["stored"])
        return found

    async def check(self, call: Call) -> bool:
        """Warn, or hold the run, if a new effect passes over a stored one. Return False if there was no such one."""
        if not (passed := await self.passed_over(call)):
            return False
        if self._noted is None:
            self._noted = {note.value["new"] for note in self._notes.of_kind(DIVERGED)}
        if call.name in self._noted:
            return False  # An earlier execution got this far.
        self.checked.add(call)
        try:
            if passed := await self._after_other_tasks(call, passed):
                await self._diverge(call, passed)
                self._noted.add(call.name)
        finally:
            self.checked.remove(call)
        return True

    def note_if_lasting(self, call: Call) -> None:
        """Note a step whose name doesn't say which run has made it. A plain run notes only each step's first call."""
        if call.once_per is None or not call.name.startswith(ONCE if call.once_per else ""):
            return
        key = digest_of(call.name if call.caller.scope.run.workflow else [call.label, *call.once_per])
        if not (self._notes.get(LASTING, key) or self._stored.get(call.name)):
            origin, in_handler = Origin.of(call.cause), "" if call.caller.handling is None else "1"
            made_for = origin.made_for.replace(digest_of(call.name), "")  # Its own `done()` asks for it.
            origin = replace(origin, effect=STEP, made_for=made_for, in_handler=in_handler)
            value = {"call": [call.name, call.label, list(call.once_per), origin.cause]}
            self._notes.add(LASTING, key, value, call.caller.scope.run.replay.cause)

    async def with_arguments(self, call: Call) -> dict[int, StoredCall]:
        """If `identified_by` makes several calls equal, return the stored ones that had all arguments of this one."""
        is_one_of_several = call.given and self._origins.has_count(call.digest, 1 if call.count > 1 else 2)
        return await self._stored.with_arguments(call.label, call.digest, call.given) if is_one_of_several else {}

    async def _taken_by_others(self, call: Call) -> list[StoredCall]:
        exact = await self.with_arguments(call)
        newest = () if call.count in exact else itertools.islice(reversed(exact.values()), CANDIDATES)
        return [each for each in newest if self._asked_with.get(each, call.given) != call.given][::-1]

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
            if self.decide:
                await self.decide(call, [stored], problem)
            self._warn_of_mix_up(call, stored, problem)
        elif call.count in await self.with_arguments(call):
            self._highest_counts[scope, call.digest] = call.count
        elif taken := await self._taken_by_others(call):
            self._warn_of_mix_up(call, taken[0])
        elif stored and stored.origin.given and self._highest_counts.get((scope, call.digest), 0) > call.count:
            self._warn_of_mix_up(call, stored)

    def _warn_of_mix_up(self, call: Call, stored: StoredCall, problem: str = "") -> None:
        problem = problem or f"it calls {call.label}{_MIXED_UP}"
        self.mixed_up.append(stored)
        if self._notes.get(DIVERGED, key := digest_of([call.digest])) is None:
            logger.warning("%s", warning := f"a run of agent {self._agent} goes another way in its replay: {problem}")
            self._notes.add(DIVERGED, key, {"new": "", "warning": warning})

    def warn_of_postponed(self, scope: Scope) -> None:
        """At the end of a plain run's execution, warn about the stored calls that its pools never asked for."""
        for note in self._notes.of_kind(DIVERGED):
            if any(map(scope.asked.isdisjoint, note.value.get("unless_asked", ()))):
                logger.warning("%s", note.value["warning"])

    async def unasked(self, scope: Scope) -> list[StoredCall]:
        """Return the calls of earlier executions that the run's code has not asked for, and that still count."""
        stored = self._stored
        labels = {call_parts(name)[0]: None for name, each in stored.by_name.items() if each.id not in scope.asked}
        labels.pop(ASK, None)  # No replay asks again whether a step has happened.
        found = [each for label in labels for each in await stored.unasked(scope, label)]
        return list(filter(self.is_open, found + (stored.unasked_lasting(scope) if scope.run.workflow else [])))

    async def warn_of_unasked(self, scope: Scope) -> None:
        """Warn if the run's function has returned without asking for a stored effect, whatever change has caused it."""
        effects = [each for each in await self.unasked(scope) if each.origin.effect and not each.origin.in_handler]
        if left := [each for each in effects if await self.may_have_happened(each)]:
            warning = (
                f"a run of agent {self._agent} has ended without asking for its stored call of "
                f"{', '.join(sorted({each.label for each in left}))}. If another call has taken its "
                "place, that effect has happened twice. `tallystick agent steps` lists the calls"
            )
            logger.warning("%s", warning)
            self._notes.add(DIVERGED, left[0].id, {"new": "", "warning": warning})
        if left or self.mixed_up:
            await self._notes.write()

    def is_open(self, stored: StoredCall, call: Call | None = None) -> bool:
        """Return False for a stored call that nobody need ask for: it was replaced, or `done()` may have skipped it."""
        is_replaced = self._notes.get(DIVERGED, stored.id) or self._notes.get(KEPT, stored.id)
        if is_replaced or not stored.origin.is_skippable:
            return not is_replaced
        if call is None:
            return False
        origin, callers = stored.origin, (*call.caller.scope.after_done, call.caller)
        if self._was_moved(stored, callers[0]):
            return True
        own = not (origin.made_for or origin.within) or self._is_due(origin, stored, call.caller)
        return own and any(self._is_due(origin.outermost, stored, each) for each in callers)

    def _was_moved(self, stored: StoredCall, caller: Caller) -> bool:
        """Return whether a call that followed `done()` now comes before that question, or after another loop."""
        origin, loops = stored.origin.outermost, self._origins.loops
        if not (origin.site and origin.made_for) or (stored.origin.outer and origin is stored.origin):
            return False
        is_edited = bool(caller.site) and not (origin.is_in_same_code(caller.site) or origin.is_elsewhere(caller.site))
        if origin.made_for not in loops:
            return not caller.asked or (is_edited and caller.is_done)
        is_other_loop = loops[origin.made_for] != loops.get(caller.asked)
        return is_edited and is_other_loop and self._origins.is_past_item(origin, stored.seq)

    def _is_due(self, origin: Origin, stored: StoredCall, caller: Caller) -> bool:
        return self._origins.is_still_due(origin, stored.seq, caller.wanted(frozenset()))

    async def may_have_happened(self, stored: StoredCall) -> bool:
        """Return False for a call that has ended with `GiveUp`."""
        if stored.step is not None and stored.step.is_completed:
            return True
        if stored not in self._may_have_happened or stored.step is None:
            self._may_have_happened[stored] = await self._log.find(stored.name) is not None
        return self._may_have_happened[stored]

    async def passed_over(self, call: Call) -> list[StoredCall]:
        """Return the stored calls that a new effect may be repeating, the oldest first."""
        scope, kind = call.caller.scope, (call.label, call.cause, call.after_seq)
        is_shared = not (scope.inside or call.caller.asked)  # The calls of a loop then need only one search.

        def counts(stored: StoredCall) -> bool:
            return (bool(scope.inside) or stored.is_unasked(scope)) and self.is_open(stored, call)

        replaced = [each for each in self._stored.unasked_lasting(scope) if _replaces(call, each)]
        lasting = await self._happened(replaced, call)
        if not call.effect:
            return list(lasting)[:CANDIDATES]
        if taken := await self._happened(await self._taken_by_others(call), call):
            return list(taken)
        async with self._searching:
            if not is_shared or (alike := self._alike.get(kind)) is None:
                unasked = await self._stored.unasked(scope, call.label)
                alike = await self._happened([each for each in unasked if self._is_alike(each, call)], call)
                if is_shared:
                    self._alike[kind] = alike
            changed = dict.fromkeys(lasting + await self._happened(await self._of_changed_step(call), call))
        while alike and not counts(alike[0]):
            alike.popleft()
        return list(itertools.islice(filter(counts, itertools.chain(changed, alike)), CANDIDATES))

    async def _happened(self, calls: list[StoredCall], call: Call) -> deque[StoredCall]:
        return deque([each for each in calls if self.is_open(each, call) and await self.may_have_happened(each)])

    async def _of_changed_step(self, call: Call) -> list[StoredCall]:
        """Return the calls that a step made with `once_per`, and the effects of steps that no longer exist."""
        if call.effect != STEP:
            return []
        scope, own = call.caller.scope, self._stored.with_label(call.label)
        found = await self._stored.made_once(scope, call.step) if call.step and call.step.step.name else []
        for label in self._stored.undefined_labels():
            if own and own[0].seq <= self._stored.with_label(label)[0].seq:
                continue  # The step had its name before that one was called.
            if unasked := await self._stored.unasked(scope, label):
                # 0.3.0 didn't store what is an effect.
                same = call.step and call_digest(label, scope.inside, call.step.identity)
                found += [each for each in unasked if each.origin.effect == STEP or call_parts(each.name)[1] == same]
        return found

    def _is_alike(self, stored: StoredCall, call: Call) -> bool:
        origin = stored.origin
        if origin.module in call.twins:
            return False
        if not origin.effect:
            # A task that has got a later result is past the place at which it could have made the stored call itself.
            is_past = call.caller.scope.inside or stored.seq < call.after_seq
            return not (is_past and self._may_be_inner_call(stored, call))
        if call.identified_by and origin.identified_by == call.identified_by:
            # It wasn't found if the step around it has changed, or the name of the agent whose tool it is.
            is_moved = origin.outer != Origin.of(call.cause).outer or origin.effect != call.effect
            return origin.identity == call.identity and is_moved
        return origin.effect == call.effect

    def _may_be_inner_call(self, stored: StoredCall, call: Call) -> bool:
        is_known = stored.origin.effect or stored.origin.outer or stored.name.startswith(ONCE)
        return not is_known and self._stored.may_be_inside_asked_step(stored, call.caller.scope)

    async def _after_other_tasks(self, call: Call, passed: list[StoredCall]) -> list[StoredCall]:
        now_s = asyncio.get_running_loop().time
        left_s = self.asked_s + OTHERS_S - now_s()
        while True:
            await self._stored.until_asked(passed[-1], max(left_s, _LEAST_S))
            passed, quiet_s = await self.passed_over(call), now_s() - self.asked_s
            if not passed or quiet_s >= BUSY_OTHERS_S or (quiet_s >= OTHERS_S and not self.is_busy()):
                return passed
            left_s = OTHERS_S - quiet_s % OTHERS_S

    async def _diverge(self, call: Call, passed: Sequence[StoredCall]) -> None:
        problem = f"it calls {call.label}{_difference(call, passed[0])}, so that effect may happen twice"
        if self.first_new not in ("", call.label):
            problem += f". Its first new call was {self.first_new}"
        if all(self._may_be_inner_call(each, call) for each in passed):
            problem += (
                ". The stored call doesn't say whether it was made inside another step. If it was, and the code is "
                "unchanged, this is a different call, which should be made"
            )
        if call.caller.handling is None and all(each.origin.in_handler for each in passed):
            problem += (
                ". The stored call was made while an error was being handled. If it only reported that error or "
                "cleaned up, this is a different call, which should be made"
            )
        decision = await self.decide(call, passed, problem) if self.decide else None
        if decision is None:
            self._warn(call, passed, problem)
        elif decision.keeps:
            if decision.stored in await self._taken_by_others(call):
                self._warn_of_mix_up(call, decision.stored)
            await self._keep(call, decision.stored)
        else:
            self._notes.add(DIVERGED, decision.stored.id, {"new": call.name})

    def _warn(self, call: Call, passed: Sequence[StoredCall], problem: str) -> None:
        warning = (
            f"a run of agent {self._agent} goes another way in its replay: {problem}. Use a workflow with "
            "strict=True to stop it before such a call, or say with identified_by which arguments identify a step"
        )
        root, value = call.caller.scope.chain[0], {"new": call.name, "warning": warning}
        # The tasks that queue behind this one in a pool can ask for their calls only after it.
        has_queue = not root.run.workflow and 0 in list(root.run.threads.values())
        if has_queue and len(passed) < CANDIDATES and all(each.is_unasked(root) for each in passed):
            ids = [[each.id, *each.origin.outer_ids] for each in passed]
            self._notes.add(DIVERGED, digest_of([call.name]), {**value, "unless_asked": ids})
        else:
            logger.warning("%s", warning)
            self._notes.add(DIVERGED, passed[0].id, value)

    async def _keep(self, call: Call, stored: StoredCall) -> None:
        """Give a call the name, and so the result and the effect key, of a stored one."""
        value = {"stored": stored.name, "outer": Origin.of(call.cause).outer_ids}
        self.kept[stored.name] = self._notes.add(KEPT, digest_of(call.name), value)
        call.caller.scope.record_call(stored.name)
        await self._notes.write()
        if (found := await self._log.find(stored.name)) is not None and found.is_completed:
            # Workers of 0.3.0 don't read the note.
            await self._log.step(call.name, returning(found.result), repeats=True, cause=call.cause, may_defer=True)
        call.name = stored.name


def _replaces(call: Call, lasting: StoredCall) -> bool:
    """Return whether a new effect may stand for an unasked step that outlives the run."""
    if lasting.label == NAMED_STEP:
        return call.label == NAMED_STEP and bool(lasting.origin.in_handler) == (call.caller.handling is not None)
    is_renamed = lasting.is_undefined and (call.once_per is not None or call.effect == STEP)
    return lasting.is_redefined and (is_renamed or lasting.label == call.label)


def _difference(call: Call, stored: StoredCall) -> str:
    if stored.lasting and (call.once_per is not None or stored.label != call.label):
        return f", which may be its stored call of {stored.label} with another name or another once_per"
    if call.given and call.given == stored.origin.given and call_parts(stored.name)[1] == call.digest:
        return _MIXED_UP
    if call.name.startswith(ONCE) or stored.name.startswith(ONCE):
        return f", which has {'gained' if call.name.startswith(ONCE) else 'lost'} once_per since its stored call"
    if (label := stored.label) != stored_label(call.label):
        return f", which may be the new name of its stored step {label}"
    if stored.origin.identified_by != call.identified_by:
        return ", whose identified_by has changed since its stored call"
    if call.identified_by and stored.origin.effect != call.effect:
        return " for an agent of another name than before"
    if call.identified_by or call_parts(stored.name)[1] == call.digest:
        return " at another place than it did before"
    return " with other arguments than it did before"
