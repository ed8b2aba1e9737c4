"""Notice if a subgraph continues from a checkpoint that no longer fits its nodes or edges, as after a deploy."""

from __future__ import annotations

from typing import Any, Final
from uuid import UUID

from langgraph.checkpoint.base import Checkpoint, CheckpointTuple, copy_checkpoint

from tallystick.integrations._versions import is_at_least
from tallystick.integrations.langgraph.graph_parts import Part
from tallystick.integrations.langgraph.graph_shape import (
    DEPLOY_EARLIER,
    SEND_AGAIN,
    due_nodes,
    mixes_edges,
    rival_edges,
    skips_node,
)
from tallystick.integrations.langgraph.interrupts import NO_OUTPUT

_REPEATS_TASKS: Final = not is_at_least("langgraph", "1.3")
_REPEATED: Final = (
    "LangGraph 1.2 has continued a subgraph, and repeats the finished tasks beside an unfinished one there. They keep "
    "their effect keys, but check their other effects, and upgrade LangGraph"
)
_NO_RETRY: Final = (
    "Its parallel tasks have taken the edges of two graphs, so a retry could run the nodes after them twice. Check "
    f"which effects have happened, and {SEND_AGAIN}"
)


class ContinuedSubgraphs:
    """The subgraphs that continue from their checkpoints in one invocation of a graph."""

    def __init__(self) -> None:
        self._due: dict[str, tuple[CheckpointTuple, Part]] = {}
        """By the `ns` of each, its checkpoint and its caller, until its due nodes have run."""
        self._namespaces: dict[UUID, str] = {}
        """By LangChain's id for its run, the `ns` of each."""
        self._written: dict[tuple[str, str], set[str]] = {}
        """By the `ns` and id of such a checkpoint, the channels that its tasks have written."""

    def begin(self, run_id: UUID, ns: str, found: CheckpointTuple, caller: Part) -> str:
        """Take the checkpoint that a subgraph has read. Return a warning if LangGraph will repeat finished tasks."""
        if not due_nodes(found):
            return ""
        kept = found._replace(checkpoint=copy_checkpoint(found.checkpoint))  # LangGraph changes it in place.
        self._due[ns], self._namespaces[run_id] = (kept, caller), ns
        written = self._written[ns, found.checkpoint["id"]] = {each[1] for each in found.pending_writes or ()}
        return _REPEATED if _REPEATS_TASKS and written - NO_OUTPUT else ""

    def without_rival_edges(self, ns: str, checkpoint_id: str, writes: list[tuple[str, Any]]) -> list[tuple[str, Any]]:
        """Keep the result of a task, but no edge that would split a subagent's loop when the run is retried."""
        written, channels = self._written.get((ns, checkpoint_id), set()), {name for name, _ in writes}
        kept = channels - rival_edges(written.copy(), channels)
        written.update(kept)
        return [each for each in writes if each[0] in kept]

    def check_checkpoint(self, ns: str, new: Checkpoint | None) -> None:
        """Refuse the checkpoint of a subgraph that has skipped a node or split its loop. None stands for new input."""
        if not ((due := self._due.pop(ns, None)) and new):
            return
        found, caller = due
        written, channels = {*self._written.get((ns, found.checkpoint["id"]), ())}, {*new["channel_values"]}
        if skips_node(found, new):
            raise caller.refuse_subgraph(advice=_NO_RETRY if mixes_edges(found, written) else DEPLOY_EARLIER)
        if rival_edges(channels & written, channels - written):
            raise caller.refuse_subgraph("has other middleware than when its parallel tool calls began")
        if due_nodes(found) & due_nodes(after := CheckpointTuple({}, new, {})):
            self._due[ns] = after, caller

    def check_end(self, run_id: UUID) -> None:
        """Refuse the result of a subgraph that has ended without its due nodes."""
        if due := self._due.get(self._namespaces.pop(run_id, "")):
            raise due[1].refuse_subgraph()
