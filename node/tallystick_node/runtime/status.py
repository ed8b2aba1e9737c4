"""Status of a node: its position for response headers, and the full report with alarms."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Final

from tallystick._model.fields import Fields
from tallystick._version import __version__
from tallystick.errors import Reason
from tallystick.v1 import cluster_pb2
from tallystick_node.access.guard import Guard
from tallystick_node.api.headers import NodePosition
from tallystick_node.config.values import NodeConfig
from tallystick_node.consensus.cluster_time import ClusterClock
from tallystick_node.consensus.members import Members
from tallystick_node.consensus.replica import Replica, ReplicaStatus
from tallystick_node.consensus.runner import Runner
from tallystick_node.feed.feed import Feed
from tallystick_node.host.interface import Host
from tallystick_node.services.applier import Outcomes
from tallystick_node.services.retention.task import RetentionTask, RetentionTotals
from tallystick_node.storage.journal.journal import Journal
from tallystick_node.storage.state.database import Database

DIVERGED: Final = "DIVERGED"
"""Alarm, followed by a colon and a node id: the state of this node differs from that of a majority."""

LOST_DATA: Final = "LOST_DATA"
"""Alarm, followed by a colon and a node id: the node came back without data that it had acknowledged. Replace it."""

LOST_WRITES: Final = "LOST_WRITES"
"""Alarm, followed by a colon and a node id: the node has committed writes that the other members lost."""

ARCHIVE: Final = "ARCHIVE"
"""Alarm, followed by a colon and the name of an archive: the last write of retention to it failed."""

ACCESS_UNREADABLE: Final = "ACCESS_UNREADABLE"
"""Alarm: this node cannot read the access rules, and serves only `access_admins`."""

JWT_KEYS: Final = "JWT_KEYS"
"""Alarm: the last attempt to read `jwt_keys` failed, or found no usable key."""

_MAX_AGE_MS: Final = 2**53


class NodeStatus:
    """Reads the status of one node's parts, without changing them."""

    def __init__(
        self,
        config: NodeConfig,
        replica: Replica[Outcomes],
        runner: Runner[Outcomes],
        database: Database,
        journal: Journal,
        feed: Feed,
        host: Host,
        time: ClusterClock,
        contexts: Callable[[], cluster_pb2.ContextsStatus | None],
        retention: RetentionTask,
        certificate_alarms: Callable[[], Mapping[str, str]],
        lost_data: Callable[[], dict[str, str]],
        guard: Guard,
        encryption: str,
        encryption_alarms: Callable[[], Mapping[str, str]] = dict,
    ) -> None:
        self._config = config
        self._replica = replica
        self._runner = runner
        self._database = database
        self._journal = journal
        self._feed = feed
        self._host = host
        self._time = time
        self._contexts = contexts
        self._retention = retention
        self._certificate_alarms = certificate_alarms
        self._lost_data = lost_data
        self._guard = guard
        self._encryption = encryption
        self._encryption_alarms = encryption_alarms
        self._started_s = host.clock()

    @property
    def has_leader(self) -> bool:
        """Whether this node knows the current leader."""
        raft = self._replica.raft
        if raft.leader_id is None or raft.members.is_voter(self._config.node_id):
            return raft.leader_id is not None
        # A voter forgets a silent leader when it stands for election, which other nodes never do.
        return self._host.consensus_clock() - raft.last_leader_contact_s < self._config.election_timeout_max_s

    def is_serving(self) -> bool:
        """Return whether this node can answer linearizable reads."""
        return self.has_leader and self._replica.may_be_read

    def node_position(self) -> NodePosition:
        """Return the node's position, the leader's endpoint and the time since the last contact with a leader."""
        raft = self._replica.raft
        age_ms = int((self._host.consensus_clock() - raft.last_leader_contact_s) * 1000)
        leader = raft.members.get(raft.leader_id or "")
        leader_endpoint = leader.client_endpoint if leader is not None else ""
        age_ms = min(max(age_ms, 0), _MAX_AGE_MS)
        return NodePosition(self._database.position, leader_endpoint, age_ms, self._database.reads.leases.epoch_floor)

    def report(self) -> cluster_pb2.StatusResponse:
        """Return the full status, without the response header."""
        status = self._replica.status()
        alarms = self._alarms()
        return cluster_pb2.StatusResponse(
            cluster_id=self._config.cluster_id,
            node_id=self._config.node_id,
            version=__version__,
            role=_role(status),
            leader_id=status.leader_id or "",
            term=status.term,
            commit_index=status.commit_index,
            applied_index=status.applied_index,
            durable_index=status.durable_index,
            first_index=status.first_index,
            last_index=status.last_index,
            members=self.describe(status.members),
            journal_bytes=self._journal.size_bytes,
            database_bytes=self._database.size_bytes,
            disk_free_bytes=self._host.files.free_bytes(self._config.data_folder),
            uptime_s=int(self._host.clock() - self._started_s),
            agents=self._database.reads.agent_count,
            state_digest=self._database.digest,
            alarms=alarms,
            alarm_reasons={alarm: why for alarm, why in alarms.items() if why},
            watchers=self._feed.subscribers,
            contexts=self._contexts(),
            retention=_retention(self._retention.retained),
            cluster_version=self._replica.version,
            clock_offset_ms=self._time.offset_ms,
            encryption=self._encryption,
            access_mode=self._guard.active.rules.mode if self._guard.active.has_document else "",
            requires_encryption=self._config.require_encryption,
        )

    def describe(self, members: Members) -> list[cluster_pb2.Member]:
        """Return members as messages. Only the leader knows how much of the log the others have."""
        me, status = self._config.node_id, self._replica.status()
        return [
            cluster_pb2.Member(
                node_id=member.node_id,
                client_endpoint=member.client_endpoint,
                peer_endpoint=member.peer_endpoint,
                connected=member.node_id == me or member.node_id in status.connected,
                match_index=status.durable_index
                if member.node_id == me
                else status.match_indexes.get(member.node_id, 0),
                is_learner=member.is_learner,
            )
            for member in members.all
        ]

    def _alarms(self) -> dict[str, str]:
        """Return the active alarms, each with its reason, or with "" where the code says enough."""
        full = self._runner.full_disk.part is not None or not self._replica.accepts_writes
        diverged = self._replica.status().diverged
        audit_failure = "" if self._guard.audit is None else self._guard.audit.alarm
        jwts = self._guard.authenticator.jwts
        keys_failure = "" if jwts is None else jwts.keys.alarm
        return {
            **({Reason.DISK_FULL: ""} if full else {}),
            **{f"{DIVERGED}:{node_id}": "" for node_id in sorted(diverged)},
            **self._certificate_alarms(),
            **({f"{LOST_WRITES}:{self._config.node_id}": ""} if self._replica.raft.lost_index else {}),
            **{f"{LOST_DATA}:{node_id}": why for node_id, why in self._lost_data().items()},
            **{f"{ARCHIVE}:{name}": why for name, why in self._retention.failing_archives.items()},
            **self._time.alarms,
            **({ACCESS_UNREADABLE: ""} if self._guard.active.is_unreadable else {}),
            **({Reason.AUDIT_FAILED: audit_failure} if audit_failure else {}),
            **({JWT_KEYS: f"jwt_keys cannot be used: {keys_failure}"} if keys_failure else {}),
            **self._encryption_alarms(),
        }


_retention: Final = Fields()(RetentionTotals, cluster_pb2.RetentionStatus)


def _role(status: ReplicaStatus) -> cluster_pb2.Role.ValueType:
    if status.is_leader:
        return cluster_pb2.ROLE_LEADER
    return cluster_pb2.ROLE_CANDIDATE if status.is_candidate else cluster_pb2.ROLE_FOLLOWER
