"""Values that a replica's store keeps: updates, and the content of the whole store."""

from __future__ import annotations

import enum
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from tallystick.contexts.changes import Change
    from tallystick.errors import TallystickError


class AckLevel(enum.IntEnum):
    """How far a local edit is acknowledged. Each level includes those before it."""

    MADE = 0
    LOCAL = 1  # synced to the disk of the node that received it
    QUORUM = 2  # synced to the disks of a majority of voters; also the level of updates from others


@dataclass(slots=True)
class Row:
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


@dataclass(slots=True)
class StoredReplica:
    """Content of a store.

    Attributes:
        guid: id of the document; empty if the store is empty.
        epoch: generation of the document.
        schema: JSON text; empty if there is none.
        base: the document before `rows`, as one update.
        rows: updates applied since.
        pending: local edits that no majority has acknowledged; some may be part of the base.
        sent: writer ids under which edits were sent.
        takes_drawn_writers: all nodes accept writer ids that replicas draw.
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
    takes_drawn_writers: bool = False
    sent_id: int | None = None
    refused: list[RefusedRow] = field(default_factory=list)
    reported_id: int = 0
