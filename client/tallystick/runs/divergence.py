"""Notice a replay that is about to repeat an effect with other arguments, as after a deploy has changed a prompt.

A replay has diverged if it is about to make a new effect, and hasn't asked for a stored call of the same kind. That may
also be an added or reordered call, so by default the call is made after a warning. A strict workflow is held instead.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Sequence
from typing import TYPE_CHECKING, Final, NamedTuple

from tallystick._model.digests import digest_of
from tallystick.runs.equal_calls import SKIPPABLE, Origin, Origins
from tallystick.runs.identity import IDENTIFIED
from tallystick.runs.log import RunLog, returning
from tallystick.runs.notes import DIVERGED, KEPT, Notes
from tallystick.runs.scope import Caller
from tallystick.runs.stored_calls import StoredCall, StoredCalls

if TYPE_CHECKING:
    from tallystick.runs.replay import Call

OTHERS_S: Final = 1.0
"""A new effect waits until the run's other tasks have asked for no stored call for this long, if one is left."""

BUSY_OTHERS_S: Final = 30.0
"""The same while one of a workflow's tasks is known to be at work."""

_LOOK_AGAIN_S: Final = 0.02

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
        self._may_have_happened: dict[StoredCall, bool] = {}

    def asked_for(self, stored: StoredCall) -> None:
        """Record that the code asks for a stored call. If it was taken for replaced, it counts again."""
        self.asked_s = asyncio.get_running_loop().time()
        if (note := self._notes.get(DIVERGED, stored.id)) is not None:
            self._notes.withdraw([note])

    async def check(self, call: Call) -> bool:
        """Warn, or hold the run, if a new effect passes over a stored one. Return False if there was no such one."""
        if not await self.passed_over(call):
            return False
        if any(note.value["new"] == call.name for note in self._notes.of_kind(DIVERGED)):
            return False  # An earlier execution got this far.
        self.checked.add(call)
        try:
            if passed := await self._after_other_tasks(call):
                await self._diverge(call, passed)
        finally:
            self.checked.remove(call)
        return True

    def is_open(self, stored: StoredCall, call: Call | None = None) -> bool:
        """Return False for a stored call that nobody need ask for: it was replaced, or `done()` may have skipped it."""
        is_replaced = self._notes.get(DIVERGED, stored.id) or self._notes.get(KEPT, stored.id)
        if is_replaced or not stored.origin.is_skippable:
            return not is_replaced
        if call is None:
            return False
        origin, callers = stored.origin, (*call.caller.scope.after_done, call.caller)
        own = not (origin.made_for or origin.within) or self._is_due(origin, stored, call.caller)
        return own and any(self._is_due(origin.outermost, stored, each) for each in callers)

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
        unasked = await self._stored.unasked(call.caller.scope, call.label)
        alike = [each for each in unasked if self._is_alike(each, call)]
        if call.step and call.step.step.name:
            alike = await self._stored.made_once(call.caller.scope, call.label) + alike
        alike = [each for each in alike if await self.may_have_happened(each)]
        return [each for each in alike if self.is_open(each, call)]  # A parallel call may have replaced one meanwhile.

    def _is_alike(self, stored: StoredCall, call: Call) -> bool:
        origin, scope = stored.origin, call.caller.scope
        if origin.module in call.twins or not self.is_open(stored, call):
            return False
        if origin.effect.startswith(SKIPPABLE):
            return not call.effect.startswith(IDENTIFIED)
        if not origin.effect:
            return not (scope.inside and self._may_be_inner_call(stored, call))
        if not (call.effect.startswith(IDENTIFIED) or origin.effect.startswith(IDENTIFIED)):
            return origin.effect == call.effect
        if origin.effect == call.effect:  # It wasn't found if the step around it has changed.
            return origin.outer != Origin.of(call.cause).outer
        return origin.effect.split(".")[:2] != call.effect.split(".")[:2]  # The option was added or changed.

    def _may_be_inner_call(self, stored: StoredCall, call: Call) -> bool:
        is_known = stored.origin.effect or stored.origin.outer
        return not is_known and self._stored.may_be_inside_asked_step(stored, call.caller.scope)

    async def _after_other_tasks(self, call: Call) -> list[StoredCall]:
        now_s = asyncio.get_running_loop().time
        while True:
            await asyncio.sleep(_LOOK_AGAIN_S)
            quiet_s, passed = now_s() - self.asked_s, await self.passed_over(call)
            if not passed or quiet_s >= BUSY_OTHERS_S or (quiet_s >= OTHERS_S and not self.is_busy()):
                return passed

    async def _diverge(self, call: Call, passed: Sequence[StoredCall]) -> None:
        problem = f"it calls {call.label} with other arguments than it did before, so that effect may happen twice"
        if self.first_new not in ("", call.label):
            problem += f". Its first new call was {self.first_new}"
        if all(self._may_be_inner_call(each, call) for each in passed):
            problem += (
                ". The stored call doesn't say whether it was made inside another step. If it was, and the code is "
                "unchanged, this is a different call, which should be made"
            )
        decision = await self.decide(call, passed, problem) if self.decide else None
        if decision is None:
            warning = (
                f"a run of agent {self._agent} goes another way in its replay: {problem}. Use a workflow with "
                "strict=True to stop it before such a call, or say with identified_by which arguments identify a step"
            )
            logger.warning("%s", warning)
            self._notes.add(DIVERGED, passed[0].id, {"new": call.name, "warning": warning})
        elif decision.keeps:
            await self._keep(call, decision.stored)
        else:
            self._notes.add(DIVERGED, decision.stored.id, {"new": call.name})

    async def _keep(self, call: Call, stored: StoredCall) -> None:
        """Give a call the name, and so the result and the effect key, of a stored one."""
        self._notes.add(KEPT, digest_of(call.name), {"stored": stored.name})
        call.caller.scope.record_call(stored.name)
        await self._notes.write()
        if (found := await self._log.find(stored.name)) is not None and found.is_completed:
            # Workers of 0.3.0 don't read the note.
            await self._log.step(call.name, returning(found.result), repeats=True, cause=call.cause, may_defer=True)
        call.name = stored.name
