"""Messages of overviews and timelines."""

from __future__ import annotations

from typing import Final

from tallystick._model.overview import Activity
from tallystick.errors import Invalid
from tallystick.v1 import common_pb2, reads_pb2, step_pb2
from tallystick_node.api import messages
from tallystick_node.core.leases import LeaseChange
from tallystick_node.core.steps import StepRecord, StepStatus
from tallystick_node.services.overviews import Listing, Overview
from tallystick_node.storage.state.timelines import Timeline

_ACTIVITIES: Final = {reads_pb2.Activity.Value(f"ACTIVITY_{each.name}"): each for each in Activity}
_NUMBERS: Final = {each: number for number, each in _ACTIVITIES.items()}


def listing(request: reads_pb2.GetOverviewRequest) -> Listing:
    """Return the agents that a request asks for. Raises `Invalid` for an unknown activity."""
    if request.activity and request.activity not in _ACTIVITIES:
        raise Invalid(f"this node knows no activity {request.activity}", metadata={"field": "activity"})
    return Listing(request.namespace, request.prefix, request.after, request.limit, _ACTIVITIES.get(request.activity))


def overview_response(overview: Overview, header: common_pb2.ResponseHeader) -> reads_pb2.GetOverviewResponse:
    """Return the message of an overview."""
    response = reads_pb2.GetOverviewResponse(
        header=header,
        next_after=overview.next_after,
        revision=messages.revision(overview.position),
        is_complete=overview.is_complete,
    )
    for activity, agents in overview.counts.items():
        response.counts.add(activity=_NUMBERS[activity], agents=agents)
    for agent in overview.agents:
        response.agents.add(
            name=agent.name,
            activity=_NUMBERS[agent.activity],
            seq=agent.seq,
            time_unix_ms=agent.time_unix_ms,
            holder=agent.holder,
            questions=agent.questions,
            stop_reason=f"STOP_REASON_{agent.stop_reason.name}" if agent.stop_reason else None,
            error=agent.error,
        )
    return response


def timeline_response(timeline: Timeline, header: common_pb2.ResponseHeader) -> reads_pb2.GetTimelineResponse:
    """Return the message of a timeline."""
    response = reads_pb2.GetTimelineResponse(
        header=header,
        first_seq=timeline.first_seq,
        last_seq=timeline.last_seq,
        oldest_seq=timeline.oldest_seq,
        head_seq=timeline.head_seq,
        steps=map(_step, timeline.steps),
        open_steps=map(_step, timeline.open_steps),
        partial=sorted(timeline.partial),
    )
    for seq, time_unix_ms, actor in timeline.samples:
        response.samples.add(seq=seq, time_unix_ms=time_unix_ms, actor=actor)
    for seq, name, time_unix_ms in timeline.checkpoints:
        response.checkpoints.add(seq=seq, name=name, time_unix_ms=time_unix_ms)
    for begun_seq, ended_seq in timeline.turns:
        response.turns.add(begun_seq=begun_seq, ended_seq=ended_seq)
    for seq, event in timeline.leases:
        change = LeaseChange.RELEASED if event.change is LeaseChange.DONE else event.change
        response.leases.add(
            seq=seq,
            change=f"LEASE_CHANGE_{change.name}",
            epoch=event.epoch,
            holder=event.holder,
            time_unix_ms=event.time_unix_ms,
        )
    for seq, branch in timeline.forks:
        response.forks.add(seq=seq, branch=branch)
    return response


def _step(step: StepRecord) -> reads_pb2.TimelineStep:
    status = StepStatus.COMPLETED if step.status.is_completed else step.status
    return reads_pb2.TimelineStep(
        name=step.name,
        attempt=step.attempt,
        status=step_pb2.StepStatus.Value(f"STEP_STATUS_{status.name}"),
        begun_seq=step.begun_seq,
        ended_seq=step.ended_seq,
        begun_unix_ms=step.begun_unix_ms,
        ended_unix_ms=step.ended_unix_ms,
    )
