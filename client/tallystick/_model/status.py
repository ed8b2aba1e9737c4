"""Status values of nodes and members, and their conversion from messages."""

from __future__ import annotations

import enum
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Final

from tallystick._model.convert import revision
from tallystick._model.fields import Fields
from tallystick._model.log import Revision
from tallystick.errors import TallystickError
from tallystick.v1 import cluster_pb2


class Role(enum.StrEnum):
    """Role of a node in its Raft group."""

    UNKNOWN = "unknown"
    FOLLOWER = "follower"
    CANDIDATE = "candidate"
    LEADER = "leader"


_ROLES: Final = {
    cluster_pb2.ROLE_FOLLOWER: Role.FOLLOWER,
    cluster_pb2.ROLE_CANDIDATE: Role.CANDIDATE,
    cluster_pb2.ROLE_LEADER: Role.LEADER,
}


@dataclass(frozen=True, slots=True)
class Member:
    """A member in the status of a node.

    Attributes:
        match_index: last Raft log index that this member has on disk; known only to the leader.
        is_learner: receives the log, but has no vote.
    """

    node_id: str
    client_endpoint: str
    peer_endpoint: str
    connected: bool
    match_index: int
    is_learner: bool = False


@dataclass(frozen=True, slots=True)
class MemberInfo:
    """A member of the cluster, as reported by the node that answered.

    Attributes:
        is_learner: receives the log, but has no vote. All others are voters.
        connected: whether the node that answered can reach it; True for that node itself.
        lag_entries: committed log entries that are not on its disk, as far as the leader knows; None: the node that
            answered is not the leader.
    """

    node_id: str
    client_endpoint: str
    peer_endpoint: str
    is_learner: bool
    is_leader: bool
    connected: bool
    lag_entries: int | None


@dataclass(frozen=True, slots=True)
class ContextsStatus:
    """Status of a node's documents.

    Attributes:
        is_up: whether the worker process for documents answers.
        documents, loaded: number of documents with content, and of those in memory; some seconds old.
        subscribers: streams and WebSockets with an open document at this node.
        worker_restarts: how often the worker process has died and was restarted.
        set_aside: number of updates and documents that are refused because they crashed the worker process.
    """

    is_up: bool
    documents: int
    loaded: int
    subscribers: int
    worker_restarts: int
    set_aside: int


@dataclass(frozen=True, slots=True)
class RetentionStatus:
    """Retention on a node since it started. A node applies policies only while it leads.

    Attributes:
        run_unix_ms: when the last run of all policies ended; 0: none yet.
        mutations, size_bytes, checkpoints: number and size of what was removed.
        failure, failed_unix_ms: error and time of the last log that could not be fully processed; empty and 0: none.
    """

    run_unix_ms: int
    mutations: int
    size_bytes: int
    checkpoints: int
    failure: str
    failed_unix_ms: int


@dataclass(frozen=True, slots=True)
class NodeStatus:
    """Status of a node. Indexes are those of the Raft log; `revision` is the last one that the node has applied.

    Attributes:
        durable_index: last journal entry on its disk.
        state_digest: digest of everything applied; equal on nodes with the same `applied_index`.
        alarms: reason codes, for example `DISK_FULL`; `ARCHIVE:cold`: that archive cannot be written.
        alarm_reasons: details by alarm, if there are any.
        contexts: status of its documents; None: the node is configured without documents.
        retention: result of retention; None: the node is older than this client.
        cluster_version: newest minor version of the peer protocol that all members support; newer features are not used
            yet.
        clock_offset_ms: how far the node's clock is ahead of cluster time; negative: behind.
        encryption: "on" if its data folder is encrypted, else "off". A node that has a key and plain files says
            "waits_for_disk_space".
        access_mode: "enforce", "log" (a dry run) or "off"; empty if the node knows no access rules.
        requires_encryption: the node exchanges no data with nodes that are not encrypted.
    """

    cluster_id: str
    node_id: str
    version: str
    role: Role
    leader_id: str
    leader_endpoint: str
    revision: Revision
    term: int
    commit_index: int
    applied_index: int
    durable_index: int
    first_index: int
    last_index: int
    members: tuple[Member, ...]
    journal_size_bytes: int
    database_size_bytes: int
    disk_free_bytes: int
    uptime_s: int
    agents: int
    watchers: int
    state_digest: bytes
    alarms: tuple[str, ...]
    contexts: ContextsStatus | None = None
    retention: RetentionStatus | None = None
    alarm_reasons: Mapping[str, str] = field(default_factory=dict, hash=False)
    cluster_version: int = 1
    clock_offset_ms: int = 0
    encryption: str = "off"
    access_mode: str = ""
    requires_encryption: bool = False


@dataclass(frozen=True, slots=True)
class EndpointStatus:
    """The status of an endpoint, or the error of requesting it."""

    endpoint: str
    status: NodeStatus | None = None
    error: TallystickError | None = None


_fields: Final = Fields(revision=("header.revision", revision))

_member: Final = _fields(cluster_pb2.Member, Member)
_contexts_status: Final = _fields(cluster_pb2.ContextsStatus, ContextsStatus)
_retention_status: Final = _fields(cluster_pb2.RetentionStatus, RetentionStatus)
node_status: Final = _fields(
    cluster_pb2.StatusResponse,
    NodeStatus,
    role=lambda number: _ROLES.get(number, Role.UNKNOWN),
    leader_endpoint="header.leader_endpoint",
    members=_member,
    journal_size_bytes="journal_bytes",
    database_size_bytes="database_bytes",
    contexts=_contexts_status,
    retention=_retention_status,
    alarm_reasons=dict,
    cluster_version=lambda version: version or 1,
    encryption=lambda state: state or "off",
)


def member_infos(
    members: Iterable[cluster_pb2.Member], leader_id: str, *, head_index: int | None
) -> tuple[MemberInfo, ...]:
    """Convert the members of a message, ordered by node id. `head_index` is the leader's commit index, or None."""
    return tuple(
        MemberInfo(
            node_id=member.node_id,
            client_endpoint=member.client_endpoint,
            peer_endpoint=member.peer_endpoint,
            is_learner=member.is_learner,
            is_leader=member.node_id == leader_id,
            connected=member.connected,
            lag_entries=None if head_index is None else max(0, head_index - member.match_index),
        )
        for member in sorted(members, key=lambda member: member.node_id)
    )
