"""Let `check_runs` notice that LangChain's middleware no longer asks for an approval at which a turn is waiting.

The middleware's own node only asks, so a check can run it. Any other node could pay once its interrupt is gone.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from langchain_core.runnables import RunnableConfig
from langgraph.graph import START, StateGraph
from langgraph.pregel import Pregel
from langgraph.types import StateSnapshot

from tallystick.integrations._missed_answers import lost_answer_error
from tallystick.integrations.langgraph.graph_shape import Shape
from tallystick.integrations.langgraph.interrupts import tools_in

_NODE: Final = "HumanInTheLoopMiddleware.after_model"


async def check_approvals(root: Pregel[Any], shape: Shape, config: RunnableConfig, context: object) -> None:
    """Raise `Invalid` if a graph or subgraph would skip a stored approval. `shape` is that of the earlier graph."""

    async def tools_to_approve(builder: Any, values: object) -> set[str]:
        node = builder.nodes[_NODE]
        alone: Any = StateGraph(node.input_schema, builder.context_schema)
        alone.add_node(_NODE, node.runnable).add_edge(START, _NODE)
        output = await alone.compile(store=root.store).ainvoke(values, {**config, "callbacks": []}, context=context)
        return {name for each in output.get("__interrupt__", ()) for name in tools_in(each.value)}

    async def check(graph: Any, old: Shape, state: StateSnapshot) -> None:
        for task in state.tasks:
            if task.result or not task.interrupts or task.name not in old:
                continue
            asked = task.interrupts[-1].value
            if isinstance(task.state, dict) and (inner := dict(graph.get_subgraphs()).get(task.name)):
                await check(inner, old[task.name]["inner"], await root.aget_state(task.state))
            elif task.name == _NODE:
                if lost := set(tools_in(asked)) - await tools_to_approve(graph.builder, state.values):
                    raise lost_answer_error(f"tool/{min(lost)}")
            elif _NODE in old.keys() - graph.nodes and _is_asked_per_call(asked):
                raise lost_answer_error(f"task/{task.name}")

    if _has_middleware(shape):
        await check(root, shape, await root.aget_state(config))


def _has_middleware(shape: Shape) -> bool:
    return _NODE in shape or any(_has_middleware(each["inner"]) for each in shape.values())


def _is_asked_per_call(value: object) -> bool:
    """In that mode, the middleware asks in the node of the tools."""
    return isinstance(value, Mapping) and value.get("type") == "tool_approval"
