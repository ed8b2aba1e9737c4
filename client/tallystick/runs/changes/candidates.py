"""Find the stored calls that a new effect may be repeating.

A stored call is a candidate if all of this holds:

1. The code hasn't asked for it, or has given its result to another call (`mix_ups.py`).
2. It is of the same kind as the new call, or of a step that the program no longer defines in that way.
3. It is open: no other call has replaced it, `done()` can't have skipped it, and it isn't that of a lost task.
4. It may have happened.
"""

from __future__ import annotations

import asyncio
import itertools
from collections import deque
from collections.abc import Callable
from typing import Final, cast

from tallystick._model.digests import digest_of
from tallystick.runs.call import Call
from tallystick.runs.changes.mix_ups import MixUps
from tallystick.runs.equal_calls import Origin, Origins
from tallystick.runs.identity import (
    ASK,
    CHILD,
    IN_LOOP,
    NAMED_STEP,
    NOTE,
    OTHERS_STEP,
    STEP,
    call_digest,
    call_parts,
    function_in,
    once_name,
    once_values,
)
from tallystick.runs.log import RunLog
from tallystick.runs.notes import CHILD_BEGUN, DIVERGED, KEPT, PASSED, Notes
from tallystick.runs.retries.lost_tasks import LostTasks
from tallystick.runs.scope import Caller, Scope
from tallystick.runs.step_function import EFFECTS
from tallystick.runs.stored_calls import StoredCall, StoredCalls

CANDIDATES: Final = 100
"""Maximum number of stored calls among which a person can choose for a held run. They are the oldest ones."""

ADDRESSED: Final = ("agent.start", "agent.send", "agent.run")
"""The calls whose target may have a name that a model or `uuid4` has chosen."""

APPROVAL: Final = "approval/"
"""The first part of the label of the question that precedes a tool call."""

OF_ADAPTERS: Final = (APPROVAL, "model/", "tool/", "agent/", "output/", "withdraw/", "session/", "conversation/")
_OF_LIBRARY: Final = ("", ASK, "done", "claim.finish", "claim.release", "graph.begin", "graph.run", "graph.interrupt")
_WRITES: Final = frozenset(
    [*ADDRESSED, *(f"agent.{each}" for each in ("append", "append_many", "checkpoint", "record", "save", "update"))]
)


class Candidates:
    """Searches the stored calls of one execution."""

    def __init__(
        self, stored: StoredCalls, origins: Origins, mix_ups: MixUps, lost_tasks: LostTasks, notes: Notes, log: RunLog
    ) -> None:
        self._stored, self._origins, self._mix_ups, self._notes, self._log = stored, origins, mix_ups, notes, log
        self._lost_tasks = lost_tasks
        self._may_have_happened: dict[StoredCall, bool] = {}
        self._alike: dict[tuple[str, str, int], deque[StoredCall]] = {}
        self._searching = asyncio.Lock()

    async def of(self, call: Call) -> list[StoredCall]:
        """Return the candidates for a new call, the oldest first."""
        scope, kind = call.caller.scope, (call.label, call.cause, call.after_seq)
        is_shared = not (scope.inside or call.caller.asked)  # The calls of a loop then need only one search.

        def counts(stored: StoredCall) -> bool:
            return (bool(scope.inside) or stored.is_unasked(scope)) and self._is_open(stored, call)

        replaced = [each for each in self._stored.unasked_lasting(scope) if _replaces(call, each)]
        lasting = await self._happened(await self._outside_asked_steps(replaced, scope), call)
        if not (call.effect or call.step):  # A step that is no effect is checked only before a cancel.
            return ([each for each in lasting if not each.is_doubtful] or list(lasting))[:CANDIDATES]
        if taken := await self._happened(await self._mix_ups.before(call), call):
            return list(taken)
        async with self._searching:
            if not is_shared or (alike := self._alike.get(kind)) is None:
                alike = await self._happened(await self._of_same_kind(call), call)
                if is_shared:
                    self._alike[kind] = alike
            renamed = await self._happened(await self._of_undefined_steps(call), call)
        while alike and not counts(alike[0]):
            alike.popleft()
        return list(itertools.islice(filter(counts, itertools.chain(lasting, renamed, alike)), CANDIDATES))

    async def unasked(self, scope: Scope) -> list[StoredCall]:
        """Return the calls of earlier executions that the run's code has not asked for, and that still count."""
        stored = self._stored
        labels = {call_parts(name)[0]: None for name, each in stored.by_name.items() if each.id not in scope.asked}
        labels.pop(ASK, None)  # No replay asks again whether a step has happened.
        if not scope.run.workflow:  # A plain run may skip the lasting steps that are done.
            labels.pop(OTHERS_STEP, None)
        found = [each for label in labels for each in await stored.unasked(scope, label)]
        if scope.run.workflow:
            own = [each for each in stored.unasked_lasting(scope) if not each.may_be_foreign]
            found += await self._outside_asked_steps(own, scope)
        return list(filter(self._is_open, found))

    async def unasked_effects(
        self,
        unasked: list[StoredCall],
        scope: Scope,
        *,
        with_unmarked: bool,
        is_fallback: Callable[[StoredCall], bool] | None = None,
    ) -> list[StoredCall]:
        """Return those unasked calls that are effects outside handlers, and may have happened.

        Args:
            with_unmarked: the calls that 0.3.0 has stored count too, if their labels are those of effects.
            is_fallback: so do those in handlers for which this function returns True.
        """
        found = [each for each in unasked if each.origin.effect or (with_unmarked and is_unmarked_effect(each))]
        found = await self._outside_asked_steps(found, scope)
        found = [each for each in found if not self.was_in_handler(each) or (is_fallback and is_fallback(each))]
        return [each for each in found if await self.may_have_happened(each)]

    def was_in_handler(self, stored: StoredCall) -> bool:
        """Return whether a call handled an error. One of 0.3.0 counts if it lies between a failure and its retry."""
        if stored.origin.effect:
            return bool(stored.origin.in_handler)
        return self._notes.follows_retried_failure(stored.seq)

    async def passed_by_loops(self, scope: Scope) -> list[StoredCall]:
        """Return the steps that were unasked when a framework's loop began, and have stayed so."""
        is_due = {note.value["step"]: note.value.get("is_due") for note in self._notes.of_kind(PASSED)}
        steps = filter(None, map(self._stored.get, is_due))
        return [each for each in steps if each.id not in scope.asked and (is_due[each.name] or self._is_open(each))]

    async def _outside_asked_steps(self, calls: list[StoredCall], scope: Scope) -> list[StoredCall]:
        inner = await self._stored.inside_asked_steps(calls, scope)
        return [each for each in calls if each not in inner]

    # The kind

    async def _of_same_kind(self, call: Call) -> list[StoredCall]:
        if self._is_read_of_new_agent(call):
            return []
        scope = call.caller.scope
        unasked = await self._stored.unasked(scope, call.label)
        alike = [each for each in unasked if _is_alike(each.origin, call)]
        later_items = {each for each in alike if self._is_of_turn_after_error(each, call)}
        if later_items and await self._is_in_stored_turn(call):
            alike = [each for each in alike if each not in later_items]
        if not alike and call.label in ADDRESSED:
            alike = [each for each in unasked if not each.origin.in_handler]
        # A task that has got a later result is past the place at which it could have made the stored call itself.
        past = [each for each in alike if scope.inside or each.seq < call.after_seq]
        inner = await self._stored.inside_asked_steps(past, scope)
        return [each for each in alike if each not in inner]

    def _is_of_turn_after_error(self, stored: StoredCall, call: Call) -> bool:
        return stored.origin.is_of_other_turn(call.identity) and self._notes.follows_retried_failure(stored.seq)

    async def _is_in_stored_turn(self, call: Call) -> bool:
        """Return whether an earlier execution has begun the turn of a call, with the same key and the same input."""
        if not (label := _model_label(call)):
            return False
        await self._stored.read_origins(label)
        return any(each.origin.identity == call.identity for each in self._stored.with_label(label))

    def _is_read_of_new_agent(self, call: Call) -> bool:
        """Keeping the read of a session leads nowhere if the model call after it has no stored call to keep."""
        label = _model_label(call) if call.label == "session/read" else ""
        return bool(label) and not self._stored.has_label(label)

    async def _of_undefined_steps(self, call: Call) -> list[StoredCall]:
        if call.effect != STEP:
            return []
        scope, own = call.caller.scope, self._stored.with_label(call.label)
        found = []
        for label in self._stored.undefined_labels():
            if own and own[0].seq <= self._stored.with_label(label)[0].seq:
                continue  # The step had its name before that one was called.
            if unasked := await self._stored.unasked(scope, label):
                # 0.3.0 didn't store what is an effect.
                same = call.step and call_digest(label, scope.identity, call.step.identity)
                found += [each for each in unasked if each.origin.effect == STEP or call_parts(each.name)[1] == same]
        return found

    # Whether it is open, and may have happened

    async def _happened(self, calls: list[StoredCall], call: Call) -> deque[StoredCall]:
        return deque([each for each in calls if self._is_open(each, call) and await self.may_have_happened(each)])

    def _is_open(self, stored: StoredCall, call: Call | None = None) -> bool:
        """Return False for a stored call that nobody need ask for."""
        is_replaced = self._notes.get(DIVERGED, stored.id) or self._notes.get(KEPT, stored.id)
        if self._lost_tasks.includes(stored) or (call is None and self.was_passed_by_repeat(stored)):
            return False
        if is_replaced or not stored.origin.is_skippable:
            return not is_replaced
        if call is None:
            return False
        origin, callers = stored.origin, (*call.caller.scope.after_done, call.caller)
        if self._was_moved(stored, callers[0]):
            return True
        own = not (origin.made_for or origin.within) or self._is_due(origin, stored, call.caller)
        return own and any(self._is_due(origin.outermost, stored, each) for each in callers)

    def was_passed_by_repeat(self, stored: StoredCall) -> bool:
        """Return whether a person has let a new call be made, without saying that it replaces this one."""
        return self._notes.get(DIVERGED, repeat_key(stored)) is not None

    def _was_moved(self, stored: StoredCall, caller: Caller) -> bool:
        """Return whether a call that followed `done()` now comes before that question, or after another loop."""
        origin, loops = stored.origin.outermost, self._origins.loops
        if not (origin.site and origin.made_for) or (stored.origin.outer and origin is stored.origin):
            return False
        if origin.is_within_other(caller.within):  # It belongs to another item of an outer loop.
            return False
        is_edited = bool(caller.site) and not (origin.is_in_same_code(caller.site) or origin.is_elsewhere(caller.site))
        if origin.made_for not in loops:
            return not caller.asked or (is_edited and caller.is_done)
        is_other_loop = loops[origin.made_for] != loops.get(caller.asked)
        return is_edited and is_other_loop and self._origins.is_past_item(origin, stored.seq)

    def _is_due(self, origin: Origin, stored: StoredCall, caller: Caller) -> bool:
        return self._origins.is_still_due(origin, stored.seq, caller.wanted(frozenset()))

    async def may_have_happened(self, stored: StoredCall) -> bool:
        """Return False for a step that has ended with `GiveUp`."""
        if (stored.step is not None and stored.step.is_completed) or self._notes.get(CHILD_BEGUN, stored.id):
            return True
        if stored not in self._may_have_happened or stored.step is None:
            self._may_have_happened[stored] = await self._log.find(stored.name) is not None
        return self._may_have_happened[stored]


def repeat_key(stored: StoredCall) -> str:
    """Return the key of the note that `Candidates.was_passed_by_repeat` reads."""
    return digest_of(["repeat", stored.id])


def is_unmarked_effect(stored: StoredCall) -> bool:
    """Return whether only its label shows that a call is an effect, since 0.3.0 didn't store that."""
    if stored.origin.effect or stored.origin.outer or stored.lasting:
        return False
    return stored.label in EFFECTS or is_write(stored.label)


def is_write(label: str) -> bool:
    """Return whether a label is that of a write to a state, a message, or the start of another run."""
    return label in _WRITES or label.startswith(CHILD)


def is_of_program(scope: Scope, label: str) -> bool:
    """Return whether a label belongs to one of the program's own steps."""
    is_of_agent = label.startswith("agent.") and hasattr(scope.run.given_agent, label.removeprefix("agent."))
    return not (is_of_agent or label in _OF_LIBRARY or label.startswith(("run.", CHILD, NOTE, *OF_ADAPTERS)))


def is_adapters_marker(label: str) -> bool:
    """Return whether a label belongs to a step that an adapter makes for itself, and that means nothing to a user."""
    kind, _, rest = label.partition("/")
    return kind in ("withdraw", "output") or (kind == "agent" and rest.endswith(("/end", "/finish", "/readmit")))


def _is_alike(origin: Origin, call: Call) -> bool:
    if origin.module in call.twins:
        return False
    if call.identified_by and origin.identified_by == call.identified_by:
        # It wasn't found if the step around it has changed, or the name of the agent whose tool it is.
        is_moved = origin.outer != Origin.of(call.cause).outer or origin.effect != call.effect
        if origin.has_identity(call.identity):
            return is_moved
        loop = cast("list[int]", call.step.identity["loop"]) if call.step and call.effect != STEP else None
        if loop and loop[2] < 0 and origin.is_of_other_turn(call.identity):
            return False  # `repeat` has begun its turn, and would again be the only decision.
        return call.effect != STEP and origin.effect == call.effect  # The agent's loop may have got another key.
    return origin.effect in ("", call.effect)


def _replaces(call: Call, lasting: StoredCall) -> bool:
    """Return whether a new effect may stand for an unasked step that outlives the run."""
    if lasting.label == NAMED_STEP:
        return call.label == NAMED_STEP and bool(lasting.origin.in_handler) == (call.caller.handling is not None)
    if call.once_per is None and call.effect != STEP:
        return False
    if lasting.may_be_foreign and set(once_values(lasting.name)).isdisjoint(_values_of(call)):
        return False
    if lasting.label != call.label:
        return lasting.is_undefined
    may_be_redefined = not (lasting.once_per or lasting.may_be_foreign)  # 0.3.0 didn't store the option.
    return call.once_per is None or lasting.is_redefined or may_be_redefined or _is_in_same_tool(call, lasting)


def _is_in_same_tool(call: Call, stored: StoredCall) -> bool:
    """A framework builds a tool's arguments again for each execution, so a `default_factory` gives it another id."""
    tools = [each for each in call.caller.scope.chain if each.inside and function_in(each.inside).startswith("tool/")]
    return bool(tools) and tools[-1].id in stored.origin.outer_ids


def _values_of(call: Call) -> list[str]:
    """Return the arguments of a step as they would stand in a name with `once_per`."""
    if call.step is None:
        return once_values(call.name)
    return [once_values(once_name("", [each]))[0] for each in call.step.given.values() if each not in (None, "")]


def _model_label(call: Call) -> str:
    """Return the label of the model calls in the turn that a call belongs to, or "" if it belongs to none."""
    if call.step and call.step.step.identified_by == IN_LOOP:
        return f"model/{cast('list[str]', call.step.identity['loop'])[0]}"
    return ""
