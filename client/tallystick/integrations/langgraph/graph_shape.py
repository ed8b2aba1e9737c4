"""The nodes and declared edges of a graph. A turn stores them, to notice a deploy after which it can't continue."""

from __future__ import annotations

from typing import Any, TypeAlias

from langgraph.constants import START
from langgraph.graph.state import CompiledStateGraph

Shape: TypeAlias = dict[str, dict[str, Any]]
"""For `START` and each node, the `next` nodes to which its edges lead, and its `inner` shape if it is a subgraph."""


def shape_of(graph: object) -> Shape:
    """Return the shape of a `StateGraph`, or an empty one for anything else."""
    if not isinstance(graph, CompiledStateGraph):
        return {}
    builder = graph.builder
    ends = {name: set(node.ends or ()) for name, node in builder.nodes.items()} | {START: set[str]()}
    joins = [(start, end) for starts, end in builder.waiting_edges for start in starts]
    for start, end in (*builder.edges, *joins):
        ends.get(start, set()).add(end)
    for name, own in ends.items():
        own.update(end for each in builder.branches.get(name, {}).values() for end in (each.ends or {}).values())
    inner = {name: shape_of(node.runnable) for name, node in builder.nodes.items()}
    return {name: {"next": sorted(own & ends.keys()), "inner": inner.get(name, {})} for name, own in ends.items()}


def change_at(node: str, old: Shape, new: Shape) -> str:
    """Describe a change by which a turn that continues at a node would repeat or skip work, or return ""."""
    if node not in old or node not in new or old == new:
        return ""
    if bool(old[node]["inner"]) != bool(new[node]["inner"]):
        return "has moved into or out of a subgraph"
    was_after, is_after = _reached(old, node), _reached(new, node)
    for other in sorted((was_after ^ is_after) & old.keys() & new.keys()):
        was_before, is_before = node in _reached(old, other), node in _reached(new, other)
        if not is_before if other in is_after else is_before and not was_before:  # Loops may come and go.
            return f"has changed places with {other!r}"
    for other in sorted((was_after & is_after) - {node}):  # In a cycle, each node comes after every other.
        if any(_precedes(old, a, b) and _precedes(new, b, a) for a, b in [(node, other), (other, node)]):
            return f"has changed places with {other!r}"
    return ""


def _precedes(shape: Shape, first: str, second: str) -> bool:
    """Return whether every way from the start to the second node passes the first."""
    return second in _reached(shape, START) - _reached({**shape, first: {"next": []}}, START)


def _reached(shape: Shape, node: str) -> set[str]:
    found, left = {node}, [node]
    while left:
        new = set(shape[left.pop()]["next"]) - found
        found |= new
        left += new
    return found
