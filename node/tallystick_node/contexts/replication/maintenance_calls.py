"""Client of `ContextMaintenanceService`, through which a node has another one look after its copy of a document."""

from __future__ import annotations

from typing import Final

import grpc

from tallystick._rpc.cancellation import raise_if_cancelled
from tallystick.errors import Reason, Unavailable
from tallystick.peer.v1.maintenance_pb2 import MaintenanceReply, MaintenanceRequest
from tallystick_node.peers.identity import LocalNode, to_metadata
from tallystick_node.peers.refusals import describe

MAINTENANCE_SERVICE: Final = "tallystick.peer.v1.ContextMaintenanceService"
MAINTENANCE_METHOD: Final = "Maintain"


async def ask_maintenance(
    local: LocalNode, peer_id: str, channel: grpc.aio.Channel, request: MaintenanceRequest
) -> MaintenanceReply:
    """Send a request to a peer and return the reply. The caller sets a timeout.

    Raises:
        Unavailable: UNREACHABLE, the peer did not answer or refused.
    """
    method: grpc.aio.UnaryUnaryMultiCallable[MaintenanceRequest, MaintenanceReply] = channel.unary_unary(
        f"/{MAINTENANCE_SERVICE}/{MAINTENANCE_METHOD}",
        MaintenanceRequest.SerializeToString,
        MaintenanceReply.FromString,
    )
    call = method(request, metadata=to_metadata(local), wait_for_ready=False)
    try:
        return await call
    except grpc.aio.AioRpcError as error:
        raise_if_cancelled()
        raise Unavailable(f"node {peer_id} did not answer: {describe(error)}", reason=Reason.UNREACHABLE) from error
    finally:
        call.cancel()
