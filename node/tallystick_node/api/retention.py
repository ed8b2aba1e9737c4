"""Implements `tallystick.v1.RetentionService`: policies, dry runs, pins, and removals that a client asks for.

`services/retention/` applies the policies on the leader. Any node serves the other methods.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Final

from tallystick._model.fields import Fields
from tallystick.errors import Compacted, Conflict, NoLeader, NotFound, Overloaded, Reason, Unavailable
from tallystick.v1 import retention_pb2, retention_pb2_grpc
from tallystick_node.api import calls, messages
from tallystick_node.api.calls import Context, read_options
from tallystick_node.api.headers import Headers
from tallystick_node.core import checks, limits
from tallystick_node.core.checkpoint_deletions import CheckpointsDeleteResult, DeleteCheckpoints
from tallystick_node.core.checks import check_name, check_target
from tallystick_node.core.retention import (
    CompactLog,
    CompactResult,
    Hold,
    PinCheckpoint,
    PinResult,
    RetentionPolicy,
    RetentionRecord,
    RetentionResult,
    SetRetention,
)
from tallystick_node.core.types import LogRecord, Target
from tallystick_node.encoding.fingerprints import with_key
from tallystick_node.services.replicated_log import BARRIER_TIMEOUT_S, ReplicatedLog, page_items
from tallystick_node.services.retention.archive.base import ArchiveError
from tallystick_node.services.retention.archive.writer import ArchiveWriter
from tallystick_node.services.retention.log_reader import PART_MUTATIONS, LogReader
from tallystick_node.services.retention.plan import is_bounded
from tallystick_node.services.retention.task import DECIDE_TIMEOUT_S, LogRetained, RetentionTask
from tallystick_node.storage.state.queries import StateQueries
from tallystick_node.versions import Since

PLAN_SHARE: Final = 0.5
"""Part of the caller's time limit after which a page ends early."""


class RetentionServicer(calls.StoreServicer, retention_pb2_grpc.RetentionServiceServicer):
    """Implements `tallystick.v1.RetentionService`: policies, dry runs, pins, and removals that a client asks for.

    `services/retention/` applies the policies on the leader. Any node serves the other methods.
    """

    add_to = retention_pb2_grpc.add_RetentionServiceServicer_to_server

    def __init__(
        self,
        log: ReplicatedLog,
        reads: StateQueries,
        headers: Headers,
        task: RetentionTask,
        archiving: ArchiveWriter,
        clock: Callable[[], float],
    ) -> None:
        super().__init__(log, reads, headers)
        self._logs = LogReader(log, reads)
        self._task = task
        self._archiving = archiving
        self._clock = clock

    @calls.unary
    async def SetRetention(
        self, request: retention_pb2.SetRetentionRequest, context: Context
    ) -> retention_pb2.SetRetentionResponse:
        actor, timeout_s = calls.actor(context, request.actor), calls.timeout_s(context)
        command = SetRetention(self._log.unix_ms(), request.namespace, _policy_of(request.policy), actor)
        done = await self._log.submit(command, timeout_s, RetentionResult)
        return retention_pb2.SetRetentionResponse(
            header=self._headers.make(), retention=_info(done.record), replayed=done.replayed
        )

    @calls.unary
    async def GetRetention(
        self, request: retention_pb2.GetRetentionRequest, context: Context
    ) -> retention_pb2.GetRetentionResponse:
        check_name("namespace", request.namespace)
        await self._log.ready(read_options(request.options, context))
        record = self._log.read_or_stop(lambda: self._reads.retention.policy(request.namespace))
        info = _info(record) if record is not None else retention_pb2.RetentionInfo(namespace=request.namespace)
        return retention_pb2.GetRetentionResponse(header=self._headers.make(), retention=info)

    @calls.unary
    async def PlanRetention(
        self, request: retention_pb2.PlanRetentionRequest, context: Context
    ) -> retention_pb2.PlanRetentionResponse:
        """Return what a policy would remove from a page of logs, and what blocks it. Nothing is changed."""
        read_from = read_options(request.options, context)
        check_name("namespace", request.namespace)
        if request.prefix:
            check_name("prefix", request.prefix)
        items = page_items("limit", request.limit)
        ends_s = self._clock() + read_from.timeout_s * PLAN_SHARE
        await self._log.ready(read_from)
        chosen = _policy_of(request.policy) if request.HasField("policy") else self._logs.policy(request.namespace)
        response = retention_pb2.PlanRetentionResponse(policy=policy(chosen))
        if is_bounded(chosen):
            after = messages.target(request.after) if request.HasField("after") else None
            page = self._logs.logs(request.namespace, request.prefix, after, items)
            response.more = page.more
            for at, log in enumerate(page.items, start=1):
                if (planned := await self._plan_log(log, chosen)) is not None:
                    response.logs.append(planned)
                response.last.CopyFrom(messages.agent_ref(log.target))
                if self._clock() >= ends_s and at < len(page.items):
                    response.more = True
                    break
        response.header.CopyFrom(self._headers.make())
        return response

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
            header=self._headers.make(), logs=map(_retained, ran.logs), more=ran.more
        )

    @calls.unary
    async def PinCheckpoint(
        self, request: retention_pb2.PinCheckpointRequest, context: Context
    ) -> retention_pb2.PinCheckpointResponse:
        actor, timeout_s = calls.actor(context, request.actor), calls.timeout_s(context)
        command = PinCheckpoint(
            self._log.unix_ms(), messages.target(request.agent), request.name, request.is_pinned, actor
        )
        done = await self._log.submit(command, timeout_s, PinResult)
        return retention_pb2.PinCheckpointResponse(
            header=self._headers.make(), revision=messages.revision(done.position), replayed=done.replayed
        )

    @calls.unary
    async def CompactLog(
        self, request: retention_pb2.CompactLogRequest, context: Context
    ) -> retention_pb2.CompactLogResponse:
        """Remove the next part of a log's history, and say whether more follows.

        If the policy of the namespace names an archive, the part is written there first. The state machine refuses the
        removal if the policy names another archive by then.
        """
        actor, timeout_s = calls.actor(context, request.actor), calls.timeout_s(context)
        check_target(messages.target(request.agent))
        await self._log.catch_up(min(timeout_s, BARRIER_TIMEOUT_S))
        if archive := self._logs.policy(request.agent.namespace).archive:
            response = await self._task.alone(partial(self._compact, request, actor, archive, DECIDE_TIMEOUT_S))
        else:
            response = await self._compact(request, actor, "", timeout_s)
        response.header.CopyFrom(self._headers.make())
        return response

    @calls.unary
    async def DeleteCheckpoints(
        self, request: retention_pb2.DeleteCheckpointsRequest, context: Context
    ) -> retention_pb2.DeleteCheckpointsResponse:
        timeout_s = calls.timeout_s(context)
        command = DeleteCheckpoints(
            self._log.unix_ms(),
            messages.target(request.agent),
            tuple(sorted(set(request.names))),
            request.missing_ok,
            expected_seq=request.expected_seq if request.HasField("expected_seq") else None,
            epoch=request.epoch,
            actor=calls.actor(context, request.actor),
        )
        done = await self._log.submit(with_key(command, request.idempotency_key), timeout_s, CheckpointsDeleteResult)
        return retention_pb2.DeleteCheckpointsResponse(
            header=self._headers.make(),
            deleted=done.deleted,
            revision=messages.revision(done.position),
            replayed=done.replayed,
        )

    async def _plan_log(self, log: LogRecord, chosen: RetentionPolicy) -> retention_pb2.LogPlan | None:
        try:
            plan = await self._logs.plan_log(log, chosen, self._log.removal_unix_ms())
        except NotFound:  # it was deleted meanwhile
            return None
        if plan.wanted_seq == plan.anchor_seq:
            return None
        return retention_pb2.LogPlan(
            agent=messages.agent_ref(plan.target),
            first_seq=plan.anchor_seq + 1,
            head_seq=plan.head_seq,
            below_seq=plan.upto_seq + 1,
            mutations=plan.mutations,
            size_bytes=await self._logs.size_bytes(log, plan.anchor_seq, plan.upto_seq),
            checkpoints=self._logs.checkpoints(log, plan.upto_seq) if plan.mutations else 0,
            wanted_below_seq=plan.wanted_seq + 1,
            held=map(_held, plan.held),
        )

    async def _compact(
        self, request: retention_pb2.CompactLogRequest, actor: str, archive: str, timeout_s: float
    ) -> retention_pb2.CompactLogResponse:
        target = messages.target(request.agent)
        log, anchor_seq = self._logs.bounds(target)
        before = request.before if request.HasField("before") else log.seq
        if before > log.seq:
            raise checks.seq_not_found(log.seq)
        hash_ = self._logs.hash_at(target, before) if before > anchor_seq else request.hash
        if request.hash not in {b"", hash_}:
            raise Conflict(f"agent {target.agent!r} was deleted and created again", metadata={"head_seq": str(log.seq)})
        upto = min([before, *(max(hold.seq, anchor_seq) for hold in self._logs.holds(target))])
        try:
            done, archived_to = await self._remove(target, anchor_seq, upto, archive, actor, timeout_s)
        except (Compacted, Conflict) as error:
            raise Overloaded(f"the log or its policy changed during the compaction: {error.message}; retry") from error
        held = [hold for hold in self._logs.holds(target) if hold.seq < before and done.anchor_seq < before]
        more = done.anchor_seq < min([before, *(hold.seq for hold in held)])
        return retention_pb2.CompactLogResponse(
            revision=messages.revision(max(done.position, self._log.position)),
            oldest_seq=self._logs.oldest_seq(self._logs.bounds(target)[0]),
            mutations=done.mutations,
            size_bytes=done.size_bytes,
            checkpoints=done.checkpoints,
            archived_to=archived_to,
            held=map(_held, held),
            more=more or done.checkpoints >= limits.COMPACTED_MUTATIONS,
            before=before,
            hash=hash_,
        )

    async def _remove(
        self, target: Target, anchor_seq: int, upto: int, archive: str, actor: str, timeout_s: float
    ) -> tuple[CompactResult, str]:
        """Remove the first part of the mutations up to a seq. Return the result, and where the part was archived."""
        last_seq, last_hash, archived_to = min(upto, anchor_seq + PART_MUTATIONS), b"", ""
        if upto > anchor_seq and archive:
            part = await self._logs.part(target, anchor_seq, upto)
            try:
                archived_to = await self._archiving.put_part(archive, part)
            except ArchiveError as error:
                raise Unavailable(
                    f"cannot write to the archive {archive!r}, so the history stays: {error}",
                    reason=Reason.ARCHIVE_FAILED,
                    metadata={"archive": archive},
                ) from error
            last_seq, last_hash = part.last.seq, part.last.hash
        elif upto > anchor_seq:
            last_hash = self._logs.hash_at(target, last_seq)
        command = CompactLog(
            self._log.unix_ms(),
            target,
            last_seq + 1,
            last_hash,
            actor,
            removes_ended_runs=True,
            is_complete=True,  # also removes what only retries need
            archive=archive,
            keeps_begins=self._log.version >= Since.KEPT_BEGINS,
        )
        return await self._log.submit(command, timeout_s, CompactResult), archived_to


def _held(hold: Hold) -> retention_pb2.RetentionHeld:
    kind = retention_pb2.RetentionHold.ValueType(hold.kind)
    return retention_pb2.RetentionHeld(hold=kind, seq=hold.seq + 1, detail=hold.detail)


_policy_of: Final = Fields()(retention_pb2.RetentionPolicy, RetentionPolicy)
policy: Final = Fields()(RetentionPolicy, retention_pb2.RetentionPolicy)
_info: Final = messages.fields(RetentionRecord, retention_pb2.RetentionInfo, policy=policy)
_retained: Final = messages.fields(LogRetained, retention_pb2.LogRetained)
