"""The endpoints of a cluster: the channel, stubs and recent failures of each, and the choice of the next one.

- Calls are sent only over a connected channel (see `connect`), so a failure before that means that nothing happened.
- The task that waits for the channel is never cancelled, since gRPC keeps a pointer to it. Closing the channel ends it.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections.abc import Callable, Iterable
from random import Random
from typing import TYPE_CHECKING, Final, cast

import grpc

from tallystick._common.call_limits import MAX_REQUEST_BYTES
from tallystick._connection.call_stream import FrameOptions, MultiplexedChannel
from tallystick._connection.environment import Environment, Routing, SystemEnvironment, Transport
from tallystick._connection.tls import Certificates
from tallystick._connection.token import Token, TokenChannel
from tallystick._model.convert import READS
from tallystick._model.json import to_time
from tallystick.errors import Invalid, Unavailable
from tallystick.v1 import (
    access_pb2_grpc,
    backup_pb2_grpc,
    branch_pb2_grpc,
    causality_pb2_grpc,
    cluster_pb2_grpc,
    context_pb2_grpc,
    erasure_pb2_grpc,
    lease_pb2_grpc,
    maintenance_pb2_grpc,
    payload_pb2_grpc,
    permit_pb2_grpc,
    reads_pb2_grpc,
    retention_pb2_grpc,
    schema_pb2_grpc,
    state_pb2_grpc,
    step_pb2_grpc,
    team_pb2_grpc,
    workflow_pb2_grpc,
)

if TYPE_CHECKING:
    from tallystick.v1.access_pb2_grpc import AccessServiceAsyncStub
    from tallystick.v1.backup_pb2_grpc import BackupServiceAsyncStub
    from tallystick.v1.branch_pb2_grpc import BranchServiceAsyncStub
    from tallystick.v1.causality_pb2_grpc import CausalityServiceAsyncStub
    from tallystick.v1.cluster_pb2_grpc import ClusterServiceAsyncStub, MemberServiceAsyncStub
    from tallystick.v1.context_pb2_grpc import ContextServiceAsyncStub
    from tallystick.v1.erasure_pb2_grpc import ErasureServiceAsyncStub
    from tallystick.v1.lease_pb2_grpc import LeaseServiceAsyncStub
    from tallystick.v1.maintenance_pb2_grpc import MaintenanceServiceAsyncStub
    from tallystick.v1.payload_pb2_grpc import PayloadServiceAsyncStub
    from tallystick.v1.permit_pb2_grpc import PermitServiceAsyncStub
    from tallystick.v1.reads_pb2_grpc import ReadServiceAsyncStub
    from tallystick.v1.retention_pb2_grpc import RetentionServiceAsyncStub
    from tallystick.v1.schema_pb2_grpc import SchemaServiceAsyncStub
    from tallystick.v1.state_pb2_grpc import StateServiceAsyncStub
    from tallystick.v1.step_pb2_grpc import StepServiceAsyncStub
    from tallystick.v1.team_pb2_grpc import TeamServiceAsyncStub
    from tallystick.v1.workflow_pb2_grpc import WorkflowServiceAsyncStub

DEFAULT_PORT: Final = 7420
MAX_ENDPOINTS: Final = 32
"""Endpoints that one client uses."""
DEFAULT_ENDPOINTS: Final = "127.0.0.1:7420,127.0.0.1:7430,127.0.0.1:7440"
"""Client addresses of the nodes of `tallystick dev`."""

MAX_RESPONSE_BYTES: Final = 24 * 1024 * 1024
"""Largest answer that a client accepts, which is enough for the largest state with a page of mutations."""

_OPTIONS: Final[tuple[tuple[str, int], ...]] = (
    ("grpc.max_send_message_length", MAX_REQUEST_BYTES),
    ("grpc.max_receive_message_length", MAX_RESPONSE_BYTES),
    ("grpc.enable_retries", 0),  # the client retries with the idempotency key; two layers of retries would multiply
    ("grpc.use_local_subchannel_pool", 1),
    ("grpc.enable_http_proxy", 0),
    ("grpc.min_reconnect_backoff_ms", 1000),  # also the time limit of a connection attempt
    ("grpc.initial_reconnect_backoff_ms", 50),
    ("grpc.max_reconnect_backoff_ms", 500),
    ("grpc.keepalive_time_ms", 10_000),  # detects a frozen or vanished node during an idle watch
    ("grpc.keepalive_timeout_ms", 3_000),
    ("grpc.http2.ping_timeout_ms", 3_000),  # else gRPC waits a minute for the answer to a ping
    ("grpc.http2.max_pings_without_data", 0),
)

_DRAIN_S: Final = 15.0
"""How long a replaced channel stays open, since a node that stops still answers its running calls."""

_REST_INITIAL_S: Final = 0.05
_REST_MAX_S: Final = 5.0
_REST_DOUBLINGS: Final = 7  # 0.05 s * 2**7 > 5 s


def parse_address(text: str) -> str:
    """Return `host:port`, with the default port if the text has none.

    Raises:
        Invalid: the text is not an address.
    """
    text = text.strip()
    host, colon, port = text.rpartition(":")
    if not colon or text.endswith("]"):  # without a port; "[::1]" contains colons too
        host, port = text, str(DEFAULT_PORT)
    bare_ipv6 = ":" in host and not (host.startswith("[") and host.endswith("]"))
    if (
        not host
        or bare_ipv6
        or any(char.isspace() or char == "/" for char in host)
        or not (port.isascii() and port.isdecimal())
    ):
        raise Invalid(f"not an endpoint (host:port): {text!r}", metadata={"field": "endpoints"})
    if not 0 < int(port) < 65536:
        raise Invalid(f"not a valid port: {text!r}", metadata={"field": "endpoints"})
    return f"{host}:{int(port)}"


class Endpoint:
    """An address with one channel, which is opened when it is first needed."""

    # The stubs of each service. `connect` sets them.
    state: StateServiceAsyncStub
    reads: ReadServiceAsyncStub
    cluster: ClusterServiceAsyncStub
    members: MemberServiceAsyncStub
    contexts: ContextServiceAsyncStub
    leases: LeaseServiceAsyncStub
    workflows: WorkflowServiceAsyncStub
    permits: PermitServiceAsyncStub
    branches: BranchServiceAsyncStub
    steps: StepServiceAsyncStub
    teams: TeamServiceAsyncStub
    schemas: SchemaServiceAsyncStub
    causality: CausalityServiceAsyncStub
    payloads: PayloadServiceAsyncStub
    retention: RetentionServiceAsyncStub
    access: AccessServiceAsyncStub
    backups: BackupServiceAsyncStub
    maintenance: MaintenanceServiceAsyncStub
    erasures: ErasureServiceAsyncStub

    def __init__(
        self,
        address: str,
        certificates: Certificates | None,
        runtime: Environment | None = None,
        token: Token | None = None,
    ) -> None:
        self.address = address
        self._token = token
        self.backoff_until_s = 0.0
        self.is_silent = False
        """Whether a call has timed out since the last answer."""
        self.replacement: tuple[float, Endpoint | None] = (0.0, None)
        """Until when its streams move to which node if it has no leader. None: the others have none either."""
        self.intercept: Callable[[grpc.aio.Channel], grpc.aio.Channel] | None = None
        """For the test kit: replaces the channel that the stubs use, whatever the transport."""
        self._failures = 0
        self._certificates = certificates
        self.credentials = None if certificates is None else certificates.credentials
        self._runtime: Environment = runtime or SystemEnvironment()
        self._channel: grpc.aio.Channel | None = None
        self._multiplexed: MultiplexedChannel | None = None
        self._connecting: asyncio.Task[bool] | None = None
        self._replaced: dict[asyncio.Task[None], asyncio.Event] = {}
        """Tasks that close the channels of older certificates, each with the event that ends its wait."""

    @property
    def target(self) -> str:
        """The address for gRPC."""
        return self.address

    def is_connected(self) -> bool:
        """Return whether a call can be sent now."""
        channel = self._channel
        return channel is not None and channel.get_state() is grpc.ChannelConnectivity.READY

    async def start(self) -> None:
        """Start the node if this endpoint does so, and wait for it: a time limit for its answer begins afterwards."""

    async def wait_first_start(self) -> None:
        """Wait for the start that no time limit includes, if this endpoint starts its node. Calls report a failure."""

    async def connect(self, timeout_s: float) -> bool:
        """Wait until a call can be sent. Return False if the endpoint cannot be reached within this time."""
        if self._certificates is not None:
            self._use_renewed(self._certificates)
        channel = self._open()
        if self._connecting is None or self._connecting.done():
            self._connecting = asyncio.create_task(_connected(channel))
        task = self._connecting
        done, _ = await asyncio.wait((task,), timeout=timeout_s)  # unlike `wait_for`, `wait` does not cancel the task
        return bool(done) and not task.cancelled() and task.result() and self.is_connected()

    def unreachable(self) -> Unavailable:
        """Return the error for a failed `connect`."""
        why, metadata = "connection refused, no answer, or TLS settings that do not match", {"endpoint": self.address}
        if self._certificates is not None and (problem := self._certificates.problem(to_time(self._runtime.unix_ms()))):
            why, metadata["tls"] = problem, "certificate"
        elif self._token is not None:
            why += "; without a certificate, use the nodes' token_address"
        advice = "" if "tls" in metadata else _advice_for_folder(self.address)
        return Unavailable(f"cannot connect to {self.address}: {why}", metadata=metadata, advice=advice)

    def succeeded(self) -> None:
        """Reset the failures after an answer."""
        if self._token is not None:
            self._token.accepted()
        self._failures, self.is_silent = 0, False
        self.backoff_until_s = 0.0

    def failed(self, now_s: float) -> None:
        """Back off from the endpoint after a failure, longer each time. Failures during that time are not counted."""
        if now_s < self.backoff_until_s:
            return
        self.backoff_until_s = now_s + min(_REST_MAX_S, _REST_INITIAL_S * 2 ** min(self._failures, _REST_DOUBLINGS))
        self._failures += 1

    def move_waits_if_failing(self) -> None:
        """Send the waits elsewhere if the last call has failed. They would notice a frozen node only by its pings."""
        if self._failures and self._multiplexed is not None:
            self._multiplexed.fail_streams()

    async def close(self) -> None:
        """Close the channel and end all its calls."""
        channel, self._channel = self._channel, None
        await _close(channel, self._multiplexed, self._connecting)
        for task, ended in list(self._replaced.items()):
            ended.set()
            await asyncio.wait((task,))

    def drop(self) -> None:
        """Forget a channel whose event loop has ended."""
        self._replaced = {}
        self._channel = self._multiplexed = self._connecting = None

    def _open(self) -> grpc.aio.Channel:
        if self._channel is None:
            self._channel = self._runtime.open_channel(self.target, self.credentials, _OPTIONS)
            channel = self._channel
            if self._token is not None:
                channel = cast("grpc.aio.Channel", TokenChannel(channel, self._token))
            if self._runtime.transport is not Transport.GRPC:
                frames = self._frame_options()
                self._multiplexed = MultiplexedChannel(channel, self._runtime.clock, READS, frames, self._token)
                channel = cast("grpc.aio.Channel", self._multiplexed)  # has all methods that stubs use
            if self.intercept is not None:
                channel = self.intercept(channel)
            self.state = state_pb2_grpc.StateServiceStub(channel)
            self.reads = reads_pb2_grpc.ReadServiceStub(channel)
            self.cluster = cluster_pb2_grpc.ClusterServiceStub(channel)
            self.members = cluster_pb2_grpc.MemberServiceStub(channel)
            self.contexts = context_pb2_grpc.ContextServiceStub(channel)
            self.leases = lease_pb2_grpc.LeaseServiceStub(channel)
            self.workflows = workflow_pb2_grpc.WorkflowServiceStub(channel)
            self.permits = permit_pb2_grpc.PermitServiceStub(channel)
            self.teams = team_pb2_grpc.TeamServiceStub(channel)
            self.payloads = payload_pb2_grpc.PayloadServiceStub(channel)
            self.branches = branch_pb2_grpc.BranchServiceStub(channel)
            self.steps = step_pb2_grpc.StepServiceStub(channel)
            self.schemas = schema_pb2_grpc.SchemaServiceStub(channel)
            self.causality = causality_pb2_grpc.CausalityServiceStub(channel)
            self.retention = retention_pb2_grpc.RetentionServiceStub(channel)
            self.access = access_pb2_grpc.AccessServiceStub(channel)
            self.backups = backup_pb2_grpc.BackupServiceStub(channel)
            self.erasures = erasure_pb2_grpc.ErasureServiceStub(channel)
            self.maintenance = maintenance_pb2_grpc.MaintenanceServiceStub(channel)
        return self._channel

    def _frame_options(self) -> FrameOptions | None:
        context = None if self._certificates is None else self._certificates.context
        if self._runtime.transport is not Transport.TCP or (self._certificates is not None and context is None):
            return None
        return FrameOptions(self.address, context, self._runtime.route if isinstance(self._runtime, Routing) else None)

    def _use_renewed(self, certificates: Certificates) -> None:
        """Replace the channel if the files have changed, since gRPC cannot change a channel's credentials."""
        certificates.refresh()
        if certificates.credentials is self.credentials:
            return
        self.credentials = certificates.credentials
        if self._channel is not None:
            ended = asyncio.Event()
            task = asyncio.create_task(_close_later(ended, self._channel, self._multiplexed, self._connecting))
            self._replaced[task] = ended
            task.add_done_callback(self._replaced.pop)
            self._channel = self._multiplexed = self._connecting = None


class Endpoints:
    """The known endpoints, their health, and the leader.

    - Writes and linearizable reads go to the leader, if it is known and healthy; else to any node, which forwards them.
    - Other reads and watches stay with one node, chosen at random, until it fails. This spreads the clients, and lets
      each see states in order.
    - A failed endpoint is avoided for a while. If all are, the one that is available first is used.
    - Leaders named by nodes are added, up to `MAX_ENDPOINTS` endpoints in total. None is removed.

    Args:
        pinned: use only the given endpoints, whichever node leads.
    """

    def __init__(
        self, addresses: Iterable[str], make: Callable[[str], Endpoint], rng: Random, *, pinned: bool = False
    ) -> None:
        self._make = make
        self._pinned = pinned
        self._known: dict[str, Endpoint] = {}
        self._leader: Endpoint | None = None
        self._leader_address = ""
        for address in addresses:
            self._known.setdefault(address, make(address))
        if not self._known:
            raise Invalid("at least one endpoint is required", metadata={"field": "endpoints"})
        if len(self._known) > MAX_ENDPOINTS:
            raise Invalid(f"too many endpoints; the maximum is {MAX_ENDPOINTS}", metadata={"field": "endpoints"})
        self._order = list(self._known.values())
        rng.shuffle(self._order)
        self._position = 0
        self._intercept: Callable[[grpc.aio.Channel], grpc.aio.Channel] | None = None

    def all(self) -> list[Endpoint]:
        """Return all known endpoints, the given ones first."""
        return list(self._known.values())

    def intercept(self, wrap: Callable[[grpc.aio.Channel], grpc.aio.Channel]) -> None:
        """Wrap each channel that is opened from now on, also of endpoints that are added later. For the test kit."""
        self._intercept = wrap
        for endpoint in self._known.values():
            endpoint.intercept = wrap

    def overlap(self, other: Endpoints) -> bool:
        """Return whether two clients share a node, and so a cluster."""
        return self is other or not self._known.keys().isdisjoint(other._known)

    def __contains__(self, address: str) -> bool:
        return address in self._known

    def for_leader(self, now_s: float) -> Endpoint:
        """Return the endpoint for a write."""
        leader = self._leader
        if leader is not None and leader.backoff_until_s <= now_s:
            return leader
        return self.for_any(now_s)

    def for_any(self, now_s: float) -> Endpoint:
        """Return the endpoint for a request that any node can answer."""
        current = self._order[self._position]
        if current.backoff_until_s <= now_s:
            return current
        for step in range(len(self._order)):
            endpoint = self._order[(self._position + step) % len(self._order)]
            if endpoint.backoff_until_s <= now_s:
                self._position = (self._position + step) % len(self._order)
                return endpoint
        return min(self._order, key=lambda endpoint: endpoint.backoff_until_s)

    def move_to(self, endpoint: Endpoint) -> None:
        """Send requests that any node can answer to an endpoint that has just answered."""
        endpoint.succeeded()
        self._position = self._order.index(endpoint)

    def get(self, address: str) -> Endpoint | None:
        """Return the endpoint of an address, adding it if it is new. None: there are too many."""
        known = self._known.get(address)
        if known is None and len(self._known) < MAX_ENDPOINTS:
            known = self._known[address] = self._make(address)
            known.intercept = self._intercept
            self._order.append(known)
        return known

    def learn_leader(self, address: str) -> None:
        """Record the leader's endpoint, as named by a node; "" means unknown."""
        if not address or address == self._leader_address or self._pinned:
            return
        try:
            leader = self.get(parse_address(address))
        except Invalid:  # the address comes from a node's configuration, so the caller can't fix it
            leader = None
        if leader is not None:
            self._leader, self._leader_address = leader, address
            for endpoint in self._order:
                if endpoint is not leader or leader.is_silent:  # Only this client may have lost its link to the leader.
                    endpoint.move_waits_if_failing()

    def forget_leader(self, endpoint: Endpoint) -> None:
        """Forget the leader if it was this endpoint, which failed or no longer leads."""
        if self._leader is endpoint:
            self._leader, self._leader_address = None, ""

    async def close(self) -> None:
        """Close all channels."""
        for endpoint in self.all():
            await endpoint.close()


def _advice_for_folder(address: str) -> str | None:
    """Return advice if a host name without a port is also the name of a folder, which was probably meant."""
    name = address.removesuffix(f":{DEFAULT_PORT}")
    if name == address or not os.path.isdir(name):  # noqa: PTH112 - it never raises
        return None
    return f"{name} was taken for a host name. For a store in the folder of that name, write ./{name}."


async def _close_later(
    ended: asyncio.Event,
    channel: grpc.aio.Channel,
    multiplexed: MultiplexedChannel | None,
    connecting: asyncio.Task[bool] | None,
) -> None:
    with contextlib.suppress(TimeoutError):
        await asyncio.wait_for(ended.wait(), _DRAIN_S)
    await _close(channel, multiplexed, connecting)


async def _close(
    channel: grpc.aio.Channel | None, multiplexed: MultiplexedChannel | None, connecting: asyncio.Task[bool] | None
) -> None:
    if multiplexed is not None:
        await multiplexed.close()
    if channel is not None:
        await channel.close(None)
    if connecting is not None:
        await asyncio.wait((connecting,), timeout=1.0)


async def _connected(channel: grpc.aio.Channel) -> bool:
    while True:
        state = channel.get_state(try_to_connect=True)
        if state is grpc.ChannelConnectivity.READY:
            return True
        if state in (grpc.ChannelConnectivity.TRANSIENT_FAILURE, grpc.ChannelConnectivity.SHUTDOWN):
            return False
        await channel.wait_for_state_change(state)
