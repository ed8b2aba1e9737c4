"""Table of all settings.

Each setting is a row of `SETTINGS`. Its flag (`--node-id`), environment variable (`TALLYSTICK_NODE_ID`) and TOML key
(`node_id`) are derived from its name.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from tallystick_node.config.key_settings import read_key_location, read_key_path
from tallystick_node.config.parsers import (
    choice,
    integer,
    read_address,
    read_address_or_off,
    read_archives,
    read_cluster_id,
    read_endpoint,
    read_file,
    read_flag,
    read_identities,
    read_members,
    read_node_id,
    read_origins,
    read_path,
    read_text,
    read_url,
    seconds,
)
from tallystick_node.config.values import ArchiveSetting, Member, NodeConfig

ENVIRONMENT_PREFIX: Final = "TALLYSTICK_"


@dataclass(frozen=True, slots=True)
class Setting[T]:
    """Setting with its parser, which raises ValueError, and its help text."""

    name: str
    read: Callable[[object], T]
    default: T | None
    help: str
    metavar: str = "TEXT"

    @property
    def flag(self) -> str:
        """Command-line flag, in the singular for lists."""
        name = self.name.removesuffix("s") if self.is_list else self.name
        return "--" + name.replace("_", "-")

    @property
    def is_list(self) -> bool:
        """Whether the flag may be repeated."""
        return isinstance(self.default, tuple)

    @property
    def variable(self) -> str:
        """Environment variable."""
        return ENVIRONMENT_PREFIX + self.name.upper()


# fmt: off
_C = NodeConfig
NODE_ID = Setting("node_id", read_node_id, None, "Unique name of this node in the cluster.")
CLUSTER_ID = Setting("cluster_id", read_cluster_id, _C.cluster_id,
                     "Name of the cluster. Nodes of different clusters refuse each other.")
DATA_FOLDER = Setting("data_folder", read_path, None, "Folder for all data of this node.", "FOLDER")
CLIENT_ADDRESS = Setting("client_address", read_address, _C.client_address,
                         "Address to listen on for clients.", "HOST:PORT")
PEER_ADDRESS = Setting("peer_address", read_address, _C.peer_address,
                       "Address to listen on for other nodes.", "HOST:PORT")
ADVERTISE_CLIENT = Setting("advertise_client", read_address, None,
                           "Address that clients connect to, if different.", "HOST:PORT")
ADVERTISE_PEER = Setting("advertise_peer", read_address, None,
                         "Address that nodes connect to, if different.", "HOST:PORT")
CLIENT_FRAMES_ADDRESS = Setting("client_frames_address", read_address_or_off, None,
                                "Address for clients' calls over TCP, which is faster than gRPC; \"off\": only gRPC.",
                                "HOST:PORT")
ADVERTISE_CLIENT_FRAMES = Setting("advertise_client_frames", read_endpoint, None,
                                  "Address that clients connect to for calls over TCP, if different.", "HOST:PORT")
PEER_FRAMES_ADDRESS = Setting("peer_frames_address", read_address_or_off, None,
                              "Address for peers' messages over TCP, which is faster than gRPC; \"off\": only gRPC.",
                              "HOST:PORT")
ADVERTISE_PEER_FRAMES = Setting("advertise_peer_frames", read_endpoint, None,
                                "Address that nodes connect to for messages over TCP, if different.", "HOST:PORT")
MEMBERS: Setting[tuple[Member, ...]] = Setting(
    "members", read_members, (), "Member of the cluster: id and addresses. Repeat for each, this node included.",
    "ID=PEER,CLIENT")
CONTEXTS = Setting("contexts", read_flag, _C.contexts, "Store shared documents, in a separate process.")
JOIN = Setting("join", read_flag, _C.join,
               "Start as a new node of an existing cluster. Add it with `tallystick member add`.")
AUTO_JOIN = Setting("auto_join", read_flag, _C.auto_join,
                    "On an empty data folder, form a cluster only if all members are empty; otherwise join it and "
                    "become a voter without a command. Set it on all nodes.")
AUTO_JOIN_LISTED_ONLY = Setting("auto_join_listed_only", read_flag, _C.auto_join_listed_only,
                                "With auto_join, admit only nodes that are in `members` or are members already. Set "
                                "it on all nodes.")
HTTP_ADDRESS = Setting("http_address", read_address, None,
                       "Address to listen on for Yjs clients, metrics and health checks. Off by default.", "HOST:PORT")
HEALTH_ADDRESS = Setting("health_address", read_address, None,
                         "Address to listen on for health checks, always without TLS. Off by default.", "HOST:PORT")
WEB_ORIGINS: Setting[tuple[str, ...]] = Setting(
    "web_origins", read_origins, (), "Origin of web pages that may open contexts. May be repeated.", "ORIGIN")
TLS_CA = Setting("tls_ca", read_file, None, "PEM file of the CA that signs clients' certificates.", "FILE")
TLS_CERT = Setting("tls_cert", read_file, None, "PEM file of this node's certificate.", "FILE")
TLS_KEY = Setting("tls_key", read_file, None, "PEM file of this node's private key.", "FILE")
TLS_PEER_CA = Setting("tls_peer_ca", read_file, None, "Replaces tls_ca between nodes.", "FILE")
TLS_PEER_CERT = Setting("tls_peer_cert", read_file, None, "Replaces tls_cert between nodes.", "FILE")
TLS_PEER_KEY = Setting("tls_peer_key", read_file, None, "Replaces tls_key between nodes.", "FILE")
INSECURE = Setting("insecure", read_flag, _C.insecure, "Allow other machines to connect without TLS.")
ACCESS_ADMINS: Setting[tuple[str, ...]] = Setting(
    "access_admins", read_identities, (), "Identity that is an administrator on this node, whatever the access rules "
    "say. A new cluster with TLS needs one. May be repeated.", "NAME")
TOKEN_ADDRESS = Setting("token_address", read_address, None,
                        "Address to listen on for clients with a token instead of a certificate. Off by default.",
                        "HOST:PORT")
JWT_ISSUER = Setting("jwt_issuer", read_text, None, "Accept JWTs with this `iss` as tokens. Off by default.", "ISSUER")
JWT_AUDIENCE = Setting("jwt_audience", read_text, None, "The `aud` that JWTs must have.")
JWT_GROUPS_CLAIM = Setting("jwt_groups_claim", read_text, _C.jwt_groups_claim,
                           "Claim of JWTs that lists the caller's groups.", "CLAIM")
JWT_KEYS = Setting("jwt_keys", read_text, None, "The issuer's public keys: a JWKS file, or an https URL.", "FILE|URL")
AUDIT = Setting("audit", read_flag, _C.audit, "Write a line for each call to the audit log.")
AUDIT_FOLDER = Setting("audit_folder", read_path, None,
                       "Folder of the audit log; by default `audit` in the data folder.", "FOLDER")
AUDIT_KEPT_BYTES = Setting("audit_kept_bytes", integer(1 << 20, 1 << 50), _C.audit_kept_bytes,
                           "Maximum size of the audit log. The oldest files are deleted.", "BYTES")
HARDEN_PROCESS = Setting("harden_process", read_flag, _C.harden_process,
                         "Write no core files, and keep other processes of the same user out of the node's memory.")
ENCRYPTION_KEY = Setting("encryption_key", read_key_location, None,
                         "Master key that encrypts the data folder: file:PATH, env:NAME, aws-kms:..., vault:... or "
                         "pkcs11:... Off by default.", "SOURCE")
ENCRYPTION_OLD_KEY = Setting("encryption_old_key", read_key_location, None,
                             "Former master key, for the start that changes it.", "SOURCE")
RECOVERY_KEY = Setting("recovery_key", read_key_path, None,
                       "PEM file of the public recovery key. Required with encryption_key.", "FILE")
REQUIRE_ENCRYPTION = Setting("require_encryption", read_flag, _C.require_encryption,
                             "Exchange no data with nodes that are not encrypted. Set it on all nodes, once all "
                             "are encrypted and upgraded.")
ELECTION_TIMEOUT_MIN_S = Setting("election_timeout_min_s", seconds(0.05, 60), _C.election_timeout_min_s,
                                 "Minimum election timeout.", "SECONDS")
ELECTION_TIMEOUT_MAX_S = Setting("election_timeout_max_s", seconds(0.1, 120), _C.election_timeout_max_s,
                                 "Maximum election timeout.", "SECONDS")
HEARTBEAT_S = Setting("heartbeat_s", seconds(0.01, 30), _C.heartbeat_s,
                      "Interval between heartbeats of the leader.", "SECONDS")
READ_LEASE = Setting("read_lease", read_flag, _C.read_lease,
                     "As the leader, answer linearizable reads alone for 40 ms after a majority has answered. Turn it "
                     "off on all nodes if a machine can be frozen together with its clocks.")
LOCAL_READS_MAX_AGE_S = Setting("local_reads_max_age_s", seconds(1, 366 * 86400), None,
                                "Refuse local reads, and all other calls for data, after this long without a leader. "
                                "Off by default.", "SECONDS")
JOURNAL_SEGMENT_BYTES = Setting("journal_segment_bytes", integer(1 << 20, 1 << 30), _C.journal_segment_bytes,
                                "Maximum size of a journal file.", "BYTES")
JOURNAL_KEPT_BYTES = Setting("journal_kept_bytes", integer(1 << 20, 1 << 40), _C.journal_kept_bytes,
                             "Maximum journal kept for slow members. A member further behind gets a snapshot.", "BYTES")
DISK_RESERVE_BYTES = Setting("disk_reserve_bytes", integer(0, 1 << 50), _C.disk_reserve_bytes,
                             "Minimum free disk space. Below it, the node refuses writes.", "BYTES")
WATCH_HISTORY_EVENTS = Setting("watch_history_events", integer(1, 10**12), _C.watch_history_events,
                               "Number of past events that watches can resume from.", "EVENTS")
MAX_CONCURRENT_CALLS = Setting("max_concurrent_calls", integer(1, 100_000), _C.max_concurrent_calls,
                               "Maximum number of concurrent calls. An open watch counts as one.", "CALLS")
ARCHIVES: Setting[tuple[ArchiveSetting, ...]] = Setting(
    "archives", read_archives, (), "Archive for history that retention removes: an existing folder, or "
    "s3://BUCKET/PREFIX?endpoint=URL&region=REGION. May be repeated.", "NAME=LOCATION")
RETENTION_EVERY_S = Setting("retention_every_s", seconds(0.1, 7 * 86400), _C.retention_every_s,
                            "Interval between retention runs on the leader.", "SECONDS")
PAYLOAD_GRACE_S = Setting("payload_grace_s", seconds(1, 10 * 366 * 86400), _C.payload_grace_s,
                          "Time before a payload without references is deleted.", "SECONDS")
RUNS_KEPT_S = Setting("runs_kept_s", seconds(1, 10 * 366 * 86400), _C.runs_kept_s,
                      "Time for which an ended run and its id, and the key of a taken message, are kept.", "SECONDS")
RUN_OUTPUT_KEPT_S = Setting("run_output_kept_s", seconds(1, 10 * 366 * 86400), _C.run_output_kept_s,
                            "Time for which the output of an ended run is kept.", "SECONDS")
LOG_LEVEL = Setting("log_level", choice("debug", "info", "warning", "error"), _C.log_level,
                    "Minimum log level: debug, info, warning or error.", "LEVEL")
LOG_FORMAT = Setting("log_format", choice("json", "text"), _C.log_format,
                     "Log format: json (one object per line) or text.", "FORMAT")
OTLP_ENDPOINT = Setting("otlp_endpoint", read_url, None,
                        "OpenTelemetry collector (OTLP over HTTP) for spans of traced calls. Off by default.", "URL")

AnySetting = (Setting[str] | Setting[Path] | Setting[bool] | Setting[int] | Setting[float]
              | Setting[tuple[Member, ...]] | Setting[tuple[str, ...]] | Setting[tuple[ArchiveSetting, ...]])
SETTINGS: Final[tuple[AnySetting, ...]] = (
    NODE_ID, CLUSTER_ID, DATA_FOLDER, CLIENT_ADDRESS, PEER_ADDRESS, ADVERTISE_CLIENT, ADVERTISE_PEER,
    CLIENT_FRAMES_ADDRESS, ADVERTISE_CLIENT_FRAMES, PEER_FRAMES_ADDRESS, ADVERTISE_PEER_FRAMES, MEMBERS, JOIN,
    AUTO_JOIN, AUTO_JOIN_LISTED_ONLY, CONTEXTS, HTTP_ADDRESS, HEALTH_ADDRESS, WEB_ORIGINS,
    TLS_CA, TLS_CERT, TLS_KEY, TLS_PEER_CA, TLS_PEER_CERT, TLS_PEER_KEY, INSECURE,
    ACCESS_ADMINS, TOKEN_ADDRESS, JWT_ISSUER, JWT_AUDIENCE, JWT_GROUPS_CLAIM, JWT_KEYS,
    AUDIT, AUDIT_FOLDER, AUDIT_KEPT_BYTES, HARDEN_PROCESS, ENCRYPTION_KEY, ENCRYPTION_OLD_KEY, RECOVERY_KEY,
    REQUIRE_ENCRYPTION, ELECTION_TIMEOUT_MIN_S, ELECTION_TIMEOUT_MAX_S, HEARTBEAT_S, READ_LEASE, LOCAL_READS_MAX_AGE_S,
    JOURNAL_SEGMENT_BYTES, JOURNAL_KEPT_BYTES,
    DISK_RESERVE_BYTES, WATCH_HISTORY_EVENTS, MAX_CONCURRENT_CALLS, PAYLOAD_GRACE_S, RUNS_KEPT_S, RUN_OUTPUT_KEPT_S,
    ARCHIVES, RETENTION_EVERY_S, LOG_LEVEL, LOG_FORMAT, OTLP_ENDPOINT,
)
# fmt: on
