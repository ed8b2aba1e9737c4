"""The SDK's interfaces: two task stores, the listing of tasks, and the stream of a task's events."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable, Mapping, Sequence
from contextlib import aclosing
from functools import partial
from typing import Any, Final, NamedTuple, cast

from a2a.server.cluster import StoredTask, TaskEventStream, TaskVersion, VersionedEvent, VersionedTaskStore
from a2a.server.context import ServerCallContext
from a2a.server.events import Event
from a2a.server.owner_resolver import OwnerResolver, resolve_user_scope
from a2a.server.tasks import TaskStore
from a2a.types import ListTasksRequest, ListTasksResponse, StreamResponse, Task
from a2a.utils.constants import DEFAULT_LIST_TASKS_PAGE_SIZE
from a2a.utils.errors import InvalidParamsError
from a2a.utils.task import ListTasksCursor, decode_list_tasks_cursor, decode_page_token, encode_list_tasks_cursor

from tallystick._client import Client
from tallystick._model.events import DeletedEvent
from tallystick._model.log import DecidedMutation, Revision
from tallystick._model.names import quote
from tallystick.errors import Invalid, NotFound
from tallystick.integrations._stores.connection import Connected, Connection, Store
from tallystick.integrations._stores.values import unpack
from tallystick.integrations.a2a import _tasks
from tallystick.integrations.a2a._tasks import Draft, Tasks, Version

PREFIX_CHARS: Final = 40
_ID_CHARS: Final = 79  # with the longest prefix, a name has at most 200 characters

_READS: Final = 8  # at a time

BATCH: Final = 500
"""Entries of the log that a subscriber holds at a time."""


class _Base(Connected):
    """The methods that both stores share."""

    def __init__(
        self,
        store: Store = None,
        *,
        namespace: str | None = None,
        prefix: str = "a2a/",
        owner_resolver: OwnerResolver = resolve_user_scope,
    ) -> None:
        """Create a store, which connects at its first use.

        Args:
            store: a folder, addresses or a client.
            prefix: start of the names of its agents; at most 40 characters.
            owner_resolver: returns the owner for a call; by default the name of its user. Owners see only their tasks.

        Raises:
            Invalid: an address or the prefix is not valid, or `namespace` is not that of the client.
        """
        if len(prefix) > PREFIX_CHARS:
            raise Invalid(f"the prefix has more than {PREFIX_CHARS} characters", metadata={"field": "prefix"})
        self.owner_resolver = owner_resolver
        self._prefix = prefix
        self._connection = Connection(store, namespace=namespace, prefix=prefix)
        self._tasks = Tasks()

    async def list(self, params: ListTasksRequest, context: ServerCallContext) -> ListTasksResponse:
        """Return a page of the owner's tasks, by the time of their status, newest first.

        Raises:
            InvalidParamsError: the page token is not valid.
        """
        return await self._connection.call(partial(_list_tasks, prefix=self._owner(context), params=params))

    async def delete(self, task_id: str, context: ServerCallContext) -> None:
        """Delete a task of the owner with its events, if it exists."""
        await self._connection.call(partial(self._tasks.delete, name=self._name(task_id, context)))

    async def _get(self, task_id: str, context: ServerCallContext) -> tuple[Task, Version] | None:
        return await self._connection.call(partial(self._tasks.get, name=self._name(task_id, context)))

    def _owner(self, context: ServerCallContext) -> str:
        return f"{self._prefix}{quote(self.owner_resolver(context), max_chars=_ID_CHARS)}/"

    def _name(self, task_id: str, context: ServerCallContext) -> str:
        return self._owner(context) + quote(task_id, max_chars=_ID_CHARS)


class TallystickTaskStore(_Base, TaskStore):
    """A `TaskStore`: the last save of a task wins. For several servers, use `TallystickVersionedTaskStore`.

    Each method may raise the errors of `tallystick.errors`, such as `Unavailable`.

    Example:
        handler = DefaultRequestHandler(executor, TallystickTaskStore("./agents"), card)
    """

    async def save(self, task: Task, context: ServerCallContext) -> None:
        """Create or replace a task of the owner."""
        name = self._name(task.id, context)
        await self._connection.call(partial(self._tasks.overwrite, name=name, draft=Draft.of(task)))

    async def get(self, task_id: str, context: ServerCallContext) -> Task | None:
        """Return a task of the owner, or None."""
        found = await self._get(task_id, context)
        return None if found is None else found[0]


class TallystickVersionedTaskStore(_Base, VersionedTaskStore):
    """A `VersionedTaskStore`: several servers share tasks, and none overwrites a change that it has not seen.

    It reads the tasks of a `TallystickTaskStore`, and the other way round. Each method may raise the errors of
    `tallystick.errors`, such as `Unavailable`.

    Example:
        tasks = TallystickVersionedTaskStore("./agents")
        handler = DefaultRequestHandler(executor, tasks, card, event_stream=tasks.event_stream)
    """

    @property
    def event_stream(self) -> TaskEventStream:
        """The events that any server saves with a task. A subscription ends when its task is deleted."""
        return _EventStream(self._name, self._connection)

    async def save(
        self,
        task: Task,
        *,
        event: Event | None = None,
        prev: Task | None = None,  # noqa: ARG002
        prev_version: TaskVersion,
        context: ServerCallContext,
    ) -> TaskVersion:
        """Store a task and the event that led to it, both or none, and return the new version.

        Args:
            prev: not used.
            prev_version: the version that the task was derived from; `MISSING` for a new task. A cancelled task
                replaces any version that has no terminal state.

        Raises:
            ConcurrentTaskModificationError: the stored task has another version; or, for a cancelled task, it has a
                terminal state or does not exist.
        """
        name, draft, version = self._name(task.id, context), Draft.of(task, event), Version.of(prev_version)
        saved = await self._connection.call(partial(self._tasks.save, name=name, draft=draft, version=version))
        return saved.for_sdk()

    async def get(self, task_id: str, context: ServerCallContext) -> StoredTask | None:
        """Return a task of the owner with its version, or None."""
        found = await self._get(task_id, context)
        return None if found is None else StoredTask(found[0], found[1].for_sdk())


class _EventStream(TaskEventStream):
    def __init__(self, name: Callable[[str, ServerCallContext], str], connection: Connection) -> None:
        self._name, self._connection = name, connection

    async def publish(self, task_id: str, event: VersionedEvent, context: ServerCallContext | None = None) -> None:
        """Do nothing: `save` has stored the event with its task."""

    async def subscribe(
        self, task_id: str, *, after: TaskVersion, context: ServerCallContext | None = None
    ) -> AsyncGenerator[VersionedEvent]:
        """Yield the events of the owner's task after a version, each once and in order.

        Raises:
            Compacted: retention has removed events after this version.
        """
        follower = _Follower(self._name(task_id, context or ServerCallContext()), Version.of(after).seq)
        while (entries := await self._connection.call(follower.next_entries)) is not None:
            for entry in entries:
                event = await self._connection.call(partial(follower.event, entry=entry))
                if event is None:
                    return
                yield event

    async def destroy(self, task_id: str, context: ServerCallContext | None = None) -> None:
        """Do nothing: events are deleted with their task, or by retention."""


# List the tasks of an owner, with the filters, the order and the page tokens of the SDK's own stores.


class _Found(NamedTuple):
    cursor: ListTasksCursor
    name: str


async def _list_tasks(client: Client, prefix: str, params: ListTasksRequest) -> ListTasksResponse:
    """Return a page of the tasks below a prefix. All summaries are read, since the response has their number.

    Raises:
        InvalidParamsError: the page token is not valid.
    """
    found = []
    async for each in client.states(prefix=prefix, path="/summary"):
        summary = cast("Mapping[str, Any]", each.state)
        if _matches(summary, params):
            found.append(_Found(ListTasksCursor(_timestamp_ns(summary), summary["id"]), each.name))
    found.sort(key=lambda each: each.cursor.sort_key(), reverse=True)
    page_size = params.page_size or DEFAULT_LIST_TASKS_PAGE_SIZE
    rest = _from_page_token(found, params.page_token)
    page = rest[:page_size]
    tasks = await _read_all(client, [each.name for each in page])
    return ListTasksResponse(
        tasks=[task for task in tasks if _matches(_tasks.summary(task), params)],  # one may have changed meanwhile
        next_page_token=encode_list_tasks_cursor(page[-1].cursor) if len(rest) > len(page) > 0 else "",
        page_size=page_size,
        total_size=len(found),
    )


def _timestamp_ns(summary: Mapping[str, Any]) -> int | None:
    stamp = summary["timestamp"]
    return None if stamp is None else int(stamp[0] * 10**9 + stamp[1])


def _matches(summary: Mapping[str, Any], params: ListTasksRequest) -> bool:
    if params.context_id and summary["context_id"] != params.context_id:
        return False
    if params.status and summary["state"] != params.status:
        return False
    if not params.HasField("status_timestamp_after"):
        return True
    timestamp_ns = _timestamp_ns(summary)
    return timestamp_ns is not None and timestamp_ns >= params.status_timestamp_after.ToNanoseconds()


def _from_page_token(found: Sequence[_Found], token: str) -> Sequence[_Found]:
    if not token:
        return found
    if (cursor := decode_list_tasks_cursor(token)) is not None:
        return [each for each in found if each.cursor.sort_key() < cursor.sort_key()]
    first_id = decode_page_token(token)  # older SDKs name the first task of the page
    for index, each in enumerate(found):
        if each.cursor.task_id == first_id:
            return found[index:]
    raise InvalidParamsError(f"Invalid page token: {token:.200}")


async def _read_all(client: Client, names: Sequence[str]) -> list[Task]:
    tasks = []
    for start in range(0, len(names), _READS):
        reads = [_tasks.read(client, name) for name in names[start : start + _READS]]
        for stored in await asyncio.gather(*reads, return_exceptions=True):
            if isinstance(stored, BaseException):
                raise stored
            if stored is not None:
                tasks.append(_tasks.join(stored.pieces))
    return tasks


# Follow the events of a task, which its saves have put into its log.


class _Follower:
    """A position in the log of a task. No call stays open between two batches, so any event loop can run each."""

    def __init__(self, name: str, after_seq: int) -> None:
        self._name = name
        self._seq = after_seq
        self._revision: Revision | None = None
        self._is_behind = False

    async def next_entries(self, client: Client) -> list[DecidedMutation] | None:
        """Wait until the log has grown, and return new entries that have events. None: the task was deleted."""
        if not (self._is_behind or await self._wait(client)):
            return None
        entries = []
        try:
            async with aclosing(client.agent(self._name).log(after_seq=self._seq)) as log:
                async for entry in log:
                    entries.append(entry)
                    self._advance(entry)
                    if len(entries) == BATCH:
                        break
        except NotFound:
            return None
        self._is_behind = len(entries) == BATCH
        return [entry for entry in entries if entry.kind == _tasks.EVENT]

    async def event(self, client: Client, *, entry: DecidedMutation) -> VersionedEvent | None:
        """Return the event of an entry. None: the task was deleted."""
        payload = cast("dict[str, Any]", entry.payload)
        version = _tasks.Version(entry.seq, payload["write"]).for_sdk()
        if "event" not in payload:
            stored = await _tasks.read(client, self._name, seq=entry.seq)
            return None if stored is None else VersionedEvent(_tasks.join(stored.pieces), version)
        response = StreamResponse.FromString(cast("bytes", await unpack(client, payload["event"])))
        return VersionedEvent(getattr(response, str(response.WhichOneof("payload"))), version)

    def _advance(self, entry: DecidedMutation) -> None:
        self._seq = entry.seq
        # The last entry may be old, and nodes refuse to watch from a revision that is too old.
        if self._revision is None or entry.revision.position > self._revision.position:
            self._revision = entry.revision

    async def _wait(self, client: Client) -> bool:
        """Wait for a change after this position. Return whether the task still exists."""
        if self._revision is None:
            snapshot = await client.agent(self._name).rehydrate(tail=0)
            self._revision = snapshot.revision
            if snapshot.seq != self._seq:
                return snapshot.seq > self._seq
        async with aclosing(client.watch(agent=self._name, after=self._revision)) as changes:
            change = await anext(changes)
        self._revision = change.revision
        return not isinstance(change, DeletedEvent)
