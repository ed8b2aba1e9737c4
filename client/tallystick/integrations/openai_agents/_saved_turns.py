"""Keep a deploy that renames an agent, or changes its key, from saving a turn to the session twice.

The steps of a turn are stored under the agent's name and key. If a deploy changes either, the replay doesn't find those
steps and runs the turn again, although the session already has it.

To notice that, the step that saves a turn stores a receipt, which identifies the session, the input and the context.
Before a new turn is saved, this module looks for a matching receipt among the steps that the replay hasn't asked for.
If there is one, the new turn "stands in" for the saved turn: it is taken for the same turn, and isn't saved again.

That is wrong if the deploy has instead added a second turn with the same input in front of the saved one. The replay
then asks for the saved turn after all, and the new turn is added to the session at that point.
"""

from __future__ import annotations

import itertools
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Final, cast

from tallystick._model.digests import digest_of
from tallystick._model.json import JSON
from tallystick.integrations._loops.call_names import first_call_name
from tallystick.integrations._loops.changes import may_have_handled_error, note_passed
from tallystick.integrations._loops.loop import Loop
from tallystick.runs.origin import Origin
from tallystick.runs.notes import PASSED
from tallystick.runs.scope import Scope, outside_runs
from tallystick.runs.history import StoredCall

_OTHER_ANSWER: Final = (
    "an agent with a new name or key has given another answer than the one that its session keeps for this turn. "
    "Check which of them the user has got, and correct the session if necessary"
)
_SAVED_BEFORE_RETRY: Final = (
    "a session gets a turn with the same input as one that the run saved before its retry. If a deploy has renamed "
    "the agent or changed its key, remove one of the two turns"
)


class SavedTurns:
    """Compares the turn of one loop with the turns that earlier executions of the run have saved to a session."""

    def __init__(self, loop: Loop, session: str) -> None:
        self._loop, self._scope = loop, cast("Scope", loop.scope)
        self._caller = self._scope.caller()
        self._turn = digest_of([self._scope.id, session, loop.input_digest])

    def receipt(self, items: Sequence[Any]) -> JSON:
        """Return the receipt for this turn, which the step that saves its last items stores as its result.

        `turn` is equal for matching turns, `loop` leads to the turn's other steps, and `answer` shows whether a turn
        that runs again ends with another answer.
        """
        return {"turn": self._turn, "loop": self._loop.id, "answer": _answer_digest(items)}

    def has_own_write(self) -> bool:
        """Return whether an earlier execution has begun to save this turn under its present name and key."""
        return self._loop.has_begun("session/add", None) or self._loop.has_begun("session/read", "part 1")

    async def own_parts(self) -> list[Any]:
        """Return the items that the session has got of this turn each time that it was cut off."""
        items: list[Any] = []
        for number in itertools.count(1):
            name = first_call_name("session/read", f"part {number}", self._scope.identity, self._loop.id)
            if (part := await self._result(name)) is None:
                break
            items += cast("list[Any]", part["whole"] if isinstance(part, dict) else part)
        return items

    async def read(self, place: str | int, present: object) -> object:
        """Return the history for the model. `present` is what the session holds now.

        If the session already has this turn, the model would see its own earlier answer there. So it gets the history
        that the saved turn began with instead.
        """
        if self._loop.has_begun("session/read", place) or not (found := await self._find()):
            return present
        earlier = await self._result(first_call_name("session/read", place, self._scope.identity, found[1]["loop"]))
        return present if earlier is None else earlier

    async def stand_in(self, items: Sequence[Any], store: Callable[[], Awaitable[None]] | None) -> bool:
        """Return whether the session already has a matching turn, in which case the caller must not save this one.

        A finished turn also takes the place of the saved one, so that no other turn can match it. The run gets a
        warning if their answers differ.

        Args:
            store: saves this turn, and is kept for `store_stand_in`. It is None for an unfinished turn.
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
        """If a new turn was taken for this one, save it now. The replay has reached both, so they are two turns."""
        name = first_call_name("session/add", None, self._scope.identity, self._loop.id)
        if store := self._scope.stand_ins.get(name):
            await store()
            del self._scope.stand_ins[name]

    async def note_passed(self) -> None:
        """Note the saved turns that the replay hasn't asked for, before this turn is saved as a new one.

        This turn may be one of them with a changed input. So the run gets a warning if it ends without asking for them.
        """
        note_passed(self._scope, steps := await self._unasked(), are_due=True)
        # After a retry, even unchanged code may skip a turn that handled the error. So compare those turns now.
        retried = [each for each in steps if may_have_handled_error(self._scope, each)]
        if await self._equal_turn(retried):
            self._scope.run.replay.notes.warn(_SAVED_BEFORE_RETRY)

    async def _find(self) -> tuple[StoredCall, dict[str, JSON]] | None:
        """Return the step that has saved a matching turn, and its receipt. Return None if there is no such step."""
        if not self._scope.run.workflow:  # Even unchanged code may skip a turn in a plain run, so that only warns.
            return None
        if self._loop.given and self._loop.given.count < 0:  # A person has said that it is a different turn.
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
        """Return the steps that have saved a turn, and that the replay hasn't asked for yet.

        Steps that unchanged code may skip, because of `done()` or a lost task, are left out. Those that a retry may
        skip are included, and the callers check for them.
        """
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
        """Return whether a stored turn and this one are guarded by the same `if not done(...)` checks."""
        caller = self._caller
        return not origin.outer_done and (origin.made_for, origin.within) == (caller.made_for, caller.within)

    async def _result(self, name: str) -> JSON:
        with outside_runs(), self._scope.order.looking():
            found = await self._scope.run.replay.log.find(name)
        return found.result if found and found.is_completed else None


def _answer_digest(items: Sequence[Any]) -> str:
    """Return a digest of the text in a turn's last item. The item's ids are left out, since each reply has new ones."""
    content = items[-1].get("content") if items else None
    return digest_of(repr([each.get("text") for each in content] if isinstance(content, list) else content))
