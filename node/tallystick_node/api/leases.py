"""Implements `tallystick.v1.LeaseService`: acquires, renews, releases and lists write leases."""

from __future__ import annotations

from functools import partial

from tallystick.errors import Refused
from tallystick.v1 import lease_pb2, lease_pb2_grpc
from tallystick_node.api import calls, messages
from tallystick_node.api.calls import Context, read_options
from tallystick_node.api.headers import Headers
from tallystick_node.services.leases import LeaseService


class LeaseServicer(calls.Servicer, lease_pb2_grpc.LeaseServiceServicer):
    """Implements `tallystick.v1.LeaseService`."""

    add_to = lease_pb2_grpc.add_LeaseServiceServicer_to_server

    def __init__(self, leases: LeaseService, headers: Headers) -> None:
        self._leases = leases
        self._headers = headers

    @calls.unary
    async def AcquireLease(
        self, request: lease_pb2.AcquireLeaseRequest, context: Context
    ) -> lease_pb2.AcquireLeaseResponse:
        done = await self._leases.acquire(
            messages.target(request.agent),
            request.holder,
            request.ttl_ms,
            seen_epoch=request.seen_epoch,
            actor=calls.actor(context, request.actor),
            timeout_s=calls.timeout_s(context),
        )
        return lease_pb2.AcquireLeaseResponse(
            header=self._headers.make(), lease=messages.lease(done.record), replayed=done.replayed
        )

    @calls.unary
    async def RenewLease(self, request: lease_pb2.RenewLeaseRequest, context: Context) -> lease_pb2.RenewLeaseResponse:
        done = await self._leases.renew(
            messages.target(request.agent), request.epoch, timeout_s=calls.timeout_s(context)
        )
        return lease_pb2.RenewLeaseResponse(header=self._headers.make(), lease=messages.lease(done.record))

    @calls.unary
    async def RenewLeases(
        self, request: lease_pb2.RenewLeasesRequest, context: Context
    ) -> lease_pb2.RenewLeasesResponse:
        leases = [(messages.target(each.agent), each.epoch) for each in request.leases]
        outcomes = await self._leases.renew_many(leases, timeout_s=calls.timeout_s(context))
        return lease_pb2.RenewLeasesResponse(header=self._headers.make(), renewals=map(_renewal, outcomes))

    @calls.unary
    async def ReleaseLease(
        self, request: lease_pb2.ReleaseLeaseRequest, context: Context
    ) -> lease_pb2.ReleaseLeaseResponse:
        done = await self._leases.release(
            messages.target(request.agent),
            request.epoch,
            is_done=request.is_done,
            actor=calls.actor(context, request.actor),
            timeout_s=calls.timeout_s(context),
        )
        return lease_pb2.ReleaseLeaseResponse(
            header=self._headers.make(), lease=messages.lease(done.record), replayed=done.replayed
        )

    @calls.unary
    async def DescribeLease(
        self, request: lease_pb2.DescribeLeaseRequest, context: Context
    ) -> lease_pb2.DescribeLeaseResponse:
        target = messages.target(request.agent)
        record = await self._leases.lease(target, read_options(request.options, context))
        info = messages.lease(record) if record is not None else messages.no_lease(target)
        return lease_pb2.DescribeLeaseResponse(header=self._headers.make(), lease=info)

    @calls.unary
    async def ListLeases(self, request: lease_pb2.ListLeasesRequest, context: Context) -> lease_pb2.ListLeasesResponse:
        after = messages.target(request.after) if request.HasField("after") else None
        how = read_options(request.options, context)
        rights = partial(calls.permissions, context)
        page = await self._leases.leases(request.namespace, request.prefix, after, request.limit, how, rights)
        listed = [messages.lease(record) for record in page.items]
        return lease_pb2.ListLeasesResponse(header=self._headers.make(), leases=listed, more=page.more)


def _renewal(refused: Refused | None) -> lease_pb2.LeaseRenewal:
    if refused is None:
        return lease_pb2.LeaseRenewal()
    return lease_pb2.LeaseRenewal(reason=refused.reason, message=refused.message, metadata=refused.metadata)
