"""Hold a strict run before it acts on an agent's context that lacks the change of a skipped tool."""

from __future__ import annotations

from typing import TYPE_CHECKING

from tallystick._model.digests import digest_of
from tallystick.runs.call import Call
from tallystick.runs.changes.candidates import is_of_program, is_write

if TYPE_CHECKING:
    from tallystick.runs.replay import Replay


class LostChanges:
    """The contexts or dependencies that lack a change in one execution."""

    def __init__(self, replay: Replay) -> None:
        self._replay = replay
        self._contexts: dict[int, tuple[str, object]] = {}
        """By the id of a context, the skipped work, and the context itself, so that no other object gets that id."""
        self._of_last_turn: object = None

    def __contains__(self, context: object) -> bool:
        return id(context) in self._contexts

    def add(self, context: object, skipped: str) -> None:
        """Record that a context lacks what the described work had changed."""
        self._contexts[id(context)], self._of_last_turn = (skipped, context), context

    def turn_begins(self, context: object) -> None:
        """Record that the workflow runs an agent with this context."""
        if context is not None:
            self._of_last_turn = context

    async def check_effect(self, call: Call) -> None:
        """Before one of the workflow's own effects, check the context of its last turn, which it may have read."""
        scope = call.caller.scope
        is_cleanup = call.caller.handling is not None or self._replay.before_cancel
        if self._of_last_turn not in self or scope.inside or is_cleanup:
            return
        if is_of_program(scope, call.label) or is_write(call.label):
            await self.check(call, self._of_last_turn, "after a turn with")

    async def check(self, call: Call, context: object, how: str = "with") -> None:
        """Wait for a person's decision about one of the contexts. It covers all changes of the same skipped work."""
        skipped, _ = self._contexts[id(context)]
        problem = (
            f"it calls {call.label} {how} a context or dependencies that lack what {skipped} had changed in them. For "
            "later runs, return such data or write it to the state, and give a cache a name that begins with an "
            "underscore"
        )
        key = digest_of(["tallystick_changed_context", skipped])
        await self._replay.divergence.confirm(call, key, problem, "Cancel this run")
