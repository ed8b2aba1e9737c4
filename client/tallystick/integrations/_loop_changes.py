"""Keep changed code from rewriting what a loop has already done."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from functools import cached_property

from tallystick._model.digests import digest_of
from tallystick._model.json import JSON
from tallystick.errors import Invalid
from tallystick.runs.identity import APPROVAL, ASK, NOTE, call_digest, call_name
from tallystick.runs.notes import KEPT
from tallystick.runs.scope import Scope, outside_runs


class ToolCalls:
    """The tool calls of a loop's last reply.

    A framework checks each call against the present tools before the adapter gets it. So a replay could refuse a call
    that was made, or make one that was refused.
    """

    def __init__(self, scope: Scope, name: str, loop_id: JSON) -> None:
        self._scope, self._name, self._id = scope, name, loop_id
        self._number = 0
        self._unreached: list[JSON] = []

    def expect(self, number: int, positions: Iterable[int]) -> None:
        """Take the number of a reply, and the positions of its tool calls."""
        self._number, self._unreached = number, [[number, each] for each in positions]

    def reach(self, place: JSON) -> None:
        """Record that the framework has handed over a call or its approval."""
        if place in self._unreached:
            self._unreached.remove(place)

    def was_refused(self, label: str, place: JSON) -> bool:
        """Return whether an earlier execution began the next model call without this call."""
        is_of_reply = isinstance(place, list) and place[0] == self._number and isinstance(place[1], int)
        return is_of_reply and self._has(f"model/{self._name}", self._number + 1) and not self._has(label, place)

    def check_reached(self, besides: Collection[JSON] = ()) -> None:
        """Raise `Invalid` if the framework has refused a stored call, since the model would then make it again."""
        for place in self._unreached:
            if place not in besides and (label := next((each for each in self._labels if self._has(each, place)), "")):
                raise Invalid(
                    f"agent {self._name!r} has begun a call of the tool {label.partition('/')[2]!r} in this run, but "
                    "now lacks that tool or refuses the call. Bring back the tool and its parameters, and retry the "
                    "run. If a function enables the tool, compute what it depends on in a step",
                    metadata={"loop": self._name},
                )

    @cached_property
    def _labels(self) -> list[str]:
        labels = {each.label for each in self._scope.run.replay.stored.by_name.values()}
        return sorted(each for each in labels if each.startswith(("tool/", APPROVAL)))

    def _has(self, label: str, place: JSON) -> bool:
        run, digest = self._scope.run, call_digest(label, self._scope.inside, {"loop": self._id, "place": place})
        name = call_name(run.name, label, digest, 1)
        return name in run.replay.stored.by_name or run.replay.notes.get(KEPT, digest_of(name)) is not None


async def check_replaces_no_step(scope: Scope, name: str) -> None:
    """Refuse a new loop at the place of a step that the code no longer has. That step may have run the same turn."""
    replay, stored = scope.run.replay, scope.run.replay.stored

    def is_of_program(label: str) -> bool:
        is_of_agent = label.startswith("agent.") and hasattr(scope.run.given_agent, label.removeprefix("agent."))
        is_of_adapter = "/" in label or label in ("graph.begin", "graph.run", "graph.interrupt")
        return not (is_of_agent or is_of_adapter or label in ("", ASK) or label.startswith(("run.", NOTE)))

    if is_of_program(replay.divergence.first_new):  # Another step has taken that place.
        return
    for label in filter(is_of_program, stored.undefined_labels()):
        with outside_runs():
            ahead = {each for each in await stored.unasked(scope, label) if each.seq > stored.asked_seq}
            ahead -= await stored.inside_asked_steps(ahead, scope)
        if any(not each.origin.in_handler for each in ahead):
            raise Invalid(
                f"agent {name!r} is run where this run has stored the step {label}, which the code no longer has. If "
                "that step ran the agent, its tools would be repeated. Retry the run with the earlier code, and give "
                "the new workflow another name",
                metadata={"loop": name},
            )
