"""Implements `tallystick.v1.PermitService`: limits on concurrency and rate across workers."""

from __future__ import annotations

from collections.abc import AsyncIterator
from typing import Final

from tallystick._model.limit import circle_at
from tallystick.v1 import permit_pb2 as pb
from tallystick.v1 import permit_pb2_grpc
from tallystick_node.api import calls, messages
from tallystick_node.api.calls import Context
from tallystick_node.api.headers import Headers
from tallystick_node.core import checks
from tallystick_node.core.workflows import permits
from tallystick_node.core.workflows.permit_records import Permit, PermitState
from tallystick_node.core.workflows.permits import PermitResult
from tallystick_node.core.workflows.records import check_numbers
from tallystick_node.services.replicated_log import ReplicatedLog
from tallystick_node.services.workflow_changes import WorkflowChanges
from tallystick_node.storage.state.permits import subject_of
from tallystick_node.storage.state.queries import StateQueries

_PAGE: Final = 500


class PermitServicer(calls.StoreServicer, permit_pb2_grpc.PermitServiceServicer):
    """Implements `tallystick.v1.PermitService`."""

    add_to = permit_pb2_grpc.add_PermitServiceServicer_to_server

    def __init__(self, log: ReplicatedLog, reads: StateQueries, headers: Headers, changes: WorkflowChanges) -> None:
        super().__init__(log, reads, headers)
        self._rows, self._changes, self._read = reads.workflows.permits, changes, log.read_or_stop

    @calls.unary
    async def AskPermit(self, request: pb.AskPermitRequest, context: Context) -> pb.PermitResponse:
        command = permits.AskPermit(
            self._log.unix_ms(),
            messages.target(request.agent),
            request.epoch,
            request.call,
            request.limit,
            request.key,
            request.concurrency,
            request.interval_ns,
            request.units,
            request.outlasts_lease,
            tuple(request.around),
            request.idempotency_key,
            request.is_repeated,
            request.period_ms,
            request.period_units,
        )
        done = await self._log.submit(command, calls.timeout_s(context), PermitResult)
        if done.is_circle:
            raise circle_at(request.limit)
        return self._response(done.permit, should_stay=done.should_stay)

    @calls.streaming
    async def WatchPermit(self, request: pb.WatchPermitRequest, context: Context) -> AsyncIterator[pb.PermitResponse]:
        await self._log.catch_up(calls.timeout_s(context))
        is_quiet = True
        while (permit := self._find(request)) is not None and permit.state is PermitState.WAITING:
            if is_quiet:
                is_quiet = False
                yield self._response(permit)
            else:
                is_quiet = await self._changes.wait(subject_of(permit.namespace, permit.number)[:2])
        yield self._response(permit)

    @calls.unary
    async def ReleasePermit(self, request: pb.ReleasePermitRequest, context: Context) -> pb.PermitResponse:
        await self._log.catch_up(calls.timeout_s(context))
        if (permit := self._find(request)) is not None:  # The end of a failed step has usually released it.
            command = permits.ReleasePermit(self._log.unix_ms(), permit.target, request.epoch, permit.number)
            await self._log.submit(command, calls.timeout_s(context), PermitResult)
        return self._response(None)

    @calls.unary
    async def SetAwaitedRuns(self, request: pb.SetAwaitedRunsRequest, context: Context) -> pb.PermitResponse:
        target, runs = messages.target(request.agent), tuple(request.runs)
        command = permits.SetAwaitedRuns(self._log.unix_ms(), target, request.epoch, request.number, runs)
        await self._log.submit(command, calls.timeout_s(context), PermitResult)
        return self._response(None)

    @calls.unary
    async def ListPermits(self, request: pb.ListPermitsRequest, context: Context) -> pb.ListPermitsResponse:
        checks.check_name("namespace", request.namespace)
        check_numbers(after=request.after)
        await self._log.catch_up(calls.timeout_s(context))
        wanted = request.namespace, request.prefix, request.agent, request.limit, request.after
        found = self._read(lambda: [self._listed(each) for each in self._rows.listed(*wanted, _PAGE + 1)])
        return pb.ListPermitsResponse(header=self._headers.make(), permits=found[:_PAGE], more=len(found) > _PAGE)

    def _find(self, request: pb.WatchPermitRequest | pb.ReleasePermitRequest) -> Permit | None:
        check_numbers(number=request.number)
        permit = self._read(lambda: self._rows.numbered(request.number))
        return permit if permit is not None and permit.target == messages.target(request.agent) else None

    def _listed(self, permit: Permit) -> pb.ListedPermit:
        run = self._reads.workflows.run_numbered(permit.run)
        fields = {name: getattr(permit, name) for name in pb.ListedPermit.DESCRIPTOR.fields_by_name if name != "run"}
        return pb.ListedPermit(run=run.id if run else "", **fields)

    def _response(self, permit: Permit | None, *, should_stay: bool = False) -> pb.PermitResponse:
        response = pb.PermitResponse(header=self._headers.make(), should_stay=should_stay)
        if permit is not None:
            response.number, response.state = permit.number, pb.PermitState.ValueType(permit.state)
            if permit.state is PermitState.WAITING and permit.concurrency:
                response.is_behind_block = self._read(lambda: self._rows.has_lasting_holder(permit.queue))
        return response
