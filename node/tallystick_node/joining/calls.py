"""Both ends of `PeerService.Join`."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

import grpc

from tallystick._generated.peer_pb2 import JoinReply, JoinRequest
from tallystick_node.host.interface import Host
from tallystick_node.peers.admission import PeerAdmission
from tallystick_node.peers.grpc_setup import JOIN_METHOD, PEER_SERVICE, PeerCredentials, open_channel
from tallystick_node.peers.identity import LocalNode, PeerIdentity, to_metadata
from tallystick_node.peers.limits import JOIN_CALL_S
from tallystick_node.peers.refusals import PeerRefusedError, describe


def serve_join(
    server: grpc.aio.Server,
    admission: PeerAdmission,
    answer: Callable[[PeerIdentity, JoinRequest], Awaitable[JoinReply]],
) -> None:
    """Register the method. Callers need not be members, but their cluster, version and certificate are checked."""

    async def join(request: JoinRequest, context: grpc.aio.ServicerContext[JoinRequest, JoinReply]) -> JoinReply:
        caller = admission.check(context, members_only=False)
        if isinstance(caller, PeerRefusedError):
            admission.refused_callers.log(context, caller)
            await caller.abort(context)
        return await answer(caller, request)

    handler = grpc.unary_unary_rpc_method_handler(join, JoinRequest.FromString, JoinReply.SerializeToString)
    server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler(PEER_SERVICE, {JOIN_METHOD: handler}),))


async def ask_to_join(
    host: Host, local: LocalNode, credentials: PeerCredentials | None, request: JoinRequest, peer_id: str, endpoint: str
) -> JoinReply | str:
    """Return the reply of a node, or the reason why there is none."""
    channel = open_channel(host, peer_id, endpoint, credentials)
    join: grpc.aio.UnaryUnaryMultiCallable[JoinRequest, JoinReply] = channel.unary_unary(
        f"/{PEER_SERVICE}/{JOIN_METHOD}", JoinRequest.SerializeToString, JoinReply.FromString
    )
    try:
        reply: JoinReply = await join(request, metadata=to_metadata(local), timeout=JOIN_CALL_S)
    except grpc.aio.AioRpcError as error:
        if error.code() is grpc.StatusCode.UNIMPLEMENTED:
            return f"{endpoint} is not the peer address of a node with auto_join"
        return describe(error)
    finally:
        await channel.close(None)
    return reply if reply.node_id == peer_id else f"node {reply.node_id} answered at {endpoint}"
