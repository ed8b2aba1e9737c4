"""Check whether a turn may continue from its checkpoint, after a deploy and under its `recursion_limit`."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple

from langchain_core.runnables import RunnableConfig
from langgraph.checkpoint.base import BaseCheckpointSaver, CheckpointTuple
from langgraph.errors import GraphRecursionError
from langgraph.pregel import Pregel
from langgraph.types import PregelTask

from tallystick._model.digests import digest_of
from tallystick.errors import Invalid
from tallystick.integrations.langgraph.graph_shape import DEPLOY_EARLIER, Shape, due_nodes, obstacle, skipped_nodes
from tallystick.runs.notes import BEGUN, Notes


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

    async def check_nodes(self, at: RunnableConfig, old: Shape, new: Shape) -> None:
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
        for warning, key in skipped_nodes(due, old, new):
            self._notes.warn(warning, key)
        for task in tasks:
            if task.name in due & old.keys() and old[task.name]["inner"] and isinstance(task.state, dict):
                await self.check_nodes(task.state, old[task.name]["inner"], new[task.name]["inner"])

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
