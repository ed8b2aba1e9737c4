"""The nodes and declared edges of a graph. A turn stores them, to notice a deploy after which it can't continue."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import Any, Final, TypeAlias

from langchain_core.messages import AIMessage, ToolMessage
from langgraph.checkpoint.base import Checkpoint, CheckpointTuple
from langgraph.checkpoint.serde.types import TASKS
from langgraph.constants import START
from langgraph.graph.state import CompiledStateGraph
from langgraph.types import PregelTask, Send

from tallystick.integrations.langgraph.graph_checks import AFTER_MODEL
from tallystick.integrations.langgraph.interrupts import NO_OUTPUT

Shape: TypeAlias = dict[str, dict[str, Any]]
"""For `START` and each node, its `next` nodes, the `joins` that it waits for, its `tools` and its `inner` subgraph.

A deferred node also has `defer`, and one whose subgraph has `checkpointer=True` has `memory`.
"""

SEND_AGAIN: Final = "send the message again in a new run (use agent.start, or agent.run with resume=False)"
DEPLOY_EARLIER: Final = f"Deploy the earlier graph and retry the run, or {SEND_AGAIN}"
_DUE: Final = "branch:to:"
_AFTER_TOOLS: Final = ((f"{_DUE}model", ".before_model"), (".after_agent",))
"""The two chains of nodes to which the tools of a LangChain agent lead, as the endings of their channels."""


def shape_of(graph: object) -> Shape:
    """Return the shape of a `StateGraph`, or an empty one for anything else."""
    if not isinstance(graph, CompiledStateGraph):
        return {}
    builder = graph.builder
    ends = {name: set(node.ends or ()) for name, node in builder.nodes.items()} | {START: set[str]()}
    joins = sorted(builder.waiting_edges)
    for start, end in (*builder.edges, *((start, end) for starts, end in joins for start in starts)):
        ends.get(start, set()).add(end)
    for name, own in ends.items():
        own.update(end for each in builder.branches.get(name, {}).values() for end in (each.ends or {}).values())
    inner = {**{name: node.runnable for name, node in builder.nodes.items()}, **dict(graph.get_subgraphs())}
    tools = {name: sorted(getattr(node.runnable, "tools_by_name", ())) for name, node in builder.nodes.items()}
    return {
        name: {
            "next": sorted(own & ends.keys()),
            "joins": [list(starts) for starts, end in joins if end == name],
            "tools": tools.get(name, []),
            "inner": shape_of(inner.get(name)),
            **({"defer": True} if name != START and builder.nodes[name].defer else {}),
            **({"memory": True} if getattr(inner.get(name), "checkpointer", None) is True else {}),
        }
        for name, own in ends.items()
    }


def due_nodes(found: CheckpointTuple | None) -> set[str]:
    """Return the nodes at which a checkpoint continues, and those to which its finished tasks lead."""
    return _led_to(_values(found) if found else [])


def broken_join(found: CheckpointTuple, old: Shape, new: Shape) -> str:
    """Return a node that would lose what its join has stored, or that couldn't read it any more, or else ""."""
    stored: dict[str, bool] = {}
    for channel, value in _values(found):
        if channel.startswith("join:"):  # The join of a deferred node has a pair, which begins with the finished nodes.
            stored[channel] = stored.get(channel) or bool(value[0] if isinstance(value, list | tuple) else value)
    for end in sorted(old.keys() & new.keys()):
        for starts in old[end]["joins"]:
            if (has_arrivals := stored.get(f"join:{'+'.join(starts)}:{end}")) is None:
                continue
            if old[end].get("defer") != new[end].get("defer") if starts in new[end]["joins"] else has_arrivals:
                return end
    return ""


def guards_before(due: Collection[str], shape: Shape) -> set[str]:
    """Return the `after_model` nodes that a LangChain agent leaves out if it continues at these nodes."""
    order = [*(name for name in reversed(shape) if name.endswith(AFTER_MODEL)), "tools"]
    return set(order[: max((at for at, name in enumerate(order) if name in due), default=0)])


def added_before(due: Collection[str], old: Shape, new: Shape) -> set[tuple[str, str]]:
    """Return the edges from added nodes to the due ones that they may guard. `SkippedGuards` judges middleware."""
    return {
        (added, end)
        for added in new.keys() - old.keys()
        for end in new[added]["next"]
        if end in due and end in old and not (added.endswith(AFTER_MODEL) or _precedes(new, end, added))
    }


def lost_edges(found: CheckpointTuple, tasks: Sequence[PregelTask], old: Shape, new: Shape) -> set[tuple[str, str]]:
    """Return the edges that only the old graph has, and that a finished task has taken beside an unfinished one.

    The unfinished task would take the new edges, so the rest of the graph could run once for each of them.
    """
    writes = [each for each in found.pending_writes or () if each[1] not in NO_OUTPUT]
    if {task.id for task in tasks} <= {each[0] for each in writes}:
        return set()
    return {
        (task.name, end)
        for task in tasks
        if task.name in old and task.name in new
        for end in _led_to([each[1:] for each in writes if each[0] == task.id])
        if end in old[task.name]["next"] and end not in new[task.name]["next"]
    }


def rival_edges(taken: Collection[str], channels: Collection[str]) -> set[str]:
    """Return the channels that enter a chain of middleware at another node than the step's finished tasks have.

    All tools of an agent enter a chain at its first node, so this shows a deploy even if the graph's shape is unknown.
    In other graphs, unchanged routing code may lead parallel tasks to different nodes.
    """
    rivals = set[str]()
    for endings in _AFTER_TOOLS:
        old, new = (
            {name for name in each if name.startswith(_DUE) and name.endswith(endings)} for each in (taken, channels)
        )
        if old and old.isdisjoint(new):
            rivals |= new
    return rivals


def mixes_edges(found: CheckpointTuple, written: set[str]) -> bool:
    """Return whether other edges have joined those that a checkpoint's finished tasks had taken when it was read."""
    taken = {name for _, name, _ in found.pending_writes or () if name.startswith(_DUE)}
    return bool(taken) and any(name.startswith(_DUE) for name in written - taken)


def lost_tools(found: CheckpointTuple | None, old: Shape, new: Shape) -> set[str]:
    """Return the tools that only the old graph has, and whose calls in the last reply still lack their results."""
    had, has = ({tool for node in shape.values() for tool in node["tools"]} for shape in (old, new))
    calls: dict[str, dict[str | None, str]] = {}
    for channel, value in _values(found) if found else []:
        for message in value if isinstance(value, list) else [value]:
            if isinstance(message, AIMessage):
                calls[channel] = {each["id"]: each["name"] for each in message.tool_calls}
            elif isinstance(message, ToolMessage):
                calls.get(channel, {}).pop(message.tool_call_id, None)
    return {name for each in calls.values() for name in each.values()} & (had - has)


def skips_node(found: CheckpointTuple, after: Checkpoint) -> bool:
    """Return whether the next checkpoint has neither used nor kept what was due, since its graph doesn't know it."""
    values, kept, old = _values(found), after["channel_values"], found.checkpoint["channel_versions"]
    due = {name for name, value in values if name.startswith(_DUE) or (name.startswith("join:") and value)}
    unsent = _sent_to(values) - _sent_to([*kept.items()]) - after["versions_seen"].keys()
    return bool(unsent) or any(after["channel_versions"].get(name) == old.get(name) for name in due - kept.keys())


def _values(found: CheckpointTuple) -> list[tuple[str, Any]]:
    return [*found.checkpoint["channel_values"].items(), *(each[1:] for each in found.pending_writes or ())]


def _led_to(values: list[tuple[str, Any]]) -> set[str]:
    return _sent_to(values) | {name.removeprefix(_DUE) for name, _ in values if name.startswith(_DUE)}


def _sent_to(values: list[tuple[str, Any]]) -> set[str]:
    items = (each for name, value in values if name == TASKS for each in (value if type(value) is list else [value]))
    return {each.node for each in items if type(each) is Send}


def change_at(node: str, old: Shape, new: Shape) -> str:
    """Describe a change by which a turn that continues at a node would repeat or skip work, or return ""."""
    if node not in old:
        return ""
    if node not in new:
        return "the graph no longer has"
    if bool(old[node]["inner"]) != bool(new[node]["inner"]):
        return "has moved into or out of a subgraph"
    if old[node].get("defer") != new[node].get("defer"):
        return "has got or lost defer=True"
    if old[node].get("memory") != new[node].get("memory"):
        return "has a subgraph that has got or lost checkpointer=True"
    was_after, is_after = _reached(old, node), _reached(new, node)
    for other in sorted((was_after ^ is_after) & old.keys() & new.keys()):
        was_before, is_before = node in _reached(old, other), node in _reached(new, other)
        if not is_before if other in is_after else is_before and not was_before:  # Loops may come and go.
            return f"has changed places with {other!r}"
    for other in sorted((was_after & is_after) - {node}):  # In a cycle, each node comes after every other.
        if any(_precedes(old, a, b) and _precedes(new, b, a) for a, b in [(node, other), (other, node)]):
            return f"has changed places with {other!r}"
    for end in sorted(is_after - {node}):  # A new join doesn't know which of its nodes have finished.
        added = {each for join in new[end]["joins"] if join not in old.get(end, {}).get("joins", ()) for each in join}
        if added and (missed := added - _reached(_cut_at(new, end), node)):
            return f"leads to a changed join that could wait forever for {min(missed)!r}"
    kept, has_undeclared = old.keys() & new.keys(), any(each.keys() - _reached(each, START) for each in (old, new))
    if has_undeclared and any((_reached(old, each) ^ _reached(new, each)) & kept for each in kept):
        return "may have changed places, since the graph has other edges now and doesn't declare them all"
    return ""


def _precedes(shape: Shape, first: str, second: str) -> bool:
    """Return whether every way from the start to the second node passes the first."""
    return second in _reached(shape, START) - _reached(_cut_at(shape, first), START)


def _cut_at(shape: Shape, node: str) -> Shape:
    return {**shape, node: {"next": []}}


def _reached(shape: Shape, node: str) -> set[str]:
    found, left = {node}, [node]
    while left:
        new = set(shape[left.pop()]["next"]) - found
        found |= new
        left += new
    return found
