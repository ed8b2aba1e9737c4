"""Implements `tallystick.v1.LeaseService`: acquires, renews, releases and lists write leases.

`services/lease_expiry.py` ends those that are not renewed.
"""

from __future__ import annotations

import hashlib
from functools import partial

from tallystick._model.owned_names import pause_request, prefix_of_questions
from tallystick.errors import Invalid, Reason, Refused
from tallystick.v1 import lease_pb2, lease_pb2_grpc
from tallystick_node.api import calls, messages
from tallystick_node.api.calls import Context, read_options
from tallystick_node.core import limits
from tallystick_node.core.checks import check_name, check_target
from tallystick_node.core.leases import AcquireLease, LeaseResult, ReleaseLease, RenewLease
from tallystick_node.core.logs import MutationEvent
from tallystick_node.core.steps import StepRecord, StepStatus
from tallystick_node.core.types import Target
from tallystick_node.core.workflows.renewals import RenewRuns, RunsRenewed
from tallystick_node.encoding.steps import result_of
from tallystick_node.services import visible
from tallystick_node.services.visible import visible_page


class LeaseServicer(calls.StoreServicer, lease_pb2_grpc.LeaseServiceServicer):
    """Implements `tallystick.v1.LeaseService`."""

    add_to = lease_pb2_grpc.add_LeaseServiceServicer_to_server

    @calls.unary
    async def AcquireLease(
        self, request: lease_pb2.AcquireLeaseRequest, context: Context
    ) -> lease_pb2.AcquireLeaseResponse:
        target, actor = messages.target(request.agent), calls.actor(context, request.actor)
        timeout_s = calls.timeout_s(context)
        command = AcquireLease(self._log.unix_ms(), target, request.holder, request.ttl_ms, actor, request.seen_epoch)
        if prefix := request.run_prefix:
            check_name("run_prefix", prefix)
        done = await self._log.submit(command, timeout_s, LeaseResult)
        return lease_pb2.AcquireLeaseResponse(
            header=self._headers.make(),
            lease=messages.lease(done.record),
            replayed=done.replayed,
            may_defer_begins=True,
            run_start=self._log.read_or_stop(lambda: self._run_start(target, prefix)) if prefix else None,
            effect_seed=self._log.read_or_stop(lambda: self._effect_seed(target)),
        )

    def _effect_seed(self, target: Target) -> str:
        life = f"\n{target.namespace}\n{target.agent}\n{self._reads.steps.deletion_count(target)}"
        return hashlib.sha256(self._log.effects_id + life.encode()).hexdigest()

    def _run_start(self, target: Target, prefix: str) -> lease_pb2.RunStart:
        """This node has applied the acquisition, and so all that earlier holders have written."""
        page = self._reads.steps.of_newest_run(target, prefix)
        pause = self._reads.leases.lease(Target(target.namespace, pause_request(target.agent, target.branch)))
        has_lasting = self._reads.steps.has_lasting(target)
        return lease_pb2.RunStart(
            steps=[] if page.more else [_run_step(*each, self._reads.steps.cause(each.record)) for each in page.items],
            has_all_steps=not page.more,
            has_no_lasting_steps=not has_lasting,
            may_have_lasting_steps=has_lasting and not self._reads.steps.ends_run(target),
            seq=self._reads.steps.last_seq(target),
            is_pause_asked=pause is not None and pause.is_held,
            has_questions=self._reads.has_agents(target.namespace, prefix_of_questions(target.agent)),
        )

    @calls.unary
    async def RenewLease(self, request: lease_pb2.RenewLeaseRequest, context: Context) -> lease_pb2.RenewLeaseResponse:
        done = await self._log.submit(_renewing(request, self._log.unix_ms()), calls.timeout_s(context), object)
        lease = messages.lease(done.record) if isinstance(done, LeaseResult) else None
        return lease_pb2.RenewLeaseResponse(header=self._headers.make(), lease=lease, lost=_renewal(done).lost)

    @calls.unary
    async def RenewLeases(
        self, request: lease_pb2.RenewLeasesRequest, context: Context
    ) -> lease_pb2.RenewLeasesResponse:
        if len(request.leases) > limits.LEASES_RENEWED:
            raise Invalid(
                f"{len(request.leases)} leases, at most {limits.LEASES_RENEWED} are renewed at once",
                reason=Reason.TOO_LARGE,
                metadata={"field": "leases", "limit": str(limits.LEASES_RENEWED)},
            )
        timeout_s, now_ms = calls.timeout_s(context), self._log.unix_ms()
        commands = [(_renewing(each, now_ms), "") for each in request.leases]
        outcomes = await self._log.submit_all(commands, timeout_s, object)
        return lease_pb2.RenewLeasesResponse(header=self._headers.make(), renewals=map(_renewal, outcomes))

    @calls.unary
    async def ReleaseLease(
        self, request: lease_pb2.ReleaseLeaseRequest, context: Context
    ) -> lease_pb2.ReleaseLeaseResponse:
        """End a lease. Not only its holder may do so, but also a client that takes over from a lost holder."""
        target, actor = messages.target(request.agent), calls.actor(context, request.actor)
        timeout_s = calls.timeout_s(context)
        command = ReleaseLease(self._log.unix_ms(), target, request.epoch, actor, request.is_done)
        done = await self._log.submit(command, timeout_s, LeaseResult)
        return lease_pb2.ReleaseLeaseResponse(
            header=self._headers.make(), lease=messages.lease(done.record), replayed=done.replayed
        )

    @calls.unary
    async def DescribeLease(
        self, request: lease_pb2.DescribeLeaseRequest, context: Context
    ) -> lease_pb2.DescribeLeaseResponse:
        target = messages.target(request.agent)
        check_target(target)
        await self._log.ready(read_options(request.options, context))
        record = self._log.read_or_stop(lambda: self._reads.leases.lease(target))
        info = messages.lease(record) if record is not None else messages.no_lease(target)
        return lease_pb2.DescribeLeaseResponse(header=self._headers.make(), lease=info)

    @calls.unary
    async def ListLeases(self, request: lease_pb2.ListLeasesRequest, context: Context) -> lease_pb2.ListLeasesResponse:
        after = messages.target(request.after) if request.HasField("after") else None
        check_name("namespace", request.namespace)
        if request.prefix:
            check_name("prefix", request.prefix)
        await self._log.ready(read_options(request.options, context))
        narrow = visible.agents(partial(calls.permissions, context), request.namespace)
        read = partial(self._reads.leases.leases, request.namespace, request.prefix, after)
        page = await visible_page(self._log, request.prefix, after.agent if after else "", request.limit, narrow, read)
        listed = [messages.lease(record) for record in page.items]
        return lease_pb2.ListLeasesResponse(header=self._headers.make(), leases=listed, more=page.more)


def _run_step(record: StepRecord, end: MutationEvent | None, cause: str | None) -> lease_pb2.RunStep:
    return lease_pb2.RunStep(
        name=record.name,
        is_completed=record.status.is_completed,
        attempt=record.attempt,
        begun_seq=record.begun_seq,
        begun_unix_ms=record.begun_unix_ms,
        ended_seq=record.ended_seq,
        result=result_of(end.raw, record) if end is not None and record.status is StepStatus.COMPLETED else b"",
        cause=cause,
    )


def _renewing(request: lease_pb2.RenewLeaseRequest, now: int) -> RenewLease | RenewRuns:
    if not request.HasField("runs"):
        return RenewLease(now, messages.target(request.agent), request.epoch)
    runs = request.runs
    return RenewRuns(now, runs.namespace, runs.prefix, runs.agent, tuple(runs.numbers), tuple(runs.epochs))


def _renewal(outcome: object) -> lease_pb2.LeaseRenewal:
    if isinstance(outcome, Refused):
        return lease_pb2.LeaseRenewal(reason=outcome.reason, message=outcome.message, metadata=outcome.metadata)
    return lease_pb2.LeaseRenewal(lost=outcome.lost if isinstance(outcome, RunsRenewed) else ())
