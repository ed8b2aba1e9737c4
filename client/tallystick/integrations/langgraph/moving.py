"""Copy the threads of any LangGraph saver to another one, through the interface that all of them have."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import AsyncIterator, Coroutine, Iterable, Sequence
from typing import Any, TypeAlias, TypeVar, cast

from langchain_core.runnables import RunnableConfig
from langgraph.checkpoint.base import WRITES_IDX_MAP, BaseCheckpointSaver, CheckpointTuple

from tallystick.errors import Invalid
from tallystick.integrations.langgraph.configs import checkpoint_id_of, parent_id

T = TypeVar("T")

Saver: TypeAlias = BaseCheckpointSaver[Any]


def copy_threads(old_saver: Saver, new_saver: Saver, *, thread_ids: Iterable[str] | None = None) -> int:
    """Copy threads with their history, subgraphs and pending writes. Return the number of copied checkpoints.

    A repeated call continues where the last one ended, and copies what the old saver has got since. It leaves alone a
    thread that was continued with the new saver.

    Example:
        with SqliteSaver.from_conn_string("checkpoints.db") as old:
            copy_threads(old, TallystickSaver("./agents"))

    Args:
        thread_ids: only these threads; None: all.

    Raises:
        Conflict: a graph wrote to a thread of a `TallystickSaver` while it was copied there.
    """
    return _finish(_copy(_Blocking(old_saver), _Blocking(new_saver), thread_ids))


async def acopy_threads(old_saver: Saver, new_saver: Saver, *, thread_ids: Iterable[str] | None = None) -> int:
    """Do the same as `copy_threads`, with the async methods of the savers."""
    return await _copy(old_saver, new_saver, thread_ids)


class _Blocking(BaseCheckpointSaver[Any]):
    """Async methods that call the blocking ones of a saver, and so never wait for an event loop."""

    def __init__(self, saver: Saver) -> None:
        self._saver = saver

    async def aget_tuple(self, config: RunnableConfig) -> CheckpointTuple | None:
        return self._saver.get_tuple(config)

    async def alist(self, config: RunnableConfig | None, **options: Any) -> AsyncIterator[CheckpointTuple]:
        for each in self._saver.list(config, **options):
            yield each

    async def aput(self, *args: Any, **kwargs: Any) -> RunnableConfig:
        return self._saver.put(*args, **kwargs)

    async def aput_writes(self, *args: Any, **kwargs: Any) -> None:
        self._saver.put_writes(*args, **kwargs)


def _finish(coroutine: Coroutine[object, None, T]) -> T:
    """Run a coroutine that never waits."""
    try:
        coroutine.send(None)
    except StopIteration as stop:
        return cast("T", stop.value)
    raise AssertionError("a blocking saver waited for an event loop")


async def _copy(old: Saver, new: Saver, thread_ids: Iterable[str] | None) -> int:
    if isinstance(thread_ids, str):
        raise Invalid("thread_ids is a list of ids, not one id", metadata={"field": "thread_ids"})
    # Only the ids are kept: a listing is newest first, and some savers are locked while it runs.
    ids: defaultdict[tuple[str, str], list[str]] = defaultdict(list)
    for thread_id in [None] if thread_ids is None else thread_ids:
        async for each in old.alist(None if thread_id is None else {"configurable": {"thread_id": thread_id}}):
            configurable = each.config["configurable"]
            ids[configurable["thread_id"], configurable.get("checkpoint_ns", "")].append(each.checkpoint["id"])
    count = 0
    for thread_id, ns in sorted(ids, reverse=True):  # subgraphs before their graph
        count += await _copy_namespace(
            old, new, {"thread_id": thread_id, "checkpoint_ns": ns}, sorted(ids[thread_id, ns])
        )
    return count


async def _copy_namespace(old: Saver, new: Saver, where: dict[str, Any], ids: Sequence[str]) -> int:
    last = await new.aget_tuple({"configurable": where})
    if last is not None and last.checkpoint["id"] not in ids:
        return 0
    count = 0
    for checkpoint_id in ids[0 if last is None else ids.index(last.checkpoint["id"]) :]:
        config: RunnableConfig = {"configurable": {**where, "checkpoint_id": checkpoint_id}}
        found = await old.aget_tuple(config)
        if found is None:
            continue
        if last is not None and last.checkpoint["id"] == checkpoint_id:
            await _put_writes(new, config, found, last)
        else:
            await _put(new, where, found, last)
            await _put_writes(new, config, found, None)
            count += 1
        last = found
    return count


async def _put(new: Saver, where: dict[str, Any], found: CheckpointTuple, last: CheckpointTuple | None) -> None:
    parent, newest = checkpoint_id_of(found.parent_config), "" if last is None else last.checkpoint["id"]
    config: RunnableConfig = {
        "configurable": {**where, "checkpoint_id": parent_id(parent, newest) if parent or newest else None}
    }
    before = last.checkpoint["channel_versions"] if last is not None and parent == newest else {}
    # Each value counts as changed: SQLite's saver also stores one that was changed in place, with its old version.
    changed = {
        name: version
        for name, version in found.checkpoint["channel_versions"].items()
        if name in found.checkpoint["channel_values"] or version != before.get(name)
    }
    await new.aput(config, found.checkpoint, found.metadata, changed)


async def _put_writes(
    new: Saver, config: RunnableConfig, found: CheckpointTuple, there: CheckpointTuple | None
) -> None:
    """Store the pending writes of each task, unless the new saver has writes of it to the same channels."""
    stored = _by_task(there) if there is not None else {}
    for position, (task_id, writes) in enumerate(_by_task(found).items()):
        if {channel for channel, _ in writes} - {channel for channel, _ in stored.get(task_id, ())}:
            # The paths of tasks cannot be read. These keep the order, and sort before those of tasks that still run.
            await new.aput_writes(
                config, sorted(writes, key=lambda write: write[0] in WRITES_IDX_MAP), task_id, f"{position:09}"
            )


def _by_task(found: CheckpointTuple) -> dict[str, list[tuple[str, Any]]]:
    by_task: dict[str, list[tuple[str, Any]]] = {}
    for task_id, channel, value in found.pending_writes or ():
        by_task.setdefault(task_id, []).append((channel, value))
    return by_task
