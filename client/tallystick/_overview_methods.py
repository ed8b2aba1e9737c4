"""The method of `Client` that counts and lists agents by activity."""

from __future__ import annotations

from typing import Final

from tallystick._model.json import check_text
from tallystick._model.log import Consistency, revision
from tallystick._model.overview import Activity, AgentSummary, Overview, StopReason
from tallystick._rpc.calls import Calls
from tallystick._rpc.older_nodes import needs_upgraded_nodes
from tallystick._rpc.paged_read import PagedRead
from tallystick.agents.parts import count
from tallystick.errors import Invalid
from tallystick.v1 import reads_pb2

_PAGE_ITEMS: Final = 1000
_ACTIVITIES: Final = {reads_pb2.Activity.Value(f"ACTIVITY_{each.name}"): each for each in Activity}
_NUMBERS: Final = {each.value: number for number, each in _ACTIVITIES.items()}
_REASONS: Final = {reads_pb2.StopReason.Value(f"STOP_REASON_{each.name}"): each for each in StopReason}


class OverviewMethods:
    """Count and list agents by activity."""

    _calls: Calls
    _namespace: str
    _consistency: Consistency

    async def overview(
        self,
        *,
        state: Activity | str | None = None,
        prefix: str = "",
        after: str = "",
        limit: int = 100,
        consistency: Consistency | None = None,
        timeout_s: float | None = None,
    ) -> Overview:
        """Count the agents that are working, waiting for a person, idle and stopped, and return a page of them.

        Agents that hold a lease or have a question are included even before their first write. A node looks at all
        agents for the first call, and later only at those that have changed, so polling is cheap.

        Example:
            overview = await client.overview(state="waiting")
            print(overview.counts[Activity.WORKING], "work; waiting:", [agent.name for agent in overview.agents])

        Args:
            state: list only agents with this `Activity`. All are counted.
            prefix: count and list only names with this prefix.
            after: list only names that sort after this one: `next_after` of the previous page.
            limit: maximum number of agents in the page, up to 1000.

        Raises:
            Invalid: an argument is not valid.
            Unavailable: `BEHIND`, the node has an older version.
        """
        check_text(prefix=prefix, after=after)
        if state is not None and state not in _NUMBERS:
            raise Invalid(f"state must be one of {', '.join(Activity)}, not {state!r:.50}", metadata={"field": "state"})
        request = reads_pb2.GetOverviewRequest(
            namespace=self._namespace,
            prefix=prefix,
            after=after,
            limit=page_size("limit", limit),
            activity=reads_pb2.ACTIVITY_UNSPECIFIED if state is None else _NUMBERS[state],
        )
        read = PagedRead(self._calls, consistency or self._consistency, timeout_s)
        with needs_upgraded_nodes("an overview of agents by state"):
            found = await read.send(lambda node: node.reads.GetOverview, request)
        counts = {_ACTIVITIES[each.activity]: each.agents for each in found.counts}
        agents = tuple(map(_summary, found.agents))
        return Overview(counts, agents, found.next_after, revision(found.revision), found.is_complete)


def page_size(field: str, items: int) -> int:
    """Return a number of items, or raise `Invalid` if a page cannot have it."""
    if not 1 <= count(field, items) <= _PAGE_ITEMS:
        raise Invalid(f"{field} must be 1 to {_PAGE_ITEMS}, not {items}", metadata={"field": field})
    return items


def _summary(agent: reads_pb2.AgentSummary) -> AgentSummary:
    activity, reason = _ACTIVITIES[agent.activity], _REASONS.get(agent.stop_reason)
    return AgentSummary(
        agent.name, activity, agent.seq, agent.time_unix_ms, agent.holder, agent.questions, reason, agent.error or None
    )
