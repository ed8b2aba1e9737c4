"""Hold a run before it acts on an agent's context or a variable that lacks the change of a skipped tool."""

from __future__ import annotations

from typing import TYPE_CHECKING

from tallystick._model.digests import digest_of
from tallystick._model.divergence import Divergence
from tallystick.runs.call import Call
from tallystick.runs.labels import is_of_program, is_write

if TYPE_CHECKING:
    from tallystick.runs.replay import Replay


class LostChanges:
    """The contexts, dependencies and variables that lack a change in one execution."""

    def __init__(self, replay: Replay) -> None:
        self._replay = replay
        self._contexts: dict[int, tuple[str, object]] = {}
        """By the id of a context, the skipped work, and the context itself, so that no other object gets that id."""
        self._of_last_turn: object = None
        self._variables: dict[str, str] = {}
        """By the description of a variable, the skipped work. Any code of the workflow may read those."""

    def concerns(self, context: object) -> bool:
        """Return whether a call with this context needs `check`."""
        return id(context) in self._contexts or bool(self._variables)

    def add(self, context: object, skipped: str) -> None:
        """Record that a context lacks what the described work had changed."""
        self._contexts[id(context)], self._of_last_turn = (skipped, context), context

    def add_variable(self, variable: str, skipped: str) -> None:
        """Record the same for a tool's own object, or for a variable that it has captured."""
        self._variables.setdefault(variable, skipped)

    def turn_begins(self, context: object) -> None:
        """Record that the workflow runs an agent with this context."""
        if context is not None:
            self._of_last_turn = context

    async def check_effect(self, call: Call) -> None:
        """Before one of the workflow's own effects, check the context of its last turn, which it may have read."""
        scope = call.caller.scope
        is_cleanup = call.caller.handling is not None
        if not self.concerns(self._of_last_turn) or scope.inside or is_cleanup:
            return
        if is_of_program(scope, call.label) or is_write(call.label):
            await self.check(call, self._of_last_turn, "after a turn with")

    async def check(self, call: Call, context: object, how: str = "with") -> None:
        """Wait for a person's decision about what is missing. It covers all changes of the same skipped work."""
        if found := self._contexts.get(id(context)):
            what = f"{how} a context or dependencies that lack what {found[0]} had changed in them"
            await self._confirm(call, found[0], what)
        for variable, skipped in [*self._variables.items()]:
            await self._confirm(call, skipped, f"although {variable} lacks what {skipped} had changed in it")

    async def _confirm(self, call: Call, skipped: str, what: str) -> None:
        message = (
            f"The code calls {call.label} {what}. For later runs, return such data or write it to the state, and give "
            "a cache a name that begins with an underscore. Cancel this run, or choose `repeat` to continue without it."
        )
        key = digest_of(["tallystick_changed_context", skipped])
        await self._replay.journal.confirm(call.caller.scope, key, Divergence("lost_change", message, call.label))
