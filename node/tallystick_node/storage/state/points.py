"""The ways to name a point of a log, and the state that is read there."""

from __future__ import annotations

import hashlib
from dataclasses import dataclass
from typing import NamedTuple, TypeAlias

from tallystick_node.core.logs import CheckpointEvent


@dataclass(frozen=True, slots=True)
class Head:
    """The end of the log."""


@dataclass(frozen=True, slots=True)
class AtSeq:
    """The point after the mutation with this sequence number; 0 is before the first."""

    seq: int


@dataclass(frozen=True, slots=True)
class AtCheckpoint:
    """The point of the checkpoint with this name."""

    name: str


@dataclass(frozen=True, slots=True)
class AtTime:
    """The point after the last mutation at or before this time."""

    time_unix_ms: int


@dataclass(frozen=True, slots=True)
class AtLastTurn:
    """The end of the last completed turn, or the oldest retained point if that is later."""


At: TypeAlias = Head | AtSeq | AtCheckpoint | AtTime | AtLastTurn


class StateRead(NamedTuple):
    """A state as canonical JSON, with the mutation at `seq` and the newest checkpoint up to it.

    `hash` and `time_unix_ms` are those of the mutation, empty and 0 at seq 0. `oldest_seq` is the point from which on
    the log is complete; 0 if nothing was removed.
    """

    seq: int
    state: bytes
    hash: bytes
    time_unix_ms: int
    checkpoint: CheckpointEvent | None
    oldest_seq: int = 0

    @property
    def digest(self) -> bytes:
        """SHA-256 of the state, as in checkpoints."""
        return hashlib.sha256(self.state).digest()
