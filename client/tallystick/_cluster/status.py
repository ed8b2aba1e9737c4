"""Read the status of nodes."""

from __future__ import annotations

import asyncio

from tallystick._connection.calls import AttemptError, Calls
from tallystick._connection.endpoint import parse_address
from tallystick._model.log import Consistency
from tallystick._model.status import EndpointStatus, NodeStatus, node_status
from tallystick.errors import Invalid, Reason, TallystickError
from tallystick.v1 import cluster_pb2


async def read_any_status(calls: Calls, timeout_s: float | None) -> NodeStatus:
    """Return the status of any node that answers."""
    request = cluster_pb2.StatusRequest()
    return node_status(
        await calls.read(lambda node: node.cluster.Status, request, consistency=Consistency.LOCAL, timeout_s=timeout_s)
    )


async def read_status(calls: Calls, endpoint: str, timeout_s: float) -> NodeStatus:
    """Return the status of the node at an endpoint.

    Raises:
        Unavailable: the node does not answer.
    """
    known = calls.endpoints.get(endpoint if endpoint in calls.endpoints else parse_address(endpoint))
    if known is None:
        raise Invalid("too many endpoints", metadata={"field": "endpoint"})
    request, is_first = cluster_pb2.StatusRequest(), True
    while True:
        try:
            await known.start()
            return node_status(
                await calls.once(known, lambda node: node.cluster.Status, request, timeout_s=timeout_s, writes=False)
            )
        except AttemptError as attempt:
            if attempt.failure.error.reason is Reason.UNAUTHENTICATED:
                calls.failed(known, attempt.failure)
            if not (is_first and attempt.failure.has_other_token):
                raise attempt.failure.error from attempt
        is_first = False


async def read_statuses(calls: Calls, timeout_s: float) -> tuple[EndpointStatus, ...]:
    """Return the status of each known endpoint and each member."""

    async def ask(address: str) -> EndpointStatus:
        try:
            return EndpointStatus(address, status=await read_status(calls, address, timeout_s))
        except TallystickError as error:
            return EndpointStatus(address, error=error)

    answers = list(await asyncio.gather(*(ask(endpoint.address) for endpoint in calls.endpoints.all())))
    if calls.token is not None:  # members name their ports for certificates
        return tuple(answers)
    nodes = {answer.status.node_id for answer in answers if answer.status is not None}
    asked = {answer.endpoint for answer in answers}
    others = {
        member.client_endpoint
        for answer in answers
        if answer.status is not None
        for member in answer.status.members
        if member.node_id not in nodes and member.client_endpoint and member.client_endpoint not in asked
    }
    answers += await asyncio.gather(*(ask(address) for address in sorted(others)))
    return tuple(answers)
