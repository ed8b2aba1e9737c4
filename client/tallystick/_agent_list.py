"""List the agents of a namespace, their states and their leases, and the namespaces of a cluster."""

from __future__ import annotations

from collections.abc import AsyncGenerator
from typing import Final

from tallystick._model import convert
from tallystick._model.json import check_text
from tallystick._model.listings import PAUSES, QUESTIONS, AgentInfo, LeaseInfo, NamedState
from tallystick._model.log import Consistency
from tallystick._rpc.calls import Calls
from tallystick._rpc.paged_read import PagedRead
from tallystick.agents.parts import Parts, count
from tallystick.agents.state_reads import track_read
from tallystick.errors import NotFound
from tallystick.v1 import common_pb2, lease_pb2, reads_pb2, state_pb2

_PAGE: Final = 500
_OLDER_PAGE: Final = 20
"""Agents that are listed at a time to read their states one by one."""


async def list_agents(
    calls: Calls, namespace: str, prefix: str, consistency: Consistency, timeout_s: float | None, after: str = ""
) -> AsyncGenerator[AgentInfo, None]:
    """Yield the agents with this name prefix, ordered by name. `timeout_s` limits the fetch of each page.

    Those that hold questions are left out, unless the prefix is theirs.
    """
    check_text(prefix=prefix, after=after)
    request = state_pb2.ListAgentsRequest(namespace=namespace, prefix=prefix, after=after, limit=_PAGE)
    while True:
        request.options.CopyFrom(calls.session.read_options(consistency))
        page = await calls.read(
            lambda node: node.state.ListAgents, request, consistency=consistency, timeout_s=timeout_s
        )
        for message in page.agents:
            if _is_listed(message.agent.agent, prefix):
                yield convert.agent_info(message)
        if not (page.more and page.agents):
            return
        request.after = page.agents[-1].agent.agent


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
        listed = [each for each in page.states if _is_listed(each.agent, prefix)][:left]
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


def _is_listed(name: str, prefix: str) -> bool:
    return prefix.startswith(QUESTIONS) or not name.startswith(QUESTIONS)


async def list_leases(read: PagedRead, namespace: str, prefix: str) -> AsyncGenerator[LeaseInfo, None]:
    """Yield the leases of agents with this name prefix. Those of pauses are left out, unless the prefix is theirs."""
    check_text(prefix=prefix)
    request = lease_pb2.ListLeasesRequest(namespace=namespace, prefix=prefix, limit=_PAGE)
    while True:
        page = await read.send(lambda node: node.leases.ListLeases, request)
        for message in page.leases:
            if prefix.startswith(PAUSES) or not message.agent.agent.startswith(PAUSES):
                yield convert.lease_info(message)
        if not (page.more and page.leases):
            return
        request.after.CopyFrom(page.leases[-1].agent)


async def list_namespaces(calls: Calls, consistency: Consistency, timeout_s: float | None) -> AsyncGenerator[str, None]:
    """Yield the namespaces that have agents or contexts, ordered by name."""
    request = state_pb2.ListNamespacesRequest()
    while True:
        request.options.CopyFrom(calls.session.read_options(consistency))
        page = await calls.read(
            lambda node: node.state.ListNamespaces, request, consistency=consistency, timeout_s=timeout_s
        )
        for name in page.namespaces:
            yield name
        if not (page.more and page.namespaces):
            return
        request.after = page.namespaces[-1]
