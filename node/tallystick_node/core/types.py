"""Values that commands, events and tables share: targets, mutations, idempotency keys, records of logs.

Types on the hot path are named tuples: a frozen dataclass takes four times as long to create.
"""

from __future__ import annotations

import enum
from collections.abc import Mapping
from typing import TYPE_CHECKING, Final, NamedTuple

from msgspec import Struct

from tallystick.errors import Reason
from tallystick_node.core.editable_state import EMPTY_SIZE_BYTES
from tallystick_node.core.hashing import NO_HASH
from tallystick_node.core.json_values import Tokens

if TYPE_CHECKING:
    from tallystick_node.core.causality import ObservedLog
    from tallystick_node.core.merges import MergedBranch, SeqRange
    from tallystick_node.core.state_machine import Event, Outcome

MAIN: Final = "main"
"""The first branch of each agent."""

RESERVED_KINDS: Final = ("step.", "turn.")
"""Prefixes of kinds that clients cannot append: `encoding/steps.py` creates these mutations."""

STATE_KIND: Final = "state"
"""Kind of a mutation that changes the state; an empty kind means the same."""


class OperationKind(enum.IntEnum):
    """Kinds of operations. The numbers are part of the wire format."""

    SET = 1
    DELETE = 2
    MERGE = 3
    APPEND = 4
    INSERT = 5
    INCREMENT = 6
    REPLACE = 7
    ADD = 8
    TRIM = 9


class Operation(NamedTuple):
    """One change of a state. `value` is JSON text, empty for DELETE; `tokens` are the parsed path."""

    kind: OperationKind
    tokens: Tokens
    value: bytes


class Mutation(NamedTuple):
    """A mutation that is not in a log yet.

    Attributes:
        raw: the serialized message, which is hashed and stored unchanged.
        payloads: ids of the payloads that it refers to.
        observed: other logs that its author had read; None if the author did not say.
        schema_version: schema version of the payload, or of the state from here on; 0 for the newest or the current
            one.
        merged: the point of another branch that it brings, or None.
        takes_back: the mutations whose effect it takes back, or None.
        pieces: if it has an ADD or a TRIM: `raw` cut into the bytes before its operations, each operation as it is
            stored (see `operations.as_stored`), and the rest. Else empty.
    """

    raw: bytes
    operations: tuple[Operation, ...]
    payloads: tuple[bytes, ...] = ()
    observed: tuple[ObservedLog, ...] | None = None
    schema_version: int = 0
    merged: MergedBranch | None = None
    takes_back: SeqRange | None = None
    pieces: tuple[bytes, ...] = ()


class Target(NamedTuple):
    """The name of a log: one branch of an agent."""

    namespace: str
    agent: str
    branch: str = MAIN


class Idempotency(NamedTuple):
    """The idempotency key of a request, and a hash of the request (16 bytes) that detects reuse of the key."""

    key: str
    fingerprint: bytes


class Refusal(Struct, frozen=True):
    """The error that a refused command returns; the fields are those of `tallystick.errors.Refused`."""

    reason: Reason
    message: str
    metadata: Mapping[str, str]


class Applied(Struct, frozen=True):
    """The result of a command, and its events."""

    outcome: Outcome
    events: tuple[Event, ...] = ()


class LogRecord(NamedTuple):
    """What the tables store about a log besides its events.

    Attributes:
        number: the log's key in the tables; never reused.
        seq, hash: of the newest mutation.
        time_unix_ms, position: of the newest event.
        checkpoint: name of the newest checkpoint, or empty.
        log_bytes: size of the log's own mutations, serialized.
        state_bytes: size of the state as compact JSON. Until a branch has a mutation of its own, this is the size that
            its parent's state had when the branch was created.
        first_key, next_key: the numbers of the remembered idempotency keys are in `[first_key, next_key)`.
        parent, fork_seq, fork_position: for a branch, the number of its parent log, the last seq that both share, and
            the position of the fork. All 0 for `main`.
    """

    number: int
    target: Target
    seq: int = 0
    hash: bytes = NO_HASH
    time_unix_ms: int = 0
    position: int = 0
    checkpoint: str = ""
    log_bytes: int = 0
    state_bytes: int = EMPTY_SIZE_BYTES
    first_key: int = 0
    next_key: int = 0
    parent: int = 0
    fork_seq: int = 0
    fork_position: int = 0


class RememberedKey(NamedTuple):
    """The request that used an idempotency key, and the position of its event (for an append, of the last one)."""

    fingerprint: bytes
    position: int
    mutations: int
