"""LangGraph's configs: those that the saver returns, and which newest checkpoint a config may follow."""

from __future__ import annotations

from collections.abc import Callable

from langchain_core.runnables import RunnableConfig
from langgraph.checkpoint.base import CheckpointMetadata

from tallystick.integrations.langgraph.saver.names import Place


class OlderId(str):
    """The id of an older checkpoint that was loaded, with the id of the one that was the newest then.

    LangGraph hands it back as the parent of the next checkpoint, which shows that a fork is intended. A further key
    would do that too, but programs compare configs.
    """

    newest: str

    def __eq__(self, other: object) -> bool:
        return str(self) == other  # as a plain string does, this lets another subclass decide, such as a test's matcher

    __hash__ = str.__hash__


def parent_id(checkpoint_id: str, newest: str) -> str:
    """Return an id for a config, so that a child of the checkpoint may be stored while `newest` is the newest one."""
    if checkpoint_id == newest:
        return checkpoint_id
    older = OlderId(checkpoint_id)
    older.newest = newest
    return older


def config_of(place: Place, checkpoint_id: str) -> RunnableConfig:
    """Return the config of a checkpoint."""
    return {"configurable": {"thread_id": place.thread_id, "checkpoint_ns": place.ns, "checkpoint_id": checkpoint_id}}


def checkpoint_id_of(config: RunnableConfig | None) -> str:
    """Return the id of the checkpoint that a config names, or ""."""
    return str((config or {}).get("configurable", {}).get("checkpoint_id") or "")


def may_follow(config: RunnableConfig, metadata: CheckpointMetadata) -> Callable[[str], bool]:
    """Return whether a checkpoint may be stored while one with an id is the newest; "" stands for none."""
    configurable, parent = config["configurable"], checkpoint_id_of(config)
    if isinstance(older := configurable.get("checkpoint_id"), OlderId):
        return lambda newest: newest == older.newest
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
