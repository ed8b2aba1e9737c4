"""LangGraph's configs: those that the saver returns, and which newest checkpoint a config may follow."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from langchain_core.runnables import RunnableConfig
from langgraph.checkpoint.base import CheckpointMetadata

from tallystick.integrations.langgraph.names import Place

FORK: Final = "__tallystick_fork"
"""In the config of an older checkpoint: its id and that of the newest one. LangGraph hands it back with each `put`."""


def config_of(place: Place, checkpoint_id: str, *, newest: str | None = None) -> RunnableConfig:
    """Return the config of a checkpoint. With `newest`, a child of it may be stored while that one is the newest."""
    configurable = {"thread_id": place.thread_id, "checkpoint_ns": place.ns, "checkpoint_id": checkpoint_id}
    return {"configurable": configurable if newest is None else {**configurable, FORK: [checkpoint_id, newest]}}


def checkpoint_id_of(config: RunnableConfig | None) -> str:
    """Return the id of the checkpoint that a config names, or ""."""
    return str((config or {}).get("configurable", {}).get("checkpoint_id") or "")


def rule_of(config: RunnableConfig, metadata: CheckpointMetadata) -> Callable[[str], bool]:
    """Return whether a checkpoint may be stored while one with an id is the newest; "" stands for none."""
    configurable, parent = config["configurable"], checkpoint_id_of(config)
    forked, seen = configurable.get(FORK) or (None, None)
    if forked == parent:
        return lambda newest: newest == seen
    # LangGraph takes the parent of a copy, and that of a subgraph that is replayed, from other calls than `get_tuple`.
    is_fork = metadata.get("source") == "fork" or configurable.get("__pregel_replay_state") is not None
    if parent:
        return lambda newest: newest == parent or (is_fork and bool(newest))
    # A graph starts without a parent only if it found the thread empty. Other callers may add such checkpoints.
    is_of_graph = (
        metadata.get("step", 0) < 0
        or metadata.get("source") == "update"
        or any(key.startswith("__pregel_") for key in configurable)
    )
    return lambda newest: not newest or is_fork or not is_of_graph
