"""Values that nodes return about a context (edits, blame, overlaps, versions, sizes), and their decoding."""

from __future__ import annotations

import json
from dataclasses import dataclass
from datetime import datetime
from typing import TYPE_CHECKING, Final

from tallystick._model import convert
from tallystick._model.cursor import Cursor
from tallystick._model.fields import Fields
from tallystick._model.json import JSON, decode, to_time
from tallystick._model.listings import ContextInfo
from tallystick._model.log import Revision
from tallystick.v1 import context_pb2

if TYPE_CHECKING:
    from tallystick.contexts.changes import Change


@dataclass(frozen=True, slots=True)
class Edit:
    """An edit, as the answering node merged it.

    Attributes:
        number: position in that node's update log; other nodes have other numbers.
        writer: writer id of the edit.
        clock: first Yjs clock that it wrote.
        end_clock: clock after the last one that it wrote.
        deletes: number of deleted items.
        actor: author; empty if a client of another protocol made the edit.
        time_unix_ms: time of the edit, by its author's clock.
        node_id: node that received the edit.
        merged_unix_ms: when the answering node merged it.
        flags: its violations of the schema.
    """

    number: int
    writer: int
    clock: int
    end_clock: int
    deletes: int
    actor: str
    cause: str
    time_unix_ms: int
    node_id: str
    merged_unix_ms: int
    flags: tuple[str, ...]

    @property
    def time(self) -> datetime:
        """Time of the edit, by its author's clock."""
        return to_time(self.time_unix_ms)

    @property
    def merged(self) -> datetime:
        """When the answering node merged it."""
        return to_time(self.merged_unix_ms)


@dataclass(frozen=True, slots=True)
class RootContent:
    """A root of a document.

    Attributes:
        kind: "map", "list", "text", "counter", "set", "register" or "board". A root that a Yjs client made without
            recording a kind is a map, a list or a text, by its content.
        value: content in the form of `Context.to_json`.
    """

    kind: str
    value: JSON


@dataclass(frozen=True, slots=True)
class BlameLine:
    """Author of a part of the current content.

    Attributes:
        path: JSON Pointer. A text has one line for each run of characters: `/notes/0-12`.
        value: content of the part.
        edit: the edit that wrote it.
    """

    path: str
    value: JSON
    edit: Edit


@dataclass(frozen=True, slots=True)
class Overlap:
    """Two concurrent edits of the same key or range.

    Attributes:
        number: number of the edit that the answering node merged second.
        kind: "key", "insert" or "delete".
        first_value: None if unknown.
    """

    number: int
    path: str
    kind: str
    first: Edit
    second: Edit
    first_value: JSON
    second_value: JSON


@dataclass(frozen=True, slots=True)
class Version:
    """A named, permanent version of a document.

    Attributes:
        agent: agent whose checkpoint it belongs to, with `checkpoint`; empty if none.
        size_bytes: stored size.
    """

    name: str
    cursor: Cursor
    actor: str
    agent: str
    branch: str
    checkpoint: str
    time_unix_ms: int
    size_bytes: int
    revision: Revision

    @property
    def time(self) -> datetime:
        """When it was saved."""
        return to_time(self.time_unix_ms)


@dataclass(frozen=True, slots=True)
class ContextMeasure:
    """A context, and its size on the answering node.

    Attributes:
        node_id: the answering node.
        document_size_bytes: size of the encoded document.
        stored_size_bytes: size with the update log.
        updates: number of updates in the log.
        writers: number of writer ids in this generation.
        tombstones: number of deleted items that the document still contains.
        subscribers: number of clients that have it open at this node.
        cursor: what the node contains; None, with sizes of 0, if the node could not read it.
    """

    info: ContextInfo
    node_id: str
    document_size_bytes: int
    stored_size_bytes: int
    updates: int
    writers: int
    tombstones: int
    subscribers: int
    cursor: Cursor | None


@dataclass(frozen=True, slots=True)
class NodeDigest:
    """Digest of a voter's documents; empty, with an `error`, if it did not answer."""

    node_id: str
    digest: bytes
    documents: int
    error: str


@dataclass(frozen=True, slots=True)
class Verified:
    """Comparison of the voters' documents.

    Attributes:
        equal: all voters answered, with the same digest.
        different: namespaces and names of documents that differ; at most 100.
    """

    equal: bool
    nodes: tuple[NodeDigest, ...]
    different: tuple[tuple[str, str], ...]


@dataclass(frozen=True, slots=True)
class Compaction:
    """A document rebuilt as a new generation, with its sizes before and after."""

    info: ContextInfo
    size_before_bytes: int
    size_after_bytes: int


@dataclass(frozen=True, slots=True)
class NodeTrim:
    """What a trim did on one node.

    Attributes:
        size_before_bytes, size_after_bytes: what the node stored for the document, with its history.
        updates: number of updates that were dropped from the history.
        error: why the node did not answer; empty if it did. Such a node may still have its history.
    """

    node_id: str
    size_before_bytes: int
    size_after_bytes: int
    updates: int
    error: str


@dataclass(frozen=True, slots=True)
class LateEdit:
    """An edit that a node held when the context was compacted, and kept aside because it could not convert it.

    Its author may also have sent it to another node, so look at the content before you make the edit again.

    Attributes:
        number: increases with each edit that this node keeps aside. A large edit has several entries.
        epoch: generation of the document that the edit was made in.
        changes: what it changed, with the positions of that generation.
    """

    node_id: str
    number: int
    epoch: int
    actor: str
    cause: str
    time_unix_ms: int
    changes: tuple[Change, ...]


@dataclass(frozen=True, slots=True)
class LateEdits:
    """The late edits of a context, by node and number.

    Attributes:
        unanswered: ids of the nodes that did not answer, and may have more.
    """

    edits: tuple[LateEdit, ...]
    unanswered: tuple[str, ...]


def _changes(data: bytes) -> tuple[Change, ...]:
    from tallystick.contexts.changes import Change, ChangeKind  # loads pycrdt

    rows = json.loads(data or b"[]")
    return tuple(Change(path, ChangeKind(kind), old, new, count) for path, kind, old, new, count in rows)


_fields: Final = Fields(info=convert.context_info, cursor=Cursor.of, revision=convert.revision)

edit: Final = _fields(context_pb2.Edit, Edit)
blame_line: Final = _fields(context_pb2.BlameLine, BlameLine, value=decode, edit=edit)
overlap: Final = _fields(context_pb2.Overlap, Overlap, first=edit, second=edit, first_value=decode, second_value=decode)
version: Final = _fields(context_pb2.VersionInfo, Version, agent="agent.agent", branch="agent.branch")
measure: Final = _fields(
    context_pb2.DescribeContextResponse,
    ContextMeasure,
    node_id="header.node_id",
    document_size_bytes="size.document_bytes",
    stored_size_bytes="size.stored_bytes",
    updates="size.updates",
    writers="size.writers",
    tombstones="size.tombstones",
    omit=("takes_keys",),
)
late_edit: Final = _fields(context_pb2.LateEdit, LateEdit, changes=_changes)
node_trim: Final = _fields(
    context_pb2.NodeTrim, NodeTrim, size_before_bytes="bytes_before", size_after_bytes="bytes_after"
)
_node_digest: Final = _fields(context_pb2.NodeDigest, NodeDigest)
verified: Final = _fields(
    context_pb2.VerifyContextsResponse,
    Verified,
    nodes=_node_digest,
    different=lambda context: (context.namespace, context.name),
    omit=("header",),
)
compaction: Final = _fields(
    context_pb2.CompactContextResponse,
    Compaction,
    size_before_bytes="bytes_before",
    size_after_bytes="bytes_after",
    omit=("header",),
)
