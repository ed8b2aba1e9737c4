"""Count and list the agents of a namespace by activity."""

from __future__ import annotations

from typing import Final

from tallystick._client_state.paged_read import PagedRead
from tallystick._model.json import check_text
from tallystick._model.log import revision
from tallystick._model.overview import Activity, AgentSummary, Overview, StopReason
from tallystick.agents.reads import page_size
from tallystick.errors import Invalid
from tallystick.v1 import reads_pb2

_ACTIVITIES: Final = {reads_pb2.Activity.Value(f"ACTIVITY_{each.name}"): each for each in Activity}
_NUMBERS: Final = {each.value: number for number, each in _ACTIVITIES.items()}
_REASONS: Final = {reads_pb2.StopReason.Value(f"STOP_REASON_{each.name}"): each for each in StopReason}


async def read_overview(
    read: PagedRead, namespace: str, state: Activity | str | None, prefix: str, after: str, limit: int
) -> Overview:
    """Return the counts, and a page of the agents. See `Client.overview`."""
    check_text(prefix=prefix, after=after)
    if state is not None and state not in _NUMBERS:
        raise Invalid(f"state must be one of {', '.join(Activity)}, not {state!r:.50}", metadata={"field": "state"})
    request = reads_pb2.GetOverviewRequest(
        namespace=namespace,
        prefix=prefix,
        after=after,
        limit=page_size("limit", limit),
        activity=reads_pb2.ACTIVITY_UNSPECIFIED if state is None else _NUMBERS[state],
    )
    found = await read.send(lambda node: node.reads.GetOverview, request)
    counts = {_ACTIVITIES[each.activity]: each.agents for each in found.counts}
    agents = tuple(map(_summary, found.agents))
    return Overview(counts, agents, found.next_after, revision(found.revision), found.is_complete)


def _summary(agent: reads_pb2.AgentSummary) -> AgentSummary:
    activity, reason = _ACTIVITIES[agent.activity], _REASONS.get(agent.stop_reason)
    return AgentSummary(
        agent.name, activity, agent.seq, agent.time_unix_ms, agent.holder, agent.questions, reason, agent.error or None
    )
