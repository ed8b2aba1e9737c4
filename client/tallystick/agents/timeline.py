"""The timeline of an agent, which summarizes a range of its log: the values, and the request for them."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import datetime

from tallystick._client_state.paged_read import PagedRead
from tallystick._model.json import to_time
from tallystick._model.listings import LeaseChange
from tallystick._model.log import Revision, revision
from tallystick.agents.reads import count, page_size
from tallystick.runs.step_values import StepStatus
from tallystick.v1 import common_pb2, lease_pb2, reads_pb2, step_pb2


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


async def read_timeline(
    read: PagedRead, ref: common_pb2.AgentRef, seqs: tuple[int, int | None], samples: int, limit: int
) -> Timeline:
    """Return the timeline from one seq to another. See `Agent.timeline`."""
    first_seq, last_seq = seqs
    request = reads_pb2.GetTimelineRequest(
        agent=ref,
        first_seq=count("first_seq", first_seq),
        last_seq=None if last_seq is None else count("last_seq", last_seq),
        samples=page_size("samples", samples),
        limit=page_size("limit", limit),
    )
    found = await read.send(lambda node: node.reads.GetTimeline, request)
    return Timeline(
        first_seq=found.first_seq,
        last_seq=found.last_seq,
        oldest_seq=found.oldest_seq,
        head_seq=found.head_seq,
        samples=tuple(TimelineSample(each.seq, each.time_unix_ms, each.actor) for each in found.samples),
        checkpoints=tuple(TimelineCheckpoint(each.seq, each.name, each.time_unix_ms) for each in found.checkpoints),
        turns=tuple(TimelineTurn(each.begun_seq, each.ended_seq) for each in found.turns),
        steps=tuple(map(_step, found.steps)),
        open_steps=tuple(map(_step, found.open_steps)),
        leases=tuple(map(_lease, found.leases)),
        forks=tuple(TimelineFork(each.seq, each.branch) for each in found.forks),
        partial=frozenset(found.partial),
        revision=revision(found.header.revision),
    )


def _step(step: reads_pb2.TimelineStep) -> TimelineStep:
    status = StepStatus[step_pb2.StepStatus.Name(step.status).removeprefix("STEP_STATUS_")]
    return TimelineStep(
        step.name, step.attempt, status, step.begun_seq, step.ended_seq, step.begun_unix_ms, step.ended_unix_ms
    )


def _lease(lease: reads_pb2.TimelineLease) -> TimelineLease:
    change = LeaseChange[lease_pb2.LeaseChange.Name(lease.change).removeprefix("LEASE_CHANGE_")]
    return TimelineLease(lease.seq, change, lease.epoch, lease.holder, lease.time_unix_ms)
