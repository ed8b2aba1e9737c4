"""Keep a deploy that renames an agent, or changes its key, from saving a turn to the session twice.

After such a deploy, the replay doesn't find the turn's steps and runs it again. If the run has already saved a turn
with the same session, input and context, the new turn stands in for that one and isn't saved.

The replay may later ask for the saved turn after all. The deploy has then added an equal turn in front of it, so the
session gets the new turn at that point.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Final, cast

from tallystick._model.digests import digest_of
from tallystick._model.json import JSON
from tallystick.integrations._loop_changes import may_have_handled_error, note_passed
from tallystick.integrations._loops import Loop, first_call_name
from tallystick.runs.equal_calls import Origin
from tallystick.runs.notes import PASSED
from tallystick.runs.scope import Scope, outside_runs
from tallystick.runs.stored_calls import StoredCall

_OTHER_ANSWER: Final = (
    "an agent with a new name or key has given another answer than the one that its session keeps for this turn. "
    "Check which of them the user has got, and correct the session if necessary"
)
_SAVED_BEFORE_RETRY: Final = (
    "a session gets a turn with the same input as one that the run saved before its retry. If a deploy has renamed "
    "the agent or changed its key, remove one of the two turns"
)


class SavedTurns:
    """The turns that earlier executions have saved, as one loop sees them."""

    def __init__(self, loop: Loop, session: str) -> None:
        self._loop, self._scope = loop, cast("Scope", loop.scope)
        self._caller = self._scope.caller()
        self._turn = digest_of([self._scope.id, session, loop.input_digest])

    def receipt(self, items: Sequence[Any]) -> JSON:
        """Return the result of the step that saves these items as the end of this loop's turn."""
        return {"turn": self._turn, "loop": self._loop.id, "answer": _answer_digest(items)}

    def has_own_write(self) -> bool:
        """Return whether an earlier execution has begun to save this very loop's turn."""
        return self._loop.has_begun("session/add", None) or self._loop.has_begun("session/read", "part 1")

    async def read(self, place: str | int, present: object) -> object:
        """Return the history for the model. `present` is what the session holds now.

        If the session already has this turn, the model gets the history that the saved turn began with.
        """
        if self._loop.has_begun("session/read", place) or not (found := await self._find()):
            return present
        earlier = await self._result(first_call_name("session/read", place, self._scope.inside, found[1]["loop"]))
        return present if earlier is None else earlier

    async def stand_in(self, items: Sequence[Any], store: Callable[[], Awaitable[None]] | None) -> bool:
        """Return whether the session already has this turn.

        Args:
            store: saves this turn if the replay later asks for the saved one too. It is None for an unfinished turn.
        """
        if (found := await self._find()) and store:
            saved, notes = found[0], self._scope.run.replay.notes
            self._scope.record_call(saved.name)
            self._scope.stand_ins[saved.name] = store
            notes.withdraw(filter(None, [notes.get(PASSED, saved.id)]))
            if found[1].get("answer") != _answer_digest(items):
                notes.warn(_OTHER_ANSWER, saved.id)  # Asking for that step withdraws a warning with this key.
        return found is not None

    async def store_stand_in(self) -> None:
        """Save any new turn that has stood in for this one, since the code turns out to have both."""
        name = first_call_name("session/add", None, self._scope.inside, self._loop.id)
        if store := self._scope.stand_ins.get(name):
            await store()
            del self._scope.stand_ins[name]

    async def note_passed(self) -> None:
        """Let the run warn if it never asks for a saved turn, since this one may be the same with another input."""
        note_passed(self._scope, steps := await self._unasked(), are_due=True)
        # The end of the run can't judge these, since unchanged code may never come back to them either.
        retried = [each for each in steps if may_have_handled_error(self._scope, each)]
        if await self._equal_turn(retried):
            self._scope.run.replay.notes.warn(_SAVED_BEFORE_RETRY)

    async def _find(self) -> tuple[StoredCall, dict[str, JSON]] | None:
        """Return the step that has saved an equal turn, and its receipt."""
        if not self._scope.run.workflow:  # Even unchanged code may skip a turn in a plain run, so that only warns.
            return None
        steps = await self._unasked()
        return await self._equal_turn([each for each in steps if not may_have_handled_error(self._scope, each)])

    async def _equal_turn(self, steps: list[StoredCall]) -> tuple[StoredCall, dict[str, JSON]] | None:
        for each in steps:
            if each.origin.identity.endswith(self._loop.input_digest):
                receipt = await self._result(each.name)
                if isinstance(receipt, dict) and receipt["turn"] == self._turn and each.id not in self._scope.asked:
                    return each, receipt
        return None

    async def _unasked(self) -> list[StoredCall]:
        """Return the stored writes to sessions that unchanged code would still ask for, except perhaps in a retry."""
        scope, replay = self._scope, self._scope.run.replay
        if not replay.stored.may_have_unasked(scope, "session/add"):
            return []
        if replay.divergence.lost_tasks:  # The replay skips their turns.
            return []
        with outside_runs(), scope.order.looking():
            steps = await replay.stored.unasked(scope, "session/add")
        around = {each.id for each in scope.chain}
        steps = [each for each in steps if each.step and around.issuperset(each.origin.outer_ids)]
        return [each for each in steps if not each.origin.is_skippable or self._follows_same_no(each.origin)]

    def _follows_same_no(self, origin: Origin) -> bool:
        """Return whether `done()` has said no for the same steps before a stored turn and before this one."""
        caller = self._caller
        return not origin.outer_done and (origin.made_for, origin.within) == (caller.made_for, caller.within)

    async def _result(self, name: str) -> JSON:
        with outside_runs(), self._scope.order.looking():
            found = await self._scope.run.replay.log.find(name)
        return found.result if found and found.is_completed else None


def _answer_digest(items: Sequence[Any]) -> str:
    """Return a digest of the text in a turn's last item. Its ids differ in each reply."""
    content = items[-1].get("content") if items else None
    return digest_of(repr([each.get("text") for each in content] if isinstance(content, list) else content))
