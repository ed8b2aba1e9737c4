"""List the agents of a namespace and their leases, and the namespaces of a cluster."""

from __future__ import annotations

from collections.abc import AsyncGenerator
from contextlib import aclosing
from typing import Final

from tallystick._client_state.paged_read import PagedRead
from tallystick._connection.calls import Calls
from tallystick._model import convert
from tallystick._model.json import check_text
from tallystick._model.listings import AgentInfo, LeaseInfo
from tallystick._model.log import Consistency, Revision
from tallystick._model.names import PAUSES, QUESTIONS
from tallystick.v1 import lease_pb2, state_pb2

_PAGE: Final = 500
_FIRST_PAGE: Final = 128  # Most readers of the newest agents stop early.


async def list_agents(
    calls: Calls, namespace: str, prefix: str, consistency: Consistency, timeout_s: float | None, after: str = ""
) -> AsyncGenerator[AgentInfo]:
    """Yield the agents with this name prefix, ordered by name. `timeout_s` limits the fetch of each page.

    Those that hold questions are left out, unless the prefix is theirs.
    """
    async with aclosing(agent_pages(calls, namespace, prefix, consistency, timeout_s, after)) as pages:
        async for page in pages:
            for message in page.agents:
                if is_listed(message.agent.agent, prefix):
                    yield convert.agent_info(message)


async def list_newest_agents(
    read: PagedRead, namespace: str, prefix: str, before: Revision | None
) -> AsyncGenerator[AgentInfo]:
    """Yield the same agents as `list_agents`, those that were written last first."""
    check_text(prefix=prefix)
    request = state_pb2.ListAgentsRequest(namespace=namespace, prefix=prefix, newest_first=True, limit=_FIRST_PAGE)
    if before is not None:
        request.before.CopyFrom(convert.revision_message(before))
    while True:
        page = await read.send(lambda node: node.state.ListAgents, request)
        for message in page.agents:
            if is_listed(message.agent.agent, prefix):
                yield convert.agent_info(message)
        if not (page.more and page.agents):
            return
        request.before.CopyFrom(page.agents[-1].revision)
        request.limit = _PAGE


async def agent_pages(
    calls: Calls,
    namespace: str,
    prefix: str,
    consistency: Consistency,
    timeout_s: float | None,
    after: str = "",
    *,
    asker_prefix: str = "",
) -> AsyncGenerator[state_pb2.ListAgentsResponse]:
    """Yield the pages of `list_agents` as the nodes send them."""
    check_text(prefix=prefix, after=after)
    request = state_pb2.ListAgentsRequest(
        namespace=namespace, prefix=prefix, after=after, limit=_PAGE, asker_prefix=asker_prefix
    )
    while True:
        request.options.CopyFrom(calls.session.read_options(consistency))
        page = await calls.read(
            lambda node: node.state.ListAgents, request, consistency=consistency, timeout_s=timeout_s
        )
        yield page
        if not (page.more and page.agents):
            return
        request.after = page.agents[-1].agent.agent


async def ended_questions(calls: Calls, namespace: str, log: str, timeout_s: float | None) -> tuple[int, bool]:
    """Return how many earlier questions a question's log has held, and whether another agent has used its id."""
    request = state_pb2.ListAgentsRequest(namespace=namespace, prefix=log, limit=1, counts_ended=True)
    request.options.CopyFrom(calls.session.read_options(consistency := Consistency.LINEARIZABLE))
    page = await calls.read(lambda node: node.state.ListAgents, request, consistency=consistency, timeout_s=timeout_s)
    return page.ended, page.has_ended_of_others


def is_listed(name: str, prefix: str) -> bool:
    """Return whether a listing with this prefix shows an agent that has it."""
    return prefix.startswith(QUESTIONS) or not name.startswith(QUESTIONS)


async def list_leases(read: PagedRead, namespace: str, prefix: str) -> AsyncGenerator[LeaseInfo]:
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


async def list_namespaces(calls: Calls, consistency: Consistency, timeout_s: float | None) -> AsyncGenerator[str]:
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
