"""List the agents of a namespace with their newest states. From older nodes, each state is read by itself."""

from __future__ import annotations

from collections.abc import AsyncGenerator
from typing import Final

from tallystick._agent_list import is_listed
from tallystick._model import convert
from tallystick._model.json import check_text
from tallystick._model.listings import NamedState
from tallystick._rpc.paged_read import PagedRead
from tallystick.agents.parts import Parts, count
from tallystick.agents.state_reads import track_read
from tallystick.errors import NotFound
from tallystick.v1 import common_pb2, reads_pb2, state_pb2

_PAGE: Final = 500
_OLDER_PAGE: Final = 20
"""Agents that are listed at a time to read their states one by one."""


async def list_states(
    read: PagedRead, namespace: str, prefix: str, after: str, parts: Parts, limit: int | None
) -> AsyncGenerator[NamedState, None]:
    """Yield the newest states of the agents that `list_agents` yields, if they have any of the parts."""
    check_text(prefix=prefix, after=after)
    left = None if limit is None else count("limit", limit)
    request = reads_pb2.ListStatesRequest(namespace=namespace, prefix=prefix, after=after, selection=parts.message)
    while left != 0:
        request.limit = min(left or _PAGE, _PAGE)
        page = await read.send_if_supported(lambda node: node.reads.ListStates, request)
        if page is None:
            page = await _states_of_older_node(read, request, parts)
        listed = [each for each in page.states if is_listed(each.agent, prefix)][:left]
        for each in listed:
            track_read(read, common_pb2.AgentRef(agent=each.agent), each, is_at_end=True)
            state, revision = parts.state(each.agent, each), convert.revision(each.revision)
            yield NamedState(each.agent, state, each.seq, each.hash, each.time_unix_ms, revision, each.state_version)
        if not page.next_after:
            return
        request.after = page.next_after
        left = None if left is None else left - len(listed)


async def _states_of_older_node(
    read: PagedRead, request: reads_pb2.ListStatesRequest, parts: Parts
) -> reads_pb2.ListStatesResponse:
    names = state_pb2.ListAgentsRequest(
        namespace=request.namespace, prefix=request.prefix, after=request.after, limit=min(request.limit, _OLDER_PAGE)
    )
    listed = await read.send(lambda node: node.state.ListAgents, names)
    page = reads_pb2.ListStatesResponse(next_after=listed.agents[-1].agent.agent if listed.more else "")
    for info in listed.agents:
        try:
            whole = await read.send(lambda node: node.state.Read, state_pb2.ReadRequest(agent=info.agent))
        except NotFound:  # deleted since it was listed
            continue
        selected = parts.select(whole)
        selected.agent = info.agent.agent
        if not selected.parts or any(selected.parts):
            page.states.append(selected)
    return page
