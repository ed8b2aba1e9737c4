"""Immutable values for logs, operations, checkpoints and states.

Times are stored as in messages, in milliseconds since 1970. Properties convert them to datetimes with a time zone on
demand, since most programs never read them.
"""

from __future__ import annotations

import enum
from dataclasses import dataclass
from datetime import datetime
from typing import Any, Final

from tallystick._model.brief import brief, brief_fields
from tallystick._model.causality import Observed
from tallystick._model.consistency import Consistency as Consistency
from tallystick._model.fields import Fields
from tallystick._model.json import JSON, decode, to_time
from tallystick._model.names import MAIN as MAIN
from tallystick._model.serialize import encode_object
from tallystick.errors import Invalid
from tallystick.v1 import common_pb2

STATE: Final = "state"
"""The kind of mutations that only change the state. Others are events; of these, a completed step may change it too."""


@dataclass(frozen=True, slots=True)
class Revision:
    """A position in the committed history of a group. Treat it as an opaque token to store, send and resume from."""

    group: int
    position: int

    def __str__(self) -> str:
        return f"{self.group}.{self.position}"

    @classmethod
    def parse(cls, text: str) -> Revision:
        """Parse the text that `str` returns, for example `1.4711`.

        Raises:
            Invalid: the text is not a revision.
        """
        group, dot, position = text.partition(".")
        if not (dot and group.isascii() and group.isdecimal() and position.isascii() and position.isdecimal()):
            raise Invalid(f"not a revision: {text!r}", metadata={"field": "revision"})
        return cls(int(group), int(position))


revision_message: Final = Fields()(Revision, common_pb2.Revision)
revision: Final = Fields()(common_pb2.Revision, Revision)


class OperationKind(enum.StrEnum):
    """Kind of an operation on the state."""

    SET = "set"
    DELETE = "delete"
    MERGE = "merge"
    APPEND = "append"
    INSERT = "insert"
    INCREMENT = "increment"
    REPLACE = "replace"
    ADD = "add"
    """Only in requests: a log has a `SET` in its place, or nothing."""
    TRIM = "trim"
    """Only in requests: a log has a `DELETE` for each item that was removed."""


@dataclass(frozen=True, slots=True)
class Operation:
    """One change of a state. Created by the functions of `tallystick.ops`.

    Attributes:
        kind: kind of the change.
        path: JSON Pointer (RFC 6901) to the changed value.
        value_json: the operand as JSON text; empty for `delete`.
    """

    kind: OperationKind
    path: str
    value_json: bytes = b""

    @property
    def value(self) -> JSON:
        """The operand, decoded; None for `delete`."""
        return decode(self.value_json)


@dataclass(frozen=True, slots=True)
class MergedBranch:
    """The point of another branch that a merge brought: the mutation `seq` of `branch`, with its hash."""

    branch: str
    seq: int
    hash: bytes = b""


@dataclass(frozen=True, slots=True)
class SeqRange:
    """The mutations `first` to `last` of a log."""

    first: int
    last: int


@dataclass(frozen=True, slots=True)
class Mutation:
    """One entry of a log, before it is appended. Create it with `Mutation.of` or `Mutation.event`.

    Attributes:
        reverts: seq of the mutation that this one undoes; 0: none. The nodes do not verify it.
        id: identifies a mutation that was made offline; at most 16 bytes.
        observed: logs and contexts that the writer has read since its previous mutation; the client sets it if it is
            None.
        merged: for a merge, the point of the other branch; `History.merge` sets it.
        takes_back: the mutations whose effect this one takes back; `History` and `Team.roll_back` set it.
    """

    kind: str = STATE
    operations: tuple[Operation, ...] = ()
    payload_json: bytes = b""
    cause: str = ""
    trace_id: str = ""
    schema_version: int = 0
    reverts: int = 0
    id: bytes = b""
    observed: Observed | None = None
    merged: MergedBranch | None = None
    takes_back: SeqRange | None = None

    __repr__ = brief_fields

    @classmethod
    def of(cls, *operations: Operation, cause: str = "", trace_id: str = "", schema_version: int = 0) -> Mutation:
        """Create a mutation of the state. The operations are applied in order, all or none."""
        return cls(STATE, operations, b"", cause, trace_id, schema_version)

    @classmethod
    def event(
        cls, kind: str, payload: object = None, *, cause: str = "", trace_id: str = "", schema_version: int = 0
    ) -> Mutation:
        """Create a custom event, which is logged and does not change the state.

        Raises:
            Invalid: the kind is empty or `state`, or the payload is not JSON.
        """
        if kind in ("", STATE):
            raise Invalid(f"an event's kind must be a word other than {STATE!r}", metadata={"field": "kind"})
        payload_json = b"" if payload is None else encode_object(payload)
        return cls(kind, (), payload_json, cause, trace_id, schema_version)

    @property
    def payload(self) -> JSON:
        """The payload of a custom event, decoded."""
        return decode(self.payload_json)


@dataclass(frozen=True, slots=True)
class DecidedMutation:
    """A committed mutation: an entry of an agent's log.

    Attributes:
        seq: position in the log, 1, 2, 3, ...
        hash: SHA-256 of the previous hash and this mutation.
        revision: position in the committed history of the group.
        raw: the hashed bytes, if they were requested.
        append_index: number of mutations before it in the same append, or in the same part of a transaction. Also 0 for
            all mutations that nodes of version 1 appended.
    """

    seq: int
    mutation: Mutation
    actor: str
    time_unix_ms: int
    hash: bytes
    revision: Revision
    raw: bytes = b""
    append_index: int = 0

    __repr__ = brief_fields

    @property
    def kind(self) -> str:
        """`state`, or the kind of a custom event."""
        return self.mutation.kind

    @property
    def operations(self) -> tuple[Operation, ...]:
        """The operations on the state."""
        return self.mutation.operations

    @property
    def payload(self) -> JSON:
        """The payload of a custom event."""
        return self.mutation.payload

    @property
    def cause(self) -> str:
        """The reason for the mutation, for example `tool:copy#17`."""
        return self.mutation.cause

    @property
    def time(self) -> datetime:
        """When it was requested, by cluster time, which never decreases within a log."""
        return to_time(self.time_unix_ms)


@dataclass(frozen=True, slots=True)
class Appended:
    """The result of an append, whose mutations are on the disks of a majority.

    Attributes:
        first_seq, seq: seqs of the first and last mutation.
        hash: hash of the last mutation.
        revision: revision of the last mutation.
        replayed: an earlier request had the same key, and this is its result.
        checkpoint: the checkpoint that was created with it, if one was requested.
    """

    first_seq: int
    seq: int
    hash: bytes
    revision: Revision
    time_unix_ms: int
    replayed: bool
    checkpoint: Checkpoint | None = None

    __repr__ = brief_fields

    @property
    def time(self) -> datetime:
        """When it was requested, by cluster time."""
        return to_time(self.time_unix_ms)


@dataclass(frozen=True, slots=True)
class Checkpoint:
    """A named, immutable point of an agent's log.

    Attributes:
        seq: seq of the last mutation before it.
        pending_calls: calls that had started and not returned, as given by the caller.
        state_digest: SHA-256 of the canonical JSON of the state.
        hash: hash of the mutation at `seq`.
        is_pinned: retention never removes the checkpoint and its state.
        observed: logs and contexts that its creator had read; None: not recorded.
    """

    name: str
    seq: int
    step: int
    metadata: dict[str, JSON]
    pending_calls: list[JSON]
    state_digest: bytes
    hash: bytes
    actor: str
    time_unix_ms: int
    revision: Revision
    is_pinned: bool = False
    observed: Observed | None = None

    __repr__ = brief_fields

    @property
    def time(self) -> datetime:
        """When it was requested, by cluster time."""
        return to_time(self.time_unix_ms)


@dataclass(frozen=True, slots=True, repr=False)
class Snapshot:
    """An agent's state at a point of its log.

    Attributes:
        state: the JSON document.
        seq: seq of the last mutation in it; 0 for an agent without any.
        revision: a watch after this revision misses no later change.
        hash: hash of the mutation at `seq`; empty at 0.
        checkpoint: the newest checkpoint at or before `seq`.
        tail: the mutations after that checkpoint (or from the beginning), oldest first; of a read `at_turn`, those
            after the turn.
        tail_truncated: there are more mutations than the tail has; `Agent.log` lists them.
        age_ms: for a local read: time since the node last had contact with a leader.
        open_turn: for a read `at_turn`: seq of the first mutation of the open turn; 0: none is open.
        state_version: schema version of the stored state; 0: written without a schema.
        given_version: schema version of `state`, which upcasters may have migrated.
    """

    state: Any
    seq: int
    revision: Revision
    hash: bytes = b""
    time_unix_ms: int = 0
    checkpoint: Checkpoint | None = None
    tail: tuple[DecidedMutation, ...] = ()
    tail_truncated: bool = False
    age_ms: int = 0
    open_turn: int = 0
    state_version: int = 0
    given_version: int = 0

    def __repr__(self) -> str:
        checkpoint = f", checkpoint={self.checkpoint.name!r}" if self.checkpoint is not None else ""
        return f"<Snapshot seq={self.seq}{checkpoint}, {len(self.tail)} mutations in tail, state={brief(self.state)}>"

    @property
    def time(self) -> datetime | None:
        """When the mutation at `seq` was requested; None at 0."""
        return to_time(self.time_unix_ms) if self.seq else None

    @property
    def program_version(self) -> int:
        """The same as `given_version`."""
        return self.given_version


@dataclass(frozen=True, slots=True)
class StateDigest:
    """The digest of an agent's state at a point of its log.

    Attributes:
        seq: seq of the last mutation in the state.
        digest: SHA-256 of the canonical JSON of the state: compact, with sorted keys.
        hash: hash of the mutation at `seq`; empty at 0.
    """

    seq: int
    digest: bytes
    hash: bytes
    revision: Revision
