"""The live workers. A node knows those that watch it for work, and asks its peers for theirs. Nothing is stored."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Final

import grpc

from tallystick.errors import Unavailable
from tallystick.v1.workflow_pb2 import ListWorkersRequest, ListWorkersResponse, WorkerInfo
from tallystick_node.peers.admission import PeerAdmission
from tallystick_node.peers.grpc_setup import PEER_SERVICE
from tallystick_node.peers.identity import LocalNode, to_metadata
from tallystick_node.peers.links import PeerLinks
from tallystick_node.peers.refusals import PeerRefusedError

_METHOD: Final = "ListWorkers"
_ASK_S: Final = 1.0


def serves(worker: WorkerInfo, agent: str) -> bool:
    """Return whether a worker takes runs of an agent."""
    return agent == worker.work.agent if worker.work.agent else agent.startswith(worker.work.prefix)


class LiveWorkers:
    """Implements and calls `PeerService.ListWorkers`. The node's limit of open streams also limits its workers."""

    def __init__(self, local: LocalNode, links: PeerLinks, admission: PeerAdmission) -> None:
        self._local, self._links, self._admission = local, links, admission
        self._own: dict[object, WorkerInfo] = {}

    @contextmanager
    def connected(self, worker: WorkerInfo) -> Iterator[None]:
        """Count a worker as alive within the block. A caller that executes only its own run is no worker."""
        stream = object()
        if not worker.work.run:
            self._own[stream] = worker
        try:
            yield
        finally:
            self._own.pop(stream, None)

    def count_own(self, agents: Mapping[tuple[str, str], str]) -> Counter[tuple[str, str]]:
        """Count this node's workers by namespace and workflow. Where `agents` names an agent, they must serve it."""
        offers = ((each, (each.work.namespace, name)) for each in self._own.values() for name in each.work.workflows)
        return Counter(name for worker, name in offers if name not in agents or serves(worker, agents[name]))

    async def of_cluster(self, namespace: str) -> list[WorkerInfo]:
        """Return the workers of a namespace by name. Those of a node that is cut off move to another by themselves.

        Raises:
            Unavailable: a connected peer has not answered.
        """
        request = ListWorkersRequest(namespace=namespace)
        answers = await asyncio.gather(*(self._ask(*each, request) for each in self._links.channels.items()))
        found = {each.work.holder: each for answer in (*answers, self._answer(request)) for each in answer.workers}
        return [found[name] for name in sorted(found)]

    def add_to(self, server: grpc.aio.Server) -> None:
        """Register the method with the server for peers."""
        handler = grpc.unary_unary_rpc_method_handler(
            self._serve, ListWorkersRequest.FromString, ListWorkersResponse.SerializeToString
        )
        server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler(PEER_SERVICE, {_METHOD: handler}),))

    async def _serve(
        self, request: ListWorkersRequest, context: grpc.aio.ServicerContext[ListWorkersRequest, ListWorkersResponse]
    ) -> ListWorkersResponse:
        if isinstance(refused := self._admission.check(context), PeerRefusedError):
            self._admission.refused_callers.log(context, refused)
            await refused.abort(context)
        return self._answer(request)

    def _answer(self, request: ListWorkersRequest) -> ListWorkersResponse:
        own = [each for each in self._own.values() if each.work.namespace == request.namespace]
        return ListWorkersResponse(workers=own)

    async def _ask(self, peer_id: str, channel: grpc.aio.Channel, request: ListWorkersRequest) -> ListWorkersResponse:
        try:
            ask: grpc.aio.UnaryUnaryMultiCallable[ListWorkersRequest, ListWorkersResponse] = channel.unary_unary(
                f"/{PEER_SERVICE}/{_METHOD}", ListWorkersRequest.SerializeToString, ListWorkersResponse.FromString
            )
            return await ask(request, metadata=to_metadata(self._local), timeout=_ASK_S)
        except (grpc.aio.AioRpcError, grpc.aio.UsageError) as error:  # The link may have closed its channel.
            raise Unavailable(f"node {peer_id} has not said which workers it has") from error
