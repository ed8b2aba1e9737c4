"""Implements `tallystick.v1.ErasureService`."""

from __future__ import annotations

from tallystick.v1 import erasure_pb2_grpc
from tallystick.v1.erasure_pb2 import EraseAgentRequest, EraseAgentResponse, GetErasureRequest, GetErasureResponse
from tallystick_node.api import calls, messages
from tallystick_node.api.calls import Context
from tallystick_node.api.headers import Headers
from tallystick_node.config.values import NodeConfig
from tallystick_node.core.checks import check_target
from tallystick_node.services.erased_files import ErasedFiles
from tallystick_node.services.erased_leftovers import find_leftovers
from tallystick_node.services.erasures import ErasureService
from tallystick_node.storage.files import FileSystem


class ErasureServicer(calls.Servicer, erasure_pb2_grpc.ErasureServiceServicer):
    """Implements `tallystick.v1.ErasureService`."""

    add_to = erasure_pb2_grpc.add_ErasureServiceServicer_to_server

    def __init__(
        self,
        service: ErasureService,
        cleaning: ErasedFiles,
        config: NodeConfig,
        files: FileSystem,
        headers: Headers,
    ) -> None:
        self._service = service
        self._cleaning = cleaning
        self._config = config
        self._files = files
        self._headers = headers

    @calls.unary
    async def EraseAgent(self, request: EraseAgentRequest, context: Context) -> EraseAgentResponse:
        erased = await self._service.erase(
            messages.target(request.agent),
            request.idempotency_key,
            request.epoch,
            request.actor,
            calls.timeout_s(context),
        )
        return EraseAgentResponse(
            header=self._headers.make(),
            revision=messages.revision(erased.result.position),
            number=erased.result.number,
            cluster_id=self._config.cluster_id,
            members={member.node_id: member.client_endpoint for member in erased.members.all},
            team_checkpoints=erased.team_checkpoints,
            unreferenced_payloads=erased.unreferenced_payloads,
        )

    @calls.unary
    async def GetErasure(self, request: GetErasureRequest, _context: Context) -> GetErasureResponse:
        target = messages.target(request.agent)
        check_target(target)
        response = GetErasureResponse(header=self._headers.make(), cluster_id=self._config.cluster_id)
        if self._cleaning.finished < request.number:
            response.waits = self._cleaning.waits or "it has not applied the erasure yet"
            return response
        for kind, location in await find_leftovers(self._config, self._files, target):
            response.leftovers.add(kind=kind, location=location)
        return response
