"""Converts the requests and responses of `ReadService.GetOverview`."""

from __future__ import annotations

from typing import Final

from tallystick._model.overview import Activity
from tallystick.errors import Invalid
from tallystick.v1 import common_pb2, reads_pb2
from tallystick_node.api import messages
from tallystick_node.services.overviews import Listing, Overview

_ACTIVITIES: Final = {reads_pb2.Activity.Value(f"ACTIVITY_{each.name}"): each for each in Activity}
_NUMBERS: Final = {each: number for number, each in _ACTIVITIES.items()}


def requested_listing(request: reads_pb2.GetOverviewRequest) -> Listing:
    """Return the agents that a request asks for. Raises `Invalid` for an unknown activity."""
    if request.activity and request.activity not in _ACTIVITIES:
        raise Invalid(f"this node knows no activity {request.activity}", metadata={"field": "activity"})
    return Listing(request.namespace, request.prefix, request.after, request.limit, _ACTIVITIES.get(request.activity))


def overview_response(overview: Overview, header: common_pb2.ResponseHeader) -> reads_pb2.GetOverviewResponse:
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
