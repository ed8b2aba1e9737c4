"""Renew a lease on another thread while a plain function blocks the event loop.

Without it, a step whose effect takes longer than `ttl_s` would lose the lease, and its result with it. It runs only
during such a function, because a program that hangs elsewhere must lose its lease.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass

import grpc

from tallystick._rpc.calls import Calls
from tallystick.v1 import lease_pb2, lease_pb2_grpc


@dataclass(frozen=True, slots=True)
class BlockedRenewal:
    """Renews one lease from another thread.

    Attributes:
        pause_s: time between two renewals.
        is_held: returns whether the lease is still held.
        confirmed_s: returns the time at which the last successful renewal was sent.
        confirm: called with the time at which a successful renewal was sent.
    """

    calls: Calls
    request: lease_pb2.RenewLeaseRequest
    pause_s: float
    is_held: Callable[[], bool]
    confirmed_s: Callable[[], float]
    confirm: Callable[[float], None]

    @contextmanager
    def running(self) -> Iterator[None]:
        """Renew the lease within the block, which may block the event loop."""
        ended = threading.Event()
        thread = threading.Thread(target=self._renew_until, args=(ended,), name="tallystick lease", daemon=True)
        thread.start()
        try:
            yield
        finally:
            ended.set()
            thread.join()

    def is_due(self, pauses: float) -> bool:
        """Return whether the lease is held, and was last renewed more than this many times `pause_s` ago."""
        return self.is_held() and self.calls.outside.clock() - self.confirmed_s() > pauses * self.pause_s

    def renew(self, ended: threading.Event | None = None) -> None:
        """Renew the lease at the first node that answers, unless `ended` is set before."""
        for endpoint in self.calls.endpoints.all():
            if (ended is not None and ended.is_set()) or self._renew(endpoint.target, endpoint.credentials):
                return

    def _renew_until(self, ended: threading.Event) -> None:
        while not ended.wait(self.pause_s) and self.is_held():
            self.renew(ended)

    def _renew(self, address: str, credentials: grpc.ChannelCredentials | None, *, may_repeat: bool = True) -> bool:
        """Renew the lease at one node, over a connection of its own. Return whether the node answered."""
        token = self.calls.token
        if token is not None and token.is_due():
            token.read()
        with grpc.secure_channel(address, credentials) if credentials else grpc.insecure_channel(address) as channel:
            sent_s = self.calls.outside.clock()
            try:
                lease_pb2_grpc.LeaseServiceStub(channel).RenewLease(
                    self.request, timeout=self.pause_s, metadata=() if token is None else token.metadata
                )
            except grpc.RpcError as error:
                if token is not None and error.code() is grpc.StatusCode.UNAUTHENTICATED and may_repeat:
                    return token.refused({}) and self._renew(address, credentials, may_repeat=False)
                return error.code() not in (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.DEADLINE_EXCEEDED)
            self.confirm(sent_s)
            return True
