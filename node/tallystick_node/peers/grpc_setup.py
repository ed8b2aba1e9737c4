"""Options, TLS credentials and channels of gRPC between nodes, and the backoff for reconnects.

- gRPC retries nothing: a message is sent once and in order, or lost with its link.
- A peer is pinged after `KEEPALIVE_S` of silence, and disconnected if it does not answer within the same time.
- TLS is mutual: both sides need a certificate of the peer CA. The caller checks that the certificate has the name of
  the node that it wants to reach, whatever its address.
- Each purpose has its own connection, so that none delays another.
"""

from __future__ import annotations

import logging
import random
import ssl
from collections.abc import Callable
from pathlib import Path
from typing import Final, NamedTuple, cast

import grpc
from msgspec import Struct

from tallystick._common.channels import ReplaceableChannel
from tallystick._common.encryption.pem import load_pem, read_pem
from tallystick_node.config.values import TLSConfig
from tallystick_node.host.interface import Host
from tallystick_node.peers.identity import certificate_name
from tallystick_node.peers.limits import KEEPALIVE_S

type Options = tuple[tuple[str, int | str], ...]

PEER_SERVICE: Final = "tallystick.peer.v1.PeerService"
LINK_METHOD: Final = "Link"
FETCH_METHOD: Final = "FetchSnapshot"
CONTEXT_LINK_METHOD: Final = "ContextLink"
JOIN_METHOD: Final = "Join"
COMPARE_METHOD: Final = "CompareContexts"

_MESSAGE_BYTES: Final = 17 * 1024 * 1024  # larger than a frame, so that a too large one gets this node's own refusal

_COMMON: Final[Options] = (
    ("grpc.max_send_message_length", _MESSAGE_BYTES),
    ("grpc.max_receive_message_length", _MESSAGE_BYTES),
    ("grpc.keepalive_time_ms", int(KEEPALIVE_S * 1000)),
    ("grpc.keepalive_timeout_ms", int(KEEPALIVE_S * 1000)),
    ("grpc.http2.ping_timeout_ms", int(KEEPALIVE_S * 1000)),  # without this, gRPC 1.85 waits 60 s for the answer
    ("grpc.http2.max_pings_without_data", 0),  # 0: no limit; the streams may be idle for hours
)

CHANNEL_OPTIONS: Final[Options] = (
    *_COMMON,
    ("grpc.use_local_subchannel_pool", 1),  # otherwise two channels to one address share a connection
    ("grpc.enable_retries", 0),
    ("grpc.enable_http_proxy", 0),  # a proxy in the environment is not meant for nodes
    ("grpc.initial_reconnect_backoff_ms", 50),
    ("grpc.min_reconnect_backoff_ms", 500),  # also the timeout of an attempt to connect
    ("grpc.max_reconnect_backoff_ms", 500),
    ("grpc.dns_min_time_between_resolutions_ms", 1000),  # finds a peer's new address in 1 s instead of 30 s
)

SERVER_OPTIONS: Final[Options] = (
    *_COMMON,
    ("grpc.http2.min_ping_interval_without_data_ms", 500),  # otherwise the peers' keepalive pings count as an attack
    ("grpc.http2.max_ping_strikes", 0),
    ("grpc.so_reuseport", 0),  # a second process on this port must fail, not take half of the streams
)

log: Final = logging.getLogger(__name__)


class TCPCredentials(NamedTuple):
    """TLS settings for TCP connections without gRPC."""

    server: ssl.SSLContext
    client: ssl.SSLContext


class PeerCredentials(Struct):
    """Certificates for both directions. Without `tcp`, messages go over gRPC only."""

    server: grpc.ServerCredentials
    channel: grpc.ChannelCredentials
    tcp: TCPCredentials | None = None

    def connect_with(self, new: PeerCredentials) -> None:
        """Use other certificates for the connections that this node opens from now on."""
        self.channel = new.channel
        if self.tcp is not None and new.tcp is not None:
            self.tcp = TCPCredentials(self.tcp.server, new.tcp.client)

    def self_test(self, node_id: str) -> str:
        """Return why a node with the same CA would refuse these certificates, or "" if it would not."""
        if self.tcp is None:
            return "OpenSSL cannot use it"
        to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
        client = self.tcp.client.wrap_bio(to_client, to_server, server_hostname=certificate_name(node_id))
        server = self.tcp.server.wrap_bio(to_server, to_client, server_side=True)
        for side in (client, server) * 3:  # the longest handshake has three round trips
            try:
                side.do_handshake()
            except ssl.SSLWantReadError:
                continue
            except ssl.SSLError as error:
                return str(getattr(error, "verify_message", error))
        return ""


def configured_credentials(tls: TLSConfig | None) -> PeerCredentials | None:
    """Read the credentials that a node's settings name, or return None without TLS."""
    return None if tls is None else read_peer_credentials(tls.peer_ca, tls.peer_cert, tls.peer_key)


def read_peer_credentials(ca: Path, cert: Path, key: Path) -> PeerCredentials:
    """Read credentials from PEM files."""
    tcp = None
    try:
        tcp = TCPCredentials(
            mutual_context(ssl.PROTOCOL_TLS_SERVER, ca, cert, key),
            mutual_context(ssl.PROTOCOL_TLS_CLIENT, ca, cert, key),
        )
    except ssl.SSLError as error:  # gRPC has its own TLS library, which accepts short keys, for example
        extra = {"event": "peer_tcp_unavailable", "path": str(cert), "why": str(error)}
        log.warning("Raft messages go over gRPC: this certificate is refused for TCP", extra=extra)
    return peer_credentials(read_pem(ca), read_pem(cert), read_pem(key), tcp)


def mutual_context(protocol: int, ca: Path, cert: Path, key: Path) -> ssl.SSLContext:
    """Return a context that demands a certificate of the other side. Raises OSError."""
    context = ssl.SSLContext(protocol)
    context.verify_mode = ssl.CERT_REQUIRED
    load_pem(context, ca, cert, key)
    return context


def peer_credentials(
    ca_pem: bytes, cert_pem: bytes, key_pem: bytes, tcp: TCPCredentials | None = None
) -> PeerCredentials:
    """Create credentials from PEM data: the trusted CA, and this node's certificate chain and key."""
    return PeerCredentials(
        server=grpc.ssl_server_credentials([(key_pem, cert_pem)], root_certificates=ca_pem, require_client_auth=True),
        channel=grpc.ssl_channel_credentials(root_certificates=ca_pem, private_key=key_pem, certificate_chain=cert_pem),
        tcp=tcp,
    )


def listen(server: grpc.aio.Server, address: str, credentials: PeerCredentials | None) -> None:
    """Bind a server to the port for nodes."""
    if credentials is None:
        server.add_insecure_port(address)
    else:
        server.add_secure_port(address, credentials.server)


def name_override(peer_id: str) -> tuple[str, str]:
    """Return the channel option that makes the client expect this node's name in the certificate."""
    return ("grpc.ssl_target_name_override", certificate_name(peer_id))


def open_channel(host: Host, peer_id: str, endpoint: str, credentials: PeerCredentials | None) -> grpc.aio.Channel:
    """Open a separate channel to a peer. With TLS, the peer must present the certificate of that node."""
    if credentials is None:
        return host.open_channel(endpoint, None, CHANNEL_OPTIONS)
    options = (*CHANNEL_OPTIONS, name_override(peer_id))
    channel = _RenewingChannel(credentials, lambda current: host.open_channel(endpoint, current, options))
    return cast("grpc.aio.Channel", channel)


class _RenewingChannel(ReplaceableChannel):
    """A channel that is replaced by its first call after a reload, since gRPC cannot change a channel's credentials."""

    def __init__(
        self, credentials: PeerCredentials, open_new: Callable[[grpc.ChannelCredentials], grpc.aio.Channel]
    ) -> None:
        self._credentials, self._open_new = credentials, open_new
        self._used = credentials.channel
        super().__init__(open_new(self._used))

    def _current(self) -> grpc.aio.Channel:
        if self._used is not self._credentials.channel and not self._is_closed:
            self._used = self._credentials.channel
            self._replace(lambda: self._open_new(self._used))
        return self._channel


BACKOFF_MIN_S: Final = 0.05
BACKOFF_MAX_S: Final = 1.0


class Backoff:
    """Increasing wait between reconnects, doubled from `BACKOFF_MIN_S` to `BACKOFF_MAX_S`.

    Each wait is a random value between half of it and all, so that nodes do not reconnect at the same time.
    """

    def __init__(self, rng: random.Random | None = None) -> None:
        self._rng = rng or random.Random()
        self._ceiling_s = BACKOFF_MIN_S

    def next_s(self) -> float:
        """Return the next wait in seconds."""
        ceiling_s = self._ceiling_s
        self._ceiling_s = min(ceiling_s * 2, BACKOFF_MAX_S)
        return ceiling_s * self._rng.uniform(0.5, 1.0)

    def reset(self) -> None:
        """Continue with the shortest wait."""
        self._ceiling_s = BACKOFF_MIN_S
