"""Implements `tallystick.v1.MaintenanceService`."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from tallystick.errors import Invalid, Reason, Unavailable
from tallystick.v1 import cluster_pb2, maintenance_pb2_grpc
from tallystick.v1.maintenance_pb2 import CompactFilesRequest, CompactFilesResponse
from tallystick_node.api import calls
from tallystick_node.api.calls import Context
from tallystick_node.api.headers import Headers
from tallystick_node.services.replicated_log import ReplicatedLog

_ID_CHARS: Final = 64
_RESULTS: Final = 8


class MaintenanceServicer(calls.Servicer, maintenance_pb2_grpc.MaintenanceServiceServicer):
    """Implements `tallystick.v1.MaintenanceService`.

    Attributes:
        compaction_id: id of the compaction for which the node stops, or "".
    """

    add_to = maintenance_pb2_grpc.add_MaintenanceServiceServicer_to_server

    def __init__(self, status: Callable[[], cluster_pb2.StatusResponse], headers: Headers, log: ReplicatedLog) -> None:
        self._status = status
        self._headers = headers
        self._log = log
        self._stop: Callable[[], None] | None = None
        self._results: dict[str, CompactFilesResponse] = {}
        self.compaction_id = ""

    def allow_compaction(self, stop: Callable[[], None], results: dict[str, CompactFilesResponse]) -> None:
        """Accept requests. The caller compacts the files after `stop`, and passes `results` to the next run."""
        self._stop, self._results = stop, results

    def keep_result(self, result: CompactFilesResponse) -> None:
        """Store the result of `compaction_id`. Some earlier ones stay, since their callers may not have asked yet."""
        self._results[self.compaction_id] = result
        if len(self._results) > _RESULTS:
            del self._results[next(iter(self._results))]

    @calls.unary
    async def CompactFiles(self, request: CompactFilesRequest, context: Context) -> CompactFilesResponse:
        if not 0 < len(request.id) <= _ID_CHARS:
            raise Invalid(f"an id has 1 to {_ID_CHARS} characters", metadata={"field": "id"})
        if request.start and not self.compaction_id and request.id not in self._results:
            await self._log.recheck_newest(calls.timeout_s(context))
        response = CompactFilesResponse(header=self._headers.make())
        if request.id in self._results:
            response.MergeFrom(self._results[request.id])
        elif request.id != self.compaction_id:
            if request.start:
                self._start(request.id)
            else:
                response.done, response.error = True, "the node was restarted meanwhile; its log has the result"
        return response

    def _start(self, compaction_id: str) -> None:
        if self._stop is None:
            raise Invalid("this node cannot compact its files while it runs")
        if self.compaction_id:
            raise Unavailable("this node is already compacting its files", reason=Reason.STOPPING)
        away = [member.node_id for member in self._status().members if not (member.connected or member.is_learner)]
        if away:
            message = f"not connected to {', '.join(away)}: files are compacted only while all voters run"
            raise Unavailable(message, reason=Reason.BEHIND)
        self.compaction_id = compaction_id
        self._stop()
