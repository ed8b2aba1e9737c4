"""gRPC server for clients: services, health checks, reflection, limits and TLS."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Final, cast

import grpc
from grpc_health.v1 import health, health_pb2, health_pb2_grpc
from grpc_health.v1._async import HealthServicer
from grpc_reflection.v1alpha import reflection, reflection_pb2_grpc
from grpc_reflection.v1alpha._async import ReflectionServicer

from tallystick.v1 import (
    access_pb2,
    access_pb2_grpc,
    backup_pb2,
    backup_pb2_grpc,
    branch_pb2,
    branch_pb2_grpc,
    calls_pb2,
    calls_pb2_grpc,
    causality_pb2,
    causality_pb2_grpc,
    cluster_pb2,
    cluster_pb2_grpc,
    context_pb2,
    context_pb2_grpc,
    erasure_pb2,
    erasure_pb2_grpc,
    lease_pb2,
    lease_pb2_grpc,
    maintenance_pb2,
    maintenance_pb2_grpc,
    payload_pb2,
    payload_pb2_grpc,
    reads_pb2,
    reads_pb2_grpc,
    retention_pb2,
    retention_pb2_grpc,
    schema_pb2,
    schema_pb2_grpc,
    state_pb2,
    state_pb2_grpc,
    step_pb2,
    step_pb2_grpc,
    team_pb2,
    team_pb2_grpc,
)
from tallystick_node.access.active_rules import ActiveRules
from tallystick_node.access.authentication import Authenticator
from tallystick_node.access.guard import Guard
from tallystick_node.api.access import AccessServicer
from tallystick_node.api.backups import BackupServicer
from tallystick_node.api.branches import BranchServicer
from tallystick_node.api.call_dispatch import Methods
from tallystick_node.api.call_frames import CallPort, FramesAddress
from tallystick_node.api.call_limit import CallLimit
from tallystick_node.api.call_methods import Together
from tallystick_node.api.call_stream import CallServicer
from tallystick_node.api.causality import CausalityServicer
from tallystick_node.api.cluster import ClusterServicer, MemberServicer
from tallystick_node.api.contexts import ContextServicer
from tallystick_node.api.erasures import ErasureServicer
from tallystick_node.api.guard.handlers import GuardedMethods
from tallystick_node.api.leases import LeaseServicer
from tallystick_node.api.logs import StateServicer
from tallystick_node.api.maintenance import MaintenanceServicer
from tallystick_node.api.payloads import PayloadServicer
from tallystick_node.api.reads import ReadServicer
from tallystick_node.api.retention import RetentionServicer
from tallystick_node.api.schemas import SchemaServicer
from tallystick_node.api.steps import StepServicer
from tallystick_node.api.teams import TeamServicer
from tallystick_node.host.interface import Host
from tallystick_node.host.system import connection_limit

MAX_REQUEST_BYTES: Final = 8 * 1024 * 1024
"""Maximum size of a request. gRPC refuses a larger one as RESOURCE_EXHAUSTED before it is read."""

MAX_RESPONSE_BYTES: Final = 24 * 1024 * 1024
"""Maximum size of a response: the largest state with a page of mutations."""

_ACCESS: Final = access_pb2.DESCRIPTOR.services_by_name["AccessService"].full_name
_BACKUPS: Final = backup_pb2.DESCRIPTOR.services_by_name["BackupService"].full_name
_STATE: Final = state_pb2.DESCRIPTOR.services_by_name["StateService"].full_name
_READS: Final = reads_pb2.DESCRIPTOR.services_by_name["ReadService"].full_name
_CONTEXTS: Final = context_pb2.DESCRIPTOR.services_by_name["ContextService"].full_name
_LEASES: Final = lease_pb2.DESCRIPTOR.services_by_name["LeaseService"].full_name
_STEPS: Final = step_pb2.DESCRIPTOR.services_by_name["StepService"].full_name
_BRANCHES: Final = branch_pb2.DESCRIPTOR.services_by_name["BranchService"].full_name
_TEAMS: Final = team_pb2.DESCRIPTOR.services_by_name["TeamService"].full_name
_PAYLOADS: Final = payload_pb2.DESCRIPTOR.services_by_name["PayloadService"].full_name
_CAUSALITY: Final = causality_pb2.DESCRIPTOR.services_by_name["CausalityService"].full_name
_RETENTION: Final = retention_pb2.DESCRIPTOR.services_by_name["RetentionService"].full_name
_SCHEMAS: Final = schema_pb2.DESCRIPTOR.services_by_name["SchemaService"].full_name
_CLUSTER: Final = cluster_pb2.DESCRIPTOR.services_by_name["ClusterService"].full_name
_ERASURES: Final = erasure_pb2.DESCRIPTOR.services_by_name["ErasureService"].full_name
_MAINTENANCE: Final = maintenance_pb2.DESCRIPTOR.services_by_name["MaintenanceService"].full_name
_MEMBER: Final = cluster_pb2.DESCRIPTOR.services_by_name["MemberService"].full_name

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


@dataclass(frozen=True, slots=True)
class ServerTLS:
    """Credentials of the port that demands client certificates, and of the one for tokens."""

    for_certificates: grpc.ServerCredentials
    for_tokens: grpc.ServerCredentials


class ClientServer:
    """gRPC server for clients. Call `start`, then `set_serving` when the node has a leader or loses it, then `stop`."""

    def __init__(
        self,
        host: Host,
        state: StateServicer,
        cluster: ClusterServicer,
        max_concurrent_calls: int,
        members: MemberServicer | None = None,
        contexts: ContextServicer | None = None,
        leases: LeaseServicer | None = None,
        steps: StepServicer | None = None,
        branches: BranchServicer | None = None,
        teams: TeamServicer | None = None,
        payloads: PayloadServicer | None = None,
        causality: CausalityServicer | None = None,
        retention: RetentionServicer | None = None,
        schemas: SchemaServicer | None = None,
        backups: BackupServicer | None = None,
        access: AccessServicer | None = None,
        maintenance: MaintenanceServicer | None = None,
        interceptors: Sequence[grpc.aio.ServerInterceptor[Any, Any]] = (),
        reads: ReadServicer | None = None,
        guard: Guard | None = None,
        erasures: ErasureServicer | None = None,
    ) -> None:
        guard = guard or _without_rules()
        limit = self.limit = CallLimit(max_concurrent_calls)
        self._server = host.make_server(
            (*_OPTIONS, ("grpc.max_allowed_incoming_connections", connection_limit())),
            # gRPC also counts the calls that are being refused, and gives no reason when it refuses one itself.
            max_concurrent_calls=2 * max_concurrent_calls + PENDING_CALLS,
            interceptors=(*interceptors, limit),
        )
        guarded = GuardedMethods(self._server, guard)
        server = cast("grpc.aio.Server", guarded)  # has the methods that the generated code calls
        state_pb2_grpc.add_StateServiceServicer_to_server(state, server)
        cluster_pb2_grpc.add_ClusterServiceServicer_to_server(cluster, server)
        services = [_STATE, _CLUSTER, health.SERVICE_NAME, reflection.SERVICE_NAME]
        together = {
            f"/{_STATE}/Append": Together(state.append_key, state.append_together),
            f"/{_STATE}/Read": Together(state.read_key, state.read_together),
        }
        if reads is not None:
            reads_pb2_grpc.add_ReadServiceServicer_to_server(reads, server)
            services.append(_READS)
            together[f"/{_READS}/ReadStates"] = Together(reads.read_key, reads.read_together)
        if members is not None:
            cluster_pb2_grpc.add_MemberServiceServicer_to_server(members, server)
            services.append(_MEMBER)
        if contexts is not None:
            context_pb2_grpc.add_ContextServiceServicer_to_server(contexts, server)
            services.append(_CONTEXTS)
        if leases is not None:
            lease_pb2_grpc.add_LeaseServiceServicer_to_server(leases, server)
            services.append(_LEASES)
        if steps is not None:
            step_pb2_grpc.add_StepServiceServicer_to_server(steps, server)
            services.append(_STEPS)
        if branches is not None:
            branch_pb2_grpc.add_BranchServiceServicer_to_server(branches, server)
            services.append(_BRANCHES)
        if teams is not None:
            team_pb2_grpc.add_TeamServiceServicer_to_server(teams, server)
            services.append(_TEAMS)
        if payloads is not None:
            payload_pb2_grpc.add_PayloadServiceServicer_to_server(payloads, server)
            services.append(_PAYLOADS)
        if causality is not None:
            causality_pb2_grpc.add_CausalityServiceServicer_to_server(causality, server)
            services.append(_CAUSALITY)
        if retention is not None:
            retention_pb2_grpc.add_RetentionServiceServicer_to_server(retention, server)
            services.append(_RETENTION)
        if schemas is not None:
            schema_pb2_grpc.add_SchemaServiceServicer_to_server(schemas, server)
            services.append(_SCHEMAS)
        if backups is not None:
            backup_pb2_grpc.add_BackupServiceServicer_to_server(backups, server)
            services.append(_BACKUPS)
        if access is not None:
            access_pb2_grpc.add_AccessServiceServicer_to_server(access, server)
            services.append(_ACCESS)
        if maintenance is not None:
            maintenance_pb2_grpc.add_MaintenanceServiceServicer_to_server(maintenance, server)
            services.append(_MAINTENANCE)
        if erasures is not None:
            erasure_pb2_grpc.add_ErasureServiceServicer_to_server(erasures, server)
            services.append(_ERASURES)
        self._health = HealthServicer()
        health_pb2_grpc.add_HealthServicer_to_server(self._health, self._server)
        self._port = CallPort(host.random_bytes)
        self._calls = CallServicer(Methods(guarded.unary, guarded.together(together), limit), self._port, guard)
        calls_pb2_grpc.add_CallServiceServicer_to_server(self._calls, self._server)
        services.append(calls_pb2.DESCRIPTOR.services_by_name["CallService"].full_name)
        self._services = tuple(services)
        """Names for health checks."""
        reflection_pb2_grpc.add_ServerReflectionServicer_to_server(ReflectionServicer(services), server)

    async def start(
        self, address: str, tls: ServerTLS | None, frames: FramesAddress | None = None, token_address: str | None = None
    ) -> None:
        """Listen on `host:port`, with mutual TLS if `tls` is given.

        Args:
            frames: address for calls over plain TCP or TLS connections, or None.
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


def _without_rules() -> Guard:
    active = ActiveRules()
    return Guard(active, Authenticator(active))
