"""Read the summary of a range of a log."""

from __future__ import annotations

from tallystick._model.listings import LeaseChange
from tallystick._model.log import revision
from tallystick._overview_methods import page_size
from tallystick._rpc.older_nodes import needs_upgraded_nodes
from tallystick._rpc.paged_read import PagedRead
from tallystick.agents import timeline_values as timeline
from tallystick.agents.parts import count
from tallystick.steps.values import StepStatus
from tallystick.v1 import common_pb2, lease_pb2, reads_pb2, step_pb2


async def read_timeline(
    read: PagedRead, ref: common_pb2.AgentRef, seqs: tuple[int, int | None], samples: int, limit: int
) -> timeline.Timeline:
    """Return the timeline from one seq to another. See `Agent.timeline`."""
    first_seq, last_seq = seqs
    request = reads_pb2.GetTimelineRequest(
        agent=ref,
        first_seq=count("first_seq", first_seq),
        last_seq=None if last_seq is None else count("last_seq", last_seq),
        samples=page_size("samples", samples),
        limit=page_size("limit", limit),
    )
    with needs_upgraded_nodes("a timeline"):
        found = await read.send(lambda node: node.reads.GetTimeline, request)
    return timeline.Timeline(
        first_seq=found.first_seq,
        last_seq=found.last_seq,
        oldest_seq=found.oldest_seq,
        head_seq=found.head_seq,
        samples=tuple(timeline.TimelineSample(each.seq, each.time_unix_ms, each.actor) for each in found.samples),
        checkpoints=tuple(
            timeline.TimelineCheckpoint(each.seq, each.name, each.time_unix_ms) for each in found.checkpoints
        ),
        turns=tuple(timeline.TimelineTurn(each.begun_seq, each.ended_seq) for each in found.turns),
        steps=tuple(map(_step, found.steps)),
        open_steps=tuple(map(_step, found.open_steps)),
        leases=tuple(map(_lease, found.leases)),
        forks=tuple(timeline.TimelineFork(each.seq, each.branch) for each in found.forks),
        partial=frozenset(found.partial),
        revision=revision(found.header.revision),
    )


def _step(step: reads_pb2.TimelineStep) -> timeline.TimelineStep:
    status = StepStatus[step_pb2.StepStatus.Name(step.status).removeprefix("STEP_STATUS_")]
    return timeline.TimelineStep(
        step.name, step.attempt, status, step.begun_seq, step.ended_seq, step.begun_unix_ms, step.ended_unix_ms
    )


def _lease(lease: reads_pb2.TimelineLease) -> timeline.TimelineLease:
    change = LeaseChange[lease_pb2.LeaseChange.Name(lease.change).removeprefix("LEASE_CHANGE_")]
    return timeline.TimelineLease(lease.seq, change, lease.epoch, lease.holder, lease.time_unix_ms)
