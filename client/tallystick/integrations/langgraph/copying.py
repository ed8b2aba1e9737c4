"""Copy the threads of any LangGraph saver, or the items of any LangGraph store, to another one."""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextvars
import copy
import inspect
import logging
import sys
from collections import defaultdict
from collections.abc import AsyncIterator, Callable, Coroutine, Generator, Iterable, Iterator, Sequence
from contextlib import aclosing, contextmanager, suppress
from contextvars import ContextVar
from dataclasses import dataclass
from functools import partial
from typing import Any, Final, NamedTuple, cast

import ormsgpack
from langchain_core.runnables import RunnableConfig
from langgraph.checkpoint.base import WRITES_IDX_MAP, BaseCheckpointSaver, CheckpointTuple
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.checkpoint.serde.base import SerializerProtocol
from langgraph.checkpoint.serde.encrypted import EncryptedSerializer
from langgraph.checkpoint.serde.event_hooks import SerdeEvent, register_serde_event_listener
from langgraph.checkpoint.serde.jsonplus import JsonPlusSerializer
from langgraph.checkpoint.serde.types import _DeltaSnapshot
from langgraph.store.base import BaseStore, GetOp, Item, PutOp, SearchOp
from langgraph.types import Interrupt

from tallystick._client import Client
from tallystick._model.names import unquote
from tallystick._warnings import WarningCode, warn
from tallystick.errors import Invalid
from tallystick.integrations._stores.connection import Connected, Connection, Work
from tallystick.integrations.langgraph.saver.configs import checkpoint_id_of, parent_id
from tallystick.integrations.langgraph.saver.names import Names
from tallystick.integrations.langgraph.saver.saver import TallystickSaver, parts_of
from tallystick.integrations.langgraph.store.records import HEAD, read_head, to_us
from tallystick.integrations.langgraph.store.store import TallystickStore, as_json, checked_op
from tallystick.integrations.langgraph.store.writes import ATOMIC_WRITES

AT_ONCE: Final = 8
"""The default number of threads that are copied at a time."""

_CONTINUED: Final = "the new saver has a checkpoint of it that the old one lacks"
_MISSING: Final = "the old saver has no checkpoint of it"
_log: Final = logging.getLogger("tallystick")

ITEMS_PAGE: Final = ATOMIC_WRITES
"""Items that are copied at a time."""

_LIVING: Final = {
    "sqlite": "(expires_at IS NULL OR julianday(expires_at) > julianday('now'))",
    "postgres": "(expires_at IS NULL OR expires_at > now())",
}

THREADS_PAGE: Final = 1000
"""Threads that are listed at a time."""

type _Saver = BaseCheckpointSaver[Any]

_KEYWORD_ARGUMENTS: Final = 2
_DELTA_SNAPSHOT: Final = 7
_TRANSCRIPT: Final = 8
_INTERRUPT: Final = ormsgpack.packb([Interrupt.__module__, Interrupt.__name__, None])[:-1]
_SAMPLE: Final = [ormsgpack.Ext(0, ormsgpack.packb(["decimal", "Decimal", "1"]))]

_lost_objects: ContextVar[set[str] | None] = ContextVar("lost", default=None)


_DATABASES: Final = ("sqlite", "postgres")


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
    old_saver: _Saver,
    new_saver: _Saver,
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
    return _finish(_Copy(_BlockingCalls(), old_saver, new_saver, progress).run(thread_ids, at_once))


async def acopy_threads(
    old_saver: _Saver,
    new_saver: _Saver,
    *,
    thread_ids: Iterable[str] | None = None,
    progress: Callable[[ThreadCopied], object] | None = None,
    at_once: int = AT_ONCE,
) -> int:
    """Do the same as `copy_threads`, with the async methods of the savers."""
    return await _Copy(_AsyncCalls(), old_saver, new_saver, progress).run(thread_ids, at_once)


class _Copy:
    """One call of `copy_threads`."""

    def __init__(
        self, calls: _AsyncCalls, old: _Saver, new: _Saver, progress: Callable[[ThreadCopied], object] | None
    ) -> None:
        self._calls, self._new, self._progress = calls, new, progress
        self._old = _without_classes(old) if _takes_unopened(new) else old
        self._new_for_reads = _without_classes(new)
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
            threads = _Threads(self._calls, self._old)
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
            warn(_log, "copy_threads skipped thread %.200r: %s", thread_id, skipped, code=WarningCode.COPY_SKIPPED)

    async def _try_thread(self, thread_id: str) -> str:
        """Copy a thread, and return why it was skipped, or ""."""
        try:
            return await self._copy_thread(thread_id)
        except Invalid as error:
            error.add_note(f"This is the first thread that was not copied completely: {thread_id!r:.200}")
            self._refusal = self._refusal or error
            return error.message

    async def _copy_thread(self, thread_id: str) -> str:
        ids = await _checkpoint_ids(self._calls, self._old, thread_id)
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
            with _refusing_lost_objects():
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


# Copy the items of any LangGraph store to another one.


@dataclass(frozen=True, slots=True)
class ItemsCopied:
    """The progress of `copy_items` after a page of items.

    Attributes:
        seen: items of the old store that this call has looked at so far.
        copied: items that it has written so far.
        skipped: the namespace and key of each item of this page that was left alone, because the new store has a newer
            value for it.
    """

    seen: int
    copied: int
    skipped: tuple[tuple[tuple[str, ...], str], ...]


def copy_items(
    old_store: BaseStore, new_store: BaseStore, *, progress: Callable[[ItemsCopied], object] | None = None
) -> int:
    """Copy all items that have not expired, 100 at a time, and return the number that were written.

    A time to live begins again in the new store, and the new store's index embeds the items. A `TallystickStore` also
    keeps their `created_at` and `updated_at`. A repeated call writes only what is missing or was changed in the old
    store since; it deletes nothing. Copy while no program writes the same items to the new store.

    Example:
        with SqliteStore.from_conn_string("store.db") as old:
            copy_items(old, TallystickStore("./agents"))

    Args:
        progress: called after each page. Without it, the number of skipped items is logged as a warning.

    Raises:
        Invalid: a value cannot be converted to JSON. The pages before it are copied.
    """
    return _finish(_copy_items(_BlockingCalls(), old_store, new_store, progress))


async def acopy_items(
    old_store: BaseStore, new_store: BaseStore, *, progress: Callable[[ItemsCopied], object] | None = None
) -> int:
    """Do the same as `copy_items`, with the async methods of the stores."""
    return await _copy_items(_AsyncCalls(), old_store, new_store, progress)


class _Listed(NamedTuple):
    item: Item
    ttl_minutes: float | None


class _Items:
    """One listing of a store's items.

    `search` does not return times to live, and in SQL its pages may miss items that were written at the same time. So
    the stores that are known are listed by their keys.
    """

    def __init__(self, calls: _AsyncCalls, store: BaseStore) -> None:
        self._calls, self._store = calls, store
        self._after: tuple[str, ...] = ()
        self._offset = 0
        self.has_ended = False

    async def next_page(self) -> list[_Listed]:
        store = self._store
        if isinstance(store, TallystickStore):
            connection, prefix = store._connection, store._prefix  # noqa: SLF001 - no part of the public class
            keys = await self._calls.work(connection, partial(self._of_agents, prefix))
        elif database := _database_of(store):
            keys = await self._of_table(database)
        else:
            search = SearchOp((), limit=ITEMS_PAGE, offset=self._offset, refresh_ttl=False)
            (items,) = await self._calls.call(store, "batch", [search])
            self._offset, self.has_ended = self._offset + len(items), not items
            return [_Listed(item, None) for item in items]
        found = await self._calls.call(store, "batch", [get for get, _ in keys]) if keys else []
        return [_Listed(item, ttl) for item, (_, ttl) in zip(found, keys, strict=True) if item is not None]

    async def _of_table(self, database: str) -> list[tuple[GetOp, float | None]]:
        where = _LIVING[database] + (" AND (prefix, key) > (?, ?)" if self._after else "")
        # Postgres rounds a time to live to whole minutes, so that a short one is stored as 0.
        ttl = "ttl_minutes" if database == "sqlite" else "CASE ttl_minutes WHEN 0 THEN 1 ELSE ttl_minutes END"
        sql = f"SELECT prefix, key, {ttl} FROM store WHERE {where} ORDER BY prefix, key LIMIT {ITEMS_PAGE}"  # noqa: S608
        rows = await self._calls.query(self._store, sql, *self._after)
        self.has_ended, self._after = len(rows) < ITEMS_PAGE, rows[-1][:2] if rows else ()
        return [(GetOp(tuple(prefix.split(".")), key, refresh_ttl=False), ttl) for prefix, key, ttl in rows]

    async def _of_agents(self, prefix: str, client: Client) -> list[tuple[GetOp, float | None]]:
        async with aclosing(
            client.states(prefix=prefix, after="".join(self._after), path=HEAD, limit=ITEMS_PAGE)
        ) as listed:
            states = [each async for each in listed]
        self.has_ended, self._after = len(states) < ITEMS_PAGE, (states[-1].name,) if states else ()
        heads = [await read_head(client, prefix, each.name, each.seq, each.state) for each in states]
        return [
            (GetOp(head.namespace, head.key, refresh_ttl=False), head.expiry.ttl_us / 60e6 if head.expiry else None)
            for head in heads
            if head is not None
        ]


async def _copy_items(
    calls: _AsyncCalls, old: BaseStore, new: BaseStore, progress: Callable[[ItemsCopied], object] | None
) -> int:
    items, seen, copied, skipped_count = _Items(calls, old), 0, 0, 0
    while not items.has_ended:
        if not (page := await items.next_page()):
            continue
        present = await calls.call(new, "batch", [GetOp(each.namespace, each.key, False) for each, _ in page])  # noqa: FBT003
        wanted, skipped = [], []
        for listed, there in zip(page, present, strict=True):
            if there is None or _differs(listed.item, there):
                is_newer = there is None or to_us(listed.item.updated_at) >= to_us(there.updated_at)
                wanted.append(listed) if is_newer else skipped.append((listed.item.namespace, listed.item.key))
        await _write_items(calls, new, wanted)
        seen, copied, skipped_count = seen + len(page), copied + len(wanted), skipped_count + len(skipped)
        if progress is not None:
            progress(ItemsCopied(seen, copied, tuple(skipped)))
    if skipped_count and progress is None:
        warn(
            _log,
            "copy_items left %d items alone that are newer in the new store; `progress=` gets their keys",
            skipped_count,
            code=WarningCode.COPY_SKIPPED,
        )
    return copied


def _differs(item: Item, there: Item) -> bool:
    return bool(as_json(item.value) != as_json(there.value))


async def _write_items(calls: _AsyncCalls, new: BaseStore, listed: Sequence[_Listed]) -> None:
    puts = [PutOp(item.namespace, item.key, item.value, ttl=ttl_minutes) for item, ttl_minutes in listed]
    if not puts:
        return
    if isinstance(new, TallystickStore):
        times = {(item.namespace, item.key): (to_us(item.created_at), to_us(item.updated_at)) for item, _ in listed}
        await calls.call(new, "_batch", [*map(checked_op, puts)], times)
    else:
        await calls.call(new, "batch", puts)


# Find the threads of a saver and the ids of their checkpoints, without loading values.
#
# LangGraph's interface has only `list`, which loads every checkpoint, and which has no order across threads that all
# savers share. So LangGraph's own savers are asked directly, and only unknown ones through `list`.


def list_threads(saver: _Saver) -> Iterator[str]:
    """Yield the id of each thread of a saver once. Threads may be deleted meanwhile.

    It reads no checkpoints from `TallystickSaver` and from LangGraph's savers for SQLite, Postgres and memory. Any
    other saver has to list all of them.

    Example:
        for thread_id in list_threads(saver):
            saver.delete_thread(thread_id)
    """
    threads = _Threads(_BlockingCalls(), saver)
    while (page := _finish(threads.next_page())) is not None:
        yield from page


async def alist_threads(saver: _Saver) -> AsyncIterator[str]:
    """Do the same as `list_threads`, with the async methods of the saver."""
    threads = _Threads(_AsyncCalls(), saver)
    while (page := await threads.next_page()) is not None:
        for thread_id in page:
            yield thread_id


class _Threads:
    """One listing of a saver's threads."""

    def __init__(self, calls: _AsyncCalls, saver: _Saver) -> None:
        self._calls, self._saver = calls, saver
        self._after: str | None = None
        self._last: str | None = None
        self._has_ended = False

    async def next_page(self) -> list[str] | None:
        """Return further ids, perhaps none; None at the end."""
        saver = self._saver
        if self._has_ended:
            return None
        if isinstance(saver, TallystickSaver):
            parts = parts_of(saver)
            return await self._calls.work(parts.connection, partial(self._of_agents, parts.names))
        if _database_of(saver):
            return await self._of_table()
        self._has_ended = True
        if isinstance(saver, InMemorySaver):
            return [thread_id for thread_id, spaces in list(saver.storage.items()) if any(spaces.values())]
        found: dict[str, None] = {}

        def take(each: CheckpointTuple) -> None:
            found[each.config["configurable"]["thread_id"]] = None

        await self._calls.each(_without_classes(saver), "list", take, None)
        return list(found)

    async def _of_table(self) -> list[str]:
        where, parameters = ("", ()) if self._after is None else ("WHERE thread_id > ?", (self._after,))
        sql = f"SELECT DISTINCT thread_id FROM checkpoints {where} ORDER BY thread_id LIMIT {THREADS_PAGE}"  # noqa: S608
        page = [thread_id for (thread_id,) in await self._calls.query(self._saver, sql, *parameters)]
        self._has_ended, self._after = len(page) < THREADS_PAGE, page[-1] if page else None
        return page

    async def _of_agents(self, names: Names, client: Client) -> list[str]:
        listed = client.states(prefix=names.prefix, after=self._after or "", path="/thread", limit=THREADS_PAGE)
        async with aclosing(listed):
            states = [each async for each in listed]
        page = []
        for each in states:
            if not names.has_checkpoints(each.name) or not isinstance(each.state, str):
                continue
            thread_id = unquote(each.state)
            # The agents of a thread are listed one after the other. A copy has the id of its source for a moment.
            if each.name.startswith(names.thread(thread_id)) and thread_id != self._last:
                page.append(thread_id)
                self._last = thread_id
        self._has_ended, self._after = len(states) < THREADS_PAGE, states[-1].name if states else None
        return page


async def _checkpoint_ids(calls: _AsyncCalls, saver: _Saver, thread_id: str) -> dict[str, list[str]]:
    """Return the ids of a thread's checkpoints by their namespace, oldest first."""
    ids: defaultdict[str, list[str]] = defaultdict(list)

    def take(each: CheckpointTuple) -> None:
        ids[each.config["configurable"].get("checkpoint_ns", "")].append(each.checkpoint["id"])

    if _database_of(saver):
        sql = "SELECT checkpoint_ns, checkpoint_id FROM checkpoints WHERE thread_id = ?"
        for ns, checkpoint_id in await calls.query(saver, sql, str(thread_id)):
            ids[ns].append(checkpoint_id)
    else:
        await calls.each(saver, "list", take, {"configurable": {"thread_id": thread_id}})
    return {ns: sorted(each) for ns, each in ids.items()}


# Carry objects from one saver to another as the bytes that they are stored as, without their classes.
#
# LangGraph's serializer stores an object as an extension of MessagePack. If it cannot import the class, it silently
# returns the object's fields instead. An extension that is left unopened is written again unchanged.


def _without_classes(saver: _Saver) -> _Saver:
    """Return a saver for the same data that leaves objects unopened, or this one if its serializer cannot."""
    clone = copy.copy(saver)  # as LangGraph's own `with_allowlist` does
    clone.serde = _unopening(saver.serde)
    return saver if clone.serde is saver.serde else clone


def _takes_unopened(saver: _Saver) -> bool:
    """Return whether a saver stores unopened objects as the bytes that they are."""
    serde = saver.serde.serde if isinstance(saver.serde, EncryptedSerializer) else saver.serde
    with suppress(TypeError):
        return isinstance(serde, JsonPlusSerializer) and serde.dumps_typed(_SAMPLE)[1] == ormsgpack.packb(_SAMPLE)
    return False


def _unopening(serde: SerializerProtocol) -> SerializerProtocol:
    if isinstance(serde, EncryptedSerializer):
        outer = copy.copy(serde)
        outer.serde = _unopening(serde.serde)
        return outer
    if not isinstance(serde, JsonPlusSerializer):
        return serde
    clone = copy.copy(serde)  # a new one would lose the options and the subclass
    clone._unpack_ext_hook, clone._custom_unpack_ext_hook = _unopened, True  # noqa: SLF001
    return clone


def _unopened(code: int, data: bytes) -> Any:
    """Open only what savers look at: interrupts become questions, and Postgres marks snapshots."""
    if code == _DELTA_SNAPSHOT:
        return _DeltaSnapshot(_unpack(data))
    if code == _KEYWORD_ARGUMENTS and data.startswith(_INTERRUPT):
        fields = _unpack(data)[2]
        if fields.keys() <= Interrupt.__dataclass_fields__.keys():  # other versions of LangGraph have other fields
            return Interrupt(**fields)
    if code == _TRANSCRIPT:
        _note_lost_object("the transcript of a TranscriptChannel")
    return ormsgpack.Ext(code, data)


def _unpack(data: bytes) -> Any:
    return ormsgpack.unpackb(data, ext_hook=_unopened, option=ormsgpack.OPT_NON_STR_KEYS)


@contextmanager
def _refusing_lost_objects() -> Iterator[None]:
    """Raise if a serializer that does create objects meets one that it cannot create.

    Raises:
        Invalid: it met one.
    """
    names: set[str] = set()
    token = _lost_objects.set(names)
    try:
        yield
    finally:
        _lost_objects.reset(token)
    if lost := sorted(name for name in names if not _is_imported(name)):
        raise Invalid(
            f"a checkpoint cannot be copied unchanged, because it holds {', '.join(lost)}. If these are classes, run "
            "the copy where they can be imported, and allow them in the old saver's serializer",
            metadata={"types": ", ".join(lost)},
        )


def _is_imported(name: str) -> bool:
    module, _, attribute = name.rpartition(".")
    return hasattr(sys.modules.get(module), attribute)


def _note_lost_object(name: str) -> None:
    if (names := _lost_objects.get()) is not None:
        names.add(name)


def _on_serde_event(event: SerdeEvent) -> None:
    name = f"{event['module']}.{event['name']}"
    _note_lost_object(name if event["kind"] == "msgpack_unregistered_allowed" else f"{name} (not allowed)")


register_serde_event_listener(_on_serde_event)


# Let one coroutine serve both the blocking and the async form of a copy.
#
# The blocking form cannot start an event loop, since its caller may be running one. It also cannot call other savers
# from threads of its own, since a connection to SQLite may refuse them. So it steps its coroutines by hand, and only
# the calls to Tallystick run on other threads.


class _AsyncCalls:
    """Calls the async methods of savers and stores."""

    async def call(self, target: object, method: str, *args: Any, **options: Any) -> Any:
        """Call a method, which is named by its blocking form."""
        return await getattr(target, "_a" + method[1:] if method[0] == "_" else "a" + method)(*args, **options)

    async def each(self, target: object, method: str, take: Callable[[Any], object], *args: Any) -> None:
        """Call a method that yields, and hand each result to `take`."""
        async for result in getattr(target, "a" + method)(*args):
            take(result)

    async def work[T](self, connection: Connection, work: Work[T]) -> T:
        """Run work with the client of one of Tallystick's stores."""
        return await connection.call(work)

    async def query(self, target: Any, sql: str, *parameters: object) -> list[tuple[Any, ...]]:
        """Return the rows of a query in the database of a saver or a store for which `_database_of` names one."""
        if _is_async(target):
            return await _aquery(target, sql, parameters)
        return await asyncio.to_thread(_query, target, sql, parameters)

    async def together(self, coroutines: Sequence[Coroutine[Any, Any, None]]) -> None:
        """Run coroutines at once. The first error ends the others."""
        tasks = [asyncio.create_task(each) for each in coroutines]
        try:
            await asyncio.gather(*tasks)
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)


class _BlockingCalls(_AsyncCalls):
    """Calls the blocking methods. Its coroutines run with `finish`, and never wait for an event loop."""

    def __init__(self) -> None:
        self._pool: concurrent.futures.Executor | None = None

    async def call(self, target: object, method: str, *args: Any, **options: Any) -> Any:
        """Call a method."""
        if self._pool is None or not isinstance(target, Connected):
            return getattr(target, method)(*args, **options)
        future = self._pool.submit(contextvars.copy_context().run, getattr(target, method), *args, **options)
        await _Waiting(future)
        return future.result()

    async def each(self, target: object, method: str, take: Callable[[Any], object], *args: Any) -> None:
        """Call a method that yields, and hand each result to `take`."""
        for result in getattr(target, method)(*args):
            take(result)

    async def work[T](self, connection: Connection, work: Work[T]) -> T:
        """Run work with the client of one of Tallystick's stores."""
        return connection.run(work)

    async def query(self, target: Any, sql: str, *parameters: object) -> list[tuple[Any, ...]]:
        """Return the rows of a query."""
        if not _is_async(target):
            return _query(target, sql, parameters)
        with suppress(RuntimeError):  # no loop runs on this thread
            if asyncio.get_running_loop() is target.loop:
                raise Invalid(
                    f"a blocking call to {type(target).__name__} would block its own event loop: "
                    "use `acopy_threads`, `acopy_items` or `alist_threads`"
                )
        return asyncio.run_coroutine_threadsafe(_aquery(target, sql, parameters), target.loop).result()

    async def together(self, coroutines: Sequence[Coroutine[Any, Any, None]]) -> None:
        """Run coroutines at once. The first error ends the others, once their running calls have returned."""
        contexts = {each: contextvars.copy_context() for each in coroutines}
        ready, waiting = list(coroutines), {}
        with self._threads(len(coroutines)):
            try:
                while ready:
                    for each in ready:
                        if (future := contexts[each].run(_step, each)) is not None:
                            waiting[future] = each
                    done, _ = concurrent.futures.wait(waiting, return_when=concurrent.futures.FIRST_COMPLETED)
                    ready = [waiting.pop(future) for future in done]
            finally:
                for each, context in contexts.items():
                    context.run(each.close)

    @contextmanager
    def _threads(self, count: int) -> Iterator[None]:
        with concurrent.futures.ThreadPoolExecutor(count, "tallystick-copy") as self._pool:
            try:
                yield
            finally:
                self._pool = None


class _Waiting:
    def __init__(self, future: concurrent.futures.Future[Any]) -> None:
        self._future = future

    def __await__(self) -> Generator[concurrent.futures.Future[Any]]:
        yield self._future


def _step(coroutine: Coroutine[Any, Any, None]) -> concurrent.futures.Future[Any] | None:
    """Continue a coroutine, and return the call that it now waits for; None if it has ended."""
    try:
        return cast("concurrent.futures.Future[Any]", coroutine.send(None))
    except StopIteration:
        return None


def _finish[T](coroutine: Coroutine[object, None, T]) -> T:
    """Run a coroutine that uses `_BlockingCalls`."""
    try:
        coroutine.send(None)
    except StopIteration as stop:
        return cast("T", stop.value)
    raise AssertionError("a blocking copy waited for an event loop")


def _is_async(target: Any) -> bool:
    return inspect.iscoroutinefunction(target.setup)


def _cursor(target: Any) -> Any:
    return target._cursor()  # noqa: SLF001 - it takes the lock, and knows pools and pipelines


def _query(target: Any, sql: str, parameters: Sequence[object]) -> list[tuple[Any, ...]]:
    if _database_of(target) == "postgres":
        with _cursor(target) as cursor:
            return [tuple(row.values()) for row in cursor.execute(sql.replace("?", "%s"), parameters).fetchall()]
    target.setup()
    with target.lock:
        return [tuple(row) for row in target.conn.execute(sql, parameters).fetchall()]


async def _aquery(target: Any, sql: str, parameters: Sequence[object]) -> list[tuple[Any, ...]]:
    if _database_of(target) == "postgres":
        async with _cursor(target) as cursor:
            await cursor.execute(sql.replace("?", "%s"), parameters)
            return [tuple(row.values()) for row in await cursor.fetchall()]
    await target.setup()
    async with target.lock, target.conn.execute(sql, parameters) as cursor:
        return [tuple(row) for row in await cursor.fetchall()]


def _database_of(target: object) -> str | None:
    """Return "sqlite" or "postgres" for LangGraph's own savers and stores with these databases, and for subclasses."""
    for kind in type(target).__mro__:
        package = kind.__module__.split(".")
        name = kind.__name__.removeprefix("Async").removesuffix("Saver").removesuffix("Store").lower()
        if package[0] == "langgraph" and name in _DATABASES and name in package:
            return name
    return None
