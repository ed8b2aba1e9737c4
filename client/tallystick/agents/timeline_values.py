"""Immutable values of a timeline: the summary of a range of a log."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import datetime

from tallystick._model.json import to_time
from tallystick._model.listings import LeaseChange
from tallystick._model.log import Revision
from tallystick.steps.values import StepStatus


@dataclass(frozen=True, slots=True)
class TimelineSample:
    """A mutation, without its content."""

    seq: int
    time_unix_ms: int
    actor: str

    @property
    def time(self) -> datetime:
        """When it was requested, by cluster time."""
        return to_time(self.time_unix_ms)


@dataclass(frozen=True, slots=True)
class TimelineCheckpoint:
    """A checkpoint of the state at `seq`."""

    seq: int
    name: str
    time_unix_ms: int

    @property
    def time(self) -> datetime:
        """When it was created, by cluster time."""
        return to_time(self.time_unix_ms)


@dataclass(frozen=True, slots=True)
class TimelineTurn:
    """A turn. `ended_seq` is 0 if it is open or was abandoned."""

    begun_seq: int
    ended_seq: int


@dataclass(frozen=True, slots=True)
class TimelineStep:
    """An attempt at a step. `ended_seq` and `ended_unix_ms` are 0 if it has no outcome."""

    name: str
    attempt: int
    status: StepStatus
    begun_seq: int
    ended_seq: int
    begun_unix_ms: int
    ended_unix_ms: int


@dataclass(frozen=True, slots=True)
class TimelineLease:
    """A change of the lease, after the mutation at `seq` and before the next one."""

    seq: int
    change: LeaseChange
    epoch: int
    holder: str
    time_unix_ms: int

    @property
    def time(self) -> datetime:
        """When it changed, by cluster time."""
        return to_time(self.time_unix_ms)


@dataclass(frozen=True, slots=True)
class TimelineFork:
    """A branch that was forked at `seq`."""

    seq: int
    branch: str


@dataclass(frozen=True, slots=True)
class Timeline:
    """The summary of a range of a log. Each list is sorted by seq.

    Samples, checkpoints, turns and steps include the history that a branch shares with its parent.

    Attributes:
        first_seq, last_seq: the range, cut to the retained mutations. It is empty if `first_seq` is higher.
        oldest_seq, head_seq: the oldest retained mutation, and the end of the log.
        samples: evenly spread mutations, both ends included; all of them if they fit.
        turns: those that begin in the range, and one that ends in or after it.
        steps: the attempts that begin in the range, or end in or after it.
        open_steps: the steps of the whole log whose newest attempt has no outcome.
        leases: changes of this branch's lease in the range, and the last one before it.
        forks: the branches that were forked from this one in the range.
        partial: names of the lists, other than `samples`, that may lack items; a shorter range has more of them.
            Such checkpoints, turns and steps are spread over the range, such changes of the lease are the newest.
        revision: a watch after this revision misses no later change.
    """

    first_seq: int
    last_seq: int
    oldest_seq: int
    head_seq: int
    samples: tuple[TimelineSample, ...]
    checkpoints: tuple[TimelineCheckpoint, ...]
    turns: tuple[TimelineTurn, ...]
    steps: tuple[TimelineStep, ...]
    open_steps: tuple[TimelineStep, ...]
    leases: tuple[TimelineLease, ...]
    forks: tuple[TimelineFork, ...]
    partial: frozenset[str]
    revision: Revision
