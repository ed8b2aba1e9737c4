"""Decide whether a graph is the one that has begun a stored turn."""

from __future__ import annotations

from dataclasses import replace
from typing import Any, Final, cast

from tallystick._model.digests import digest_of
from tallystick.errors import Invalid
from tallystick.integrations._loops.call_names import first_call_name
from tallystick.integrations._loops.inputs import NEW_TURN, LoopInput
from tallystick.integrations._loops.loop import Loop
from tallystick.integrations.langgraph.graph_shape import DEFAULT_NAME, Shape, has_nothing_in_common
from tallystick.runs.call import Call
from tallystick.runs.notes import BEGUN
from tallystick.runs.scope import Scope, outside_runs
from tallystick.runs.history import StoredCall
from tallystick.workflows.execution import Execution

ENDS_STORED_TURN: Final = (
    ". If the stored turn is unfinished and has the same thread, it can't continue after that, so give an inserted "
    "graph a key instead"
)


class GraphIdentity:
    """The name and the shape of the graph that the code runs in a loop."""

    def __init__(self, scope: Scope, loop: Loop, name: str, shape: Shape) -> None:
        self._scope, self._loop, self._name, self._shape = scope, loop, name, shape
        self._execution = cast("Execution", scope.run.execution)

    async def stored_begin(self) -> Any:
        """Return the result of the turn's first step, or None if that isn't stored."""
        scope = self._scope
        if not scope.run.replay.has_result(name := first_call_name("graph.begin", 0, scope.identity, self._loop.id)):
            return None
        with self._execution.suspension.calling(scope), scope.order.looking(), outside_runs():
            found = await scope.run.replay.log.find(name)
        return found and found.result

    async def continues(self, begun: list[Any]) -> bool:
        """Return whether the graph continues the turn with this first step. Otherwise, the loop is now a new turn.

        If another graph has begun it, a strict run is held until someone chooses, and any other run fails. A graph
        without a name can't be recognized for certain, so it gives any other run just a warning.
        """
        scope, replay, (*_, old_name, old_shape, home) = self._scope, self._scope.run.replay, begun
        key, is_same_name = digest_of(["renamed", home, self._name]), old_name == self._name
        stored = replay.stored.get(first_call_name("graph.begin", 0, *home))
        other = self._other_unnamed(old_shape, stored) if is_same_name else f"the graph {old_name!r}"
        if not other or replay.notes.get(BEGUN, key):
            return True
        if stored and replay.divergence.is_strict and (decide := replay.divergence.decide):
            label, cancellation = f"the graph {self._name!r}", self._execution.cancellation
            problem = (
                f"it runs {label} in a turn that {other} has begun. Unless this is still that graph, "
                f"{NEW_TURN}{ENDS_STORED_TURN}"
            )
            # With another input too, it may be an inserted graph, so `keep` isn't offered.
            call = Call(scope.caller(), label, "", name=key, key=key, identity=f"{key}/{self._loop.input_digest}")
            with self._execution.suspension.calling(scope), outside_runs():
                with scope.order.looking():
                    stored = replace(stored, origin=await replay.origins.at(stored.seq))
                if cancellation.early and not cancellation.early.may_hold:  # After `repeat`, the cancel comes here.
                    cancellation.call_begins(call)
                    try:
                        await cancellation.hold(call)
                    finally:
                        cancellation.call_ends(call, None)
                elif decision := await decide(call, [stored], problem):
                    if decision.keeps:
                        replay.notes.replace(BEGUN, key, {}, [decision.hold])
                        await replay.notes.write()
                    else:
                        await cast("LoopInput", self._loop.given).repeat(stored, 0, decision)
                    return decision.keeps
        if is_same_name:
            replay.notes.warn(
                f"a graph has got the turn that {other} has begun. If it is another graph, its result is wrong and "
                "its work isn't done. Compile each graph with a name of its own"
            )
            return True
        raise Invalid(f"this turn began with a graph named {old_name!r}. Bring that name back and retry the run")

    def _other_unnamed(self, old_shape: Shape, begin: StoredCall | None) -> str:
        """Describe the unnamed graph that has begun the turn if it seems to be another one, or else return ""."""
        if self._name != DEFAULT_NAME:
            return ""
        if has_nothing_in_common(old_shape, self._shape):
            return "an unnamed graph with other nodes or tools"
        waited_seq = self._scope.run.replay.newest_outcomes.of_own_waits(self._scope)
        is_late = begin and begin.seq and waited_seq > begin.seq and not self._scope.inside
        return "an unnamed graph that ran before the last wait" if is_late else ""
