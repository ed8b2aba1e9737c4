"""Implements `tallystick.v1.RetentionService`."""

from __future__ import annotations

from typing import Final

from tallystick._model.fields import Fields
from tallystick.errors import NoLeader
from tallystick.v1 import retention_pb2, retention_pb2_grpc
from tallystick_node.api import calls, messages
from tallystick_node.api.calls import Context, read_options
from tallystick_node.api.headers import Headers
from tallystick_node.core.checkpoint_deletions import DeleteCheckpoints
from tallystick_node.core.checks import check_name
from tallystick_node.core.retention import Hold, RetentionPolicy, RetentionRecord
from tallystick_node.services.retention.dry_run import LogPlan, RetentionDryRun
from tallystick_node.services.retention.on_request import CompactedPart, CompactionRequest, RequestedCompaction
from tallystick_node.services.retention.service import RetentionService
from tallystick_node.services.retention.task import LogRetained, RetentionTask


class RetentionServicer(calls.Servicer, retention_pb2_grpc.RetentionServiceServicer):
    """Implements `tallystick.v1.RetentionService`."""

    add_to = retention_pb2_grpc.add_RetentionServiceServicer_to_server

    def __init__(
        self,
        retention: RetentionService,
        planner: RetentionDryRun,
        task: RetentionTask,
        compaction: RequestedCompaction,
        headers: Headers,
    ) -> None:
        self._retention = retention
        self._planner = planner
        self._task = task
        self._compaction = compaction
        self._headers = headers

    @calls.unary
    async def SetRetention(
        self, request: retention_pb2.SetRetentionRequest, context: Context
    ) -> retention_pb2.SetRetentionResponse:
        done = await self._retention.set_policy(
            request.namespace,
            policy_of(request.policy),
            actor=calls.actor(context, request.actor),
            timeout_s=calls.timeout_s(context),
        )
        return retention_pb2.SetRetentionResponse(
            header=self._headers.make(), retention=_info(done.record), replayed=done.replayed
        )

    @calls.unary
    async def GetRetention(
        self, request: retention_pb2.GetRetentionRequest, context: Context
    ) -> retention_pb2.GetRetentionResponse:
        record = await self._retention.policy(request.namespace, read_options(request.options, context))
        info = _info(record) if record is not None else retention_pb2.RetentionInfo(namespace=request.namespace)
        return retention_pb2.GetRetentionResponse(header=self._headers.make(), retention=info)

    @calls.unary
    async def PlanRetention(
        self, request: retention_pb2.PlanRetentionRequest, context: Context
    ) -> retention_pb2.PlanRetentionResponse:
        page = await self._planner.plan(
            request.namespace,
            policy_of(request.policy) if request.HasField("policy") else None,
            request.prefix,
            messages.target(request.after) if request.HasField("after") else None,
            request.limit,
            read_options(request.options, context),
        )
        return retention_pb2.PlanRetentionResponse(
            header=self._headers.make(),
            policy=policy(page.policy),
            logs=map(plan_log, page.logs),
            more=page.more,
            last=messages.agent_ref(page.last) if page.last is not None else None,
        )

    @calls.unary
    async def RunRetention(
        self, request: retention_pb2.RunRetentionRequest, context: Context
    ) -> retention_pb2.RunRetentionResponse:
        check_name("namespace", request.namespace)
        if request.prefix:
            check_name("prefix", request.prefix)
        try:
            ran = await self._task.run_now(request.namespace, request.prefix, calls.timeout_s(context))
        except NoLeader as error:  # tell the client which node to ask
            error.metadata.setdefault("leader_endpoint", self._headers.make().leader_endpoint)
            raise
        return retention_pb2.RunRetentionResponse(
            header=self._headers.make(), logs=map(retained, ran.logs), more=ran.more
        )

    @calls.unary
    async def PinCheckpoint(
        self, request: retention_pb2.PinCheckpointRequest, context: Context
    ) -> retention_pb2.PinCheckpointResponse:
        done = await self._retention.pin(
            messages.target(request.agent),
            request.name,
            is_pinned=request.is_pinned,
            actor=calls.actor(context, request.actor),
            timeout_s=calls.timeout_s(context),
        )
        return retention_pb2.PinCheckpointResponse(
            header=self._headers.make(), revision=messages.revision(done.position), replayed=done.replayed
        )

    @calls.unary
    async def CompactLog(
        self, request: retention_pb2.CompactLogRequest, context: Context
    ) -> retention_pb2.CompactLogResponse:
        before = request.before if request.HasField("before") else None
        actor = calls.actor(context, request.actor)
        asked = CompactionRequest(messages.target(request.agent), before, request.hash, actor)
        done = await self._compaction.compact(asked, calls.timeout_s(context))
        return _compacted(done, header=self._headers.make())

    @calls.unary
    async def DeleteCheckpoints(
        self, request: retention_pb2.DeleteCheckpointsRequest, context: Context
    ) -> retention_pb2.DeleteCheckpointsResponse:
        command = DeleteCheckpoints(
            0,
            messages.target(request.agent),
            tuple(request.names),
            request.missing_ok,
            expected_seq=request.expected_seq if request.HasField("expected_seq") else None,
            epoch=request.epoch,
            actor=calls.actor(context, request.actor),
        )
        done = await self._retention.delete_checkpoints(command, request.idempotency_key, calls.timeout_s(context))
        return retention_pb2.DeleteCheckpointsResponse(
            header=self._headers.make(),
            deleted=done.deleted,
            revision=messages.revision(done.position),
            replayed=done.replayed,
        )


def _held(hold: Hold) -> retention_pb2.RetentionHeld:
    kind = retention_pb2.RetentionHold.ValueType(hold.kind)
    return retention_pb2.RetentionHeld(hold=kind, seq=hold.seq + 1, detail=hold.detail)


_compacted: Final = messages.fields(CompactedPart, retention_pb2.CompactLogResponse, given=("header",), held=_held)
policy_of: Final = Fields()(retention_pb2.RetentionPolicy, RetentionPolicy)
policy: Final = Fields()(RetentionPolicy, retention_pb2.RetentionPolicy)
_info: Final = messages.fields(RetentionRecord, retention_pb2.RetentionInfo, policy=policy)
retained: Final = messages.fields(LogRetained, retention_pb2.LogRetained)


def plan_log(found: LogPlan) -> retention_pb2.LogPlan:
    """Return the message of what retention would remove from a log."""
    plan = found.plan
    return retention_pb2.LogPlan(
        agent=messages.agent_ref(plan.target),
        first_seq=plan.anchor_seq + 1,
        head_seq=plan.head_seq,
        below_seq=plan.upto_seq + 1,
        mutations=plan.mutations,
        size_bytes=found.size_bytes,
        checkpoints=found.checkpoints,
        wanted_below_seq=plan.wanted_seq + 1,
        held=map(_held, plan.held),
    )
