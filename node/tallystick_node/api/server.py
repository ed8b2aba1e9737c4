"""gRPC server for clients: services, health checks, reflection, limits and TLS."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Final, NamedTuple, cast

import grpc
from grpc_health.v1 import health, health_pb2, health_pb2_grpc
from grpc_health.v1._async import HealthServicer
from grpc_reflection.v1alpha import reflection, reflection_pb2_grpc
from grpc_reflection.v1alpha._async import ReflectionServicer

from tallystick.v1 import (
    calls_pb2,
    calls_pb2_grpc,
)
from tallystick_node.access.guard import Guard
from tallystick_node.api.call_dispatch import CallLimit, Methods
from tallystick_node.api.call_stream import CallPort, CallServicer, FramesAddress
from tallystick_node.api.calls import Servicer, Together
from tallystick_node.api.guard.handlers import GuardedMethods
from tallystick_node.host.interface import Host
from tallystick_node.host.system import connection_limit

MAX_REQUEST_BYTES: Final = 8 * 1024 * 1024
"""Maximum size of a request. gRPC refuses a larger one as RESOURCE_EXHAUSTED before it is read."""

MAX_RESPONSE_BYTES: Final = 24 * 1024 * 1024
"""Maximum size of a response: the largest state with a page of mutations."""

PENDING_CALLS: Final = 10_000
"""Calls that may wait until this node accepts or refuses them. gRPC resets further ones without a reason."""

_OPTIONS: Final = (
    ("grpc.server.max_pending_requests", PENDING_CALLS),
    ("grpc.server.max_pending_requests_hard_limit", PENDING_CALLS),
    ("grpc.max_send_message_length", MAX_RESPONSE_BYTES),
    ("grpc.max_receive_message_length", MAX_REQUEST_BYTES),
    ("grpc.so_reuseport", 0),  # a second process on this port must fail instead of taking half of the calls
    ("grpc.keepalive_time_ms", 20_000),
    ("grpc.keepalive_timeout_ms", 10_000),
    ("grpc.http2.ping_timeout_ms", 10_000),  # else gRPC waits a minute for the answer to a ping
    ("grpc.http2.min_ping_interval_without_data_ms", 1_000),
)


class ServerTLS(NamedTuple):
    """Credentials of the port that demands client certificates, and of the one for tokens."""

    for_certificates: grpc.ServerCredentials
    for_tokens: grpc.ServerCredentials


class ClientServer:
    """gRPC server for clients. Call `start`, then `set_serving` when the node has a leader or loses it, then `stop`."""

    def __init__(
        self,
        host: Host,
        servicers: Sequence[Servicer],
        max_concurrent_calls: int,
        guard: Guard,
        interceptors: Sequence[grpc.aio.ServerInterceptor[Any, Any]] = (),
        writes: Mapping[str, Together] | None = None,
    ) -> None:
        limit = self.limit = CallLimit(max_concurrent_calls)
        self._server = host.make_server(
            (*_OPTIONS, ("grpc.max_allowed_incoming_connections", connection_limit())),
            # gRPC also counts the calls that are being refused, and gives no reason when it refuses one itself.
            max_concurrent_calls=2 * max_concurrent_calls + PENDING_CALLS,
            interceptors=(*interceptors, limit),
        )
        guarded = GuardedMethods(self._server, guard)
        server = cast("grpc.aio.Server", guarded)  # has the methods that the generated code calls
        together = dict(writes or {})
        for servicer in servicers:
            servicer.add_to(server)
            together.update(servicer.together())
        self._health = HealthServicer()
        health_pb2_grpc.add_HealthServicer_to_server(self._health, self._server)
        self._port = CallPort(host.random_bytes)
        methods = Methods(guarded.unary, guarded.together(together), limit, guarded.streams)
        self._calls = CallServicer(methods, self._port, guard)
        calls_pb2_grpc.add_CallServiceServicer_to_server(self._calls, self._server)
        calls_name = calls_pb2.DESCRIPTOR.services_by_name["CallService"].full_name
        self._services = (*guarded.services, calls_name, health.SERVICE_NAME, reflection.SERVICE_NAME)
        """Names for health checks."""
        reflection_pb2_grpc.add_ServerReflectionServicer_to_server(ReflectionServicer(self._services), server)

    async def start(
        self,
        address: str,
        tls: ServerTLS | None,
        frames: FramesAddress | Path | None = None,
        token_address: str | None = None,
    ) -> None:
        """Listen on `host:port`, with mutual TLS if `tls` is given.

        Args:
            frames: address for calls over plain TCP or TLS connections, the path of a Unix socket for them, or None.
            token_address: a second `host:port`, with `tls` but without client certificates: callers need a token.
        """
        if token_address is not None:
            if tls is None:
                raise ValueError("token_address needs TLS")
            self._server.add_secure_port(token_address, tls.for_tokens)
        if frames is not None:
            await self._port.start(frames)
        if tls is None:
            self._server.add_insecure_port(address)
        else:
            self._server.add_secure_port(address, tls.for_certificates)
        await self._server.start()

    async def set_serving(self, is_serving: bool) -> None:
        """Set the status that health checks return."""
        status = health_pb2.HealthCheckResponse.SERVING if is_serving else health_pb2.HealthCheckResponse.NOT_SERVING
        for service in ("", *self._services):
            await self._health.set(service, status)

    async def stop(self, grace_s: float) -> None:
        """Refuse new calls, and wait up to `grace_s` for running ones."""
        await self._health.enter_graceful_shutdown()
        self._calls.close()
        await self._server.stop(grace_s)
        await self._calls.wait_ended()
        await self._port.close()
