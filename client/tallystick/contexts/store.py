"""The interface of a replica's local store, and a store in memory. `SqliteStore` is the one on disk.

A store holds one document: a base, the updates since, and the local edits that no majority has acknowledged.
"""

from __future__ import annotations

import enum
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple, Protocol

from msgspec import Struct, field

from tallystick.contexts.limits import LOG_BYTES, LOG_UPDATES

if TYPE_CHECKING:
    from tallystick.contexts.changes import Change
    from tallystick.errors import TallystickError


class AckLevel(enum.IntEnum):
    """How far a local edit is acknowledged. Each level includes those before it."""

    MADE = 0
    LOCAL = 1  # synced to the disk of the node that received it
    QUORUM = 2  # synced to the disks of a majority of voters; also the level of updates from others


class Row(Struct):
    """One update.

    Attributes:
        id: 1, 2, ... in the order in which this replica applied them.
        update: in Yjs's update format v1.
        is_local: made by this replica, in this process or an earlier one.
        writer: writer id of the update; 0 if there are several, or if unknown.
        epoch: generation of the document that it was applied to.
        actor: author; empty if unknown.
        node_id: node that received the update.
        goes_alone: send it as a group of its own, since its group was refused.
        first_id: id of the oldest edit if several were merged; 0 for a single edit.
    """

    id: int
    update: bytes
    is_local: bool
    writer: int
    epoch: int
    time_unix_ms: int
    actor: str = ""
    cause: str = ""
    node_id: str = ""
    level: AckLevel = AckLevel.MADE
    goes_alone: bool = False
    first_id: int = 0


class RefusedRow(NamedTuple):
    """A refused edit: an id that counts them, and the fields of `Refusal`."""

    id: int
    error: TallystickError
    cause: str
    time_unix_ms: int
    update: bytes
    changes: tuple[Change, ...]
    may_be_stored: bool


class StoredReplica(Struct):
    """Content of a store.

    Attributes:
        guid: id of the document; empty if the store is empty.
        epoch: generation of the document.
        schema: JSON text; empty if there is none.
        base: the document before `rows`, as one update.
        rows: updates applied since.
        pending: local edits that no majority has acknowledged; some may be part of the base.
        sent: writer ids under which edits were sent.
        sent_id: id up to which edits were sent; None unless the last process closed the store.
        refused: edits that were refused; only `Store.open` reads them.
        reported_id: the refused edits up to this one were reported to the program.
    """

    guid: bytes = b""
    epoch: int = 0
    schema: bytes = b""
    base: bytes = b""
    rows: list[Row] = field(default_factory=list)
    pending: list[Row] = field(default_factory=list)
    sent: set[int] = field(default_factory=set)
    sent_id: int | None = None
    refused: list[RefusedRow] = field(default_factory=list)
    reported_id: int = 0


class Store(Protocol):
    """Local store of one document. All methods are called on the event loop's thread."""

    @property
    def is_durable(self) -> bool:
        """Whether the content outlives the process."""
        ...

    @property
    def path(self) -> Path | None:
        """The file; None for a store in memory."""
        ...

    @property
    def is_long(self) -> bool:
        """Whether the updates exceed their limit, so that `squash` is due."""
        ...

    @property
    def is_behind(self) -> bool:
        """Whether so much waits to be written that no more should be added."""
        ...

    async def open(self) -> StoredReplica:
        """Open the store and return its content.

        Raises:
            Conflict: it is already open elsewhere, or belongs to another replica.
            Corrupt: it is damaged.
        """
        ...

    async def history(self) -> StoredReplica:
        """Return the current content."""
        ...

    async def claims_holder(self, new: str) -> str:
        """Return the id under which this replica claims tasks: `new`, unless the store already has one."""
        ...

    def set_schema(self, schema: bytes) -> None:
        """Record that the context has a schema with more roots."""
        ...

    def begin_sending(self, writer: int) -> None:
        """Record that edits with this writer id are sent from now on."""
        ...

    def begin(self, guid: bytes, epoch: int, schema: bytes, base: bytes, pending: Sequence[Row]) -> None:
        """Replace the whole content. The pending edits are already part of the base."""
        ...

    def add(self, row: Row) -> None:
        """Add an update. Never waits for the disk; see `synced`."""
        ...

    def reached(self, local_id: int, quorum_id: int) -> None:
        """Record how far local edits are acknowledged: up to which id by a node, and by a majority."""
        ...

    def mark_sent(self, through_id: int) -> None:
        """Record up to which id edits were sent. It is written only by `close`, and the next `open` removes it."""
        ...

    def add_refused(self, row: RefusedRow) -> None:
        """Keep a refused edit for later processes. `begin` does not remove it."""
        ...

    def mark_reported(self, through_id: int) -> None:
        """Record that the refused edits up to this id were reported to the program."""
        ...

    def forget_refused(self, through_id: int) -> None:
        """Remove the refused edits up to this id."""
        ...

    def squash(self, base: bytes) -> None:
        """Replace the base by the current document, and remove the updates that it contains."""
        ...

    async def synced(self) -> None:
        """Wait until everything added so far is on disk.

        Raises:
            Unavailable: the disk is full or fails; the next write tries again.
        """
        ...

    async def close(self) -> None:
        """Write what is still waiting, and close the store."""
        ...


class MemoryStore:
    """`Store` in memory, lost when the process ends."""

    is_durable = False
    path = None

    def __init__(self) -> None:
        self._kept = StoredReplica()
        self._size_bytes = 0

    @property
    def is_long(self) -> bool:
        return self._size_bytes > max(LOG_BYTES, len(self._kept.base)) or len(self._kept.rows) > LOG_UPDATES

    @property
    def is_behind(self) -> bool:
        return False

    async def open(self) -> StoredReplica:
        return self._kept

    async def history(self) -> StoredReplica:
        return self._kept

    async def claims_holder(self, new: str) -> str:
        return new

    def set_schema(self, schema: bytes) -> None:
        self._kept.schema = schema

    def begin_sending(self, writer: int) -> None:
        self._kept.sent.add(writer)

    def begin(self, guid: bytes, epoch: int, schema: bytes, base: bytes, pending: Sequence[Row]) -> None:
        self._kept = StoredReplica(guid, epoch, schema, base, pending=list(pending), sent=self._kept.sent)
        self._size_bytes = 0

    def add(self, row: Row) -> None:
        self._kept.rows.append(row)
        self._size_bytes += len(row.update)
        if row.is_local:
            self._kept.pending.append(row)

    def reached(self, local_id: int, quorum_id: int) -> None:
        pending = self._kept.pending
        done = 0
        while done < len(pending) and pending[done].id <= quorum_id:
            done += 1
        del pending[:done]
        for row in pending:
            if row.id > local_id or row.level >= AckLevel.LOCAL:
                break
            row.level = AckLevel.LOCAL

    def add_refused(self, row: RefusedRow) -> None:
        """Do nothing: no later process opens this store."""

    def mark_sent(self, through_id: int) -> None:
        """Do nothing, as `add_refused`."""

    def mark_reported(self, through_id: int) -> None:
        """Do nothing, as `add_refused`."""

    def forget_refused(self, through_id: int) -> None:
        """Do nothing, as `add_refused`."""

    def squash(self, base: bytes) -> None:
        self._kept.base = base
        self._kept.rows = []
        self._size_bytes = 0

    async def synced(self) -> None:
        """Return at once: there is no disk."""

    async def close(self) -> None:
        """Do nothing."""
