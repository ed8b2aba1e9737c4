"""Check whether a turn may continue from its checkpoint, after a deploy or an edit, and under its `recursion_limit`."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple, cast

from langchain_core.runnables import RunnableConfig
from langgraph.checkpoint.base import BaseCheckpointSaver, CheckpointTuple
from langgraph.errors import GraphRecursionError
from langgraph.pregel import Pregel
from langgraph.types import PregelTask, StateSnapshot

from tallystick._model.digests import digest_of
from tallystick._model.divergence import Divergence
from tallystick._warnings import WarningCode
from tallystick.errors import Conflict, Invalid
from tallystick.integrations.langgraph.adapter.shape import (
    DEPLOY_EARLIER,
    SEND_AGAIN,
    Shape,
    doubts_about_nodes,
    due_nodes,
    obstacle,
)
from tallystick.integrations.langgraph.saver.configs import checkpoint_id_of
from tallystick.runs.call_identity.identity import ASK
from tallystick.runs.notes import BEGUN, Notes
from tallystick.runs.scope import Scope, outside_runs
from tallystick.workflows.execution import Execution


class RecursionLimit(NamedTuple):
    """A graph's `recursion_limit`, and the step from which it counts. LangGraph would count from each invocation."""

    limit: int
    first_step: int

    def check(self, step: int) -> None:
        """Raise `GraphRecursionError` if the tasks of this step must not start."""
        if step - self.first_step > self.limit:
            raise GraphRecursionError(f"the graph has reached its recursion_limit of {self.limit} without ending")


class Continuation:
    """The checks for one turn of a graph whose checkpointer is `saver`."""

    def __init__(self, graph: Pregel[Any], saver: BaseCheckpointSaver[Any], notes: Notes) -> None:
        self._graph, self._saver, self._notes = graph, saver, notes

    async def check_nodes(self, scope: Scope, at: RunnableConfig, old: Shape, new: Shape) -> None:
        """Refuse to continue if a deploy has changed the graph or a declared subgraph around its due nodes."""
        due = due_nodes(found := None if old == new else await self._saver.aget_tuple(at))
        if not (found and due):
            return
        tasks: Sequence[PregelTask] = ()
        # The other checks come first, since LangGraph can't list the tasks after some changes of a join.
        if not (problem := obstacle(found, old, new, tasks=())):
            tasks = (await self._graph.aget_state(at)).tasks
            problem = obstacle(found, old, new, tasks)
        if problem:
            raise Invalid(f"this turn {problem}. {DEPLOY_EARLIER}")
        for problem in doubts_about_nodes(due, old, new):
            await hold_for_change(scope, problem)
        for task in tasks:
            if task.name in due & old.keys() and old[task.name]["inner"] and isinstance(task.state, dict):
                await self.check_nodes(scope, task.state, old[task.name]["inner"], new[task.name]["inner"])

    async def check_edit(self, own: RunnableConfig, edited: RunnableConfig, asked: set[str], step: Scope) -> None:
        """Compare the turn's last checkpoint with the one that `update_state` has made of it.

        Args:
            asked: the ids of the turn's last interrupts. A task's result proves nothing, since `as_node` stores one.
            step: the one that runs the graph, in which a task may have asked a question itself.
        """
        before, after = await self._graph.aget_state(own), await self._graph.aget_state(edited)
        due = {each.name for each in after.tasks}
        waiting = {task.name for task in before.tasks if any(each.id in asked for each in task.interrupts)}
        if _has_open_question(step) and due.isdisjoint(nodes := {each.name for each in before.tasks}):
            waiting = nodes
        for node in sorted(waiting - _interrupted(after)):
            if node not in due:
                raise Conflict(
                    f"this turn can't continue, since update_state has moved its thread past the node {node!r}, which "
                    "would have acted on the answer to its question. Edit the thread so that this node is next, and "
                    f"retry the run. Otherwise, check which of its effects have happened, and {SEND_AGAIN}"
                )
            self._notes.add_warning(  # It has to be stored before the node can finish.
                _edit_key(after, node),
                f"update_state has changed the thread while the node {node!r} was waiting at an interrupt, and that "
                "node hasn't asked again. So the answer had no effect. Check whether what was approved has happened, "
                "and whether the thread has tool calls without results",
                code=WarningCode.ANSWER_UNUSED,
            )
        if skipped := {each.name for each in before.tasks if each.result is None} - due:
            self._notes.warn(
                f"update_state has moved the thread past the unfinished nodes {', '.join(sorted(skipped))}, so this "
                "turn has continued without them. Check what they have left undone",
                code=WarningCode.GRAPH_EDITED,
            )

    def note_stop(self, state: StateSnapshot) -> None:
        """Take the state at which the graph has stopped. A node that asks again after an edit needs no warning."""
        for node in _interrupted(state):
            self._notes.withdraw_warning(_edit_key(state, node))

    async def recursion_limit(
        self, found: CheckpointTuple, config: RunnableConfig, start: RunnableConfig | None, count: str
    ) -> RecursionLimit | None:
        """Return the limit for continuing from a checkpoint, if the graph has one.

        Args:
            start: the checkpoint after which the turn has begun, unless its thread was new.
            count: identifies the count that an answer or a retry has begun, or is "" for that of the turn's input.
        """
        limit, step = {**(self._graph.config or {}), **config}.get("recursion_limit"), found.metadata["step"]
        if not isinstance(limit, int):
            return None
        if count:
            key = digest_of(["first step", count])
            first = (self._notes.get(BEGUN, key) or self._notes.add(BEGUN, key, {"step": step})).value["step"]
        else:
            before = await self._saver.aget_tuple(start) if start else None
            first = before.metadata["step"] + 2 if before else 0  # The input takes two checkpoints.
        return RecursionLimit(limit, first)


async def hold_for_change(scope: Scope, problem: str) -> None:
    """Hold the run until the earlier graph comes back, or a person lets the turn continue in the changed one."""
    message = f"The graph has changed: {problem}. Deploy the earlier graph, or choose `repeat` to continue anyway."
    key = digest_of(["changed graph", problem])
    with cast("Execution", scope.run.execution).suspension.calling(scope), outside_runs():
        await scope.run.replay.journal.confirm(scope, key, Divergence("changed_graph", message))


def _has_open_question(step: Scope) -> bool:
    replay = step.run.replay
    return any(each.label == ASK and not replay.has_result(each.name) for each in replay.stored.made_in([step.inside]))


def _interrupted(state: StateSnapshot) -> set[str]:
    return {each.name for each in state.tasks if each.interrupts}


def _edit_key(state: StateSnapshot, node: str) -> str:
    return digest_of(["edit", checkpoint_id_of(state.config), node])
