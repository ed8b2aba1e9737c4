"""The SDK's interfaces: two task stores, and the stream of a task's events."""

from __future__ import annotations

from collections.abc import AsyncGenerator
from functools import partial
from typing import Final

from a2a.server.cluster import StoredTask, TaskEventStream, TaskVersion, VersionedEvent, VersionedTaskStore
from a2a.server.context import ServerCallContext
from a2a.server.events import Event
from a2a.server.owner_resolver import OwnerResolver, resolve_user_scope
from a2a.server.tasks import TaskStore
from a2a.types import ListTasksRequest, ListTasksResponse, Task

from tallystick._model.names import quote
from tallystick.errors import Invalid
from tallystick.integrations._connection import Connected, Connection, Store
from tallystick.integrations.a2a._events import Follower
from tallystick.integrations.a2a._listing import list_tasks
from tallystick.integrations.a2a._tasks import Draft, Tasks, Version

PREFIX_CHARS: Final = 40
_ID_CHARS: Final = 79  # with the longest prefix, a name has at most 200 characters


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
        self._connection = Connection(store, namespace=namespace)
        self._tasks = Tasks()

    async def list(self, params: ListTasksRequest, context: ServerCallContext) -> ListTasksResponse:
        """Return a page of the owner's tasks, by the time of their status, newest first.

        Raises:
            InvalidParamsError: the page token is not valid.
        """
        return await self._connection.call(partial(list_tasks, prefix=self._owner(context), params=params))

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
        return _EventStream(self)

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
    def __init__(self, store: _Base) -> None:
        self._name = store._name  # noqa: SLF001
        self._connection = store._connection  # noqa: SLF001

    async def publish(self, task_id: str, event: VersionedEvent, context: ServerCallContext | None = None) -> None:
        """Do nothing: `save` has stored the event with its task."""

    async def subscribe(
        self, task_id: str, *, after: TaskVersion, context: ServerCallContext | None = None
    ) -> AsyncGenerator[VersionedEvent, None]:
        """Yield the events of the owner's task after a version, each once and in order.

        Raises:
            Compacted: retention has removed events after this version.
        """
        follower = Follower(self._name(task_id, context or ServerCallContext()), Version.of(after).seq)
        while (entries := await self._connection.call(follower.next_entries)) is not None:
            for entry in entries:
                event = await self._connection.call(partial(follower.event, entry=entry))
                if event is None:
                    return
                yield event

    async def destroy(self, task_id: str, context: ServerCallContext | None = None) -> None:
        """Do nothing: events are deleted with their task, or by retention."""
