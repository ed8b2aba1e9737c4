"""Build the parts of a node.

A program waits for the node of its folder to start, so the larger parts that it may never need are imported late.
"""

from __future__ import annotations

import functools
import hashlib
import random
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any

from tallystick._generated.peer_pb2 import LinkStatus
from tallystick_node.access.active_rules import ActiveRules
from tallystick_node.access.audit.log import open_audit
from tallystick_node.access.authentication import make_authenticator
from tallystick_node.access.guard import Guard
from tallystick_node.api.access import AccessServicer, report_missing_tls
from tallystick_node.api.backups import BackupServicer
from tallystick_node.api.branches import BranchServicer
from tallystick_node.api.causality import CausalityServicer
from tallystick_node.api.cluster import ClusterServicer, MemberServicer
from tallystick_node.api.contexts import ContextServicer
from tallystick_node.api.erasures import ErasureServicer
from tallystick_node.api.headers import Headers
from tallystick_node.api.leases import LeaseServicer
from tallystick_node.api.logs import StateServicer
from tallystick_node.api.maintenance import MaintenanceServicer
from tallystick_node.api.payloads import PayloadServicer
from tallystick_node.api.permits import PermitServicer
from tallystick_node.api.reads import ReadServicer
from tallystick_node.api.retention import RetentionServicer
from tallystick_node.api.schemas import SchemaServicer
from tallystick_node.api.server import ClientServer
from tallystick_node.api.steps import StepServicer
from tallystick_node.api.teams import TeamServicer
from tallystick_node.api.workflows import WorkflowServicer
from tallystick_node.api.writes import GroupedWrites
from tallystick_node.backups.limits import BACKUP_STALL_S, BACKUPS_AT_ONCE
from tallystick_node.config.values import NodeConfig
from tallystick_node.consensus.cluster_time import ClusterClock
from tallystick_node.consensus.members import EFFECTS_ID_BYTES, Member, Members, from_proto
from tallystick_node.consensus.replica import Replica
from tallystick_node.consensus.runner import Runner
from tallystick_node.consensus.sync_thread import TimedSyncs
from tallystick_node.consensus.tuning import Tuning
from tallystick_node.contexts.documents.lost_database import check_not_lost, mark_created
from tallystick_node.contexts.documents.sql_schema import FILE_NAME, FOLDER_NAME
from tallystick_node.contexts.on_demand import ContextsOnDemand
from tallystick_node.feed.feed import Feed
from tallystick_node.host.frame_server import FrameServer
from tallystick_node.host.interface import Host
from tallystick_node.joining.empty_node import Start
from tallystick_node.joining.running_node import AutoJoin
from tallystick_node.peers.grpc_setup import configured_credentials
from tallystick_node.peers.identity import LocalNode, PeerEncryption
from tallystick_node.peers.limits import FRAME_BYTES
from tallystick_node.peers.links import PeerDirectory, PeerLinks
from tallystick_node.peers.node_tls import Certificates
from tallystick_node.peers.plain_members import PlainMembers
from tallystick_node.peers.servicer import PeerServicer
from tallystick_node.peers.tcp import FramesPort
from tallystick_node.peers.workers import LiveWorkers
from tallystick_node.runtime.data_folder import DataFolder
from tallystick_node.runtime.member_data import MemberData
from tallystick_node.runtime.status import NodeStatus
from tallystick_node.schemas.validators import Validators
from tallystick_node.services.applier import EntryApplier, Outcomes
from tallystick_node.services.erased_files import ErasedFiles
from tallystick_node.services.lease_expiry import LeaseExpiryTask
from tallystick_node.services.payload_collection import PayloadCollectionTask
from tallystick_node.services.permit_timer import PermitTimer
from tallystick_node.services.read_gate import ReadGate
from tallystick_node.services.readiness import Readiness
from tallystick_node.services.replicated_log import ReplicatedLog
from tallystick_node.services.retention.archive.payload_files import PayloadFiles
from tallystick_node.services.retention.archive.writer import ArchiveWriter, open_archives
from tallystick_node.services.retention.log_reader import LogReader
from tallystick_node.services.retention.task import RetentionTask
from tallystick_node.services.run_removal import RunRemovalTask
from tallystick_node.services.schema_checks import SchemaChecks
from tallystick_node.services.value_changes import ValueChanges
from tallystick_node.services.workflow_changes import PassOnTask, WorkflowChanges
from tallystick_node.snapshots.source import SnapshotCopies
from tallystick_node.storage.errors import StorageError

if TYPE_CHECKING:
    from grpc.aio import ServerInterceptor

    from tallystick_node.backups.create import Backups
    from tallystick_node.contexts.runtime import ContextRuntime
    from tallystick_node.runtime.yjs_and_metrics_port import WebServer


class NodeParts:
    """Parts of a node, built in the order in which they depend on each other.

    Args:
        fail: stops the node with an error.
        on_removed: called with the id of a peer that reports that this node is no longer a member.
        founders: see `joining.empty_node.Start`.
    """

    def __init__(
        self,
        config: NodeConfig,
        host: Host,
        tuning: Tuning,
        data: DataFolder,
        fail: Callable[[StorageError], None],
        on_removed: Callable[[str], None],
        founders: frozenset[str],
    ) -> None:
        self._config = config
        self._host = host
        self._fail = fail
        self._data = data
        self._data_key = None if data.data_keys is None else data.data_keys.newest
        self.database = data.database
        self.access = ActiveRules(config.access_admins)
        self._build_consensus(tuning)
        self._check_contexts()
        self._build_guard()
        self._build_tasks()
        self._build_links(on_removed)
        self._applier.listeners.extend(
            (self.erased_files, self.contexts, self.permit_timer, self.workflow_changes, self.value_changes)
        )
        self._applier.lease_listeners.append(self.lease_expiry)
        self._applier.on_no_change = self.erased_files.on_no_change
        self._copies = SnapshotCopies(config.data_folder, self.database, self._fail, lambda: self.replica.version)
        if config.peer_address is not None:
            self._build_snapshots()
        self.auto_join = AutoJoin(
            Start(config.join, founders),
            self.replica,
            self.runner,
            self._log,
            self.member_data.logs,
            host.clock,
            config,
        )
        self.clients = self._client_server()
        self.web = self._web_server() if config.http_address is not None else None

    def _build_consensus(self, tuning: Tuning) -> None:
        config, host, journal = self._config, self._host, self._data.journal
        self.feed = Feed(self.database.reads, replay_limit_events=config.watch_history_events)
        self._applier = EntryApplier(self.database, self.feed, self.access)
        self.time = ClusterClock(host.uptime_s, host.unix_ms, jump_wait_s=tuning.clock_jump_wait_s)
        seed = host.random_bytes(16)
        self.replica: Replica[Outcomes] = Replica(
            config.node_id,
            _first_members(config),
            journal,
            self._applier,
            tuning=tuning,
            clock=host.consensus_clock,
            rng=random.Random(seed),
            peer_versions=lambda: self.peers.versions,  # built later, since it needs the runner
            time=self.time,
            effects_id=hashlib.sha256(b"effects" + seed).digest()[:EFFECTS_ID_BYTES],
            lease_clock=host.lease_clock if config.read_lease else None,
        )
        self._syncs = TimedSyncs(host.open_syncer, host.clock)
        open_syncer = host.open_syncer if config.http_address is None else lambda: self._syncs
        self.runner: Runner[Outcomes] = Runner(
            self.replica,
            journal,
            host.consensus_clock,
            id_prefix=host.random_bytes(8),
            open_syncer=open_syncer,
            # Metrics and health checks must be answered while a disk hangs, since that is how operators learn of it.
            may_block=config.http_address is None and config.health_address is None,
        )
        log_class, self._interceptors = _tracing(config)
        self._log = log_class(self.runner, self.replica, self._applier, self.time, self._fail)

    def _check_contexts(self) -> None:
        """Refuse to start without the only copy of the contexts. Other voters would send theirs."""
        folder = self._config.data_folder / FOLDER_NAME
        if self._config.contexts and self.replica.members.voter_ids == (self._config.node_id,):
            check_not_lost(folder)
        mark_created(folder)

    def _build_guard(self) -> None:
        self.audit = open_audit(self._config)
        self.authenticator = make_authenticator(self._config, self.access, self.time.unix_ms)
        self.read_gate = ReadGate(self._config, self._host, self.replica, self._log, self.database)
        self.guard = Guard(
            self.access,
            self.authenticator,
            self.audit,
            unix_ms=self.time.unix_ms,
            catch_up=lambda timeout_s: self.authenticator.catch_up(self._log.catch_up(timeout_s)),
            has_tls=self._config.tls is not None,
            behind=self.read_gate.refusal,
            has_leader=lambda: self.replica.has_leader,
        )

    def _build_tasks(self) -> None:
        config, log, reads, replica = self._config, self._log, self.database.reads, self.replica
        self.lease_expiry = LeaseExpiryTask(log, reads.leases, self._host.clock)
        self.payload_collection = PayloadCollectionTask(log, reads.payloads, config.payload_grace_s)
        self.workflow_changes = WorkflowChanges(reads.workflows)
        self.run_changes = PassOnTask(log, reads.workflows, self.workflow_changes)
        self.permit_timer = PermitTimer(log, reads.workflows.permits)
        self.run_removal = RunRemovalTask(
            log, reads.workflows, self.workflow_changes, config.runs_kept_s, config.run_output_kept_s
        )
        self.erased_files = ErasedFiles(
            self.database,
            self._data.journal,
            replica,
            self.runner,
            self.feed,
            self._host.files,
            config.disk_reserve_bytes,
        )
        self._log_reader = LogReader(log, reads)
        archives = open_archives(config.archives, self._host.files, config.node_id, self._data_key)
        self._archiving = ArchiveWriter(archives, PayloadFiles(log, reads.payloads))
        self.retention_task = RetentionTask(
            log, self._log_reader, self._archiving, every_s=config.retention_every_s, actor=f"node:{config.node_id}"
        )

    def _build_links(self, on_removed: Callable[[str], None]) -> None:
        config, host, replica, identity = self._config, self._host, self.replica, self._data.identity
        self.certificates = Certificates(config.node_id, config.tls, host.unix_ms, lambda: len(replica.members.all) > 1)
        self._local = LocalNode(
            config.cluster_id,
            config.node_id,
            identity.incarnation,
            identity.data_id,
            lambda: replica.log_end,
            PeerEncryption.of(config, is_encrypted=self._data_key is not None),
        )
        self.member_data = MemberData(config.data_folder, host, self._local, replica, self._fail)
        self.credentials = configured_credentials(config.tls)
        self.peer_frames = FrameServer(FRAME_BYTES, host.random_bytes)
        self.peers = PeerServicer(
            self._local,
            [],
            self.runner,
            require_certificate=self.credentials is not None,
            members=lambda: replica.members.to_proto(),
            version=lambda: replica.version,
            decided_members=lambda: replica.decided_members.to_proto(),
            logs=self.member_data.logs,
            frames_port=FramesPort(self.peer_frames, config.advertise_peer_frames),
        )
        self.contexts = ContextsOnDemand(self._build_contexts)
        self.value_changes = ValueChanges(self._log, self.database.reads, self.contexts.read)
        exchange = None if config.peer_address is None else self.contexts.get().exchange
        self.links = PeerLinks(
            self._local,
            {},
            self.credentials,
            self.runner,
            on_removed=on_removed,
            on_status=self._on_link_status,
            host=host,
            version=lambda: replica.version,
        )
        self.workers = LiveWorkers(self._local, self.links, self.peers.admission)
        self.plain_members = PlainMembers(self._local.encryption, self.peers.admission.plain_members.copy, host.clock)
        self.status = self._node_status()
        unlinked = functools.partial(self.member_data.unlinked_voters, self.links, self.peers)
        self.readiness = Readiness(self._log, self.status.is_serving, unlinked)
        self.directory = PeerDirectory(
            replica.members, self.links, self.peers, lambda: self.status.has_leader, also=exchange
        )
        self.directory.update(replica.members)

    def _on_link_status(self, status: LinkStatus) -> None:
        self.member_data.on_link_status(status)
        self.directory.add_reported_members(from_proto(status.members))

    def _build_contexts(self) -> ContextRuntime:
        from tallystick_node.contexts.runtime import ClusterView, ContextRuntime
        from tallystick_node.contexts.services.registry import ContextRegistry

        cluster = ClusterView(
            self._local,
            self.peers,
            self.credentials,
            unix_ms=self.time.unix_ms,
            voters=lambda: frozenset(self.replica.members.voter_ids),
            leads=lambda: self.replica.raft.is_leader,
            version=lambda: self.replica.version,
            leader=lambda: self.replica.raft.leader_id,
            term=lambda: self.replica.raft.term,
        )
        registry = ContextRegistry(self._log, self.database.reads.contexts, self.time.unix_ms)
        contexts = ContextRuntime(self._config, self._host, registry, cluster)
        contexts.awaited.listen(self.value_changes.on_change)
        return contexts

    def _node_status(self) -> NodeStatus:
        return NodeStatus(
            self._config,
            self.replica,
            self.runner,
            self.database,
            self._data.journal,
            self.feed,
            self._host,
            self.time,
            lambda: self.contexts.get().report(),
            self.retention_task,
            self.certificates.alarms,
            functools.partial(self.member_data.lost, self.links, self.peers),
            self.guard,
            self._data.encryption,
            lambda: self.plain_members.alarms,
        )

    def _build_snapshots(self) -> None:
        from tallystick_node.snapshots.catch_up import CatchUp, Parts
        from tallystick_node.snapshots.upload import SnapshotServer

        config = self._config
        self.snapshots = SnapshotServer(self.peers.admission, self._copies)
        self.catch_up = CatchUp(
            Parts(self.replica, self.runner, self._applier, self.database, self._data.journal),
            self._local,
            self.credentials,
            self._host,
            config.data_folder,
            config.disk_reserve_bytes,
            lambda: self.directory.endpoints,
        )

    def _client_server(self) -> ClientServer:
        log, reads = self._log, self.database.reads
        headers = Headers(self._config.node_id, self.status, log)
        validators = Validators()
        checks = SchemaChecks(log, reads.registry, validators)
        self.maintenance = MaintenanceServicer(self.status.report, headers, log)
        if self._config.tls is None:
            report_missing_tls(self.access)
        servicers = [
            StateServicer(log, reads, headers, self.feed, checks, self._host),
            ClusterServicer(self.status.report, headers),
            MemberServicer(
                self.runner,
                self.status.describe,
                headers,
                has_peers=self._config.peer_address is not None,
                lacks_tls=self._data.data_keys is not None and self._config.tls is None,
                log=log,
            ),
            ContextServicer(self.contexts, headers),
            LeaseServicer(log, reads, headers),
            StepServicer(log, reads, headers, checks, self.replica),
            BranchServicer(log, reads, headers),
            TeamServicer(log, reads, headers, checks),
            PayloadServicer(log, reads, headers),
            CausalityServicer(log, reads, headers, self.feed, self.contexts),
            RetentionServicer(log, reads, headers, self.retention_task, self._archiving, self._host.clock),
            SchemaServicer(log, reads, headers, validators),
            BackupServicer(self._backups, at_once=BACKUPS_AT_ONCE, stall_s=BACKUP_STALL_S),
            AccessServicer(log, reads, headers, self.access),
            self.maintenance,
            ErasureServicer(log, reads, headers, self.replica, self.erased_files, self._config, self._host.files),
            ReadServicer(log, reads, headers),
            PermitServicer(log, reads, headers, self.workflow_changes),
            WorkflowServicer(log, reads, headers, self.workflow_changes, self.value_changes, self.workers),
        ]
        writes = GroupedWrites(log, headers, servicers).together()
        most_calls = self._config.max_concurrent_calls
        return ClientServer(self._host, servicers, most_calls, self.guard, self._interceptors, writes)

    def _backups(self) -> Backups:
        from tallystick_node.backups.create import Backups, Sources

        contexts = self.contexts.get()
        database, documents = self.database, self._config.data_folder / FOLDER_NAME / FILE_NAME
        sources = Sources(
            self._copies,
            contexts.documents,
            has_contexts=lambda: bool(contexts.registry.all_documents().items),
            fetch_edits=contexts.fetch_edits,
            size_bytes=lambda: database.size_bytes + (documents.stat().st_size if documents.exists() else 0),
            data_key=self._data_key,
            hold_run_edits=contexts.hold_run_edits,
        )
        return Backups(self._config, self._host, self._log, sources, self.time.unix_ms)

    def _web_server(self) -> WebServer:
        # Imported here, so that a node without an HTTP port starts without the modules that only the port needs.
        from tallystick_node.contexts.yjs.room import HubRooms
        from tallystick_node.monitoring.metrics import Metrics, NodeSources, workflow_metrics
        from tallystick_node.runtime.yjs_and_metrics_port import WebServer

        contexts = self.contexts.get()
        sources = NodeSources(
            self._config,
            self.status.report,
            lambda: self.links.transports,
            self.certificates.ends_ms,
            self._syncs,
            self._log.failures,
            lambda: self.clients.limit.refused,
            self.guard.refusals.counts,
            lambda: self._log.read_in_steps(self.database.reads.activities.count_unended_runs()),
            lambda: workflow_metrics(self._log, self.database.reads, self.workers),
            lambda: self._log.read_or_stop(self.database.reads.workflows.permits.count_waiters),
        )
        return WebServer(
            HubRooms(contexts.merged, contexts.hub, self.time.unix_ms),
            Metrics(sources, contexts.merged, contexts.hub, contexts.documents).text,
            self.status.is_serving,
            self._config.web_origins,
            self.guard,
            admits_tokens=self._config.token_address is not None,
        )


def _tracing(config: NodeConfig) -> tuple[type[ReplicatedLog], Sequence[ServerInterceptor[Any, Any]]]:
    """Return the class of the log and the interceptors of calls: with spans only if the node exports them."""
    if config.otlp_endpoint is None:
        return ReplicatedLog, ()
    from tallystick_node.runtime.tracing import CallSpans, TracedLog

    return TracedLog, (CallSpans(),)


def _first_members(config: NodeConfig) -> Members:
    """Return the members with which the cluster started, all of them voters. A node that joins is not included."""
    return Members.of(
        Member(member.node_id, member.client_endpoint, member.peer_endpoint)
        for member in config.members
        if not (config.join and member.node_id == config.node_id)
    )
