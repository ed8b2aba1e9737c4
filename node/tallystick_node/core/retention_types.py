"""Commands, events, results and tables of retention."""

from __future__ import annotations

import enum
from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, NamedTuple, Protocol, TypeAlias

if TYPE_CHECKING:
    from tallystick_node.core.logs import CheckpointEvent
    from tallystick_node.core.types import LogRecord, Target


class RetentionPolicy(NamedTuple):
    """Limits for each log of a namespace; 0 means no limit. Mutations beyond any of them are removed.

    `archive` names an archive in the nodes' configuration to which mutations are written before removal; empty for
    none.
    """

    max_age_s: int = 0
    max_mutations: int = 0
    max_log_bytes: int = 0
    archive: str = ""


@dataclass(frozen=True, slots=True)
class SetRetention:
    """Replace the retention policy of a namespace."""

    time_unix_ms: int
    namespace: str
    policy: RetentionPolicy
    actor: str = ""


@dataclass(frozen=True, slots=True)
class CompactLog:
    """Remove a log's own mutations before `below_seq`, unless something needs them. `hash`: of the last one.

    Attributes:
        removes_ended_runs: also remove the steps of runs that ended in them; since version 2 of the cluster.
        is_complete: also remove the newest mutation, and checkpoints that idempotency keys refer to; since version 3.
        archive: with `is_complete`, the archive that has the mutations; refused if the policy names another one.
    """

    time_unix_ms: int
    target: Target
    below_seq: int
    hash: bytes
    actor: str = ""
    removes_ended_runs: bool = False
    is_complete: bool = False
    archive: str = ""


@dataclass(frozen=True, slots=True)
class PinCheckpoint:
    """Pin or unpin a checkpoint. Retention does not remove pinned checkpoints and their states."""

    time_unix_ms: int
    target: Target
    name: str
    is_pinned: bool
    actor: str = ""


RetentionCommand: TypeAlias = SetRetention | CompactLog | PinCheckpoint
"""Commands on retention. A retry is recognized by its content."""


class RetentionEvent(NamedTuple):
    """A retention policy was set."""

    position: int
    namespace: str
    policy: RetentionPolicy
    time_unix_ms: int
    actor: str


class CompactedEvent(NamedTuple):
    """The oldest mutations of a log were removed, up to `seq`.

    Attributes:
        hash, state_digest: of the mutation at `seq`, and of the state there.
        mutations, checkpoints: how many this compaction removed.
    """

    position: int
    target: Target
    seq: int
    time_unix_ms: int
    actor: str
    hash: bytes
    state_digest: bytes
    mutations: int
    checkpoints: int


class PinnedEvent(NamedTuple):
    """A checkpoint was pinned or unpinned. `target` is the log in which it was taken."""

    position: int
    target: Target
    seq: int
    time_unix_ms: int
    actor: str
    name: str
    is_pinned: bool


@dataclass(frozen=True, slots=True)
class RetentionRecord:
    """The retention policy of a namespace, with its author and time."""

    namespace: str
    policy: RetentionPolicy
    time_unix_ms: int
    position: int
    actor: str


class Point(NamedTuple):
    """Position, time and hash of the mutation at a seq, which may have been removed."""

    seq: int
    position: int
    time_unix_ms: int
    hash: bytes


class KeptState(NamedTuple):
    """A state that is retained without the mutations that led to it: canonical JSON and its SHA-256."""

    point: Point
    digest: bytes
    state: bytes


@dataclass(frozen=True, slots=True)
class Anchor:
    """The newest removed mutation of a log; the retained log starts after it.

    Attributes:
        digest: SHA-256 of the state there.
        mutations, size_bytes: of all mutations that were ever removed from the log.
        first_position: position of the log's first own mutation.
        compacted_position: position of the compaction that set this anchor.
    """

    point: Point
    digest: bytes
    mutations: int
    size_bytes: int
    first_position: int
    compacted_position: int


class HoldKind(enum.IntEnum):
    """What blocks removal. The numbers are part of the wire format."""

    BRANCH = 1
    LEASE = 2
    TURN = 3


class Hold(NamedTuple):
    """Something that needs the mutations after `seq`. `detail` is the name of a branch or of the holder of a lease."""

    kind: HoldKind
    seq: int
    detail: str


@dataclass(frozen=True, slots=True)
class RetentionResult:
    position: int
    record: RetentionRecord
    replayed: bool = False


@dataclass(frozen=True, slots=True)
class CompactResult:
    """The result of a compaction. The retained log starts after `anchor_seq`.

    `mutations` is 0 if nothing was removed; `held` lists what blocks removal.
    """

    position: int
    anchor_seq: int
    mutations: int = 0
    size_bytes: int = 0
    checkpoints: int = 0
    held: tuple[Hold, ...] = ()


@dataclass(frozen=True, slots=True)
class PinResult:
    """The checkpoint at `seq` is pinned or unpinned."""

    position: int
    seq: int
    is_pinned: bool
    replayed: bool = False


RetentionOutcome: TypeAlias = RetentionResult | CompactResult | PinResult


class RetentionTables(Protocol):
    """Tables of retention. Lookups include what a branch shares with its ancestors, unless they say "own"."""

    def policy(self, namespace: str) -> RetentionRecord | None:
        """Return the retention policy of a namespace, or None."""
        ...

    def save_policy(self, record: RetentionRecord) -> None:
        """Set a retention policy."""
        ...

    def anchor(self, log: LogRecord) -> Anchor | None:
        """Return the log's own anchor, or None if it has all of its own mutations."""
        ...

    def oldest(self, log: LogRecord) -> Anchor | None:
        """Return the anchor after which the log is complete, its own or an ancestor's; None if nothing was removed."""
        ...

    def is_readable(self, log: LogRecord, seq: int) -> bool:
        """Return whether the state at a seq can be read."""
        ...

    def state(self, log: LogRecord, seq: int) -> KeptState:
        """Return the state at a readable seq."""
        ...

    def is_lone(self, log: LogRecord, seq: int) -> bool:
        """Return whether only the state at a seq is retained, and not the mutations after it."""
        ...

    def users(self, log: LogRecord) -> Sequence[tuple[LogRecord, int]]:
        """Return the logs that need this log's own mutations, each with the last seq that it shares.

        These are the log itself and the branches that start from it, directly or not, and have no anchor in between.
        """
        ...

    def named(self, log: LogRecord, seqs: tuple[int, int]) -> Sequence[int]:
        """Return the seqs from `seqs[0]` to below `seqs[1]` whose states must be retained, in ascending order.

        They belong to the log's own pinned checkpoints, to team checkpoints, to starts of branches, or to the newest
        points that were merged. The last two are the bases of further merges.
        """
        ...

    def is_kept(self, log: LogRecord, seq: int) -> bool:
        """Return whether the state at a seq is stored as one of the log's own retained states."""
        ...

    def keep(self, log: LogRecord, kept: KeptState) -> None:
        """Store a retained state as the log's own."""
        ...

    def drop_states(self, log: LogRecord, below: int) -> Sequence[int]:
        """Remove the log's own retained states before a seq, unless `named` returns them. Return their seqs."""
        ...

    def kept_seqs(self, log: LogRecord, below: int) -> Sequence[int]:
        """Return the log's own seqs below `below` that may still refer to payloads after a compaction.

        These are retained states, checkpoints and ends of steps.
        """
        ...

    def reach(self, log: LogRecord, upto: int, size_bytes: int) -> int:
        """Return the last seq, at most `upto`, up to which the own mutations fit into `size_bytes`; at least the
        first."""
        ...

    def weigh(self, log: LogRecord, seq: int) -> tuple[int, int]:
        """Return the size of the log's own mutations up to a seq, and the position of the first one."""
        ...

    def compact(self, log: LogRecord, anchor: Anchor) -> int:
        """Remove the log's own mutations up to the anchor, and return the number of removed checkpoints.

        Removed are also the checkpoints before the anchor, unless they are pinned, and the states there, unless `named`
        returns them. What remains: ends of steps, and what answers retries, that is checkpoints, and mutations without
        their content. A log record that names a removed checkpoint gets the newest remaining one.
        """
        ...

    def save_anchor(self, log: LogRecord, anchor: Anchor) -> None:
        """Set the anchor of a log."""
        ...

    def checkpoint(self, log: LogRecord, name: str) -> CheckpointEvent | None:
        """Return the checkpoint of this name, or None."""
        ...

    def newest_checkpoint(self, log: LogRecord) -> CheckpointEvent | None:
        """Return the newest checkpoint, or None."""
        ...

    def is_pinned(self, taken: CheckpointEvent) -> bool: ...

    def save_pin(self, log: LogRecord, taken: CheckpointEvent, event: PinnedEvent) -> None:
        """Pin or unpin one of the log's own checkpoints, and add the event at the next position."""
        ...

    def add_compaction(self, log: LogRecord, event: CompactedEvent) -> None:
        """Add the event of a compaction at the next position."""
        ...

    def last_turn_end(self, log: LogRecord) -> int:
        """Return the seq at which a turn last ended, or 0."""
        ...
