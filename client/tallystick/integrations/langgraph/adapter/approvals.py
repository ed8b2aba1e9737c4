"""Notice that a deploy has removed an approval at which a turn waits, or has added one that its tool calls are past.

The middleware's own node only asks, so a check can run it. Any other node could pay once its interrupt is gone.
"""

from __future__ import annotations

from collections import Counter
from contextlib import suppress
from typing import Any, Final, cast

from langchain_core.messages import AIMessage, ToolMessage
from langchain_core.runnables import RunnableConfig
from langgraph.checkpoint.base import BaseCheckpointSaver
from langgraph.checkpoint.serde.types import INTERRUPT
from langgraph.graph import START, StateGraph
from langgraph.pregel import Pregel
from langgraph.types import StateSnapshot

from tallystick._model.digests import digest_of
from tallystick._model.divergence import Divergence
from tallystick.errors import Invalid
from tallystick.integrations.langgraph.adapter.checks import AFTER_MODEL, checks_text
from tallystick.integrations.langgraph.adapter.continuing import hold_for_change
from tallystick.integrations.langgraph.adapter.shape import DEPLOY_EARLIER, Shape, due_nodes, guards_before, shape_of
from tallystick.integrations.langgraph.saver.interrupts import is_asked_per_call, tools_in
from tallystick.runs.scope import Scope
from tallystick.workflows.execution import Execution

_NODE: Final = "HumanInTheLoopMiddleware.after_model"


async def check_approvals(root: Pregel[Any], shape: Shape, config: RunnableConfig, context: object) -> None:
    """Raise `Invalid` if a graph or subgraph would skip or change a stored approval. `shape` is the earlier one."""

    async def check(graph: Any, old: Shape, state: StateSnapshot) -> None:
        for task in state.tasks:
            if task.result or not task.interrupts or task.name not in old:
                continue
            asked = task.interrupts[-1].value
            if isinstance(task.state, dict) and (inner := dict(graph.get_subgraphs()).get(task.name)):
                await check(inner, old[task.name]["inner"], await root.aget_state(task.state))
            elif task.name == _NODE:
                needed = await _tools_to_approve(root, graph, state, config, context)
                if lost := Counter(tools_in(asked)) - needed:
                    raise _lost_approval(f"tool/{min(lost)}")
                if added := needed - Counter(tools_in(asked)):
                    raise Invalid(
                        f"an approval is now needed for tool/{min(added)}, which changes a question that is open. The "
                        "run continues only if that question gets a yes, so let it finish before you deploy"
                    )
            elif _NODE in old.keys() - graph.nodes and is_asked_per_call(asked):
                raise _lost_approval(f"task/{task.name}")

    if _has_node(shape, _NODE):
        await check(root, shape, await root.aget_state(config))


class SkippedGuards:
    """What the open tool calls of a turn would skip, since LangGraph continues after the nodes that guard them.

    Attributes:
        unapproved: the tools that need an approval now, and for which nobody was asked.
        nodes: the added nodes of other middleware. Nothing shows whether they would have stopped a call.
    """

    def __init__(
        self, root: Pregel[Any], saver: BaseCheckpointSaver[Any], config: RunnableConfig, context: object
    ) -> None:
        self._root, self._saver, self._config, self._context = root, saver, config, context
        self.unapproved: Final[set[str]] = set()
        self.nodes: Final[set[str]] = set()

    async def find(self, graph: Any, old: Shape, at: RunnableConfig) -> None:
        """Look at the newest checkpoint of a graph and of its subgraphs. `old` is the shape of the earlier graph."""
        if not _has_node(new := shape_of(graph), AFTER_MODEL):
            return
        state, subgraphs = await self._root.aget_state(at), dict(graph.get_subgraphs())
        for task in state.tasks:
            if isinstance(task.state, dict) and task.name in old and task.name in state.next:
                await self.find(subgraphs.get(task.name), old[task.name]["inner"], task.state)
        if calls := _calls_of_open_tools(state):
            passed = guards_before(due_nodes(await self._saver.aget_tuple(at)), new)
            self.nodes.update(filter(checks_text, passed - old.keys()))
            if _NODE in passed and (seen := await self._at_approval(state) if _NODE in old else state):
                asked = await self._asked_at(seen)
                if calls - asked:
                    with suppress(Exception):  # A `when` function may work only inside its run.
                        needed = await _tools_to_approve(self._root, graph, seen, self._config, self._context)
                        self.unapproved.update((needed & calls) - asked)

    async def report(self, scope: Scope, checkpoint_id: str) -> None:
        """Stop tool calls that are past an added approval or other added middleware."""
        if tools := ", ".join(f"tool/{name}" for name in sorted(self.unapproved)):
            await _stop_unapproved(scope, checkpoint_id, tools)
        for node in sorted(self.nodes):
            await hold_for_change(scope, f"{node} was added after the model had asked for tools, which would skip it")

    async def _asked_at(self, state: StateSnapshot) -> Counter[str]:
        """Count the stored requests for each tool. The newest snapshot leaves out those that have been answered."""
        found = await self._saver.aget_tuple(state.config)
        raised = [value for _, channel, value in (found and found.pending_writes) or () if channel == INTERRUPT]
        return Counter(name for of_task in raised for each in of_task for name in tools_in(each.value))

    async def _at_approval(self, state: StateSnapshot) -> StateSnapshot | None:
        """Return the state in which the middleware saw the last reply, unless it was jumped over or has been pruned."""
        while not any(task.name == _NODE for task in state.tasks):
            if not state.parent_config:
                return None
            state = await self._root.aget_state(state.parent_config)
            if not any(task.name.endswith(AFTER_MODEL) for task in state.tasks):
                return None
        return state


async def _stop_unapproved(scope: Scope, checkpoint_id: str, tools: str) -> None:
    """Hold the run until a person lets these tools continue without their approval."""
    message = (
        f"An approval is now needed for {tools}, but this turn is past the node that asks for it. The call may already "
        "have taken effect. With `repeat`, it is made without that approval, and keeps its effect key."
    )
    doubt = Divergence("added_approval", message, new_call=tools)
    with cast("Execution", scope.run.execution).suspension.calling(scope):
        await scope.run.replay.journal.confirm(scope, digest_of(["waived", checkpoint_id, tools]), doubt)


def _lost_approval(label: str) -> Invalid:
    return Invalid(f"{label} no longer gets the approval at which this turn is waiting. {DEPLOY_EARLIER}")


async def _tools_to_approve(
    root: Pregel[Any], graph: Any, state: StateSnapshot, config: RunnableConfig, context: object
) -> Counter[str]:
    node = graph.builder.nodes[_NODE]
    alone: Any = StateGraph(node.input_schema, graph.builder.context_schema)
    alone.add_node(_NODE, node.runnable).add_edge(START, _NODE)
    output = await alone.compile(store=root.store).ainvoke(state.values, {**config, "callbacks": []}, context=context)
    return Counter(name for each in output.get("__interrupt__", ()) for name in tools_in(each.value))


def _calls_of_open_tools(state: StateSnapshot) -> Counter[str]:
    """Count the last reply's calls of each tool that still owes a result."""
    messages = state.values.get("messages") if isinstance(state.values, dict) else None
    answered = set[str]()
    for message in reversed(messages if isinstance(messages, list) else []):
        if isinstance(message, ToolMessage):
            answered.add(message.tool_call_id)
        elif isinstance(message, AIMessage):
            owing = {each["name"] for each in message.tool_calls if each["id"] not in answered}
            return Counter(each["name"] for each in message.tool_calls if each["name"] in owing)
    return Counter()


def _has_node(shape: Shape, ending: str) -> bool:
    return any(name.endswith(ending) or _has_node(each["inner"], ending) for name, each in shape.items())
