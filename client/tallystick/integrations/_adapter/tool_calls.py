"""What earlier executions have made of the tool calls in a loop's last reply."""

from __future__ import annotations

from collections.abc import Iterable
from functools import cached_property

from tallystick._model.digests import digest_of
from tallystick._model.json import JSON
from tallystick.integrations._adapter.call_names import place_digest
from tallystick.runs.call_identity.identity import call_name
from tallystick.runs.call_identity.labels import APPROVAL
from tallystick.runs.history import StoredCall
from tallystick.runs.scope import Scope


class ToolCalls:
    """The tool calls of a loop's last reply.

    Hooks and guardrails decide again in each replay, but a call that they have once refused has to stay refused.
    """

    def __init__(self, scope: Scope, name: str, loop_id: JSON) -> None:
        self._scope, self._name, self._id = scope, name, loop_id
        self.reply_number = 0
        self._places: list[JSON] = []
        self._has_asked: bool | None = None

    def expect(self, number: int, positions: Iterable[int]) -> None:
        """Take the number of a reply, and the positions of its tool calls."""
        self.reply_number, self._places = number, [[number, each] for each in positions]
        self._has_asked = None

    def was_refused(self, label: str, place: JSON, *, precedes_approvals: bool = False) -> bool:
        """Return whether an earlier execution began the next model call without this call.

        Args:
            precedes_approvals: the framework makes this call before it asks about others, so those count too.
        """
        is_of_reply = isinstance(place, list) and place[0] == self.reply_number and isinstance(place[1], int)
        next_reply = f"model/{self._name}", self.reply_number + 1
        has_gone_on = self._has(*next_reply) or (precedes_approvals and self._has_asked_about_reply())
        return is_of_reply and has_gone_on and not self._has(label, place)

    def unreached_reply(self) -> StoredCall | None:
        """Return the loop's next model call, if an earlier execution has got that far and this one hasn't."""
        name = self._first_name(f"model/{self._name}", self.reply_number + 1)
        later = self._scope.run.replay.stored.by_name.get(name)
        return later if later and later.id not in self._scope.asked else None

    def is_behind(self) -> bool:
        """Return whether an earlier execution has begun a tool call or a later reply that this one hasn't reached."""
        places = self._places or [[1, 0]]
        names = (self._first_name(label, place) for label in self._labels for place in places)
        by_name, asked = self._scope.run.replay.stored.by_name, self._scope.asked
        has_call = any(each in by_name and digest_of(each) not in asked for each in names)
        return has_call or (self.reply_number > 0 and self.unreached_reply() is not None)

    @cached_property
    def _labels(self) -> list[str]:
        labels = {each.label for each in self._scope.run.replay.stored.by_name.values()}
        return sorted(each for each in labels if each.startswith(("tool/", APPROVAL)))

    def _has_asked_about_reply(self) -> bool:
        """Return whether an earlier execution has asked to approve any call of the last reply."""
        if self._has_asked is None:
            labels = [each for each in self._labels if each.startswith(APPROVAL)]
            self._has_asked = any(self._has(label, place) for label in labels for place in self._places)
        return self._has_asked

    def _has(self, label: str, place: JSON) -> bool:
        return self._first_name(label, place) in self._scope.run.replay.stored.by_name

    def _first_name(self, label: str, place: JSON) -> str:
        digest = place_digest(label, place, self._scope.identity, self._id)
        return call_name(self._scope.run.name, label, digest, 1)
