"""Checked configuration values of a node."""

from __future__ import annotations

from dataclasses import dataclass, field
from pathlib import Path
from urllib.parse import urlencode


class ConfigError(Exception):
    """A setting is missing or invalid. `key` is its name, as in the TOML file."""

    def __init__(self, key: str, problem: str) -> None:
        super().__init__(f"{key}: {problem}")
        self.key = key


def admin_needed() -> ConfigError:
    """Return the error for a node that would begin a cluster with TLS in which nobody has a right."""
    return ConfigError(
        "access_admins",
        "is missing, but a new cluster with TLS begins with its access rules enforced; name the client certificate of "
        'its administrator on each node, as in --access-admin admin or access_admins = ["admin"]',
    )


@dataclass(frozen=True, slots=True)
class Member:
    """Member of the cluster, with its addresses ("host:port")."""

    node_id: str
    peer_endpoint: str
    client_endpoint: str


@dataclass(frozen=True, slots=True)
class TLSConfig:
    """Paths of PEM files. `ca` verifies clients, `cert` and `key` identify this node; `peer_*` are for other nodes."""

    ca: Path
    cert: Path
    key: Path
    peer_ca: Path
    peer_cert: Path
    peer_key: Path


@dataclass(frozen=True, slots=True)
class S3Location:
    """Prefix in an S3-compatible bucket. An empty endpoint or region leaves the choice to boto3."""

    bucket: str
    prefix: str
    endpoint: str = ""
    region: str = ""

    def __str__(self) -> str:
        options = {"endpoint": self.endpoint, "region": self.region}
        query = urlencode({name: value for name, value in options.items() if value}, safe=":/")
        return f"s3://{self.bucket}/{self.prefix}{'?' if query else ''}{query}"


@dataclass(frozen=True, slots=True)
class ArchiveSetting:
    """Archive that retention policies refer to by name."""

    name: str
    location: Path | S3Location


@dataclass(frozen=True)
class NodeConfig:
    """Configuration of a node. Addresses are "host:port"; `members` includes the node itself.

    With `join`, `members` is used only to contact the cluster; the actual members come from its replicated log.

    Default values are defined only here. The table of settings reads them as class attributes, so this class has no
    slots.

    Attributes:
        peer_address: None if the node has no port for other nodes, because it is the only one of a store in a folder.
        client_frames_address: address for client calls over TCP. Port 0 lets the system choose one; None disables it,
            so that all calls use gRPC at `client_address`.
        advertise_client_frames: address that clients use for it; None for the host by which they reach this node.
        peer_frames_address: address for messages of other nodes over TCP. Port 0 lets the system choose one; None
            disables it, so that all messages use gRPC at `peer_address`.
        advertise_peer_frames: address that other nodes use for it; None for the host of `advertise_peer`.
    """

    node_id: str
    data_folder: Path
    members: tuple[Member, ...]
    cluster_id: str = "tallystick"
    client_address: str = "127.0.0.1:7420"
    peer_address: str | None = "127.0.0.1:7421"
    advertise_client: str = "127.0.0.1:7420"
    advertise_peer: str = "127.0.0.1:7421"
    client_frames_address: str | None = None
    advertise_client_frames: str | None = None
    peer_frames_address: str | None = None
    advertise_peer_frames: str | None = None
    join: bool = False
    auto_join: bool = False
    auto_join_listed_only: bool = False
    contexts: bool = True
    http_address: str | None = None
    health_address: str | None = None
    web_origins: tuple[str, ...] = ()
    tls: TLSConfig | None = None
    insecure: bool = False
    access_admins: tuple[str, ...] = ()
    token_address: str | None = None
    jwt_issuer: str | None = None
    jwt_audience: str | None = None
    jwt_groups_claim: str = "groups"
    jwt_keys: str | None = None
    audit: bool = False
    audit_folder: Path | None = None
    audit_kept_bytes: int = 4 << 30
    harden_process: bool = False
    encryption_key: str | None = field(default=None, repr=False)
    encryption_old_key: str | None = field(default=None, repr=False)
    recovery_key: Path | None = None
    require_encryption: bool = False
    election_timeout_min_s: float = 0.5
    election_timeout_max_s: float = 1.0
    heartbeat_s: float = 0.1
    read_lease: bool = True
    local_reads_max_age_s: float | None = None
    journal_segment_bytes: int = 64 << 20
    journal_kept_bytes: int = 256 << 20
    disk_reserve_bytes: int = 64 << 20
    watch_history_events: int = 1_000_000
    max_concurrent_calls: int = 1000
    payload_grace_s: float = 24 * 3600.0
    runs_kept_s: float = 30 * 24 * 3600.0
    run_output_kept_s: float = 24 * 3600.0
    archives: tuple[ArchiveSetting, ...] = ()
    retention_every_s: float = 900.0
    log_level: str = "info"
    log_format: str = "json"
    otlp_endpoint: str | None = None
