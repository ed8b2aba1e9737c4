"""Read and write tasks. Each is an agent, `PREFIX OWNER/TASK`, with this state:

    summary   the fields that lists filter and sort by
    task      the whole task at an earlier time, serialized and packed
    changes   the packed splices of each save since then
    write     has one key, the random id of the last write
    open      present until the task has a terminal state

A save is one append, and reads nothing. It is a difference if this object knows the stored task. The `prev` that the
SDK passes can't serve for that: the SDK changes it in place before some saves.
"""

from __future__ import annotations

import secrets
import threading
from collections import OrderedDict
from collections.abc import Iterable, Sequence
from contextlib import suppress
from typing import Any, Final, NamedTuple, cast

from a2a.server.cluster import ConcurrentTaskModificationError, TaskVersion
from a2a.server.events import Event
from a2a.types import Artifact, Task, TaskState
from a2a.utils.constants import TERMINAL_TASK_STATES
from a2a.utils.proto_utils import to_stream_response
from google.protobuf.message import Message

from tallystick import ops
from tallystick._client import Client
from tallystick._model.json import JSON, pointer
from tallystick._model.log import Mutation, Operation
from tallystick.errors import NotFound, Reason, Refused
from tallystick.integrations._stores.values import pack, unpack_all

EVENT: Final = "a2a.event"
"""Kind of the log's entry after a save: `{"write": id, "event": packed StreamResponse}`; no `event` means the task."""

KNOWN_BYTES: Final = 64 * 1024 * 1024
"""Unfinished tasks that a store keeps in memory. The one used last stays, whatever its size."""

CHANGES_BYTES: Final = (256 * 1024, 4 * 1024 * 1024)
"""A task is written whole when its changes exceed half of its size, kept within these bounds."""

_OPEN: Final = "/open"
_KNOWN_ENTRY_BYTES: Final = 1024

type _Pieces = dict[str, list[bytes]]
"""The lists that are not empty."""

type _Splice = tuple[str, int, list[bytes]]
"""The name of a list, the number of its first items that stay, and the items that replace the others."""

_ITEM_BYTES: Final = 48  # in memory or as JSON, besides its content


class Version(NamedTuple):
    """A stored version. The seq alone could repeat, after a deletion or a restore."""

    seq: int
    write: str

    @classmethod
    def of(cls, version: TaskVersion) -> Version:
        """Return the version for one of the SDK. `MISSING` has seq 0.

        Raises:
            TypeError: it is from another kind of store.
        """
        if version.is_missing:
            return cls(0, "")
        seq, dot, write = str(version._value).partition(".")  # noqa: SLF001 - as the SDK's own stores read it
        if not (dot and seq.isdecimal()):
            raise TypeError(f"{version!r} is not from a Tallystick store: use a version that get or save returned")
        return cls(int(seq), write)

    def for_sdk(self) -> TaskVersion:
        """Return the SDK's version, which sorts as the seq does."""
        return TaskVersion(f"{self.seq:020}.{self.write}")


class Stored(NamedTuple):
    """A task as it is stored. `changes_bytes` is the size of its changes since it was written whole."""

    version: Version
    pieces: _Pieces
    changes_bytes: int


class Draft(NamedTuple):
    """A task to be saved, and the event that led to it; copied, so that the caller may change both."""

    task_id: str
    state: int
    summary: dict[str, JSON]
    pieces: _Pieces
    has_event: bool
    event: bytes | None

    @classmethod
    def of(cls, task: Task, event: Event | None = None) -> Draft:
        """Copy a task and an event. An event that is the task itself is not stored a second time."""
        is_own = event is None or (isinstance(event, Task) and event == task)
        data = None if event is None or is_own else to_stream_response(event).SerializeToString()
        return cls(task.id, task.status.state, summary(task), _split(task), event is not None, data)


def summary(task: Task) -> dict[str, JSON]:
    """Return the fields that lists need. The time is seconds and nanoseconds, which may exceed 64 bits together."""
    time = task.status.timestamp
    stamp: JSON = [time.seconds, time.nanos] if task.status.HasField("timestamp") else None
    return {"id": task.id, "context_id": task.context_id, "state": task.status.state, "timestamp": stamp}


async def read(client: Client, name: str, *, seq: int | None = None) -> Stored | None:
    """Return a task, now or at a seq; None if it does not exist."""
    try:
        snapshot = await client.agent(name).read(seq=seq)
    except NotFound:
        return None
    state = cast("dict[str, Any]", snapshot.state)
    whole, *changes = cast("list[Any]", await unpack_all(client, [state["task"], *state["changes"]]))
    pieces = _split(Task.FromString(whole))
    for splices in changes:
        _apply_splices(pieces, splices)
    return Stored(Version(snapshot.seq, next(iter(state["write"]))), pieces, sum(map(_splices_size_bytes, changes)))


class Tasks:
    """Writes tasks, and remembers the unfinished ones that it has read or written. Safe for threads."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._known: OrderedDict[str, tuple[Stored, int]] = OrderedDict()
        self._known_bytes = 0

    async def get(self, client: Client, name: str) -> tuple[Task, Version] | None:
        """Return a task as it is stored now, or None."""
        before = self._recall(name)
        stored = await read(client, name)
        if stored is None:
            return None
        task = join(stored.pieces)
        if self._recall(name) is before:  # else a save has overtaken this read, and the next one builds on that
            self._remember(name, stored, task.status.state)
        return task, stored.version

    async def overwrite(self, client: Client, name: str, draft: Draft) -> None:
        """Save a task, whatever is stored."""
        known = self._recall(name)
        if known is not None:
            with suppress(ConcurrentTaskModificationError):
                await self._save_if(client, name, draft, known.version)
                return
        await self._save(client, name, draft, None, [], None)

    async def save(self, client: Client, name: str, draft: Draft, version: Version) -> Version:
        """Save a task if the stored one has this version; a cancelled task if the stored one is unfinished.

        Raises:
            ConcurrentTaskModificationError: it has not, or is not.
        """
        if draft.state == TaskState.TASK_STATE_CANCELED:
            return await self._save(client, name, draft, None, [ops.delete(_OPEN)], None)
        return await self._save_if(client, name, draft, version)

    async def delete(self, client: Client, name: str) -> None:
        """Delete a task, if it exists."""
        self._forget(name)
        with suppress(NotFound):
            await client.agent(name).delete()

    async def _save_if(self, client: Client, name: str, draft: Draft, version: Version) -> Version:
        known = self._recall(name)
        base = known if known is not None and known.version == version else None
        guards = [ops.delete(pointer("write", version.write))] if version.seq else []
        return await self._save(client, name, draft, base, guards, version.seq)

    async def _save(
        self, client: Client, name: str, draft: Draft, base: Stored | None, guards: list[Operation], seq: int | None
    ) -> Version:
        """Append a task. `guards` are deletions, which are refused if their member is missing."""
        write = secrets.token_hex(8)
        operations, changes_bytes = await _operations(client, draft, base, write)
        made = [Mutation.of(*guards, *operations, cause="a2a:save")]
        if draft.has_event:
            event = {} if draft.event is None else {"event": await pack(client, draft.event)}
            made.append(Mutation.event(EVENT, {"write": write, **event}))
        try:
            appended = await client.agent(name).append_many(made, expected_seq=seq)
        except Refused as error:
            if error.reason is Reason.SEQ_CONFLICT or any(error.metadata.get("path") == each.path for each in guards):
                raise ConcurrentTaskModificationError(draft.task_id) from error
            raise
        version = Version(appended.seq, write)
        self._remember(name, Stored(version, draft.pieces, changes_bytes), draft.state)
        return version

    def _recall(self, name: str) -> Stored | None:
        with self._lock:
            return self._known[name][0] if name in self._known else None

    def _forget(self, name: str) -> None:
        with self._lock:
            self._known_bytes -= self._known.pop(name, (None, 0))[1]

    def _remember(self, name: str, stored: Stored, state: int) -> None:
        if state in TERMINAL_TASK_STATES:
            self._forget(name)
            return
        size_bytes = pieces_size_bytes(stored.pieces.values()) + _KNOWN_ENTRY_BYTES
        with self._lock:
            self._known_bytes += size_bytes - self._known.pop(name, (None, 0))[1]
            self._known[name] = (stored, size_bytes)
            while self._known_bytes > KNOWN_BYTES and len(self._known) > 1:
                self._known_bytes -= self._known.popitem(last=False)[1][1]


async def _operations(client: Client, draft: Draft, base: Stored | None, write: str) -> tuple[list[Operation], int]:
    """Return the operations that store a task, and the size of its changes after them."""
    is_open = draft.state not in TERMINAL_TASK_STATES
    if base is not None:
        splices = _difference(base.pieces, draft.pieces)
        changes_bytes = base.changes_bytes + _splices_size_bytes(splices)
        least, most = CHANGES_BYTES
        if changes_bytes <= min(max(least, pieces_size_bytes(draft.pieces.values()) // 2), most):
            operations = [ops.set("/write", {write: True})]
            if splices:
                operations.append(ops.append("/changes", await pack(client, splices)))
            if any(name in ("status", "task") for name, _, _ in splices):
                operations.append(ops.set("/summary", draft.summary))
            return operations if is_open else [*operations, ops.delete(_OPEN)], changes_bytes
    whole = await pack(client, join(draft.pieces).SerializeToString(deterministic=True))
    state = {"summary": draft.summary, "task": whole, "changes": [], "write": {write: True}}
    return [ops.replace(state | {"open": True} if is_open else state)], 0


def _splices_size_bytes(splices: Sequence[_Splice]) -> int:
    return pieces_size_bytes(items for _, _, items in splices)


# A task as named lists of serialized messages, and the difference of two tasks.
#
# Messages of the history and parts of artifacts are items of their own, so a streamed chunk adds one item to one list.
# Protocol Buffers' bytes keep all that JSON would lose: unknown fields, NaN, and the presence of empty fields.


def _split(task: Task) -> _Pieces:
    """Return the pieces of a task."""
    rest = Task()
    rest.CopyFrom(task)
    pieces = {
        "status": _serialize([task.status] if task.HasField("status") else []),
        "metadata": _serialize([task.metadata] if task.HasField("metadata") else []),
        "history": _serialize(task.history),
    }
    for index, artifact in enumerate(rest.artifacts):
        pieces[f"parts/{index}"] = _serialize(artifact.parts)
        artifact.ClearField("parts")
        pieces[f"artifact/{index}"] = _serialize([artifact])
    for field in ("status", "metadata", "history", "artifacts"):
        rest.ClearField(field)
    pieces["task"] = _serialize([rest])
    return {name: items for name, items in pieces.items() if items}


def join(pieces: _Pieces) -> Task:
    """Return the task that has these pieces."""
    task = Task.FromString(pieces["task"][0])
    for data in pieces.get("status", ()):
        task.status.MergeFromString(data)
    for data in pieces.get("metadata", ()):
        task.metadata.MergeFromString(data)
    for data in pieces.get("history", ()):
        task.history.add().MergeFromString(data)
    while found := pieces.get(f"artifact/{len(task.artifacts)}"):
        artifact = Artifact.FromString(found[0])
        for data in pieces.get(f"parts/{len(task.artifacts)}", ()):
            artifact.parts.add().MergeFromString(data)
        task.artifacts.append(artifact)
    return task


def _difference(old: _Pieces, new: _Pieces) -> list[_Splice]:
    """Return the splices that turn `old` into `new`."""
    splices = []
    for name in old | new:
        before, after = old.get(name, []), new.get(name, [])
        if before != after:
            unequal = (index for index, (one, other) in enumerate(zip(before, after, strict=False)) if one != other)
            kept = next(unequal, min(len(before), len(after)))
            splices.append((name, kept, after[kept:]))
    return splices


def _apply_splices(pieces: _Pieces, splices: Iterable[_Splice]) -> None:
    """Apply splices, in place."""
    for name, kept, items in splices:
        pieces.setdefault(name, [])[kept:] = items
        if not pieces[name]:
            del pieces[name]


def pieces_size_bytes(lists: Iterable[Sequence[bytes]]) -> int:
    """Return about the size of lists of items."""
    return sum(sum(map(len, items)) + (len(items) + 1) * _ITEM_BYTES for items in lists)


def _serialize(messages: Iterable[Message]) -> list[bytes]:
    return [message.SerializeToString(deterministic=True) for message in messages]
