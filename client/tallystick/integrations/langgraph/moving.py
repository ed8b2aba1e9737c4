"""Copy the threads of any LangGraph saver to another one."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any, Final

from langchain_core.runnables import RunnableConfig
from langgraph.checkpoint.base import WRITES_IDX_MAP, CheckpointTuple

from tallystick.errors import Invalid
from tallystick.integrations.langgraph.configs import checkpoint_id_of, parent_id
from tallystick.integrations.langgraph.moving_calls import BlockingCalls, Calls, finish
from tallystick.integrations.langgraph.moving_objects import (
    Saver,
    refusing_lost_objects,
    takes_unopened,
    without_classes,
)
from tallystick.integrations.langgraph.moving_threads import Threads, checkpoint_ids

AT_ONCE: Final = 8
"""The default number of threads that are copied at a time."""

_CONTINUED: Final = "the new saver has a checkpoint of it that the old one lacks"
_MISSING: Final = "the old saver has no checkpoint of it"
_log: Final = logging.getLogger("tallystick")


@dataclass(frozen=True, slots=True)
class ThreadCopied:
    """The progress of `copy_threads` after a thread.

    Attributes:
        skipped: why this thread was left alone or is incomplete; "" if the new saver now has all of it.
        threads: threads that this call has finished so far, with the skipped ones.
        checkpoints: checkpoints that it has copied so far.
    """

    thread_id: str
    skipped: str
    threads: int
    checkpoints: int


def copy_threads(
    old_saver: Saver,
    new_saver: Saver,
    *,
    thread_ids: Iterable[str] | None = None,
    progress: Callable[[ThreadCopied], object] | None = None,
    at_once: int = AT_ONCE,
) -> int:
    """Copy threads with their history, subgraphs and pending writes. Return the number of copied checkpoints.

    Objects are copied as their bytes, so their classes need not be importable or allowed. A repeated call continues
    where the last one ended, and copies what the old saver has got since. It leaves alone a thread that was continued
    with the new saver.

    Example:
        with SqliteSaver.from_conn_string("checkpoints.db") as old:
            copy_threads(old, TallystickSaver("./agents"), progress=print)

    Args:
        thread_ids: only these threads; None: all.
        progress: called after each thread. Without it, each skipped thread is logged as a warning.
        at_once: threads that are copied at a time. Each has two checkpoints in memory.

    Raises:
        Conflict: a graph wrote to a thread of a `TallystickSaver` while it was copied there.
        Invalid: a thread cannot be copied unchanged. This is raised at the end, when all others are copied.
    """
    return finish(_Copy(BlockingCalls(), old_saver, new_saver, progress).run(thread_ids, at_once))


async def acopy_threads(
    old_saver: Saver,
    new_saver: Saver,
    *,
    thread_ids: Iterable[str] | None = None,
    progress: Callable[[ThreadCopied], object] | None = None,
    at_once: int = AT_ONCE,
) -> int:
    """Do the same as `copy_threads`, with the async methods of the savers."""
    return await _Copy(Calls(), old_saver, new_saver, progress).run(thread_ids, at_once)


class _Copy:
    """One call of `copy_threads`."""

    def __init__(self, calls: Calls, old: Saver, new: Saver, progress: Callable[[ThreadCopied], object] | None) -> None:
        self._calls, self._new, self._progress = calls, new, progress
        self._old = without_classes(old) if takes_unopened(new) else old
        self._new_for_reads = without_classes(new)
        self._running: set[str] = set()
        self._threads = self._checkpoints = 0
        self._refusal: Invalid | None = None

    async def run(self, thread_ids: Iterable[str] | None, at_once: int) -> int:
        if isinstance(thread_ids, str):
            raise Invalid("thread_ids is a list of ids, not one id", metadata={"field": "thread_ids"})
        if at_once < 1:
            raise Invalid(f"at_once must be at least 1, not {at_once}", metadata={"field": "at_once"})
        if thread_ids is not None:
            await self._copy_all(iter(thread_ids), at_once)
        else:
            threads = Threads(self._calls, self._old)
            while (page := await threads.next_page()) is not None:
                await self._copy_all(iter(page), at_once)
        if self._refusal is not None:
            raise self._refusal
        return self._checkpoints

    async def _copy_all(self, thread_ids: Iterator[str], at_once: int) -> None:
        async def copy_next() -> None:
            for thread_id in thread_ids:
                if thread_id not in self._running:  # an id that was given twice
                    self._running.add(thread_id)
                    self._report(thread_id, await self._try_thread(thread_id))
                    self._running.remove(thread_id)

        await self._calls.together([copy_next() for _ in range(at_once)])

    def _report(self, thread_id: str, skipped: str) -> None:
        self._threads += 1
        if self._progress is not None:
            self._progress(ThreadCopied(thread_id, skipped, self._threads, self._checkpoints))
        elif skipped:
            _log.warning("copy_threads skipped thread %.200r: %s", thread_id, skipped)

    async def _try_thread(self, thread_id: str) -> str:
        """Copy a thread, and return why it was skipped, or ""."""
        try:
            return await self._copy_thread(thread_id)
        except Invalid as error:
            error.add_note(f"This is the first thread that was not copied completely: {thread_id!r:.200}")
            self._refusal = self._refusal or error
            return error.message

    async def _copy_thread(self, thread_id: str) -> str:
        ids = await checkpoint_ids(self._calls, self._old, thread_id)
        newest = await self._newest(thread_id, "")
        if not ids or (newest is not None and newest.checkpoint["id"] not in ids.get("", ())):
            return _CONTINUED if ids else _MISSING
        skipped = ""
        for ns in sorted(ids, reverse=True):  # subgraphs before their graph
            last = await self._newest(thread_id, ns) if ns else newest
            if last is not None and last.checkpoint["id"] not in ids[ns]:
                skipped = _CONTINUED
            else:
                await self._copy_namespace({"thread_id": thread_id, "checkpoint_ns": ns}, ids[ns], last)
        return skipped

    async def _newest(self, thread_id: str, ns: str) -> CheckpointTuple | None:
        config = {"configurable": {"thread_id": thread_id, "checkpoint_ns": ns}}
        found: CheckpointTuple | None = await self._calls.call(self._new_for_reads, "get_tuple", config)
        return found

    async def _copy_namespace(self, where: dict[str, Any], ids: Sequence[str], last: CheckpointTuple | None) -> None:
        for checkpoint_id in ids[0 if last is None else ids.index(last.checkpoint["id"]) :]:
            config: RunnableConfig = {"configurable": {**where, "checkpoint_id": checkpoint_id}}
            with refusing_lost_objects():
                found = await self._calls.call(self._old, "get_tuple", config)
            if found is None:
                continue
            if last is not None and last.checkpoint["id"] == checkpoint_id:
                await self._put_writes(config, found, last)
            else:
                await self._put(where, found, last)
                await self._put_writes(config, found, None)
                self._checkpoints += 1
            last = found

    async def _put(self, where: dict[str, Any], found: CheckpointTuple, last: CheckpointTuple | None) -> None:
        parent, newest = checkpoint_id_of(found.parent_config), "" if last is None else last.checkpoint["id"]
        config = {"configurable": {**where, "checkpoint_id": parent_id(parent, newest) if parent or newest else None}}
        before = last.checkpoint["channel_versions"] if last is not None and parent == newest else {}
        # Each value counts as changed: SQLite's saver also stores one that was changed in place, with its old version.
        changed = {
            name: version
            for name, version in found.checkpoint["channel_versions"].items()
            if name in found.checkpoint["channel_values"] or version != before.get(name)
        }
        await self._calls.call(self._new, "put", config, found.checkpoint, found.metadata, changed)

    async def _put_writes(self, config: RunnableConfig, found: CheckpointTuple, there: CheckpointTuple | None) -> None:
        """Store the pending writes of each task, unless the new saver has writes of it to the same channels."""
        stored = _by_task(there) if there is not None else {}
        for position, (task_id, writes) in enumerate(_by_task(found).items()):
            if {channel for channel, _ in writes} - {channel for channel, _ in stored.get(task_id, ())}:
                ordered = sorted(writes, key=lambda write: write[0] in WRITES_IDX_MAP)
                # The paths of tasks cannot be read. These keep the order, and sort before those of running tasks.
                await self._calls.call(self._new, "put_writes", config, ordered, task_id, f"{position:09}")


def _by_task(found: CheckpointTuple) -> dict[str, list[tuple[str, Any]]]:
    by_task: dict[str, list[tuple[str, Any]]] = {}
    for task_id, channel, value in found.pending_writes or ():
        by_task.setdefault(task_id, []).append((channel, value))
    return by_task
