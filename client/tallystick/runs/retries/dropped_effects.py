"""Notice that a step, tool or task ends without an effect that an earlier attempt has begun, as after a new guard."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Final

from tallystick._model.digests import digest_of
from tallystick._model.json import JSON
from tallystick._util.caller_thread import running_loop
from tallystick.errors import TallystickError
from tallystick.runs.changes.candidates import ADDRESSED, repeat_key
from tallystick.runs.identity import CHILD, ONCE
from tallystick.runs.notes import BEGUN, DIVERGED, NoteList
from tallystick.runs.pitfalls import warn_once
from tallystick.runs.races.contestants import contestants_around
from tallystick.runs.scope import Action, Scope, outside_runs, write_notes_beside
from tallystick.runs.stored_calls import StoredCall

NOTED_EFFECTS: Final = 100
"""Only this many effects of one step, tool call or task are compared one by one."""

_IF_BEGUN: Final = "if begun"
"""Follows the name of a step in a note. That step has had no effect unless the run has also stored its begin."""


class Effects:
    """The effects of one attempt: its own key, steps with keys or `once_per`, messages and children.

    Args:
        had_own_key: another note says that an earlier attempt has read its own key.
    """

    def __init__(self, scope: Scope, label: str, *, had_own_key: bool = False) -> None:
        self._scope, self._label, self._notes = scope, label, scope.run.replay.notes
        self._had_own_key = had_own_key
        self._noted = NoteList(self._notes, ["effects", scope.identity])
        self._in_handlers = NoteList(self._notes, ["effects in handlers", scope.identity])
        self._handled: list[BaseException] = []
        self._names: set[str] = set()
        self._has_appended = False
        self._unnoted: list[tuple[NoteList, list[str]]] = [(self._noted, [scope.identity])] if had_own_key else []
        scope.had_key = lambda: had_own_key or [scope.identity] in self._noted.values()

    @property
    def has_any(self) -> bool:
        """Whether the attempt has begun an effect."""
        return bool(self._names)

    def add(self, action: Action) -> None:
        """Record a call in the attempt, or in one of its steps. Any thread may call this."""
        if not (action.uses_key or action.name.startswith(ONCE) or action.label.startswith((*ADDRESSED, CHILD))):
            return
        scope, own = self._scope, self._scope.identity
        # A replay skips a finished step, so that step stands for the effects inside it.
        name = next((each.inside for each in action.scope.chain[len(scope.chain) :]), action.name)
        if (name := own if name == scope.inside else name) in self._names:
            return
        self._names.add(name)
        handling = scope.failures.own(action.handling)
        is_stopped = not isinstance(handling, Exception | None)  # The cleanup after a cancel or a timeout.
        may_lose = any(scope in each.scope.chain for each in contestants_around(action.scope))
        if not (is_stopped or may_lose or len(self._names) > NOTED_EFFECTS):
            self._handled += filter(None, [handling])
            needs_begin = action.takes_key and name == action.name and name.startswith(scope.run.replay.run_name)
            value = [name, _IF_BEGUN] if needs_begin else [name]
            self._unnoted.append((self._noted if handling is None else self._in_handlers, value))
        if self._names == {own}:
            return  # Most steps succeed with only their own key, and shouldn't pay for a note.
        if running_loop() is scope.run.loop:
            self._note()
        else:
            scope.run.loop.call_soon_threadsafe(self._note)

    async def before_append(self) -> None:
        """Store that the step appends to its agent without a key, or warn if an earlier attempt has done so."""
        key = digest_of(["appends", self._scope.identity])
        if not self._notes.get(BEGUN, key):
            self._notes.add(BEGUN, key, {})
        elif not self._has_appended:
            self._notes.warn(
                f"{self._label} runs again and appends to its agent, so that change may be applied twice. Give the "
                "step the parameter `state` instead, or give the append an idempotency_key"
            )
        self._has_appended = True
        with outside_runs():
            await self._notes.write()

    async def around(self, function: Callable[[], Awaitable[JSON]]) -> JSON:
        """Make the attempt, and check its end."""
        try:
            result = await function()
        except Exception as error:
            self.check_end(error)
            raise
        self.check_end(None)
        return result

    def check_end(self, error: BaseException | None, *, has_warning: bool = False) -> None:
        """Give the run a warning if this attempt has passed over an effect, or withdraw that of an earlier attempt.

        Args:
            has_warning: the run has another warning about the effects of this attempt.
        """
        scope = self._scope
        if error is not None:
            self._note()
            if any(each in self._handled for each in scope.failures.chain(error)):
                self._in_handlers.withdraw()  # They were a cleanup, which the next attempt may not need.
        if has_warning or isinstance(error, TallystickError) or not self._notes.has_any(BEGUN):
            return
        if scope.asked_done or scope.open_calls:  # Those calls may yet lead to the effect.
            return
        key = digest_of(["dropped effect", scope.identity])
        if not self._has_dropped():
            self._notes.withdraw_warning(key)
            return
        warning = (
            f"{self._label} had begun an effect in an earlier attempt, but has now ended without it. Its result may "
            "not mention that effect, or another effect may have happened beside it, so check both. If a condition "
            "decides about the effect, compute that condition in a step"
        )
        self._notes.add_warning(key, warning)
        if error is None:  # Otherwise, the next attempt may still get there.
            warn_once(warning)

    def _has_dropped(self) -> bool:
        stored, noted = self._scope.run.replay.stored, (*self._noted.values(), *self._in_handlers.values())
        # The note is written before the begin, so a kill can come between them.
        earlier = {name for name, *marks in noted if _IF_BEGUN not in marks or stored.has_begun(name)}
        if self._had_own_key:
            earlier.add(self._scope.identity)
        missing = (StoredCall(name, digest_of(name)) for name in earlier - self._names)
        return any(each.id not in self._scope.asked and not self._was_replaced(each) for each in missing)

    def _was_replaced(self, effect: StoredCall) -> bool:
        """Return whether a warning or a person's decision has already been about this effect."""
        return any(self._notes.get(DIVERGED, key) for key in (effect.id, repeat_key(effect)))

    def _note(self) -> None:
        while self._unnoted:
            noted, value = self._unnoted.pop(0)
            if noted.add(*value):
                write_notes_beside(self._scope.run)
