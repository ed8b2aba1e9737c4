"""Remember what guardrails and hooks have put in place of tools' results, so that no replay reveals those results."""

from __future__ import annotations

from typing import Final, cast

from tallystick._model.digests import digest_of
from tallystick._model.json import JSON
from tallystick._warnings import WarningCode
from tallystick.integrations._adapter.loop import Loop
from tallystick.runs.notes import BEGUN
from tallystick.runs.pitfalls import warn_once
from tallystick.runs.scope import Scope

_LONGEST_CHARS: Final = 200_000


class HiddenResults:
    """What one loop's model has got for hidden results and refused calls. A place names a call, or a whole reply."""

    def __init__(self, loop: Loop) -> None:
        self._loop, self._scope = loop, cast("Scope", loop.scope)
        self._notes = self._scope.run.replay.notes

    def hide(self, place: JSON, text: str) -> str:
        """Record what the model gets instead of a result. Return that text, or the one that it has got before."""
        if (earlier := self.replacement(place)) is not None:
            return earlier
        if len(text) > _LONGEST_CHARS:
            warn_once(
                f"a hook or guardrail of agent {self._loop.name!r} has replaced a tool's result with more than "
                f"{_LONGEST_CHARS:,} characters, which aren't stored. Make sure that it does the same in a replay",
                code=WarningCode.VALUE_DIFFERS,
            )
        else:
            self._notes.add(BEGUN, self._key(place), {"text": text})
        return text

    def replacement(self, place: JSON) -> str | None:
        """Return what the model gets instead of a result, or None if it wasn't hidden."""
        note = self._notes.get(BEGUN, self._key(place))
        return note.value["text"] if note else None

    def refuse(self, place: JSON, text: str) -> str:
        """Do what `hide` does for a call that isn't made. If a retry replaces the reply, its calls are judged again."""
        return self.hide([self._loop.last_reply, place], text)

    def refusal(self, place: JSON) -> str | None:
        """Return what the model gets for a call of the last reply, or None if that call wasn't refused."""
        return self.replacement([self._loop.last_reply, place])

    def forget(self, place: JSON) -> None:
        """Let the guardrails judge a new result of this call."""
        self._notes.withdraw(filter(None, [self._notes.get(BEGUN, self._key(place))]))

    def _key(self, place: JSON) -> str:
        return digest_of(["hidden result", self._scope.id, self._loop.id, place])
