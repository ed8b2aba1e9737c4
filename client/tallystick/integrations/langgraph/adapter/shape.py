"""The nodes and declared edges of a graph. A turn stores them, to notice a deploy after which it can't continue."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import Any, Final

from langchain_core.messages import AIMessage, ToolMessage
from langgraph.checkpoint.base import CheckpointTuple
from langgraph.checkpoint.serde.types import TASKS
from langgraph.constants import START
from langgraph.graph.state import CompiledStateGraph
from langgraph.types import PregelTask, Send

from tallystick.integrations.langgraph.adapter.checks import AFTER_MODEL
from tallystick.integrations.langgraph.saver.interrupts import NO_OUTPUT

type Shape = dict[str, dict[str, Any]]
"""For `START` and each node, its `next` nodes, the `joins` that it waits for, its `tools` and its `inner` subgraph.

A deferred node also has `defer`, and one whose subgraph has `checkpointer=True` has `memory`.
"""

DEFAULT_NAME: Final = "LangGraph"
SEND_AGAIN: Final = "send the message again in a new run (use agent.start, or agent.run with resume=False)"
DEPLOY_EARLIER: Final = f"Deploy the earlier graph and retry the run, or {SEND_AGAIN}"
_HOOKS: Final = (".before_agent", ".before_model", AFTER_MODEL, ".after_agent")
"""The names of the nodes of LangChain's middleware end like this."""
_DUE: Final = "branch:to:"
_JOIN: Final = "join:"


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


def has_nothing_in_common(old: Shape, new: Shape) -> bool:
    """Return whether two graphs share no node, or both have tools and share none of them."""
    old_tools, new_tools = tools_of(old), tools_of(new)
    shares_no_tool = bool(old_tools and new_tools) and old_tools.isdisjoint(new_tools)
    return shares_no_tool or old.keys() & new.keys() == {START}


def tools_of(shape: Shape) -> set[str]:
    """Return the names of the tools in a graph's own nodes."""
    return {tool for node in shape.values() for tool in node["tools"]}


def due_nodes(found: CheckpointTuple | None) -> set[str]:
    """Return the nodes at which a checkpoint continues, and those to which its finished tasks lead."""
    values = stored_values(found) if found else []
    joined = {name.rpartition(":")[2] for name, nodes in _arrivals(values).items() if _is_complete(name, nodes)}
    return _led_to(values) | joined


def _arrivals(values: list[tuple[str, Any]]) -> dict[str, set[str]]:
    """Return the finished nodes of each join, by its channel."""
    arrivals: dict[str, set[str]] = {}
    for channel, value in values:
        if channel.startswith(_JOIN):  # A task writes its name. The join of a deferred node has a pair.
            nodes = [value] if isinstance(value, str) else value[0] if isinstance(value, list | tuple) else value
            arrivals.setdefault(channel, set()).update(nodes or ())
    return arrivals


def _is_complete(join: str, finished: set[str]) -> bool:
    starts = join.removeprefix(_JOIN).rpartition(":")[0]
    return sorted(starts.split("+")) == sorted("+".join(finished).split("+"))  # A name may have a plus sign too.


def obstacle(found: CheckpointTuple, old: Shape, new: Shape, tasks: Sequence[PregelTask] | None = None) -> str:
    """Say why a changed graph can't continue from a checkpoint, or return "" if it can.

    LangGraph would skip a due node that a deploy has removed, and follow new edges to finished nodes.

    Args:
        tasks: those of the checkpoint. Without them, any of its nodes may have made the stored writes.
    """
    if not (due := due_nodes(found)):
        return ""
    for name in sorted(due):
        if change := _change_at(name, old, new):
            return f"has stopped at the node {name!r}, which {change}"
    if name := _broken_join(found, old, new):
        return f"has begun a join before the node {name!r}, which has changed"
    if lost := _lost_tools(found, old, new):  # Only the model would learn that the call wasn't made.
        return f"calls the tool {min(lost)!r}, which the graph no longer has"
    if edges := _lost_edges(found, old, new, tasks):
        start, end = min(edges)
        return (
            f"has taken the edge from {start!r} to {end!r} in one of its parallel tasks. That is an edge which the "
            "graph no longer has, so the nodes after it could run twice"
        )
    return ""


def _broken_join(found: CheckpointTuple, old: Shape, new: Shape) -> str:
    """Return a node that would lose what its join has stored, or that couldn't read it any more, or else ""."""
    stored = _arrivals(stored_values(found))
    for end in sorted(old.keys() & new.keys()):
        for starts in old[end]["joins"]:
            if (arrivals := stored.get(f"{_JOIN}{'+'.join(starts)}:{end}")) is None:
                continue
            is_kept, has_other_form = starts in new[end]["joins"], old[end].get("defer") != new[end].get("defer")
            if (is_kept and has_other_form) or (arrivals and not is_kept):
                return end
    return ""


def guards_before(due: Collection[str], shape: Shape) -> set[str]:
    """Return the `after_model` nodes that a LangChain agent leaves out if it continues at these nodes."""
    order = [*(name for name in reversed(shape) if name.endswith(AFTER_MODEL)), "tools"]
    return set(order[: max((at for at, name in enumerate(order) if name in due), default=0)])


def doubts_about_nodes(due: Collection[str], old: Shape, new: Shape) -> list[str]:
    """Describe the nodes that a deploy has added or removed before the due ones."""
    return _skipped_nodes(due, old, new) + _removed_nodes(due, old, new)


def _removed_nodes(due: Collection[str], old: Shape, new: Shape) -> list[str]:
    """A later node may have taken over the work of a finished one, unless those before the due ones were renamed."""

    def only_before_due(shape: Shape, other: Shape) -> list[str]:
        own = (each for each in shape.keys() - other.keys() if not each.endswith(_HOOKS))
        return sorted(each for each in own if not _reached(shape, each).isdisjoint(due))

    removed = only_before_due(old, new)
    text = "the node {!r} was removed when this turn may already have passed it, so a later node could repeat its work"
    is_renamed = len(only_before_due(new, old)) >= len(removed)
    return [] if is_renamed else [*map(text.format, removed)]


def _skipped_nodes(due: Collection[str], old: Shape, new: Shape) -> list[str]:
    """Describe each added node that may guard a due one. `SkippedGuards` judges middleware."""
    return [
        f"the node {added!r} was added when this turn had already come to {end!r}, so it would be skipped"
        for added in sorted(new.keys() - old.keys())
        for end in new[added]["next"]
        if end in due and end in old and not (added.endswith(AFTER_MODEL) or _precedes(new, end, added))
    ]


def _lost_edges(
    found: CheckpointTuple, old: Shape, new: Shape, tasks: Sequence[PregelTask] | None
) -> set[tuple[str, str]]:
    """Return the edges that only the old graph has, and that a finished task has taken beside an unfinished one.

    The unfinished task would take the new edges, so the rest of the graph could run once for each of them.
    """
    writes = [each for each in found.pending_writes or () if each[1] not in NO_OUTPUT]
    if tasks is None:
        taken = [(name, writes) for name in due_nodes(found._replace(pending_writes=[]))]
    elif {task.id for task in tasks} <= {each[0] for each in writes}:
        return set()
    else:
        taken = [(task.name, [each for each in writes if each[0] == task.id]) for task in tasks]
    return {
        (name, end)
        for name, own in taken
        if name in old and name in new
        for end in _led_to([each[1:] for each in own])
        if end in old[name]["next"] and end not in new[name]["next"]
    }


def _lost_tools(found: CheckpointTuple, old: Shape, new: Shape) -> set[str]:
    """Return the tools that only the old graph has, and whose calls in the last reply still lack their results."""
    calls: dict[str, dict[str | None, str]] = {}
    for channel, value in stored_values(found):
        for message in value if isinstance(value, list) else [value]:
            if isinstance(message, AIMessage):
                calls[channel] = {each["id"]: each["name"] for each in message.tool_calls}
            elif isinstance(message, ToolMessage):
                calls.get(channel, {}).pop(message.tool_call_id, None)
    return {name for each in calls.values() for name in each.values()} & (tools_of(old) - tools_of(new))


def stored_values(found: CheckpointTuple) -> list[tuple[str, Any]]:
    """Return the channels and values of a checkpoint, followed by those that its tasks have written."""
    return [*found.checkpoint["channel_values"].items(), *(each[1:] for each in found.pending_writes or ())]


def _led_to(values: list[tuple[str, Any]]) -> set[str]:
    return _sent_to(values) | {name.removeprefix(_DUE) for name, _ in values if name.startswith(_DUE)}


def _sent_to(values: list[tuple[str, Any]]) -> set[str]:
    items = (each for name, value in values if name == TASKS for each in (value if type(value) is list else [value]))
    return {each.node for each in items if type(each) is Send}


def _change_at(node: str, old: Shape, new: Shape) -> str:
    """Describe a change by which a turn that continues at a node would repeat or skip work, or return ""."""
    if node not in old:
        return ""
    if node not in new:
        return "the graph no longer has"
    if bool(old[node]["inner"]) != bool(new[node]["inner"]):
        return "has moved into or out of a subgraph"
    if old[node].get("defer") != new[node].get("defer"):
        return "is deferred (defer=True) in only one of the two graphs"
    if old[node].get("memory") != new[node].get("memory"):
        return "has a subgraph with checkpointer=True in only one of the two graphs"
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
