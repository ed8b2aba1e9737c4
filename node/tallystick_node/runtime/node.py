"""Run and stop a node.

The first background task that fails stops the node, and `Node.run` raises its exception. So does a stray cancel of a
task that cannot be restarted.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
from collections.abc import AsyncIterator
from copy import replace
from functools import partial
from pathlib import Path
from typing import Final, NoReturn

import grpc

from tallystick._common.long_lived import LongLivedTasks
from tallystick._common.shield import shield
from tallystick._generated.peer_pb2 import RaftMessage
from tallystick.errors import NoLeader
from tallystick_node.api.call_stream import FramesAddress, server_context
from tallystick_node.api.server import ServerTLS
from tallystick_node.config.parsers import split_address
from tallystick_node.config.tls_files import digests_of
from tallystick_node.config.values import NodeConfig
from tallystick_node.consensus.members import Members
from tallystick_node.consensus.replica_digests import ReplicaDivergedError
from tallystick_node.consensus.tuning import Tuning
from tallystick_node.host import periodic
from tallystick_node.host.interface import Host
from tallystick_node.joining.calls import serve_join
from tallystick_node.joining.empty_node import EmptyNode, Start
from tallystick_node.peers.counters import Refusal
from tallystick_node.peers.grpc_setup import SERVER_OPTIONS, listen
from tallystick_node.peers.identity import LogEnd
from tallystick_node.peers.node_tls import NodeTLS
from tallystick_node.peers.refusals import OtherMethods
from tallystick_node.runtime.assembly import NodeParts
from tallystick_node.runtime.data_folder import PLAIN, DataFolder, Encryption, open_data, root_cause
from tallystick_node.runtime.disk_reserve import follow_free_space
from tallystick_node.storage.errors import DiskFailedError, DiskFullError, StorageError
from tallystick_node.storage.quarantine import check_not_quarantined, quarantine

log = logging.getLogger(__name__)

_GRACE_S: Final = 2.0
"""Time that running client calls get to finish when the node stops."""
_TRANSFER_S: Final = 2.0
"""Time for which a stopping leader waits until another node leads."""
_CHECKPOINT_EVERY_S: Final = 2.0
_CHECK_EVERY_S: Final = 0.5
"""Interval between checks of free disk space, clocks and leadership."""
_LOG_MISSING_S: Final = 10.0
"""Time after which a node that is still empty logs what it waits for."""


class Removed(StorageError):
    """This node is no longer a member of its cluster."""


class Node:
    """All parts of one node. `run` serves until `stop` is called."""

    def __init__(
        self, config: NodeConfig, host: Host, tuning: Tuning, data: DataFolder, founders: frozenset[str] = frozenset()
    ) -> None:
        self._config = config
        self._host = host
        self._stopping = asyncio.Event()
        self._log_missing_at_s = host.clock() + _LOG_MISSING_S
        self._fatal: asyncio.Future[NoReturn] = asyncio.get_running_loop().create_future()
        """Fails with an error that other parts than consensus report and that must stop the node."""
        digests = [] if config.tls is None else digests_of(config.tls)
        self._parts = NodeParts(config, host, tuning, data, self._fail, self._stop_if_removed, founders)
        self.maintenance = self._parts.maintenance
        self._tls: NodeTLS | None = None
        if config.tls is not None and self._parts.credentials is not None:
            self._tls = NodeTLS(config.node_id, config.tls, self._parts.credentials, self._parts.certificates, digests)

    @property
    def is_leader(self) -> bool:
        """Whether this node leads, as far as it knows."""
        return self._parts.replica.raft.is_leader

    @property
    def is_ready(self) -> bool:
        """Whether this node serves and has caught up (`Readiness`). False without `health_address`."""
        if self._config.auto_join and not self._parts.auto_join.is_voter:
            return False  # a supervisor must not stop another voter yet
        return self._parts.readiness.is_ready and not self._stopping.is_set()

    @property
    def has_lost_writes(self) -> bool:
        """Whether this node has committed entries that the other members lost."""
        return self._parts.replica.raft.lost_index > 0

    @property
    def log_end(self) -> LogEnd:
        """Term and index of the last entry in this node's Raft log."""
        return self._parts.replica.log_end

    def stop(self) -> None:
        """Make `run` transfer leadership, finish the running calls and return."""
        self._stopping.set()

    def reload_tls(self) -> None:
        """Read the TLS files again, if the node has any. It keeps the old ones if the new ones are bad."""
        if self._tls is not None:
            self._tls.reload()

    async def run(self) -> None:
        """Serve until `stop` is called. Raise any error after which the node must not continue."""
        audit = self._parts.audit
        if audit is not None:
            audit.start()
        try:
            await self._serve()
        finally:
            if audit is not None:  # after the servers, whose streams write their last lines
                await asyncio.to_thread(audit.close)

    async def _serve(self) -> None:
        config = self._config
        await self._parts.clients.start(
            config.client_address, _client_tls(self._tls), _client_frames(config, self._tls), config.token_address
        )
        peer_server = await self._start_peer_server()
        if self._parts.web is not None and self._config.http_address is not None:
            reload = None if self._tls is None else self._tls.parts
            await self._parts.web.start(self._config.http_address, self._config.tls, reload)
        log.info("node started", extra={"event": "node_started", "node_id": self._config.node_id})
        if self._parts.replica.members.get(self._config.node_id) is None and not self._config.auto_join:
            log.info("waiting to be added to the cluster", extra={"event": "waiting_to_join"})
        try:
            async with LongLivedTasks() as tasks:
                self._start_tasks(tasks)
                await self._stopping.wait()
                await self._transfer_leadership()
                await self._close_clients()
                self._parts.runner.stop()
                await tasks.wait("consensus")
                await self._parts.member_data.save()
        except* ReplicaDivergedError as group:
            self._quarantine(group)
            check_not_quarantined(self._config.data_folder)  # raises the same error as every later start
        finally:
            self._parts.peers.close()
            self._parts.contexts.close()
            if peer_server is not None:
                self._parts.snapshots.close()
                await peer_server.stop(None)
            await self._parts.peer_frames.close()
            await self._stop_web()
            await self._parts.clients.stop(0)
            log.info("node stopped", extra={"event": "node_stopped", "node_id": self._config.node_id})

    def _start_tasks(self, tasks: LongLivedTasks) -> None:
        parts = self._parts
        tasks.start("links", parts.links.run, restarts=True)
        tasks.start("sharing", parts.contexts.run)
        tasks.start("leases", parts.lease_expiry.run)
        tasks.start("payloads", parts.payload_collection.run, restarts=True)
        tasks.start("runs", parts.run_removal.run, restarts=True)
        tasks.start("value changes", parts.value_changes.run, restarts=True)
        tasks.start("run changes", parts.run_changes.run, restarts=True)
        tasks.start("permits", parts.permit_timer.run, restarts=True)
        tasks.start("retention", parts.retention_task.run, restarts=True)
        tasks.start("checkpoints", self._sync_state_regularly)
        tasks.start("look around", self._check_regularly, restarts=True)
        if self._config.peer_address is not None:
            tasks.start("catch up", parts.catch_up.run)
        tasks.start("member data", partial(parts.member_data.run, parts.links))
        tasks.start("until fatal", partial(shield, self._fatal), restarts=True)
        tasks.start("erased files", parts.erased_files.run)
        tasks.start("read gate", parts.read_gate.run)
        if self._config.health_address is not None:
            tasks.start("readiness", parts.readiness.run)
        if (jwts := parts.authenticator.jwts) is not None:
            tasks.start("jwt keys", jwts.keys.run)
        if self._tls is not None:
            tasks.start("tls files", self._tls.follow_files, restarts=True)
        if self._config.auto_join:
            tasks.start("auto join", parts.auto_join.run, restarts=True)
        tasks.start("consensus", partial(parts.runner.run, self))

    async def _transfer_leadership(self) -> None:
        """Transfer leadership, so that the others need not wait for an election timeout."""
        if self._parts.replica.raft.is_leader and self._parts.replica.can_transfer_leadership:
            with contextlib.suppress(NoLeader):
                leader_id = await self._parts.runner.transfer_leadership(None, _TRANSFER_S)
                log.info(
                    "transferred leadership before stopping", extra={"event": "handed_over", "leader_id": leader_id}
                )

    def _quarantine(self, group: BaseExceptionGroup[ReplicaDivergedError]) -> None:
        error = root_cause(group)
        index = error.index if isinstance(error, ReplicaDivergedError) else 0
        quarantine(self._config.data_folder, str(error), index)

    def _stop_if_removed(self, _peer_id: str) -> None:
        """Stop the node once a majority of the other voters reports that it was removed.

        A node in term 0 has not joined yet and keeps waiting: the reports may be about a removed node of the same name.
        Peers forget removed nodes when they restart, so "unknown" counts too if this node's log ends with its removal.
        """
        replica, links, node_id, config = self._parts.replica, self._parts.links, self._config.node_id, self._config
        if replica.raft.term == 0:
            return
        reporting = links.removed_by
        if node_id in replica.decided_members.node_ids and node_id not in replica.members.node_ids:
            reporting |= links.refused_by(Refusal.UNKNOWN_NODE)
        if replica.members.without(node_id).is_majority(reporting):
            self._fail(
                Removed(
                    f"node {node_id} is no longer a member of cluster {config.cluster_id}. To add it again, run "
                    f"`tallystick member add {node_id} ...`, and start it"
                )
            )

    def _fail(self, error: StorageError) -> None:
        if not self._fatal.done():
            self._fatal.set_exception(error)

    async def _close_clients(self) -> None:
        self._parts.feed.close()
        self._parts.workflow_changes.close()
        self._parts.contexts.stop_streams()
        await self._stop_web()
        await self._parts.clients.stop(_GRACE_S)

    async def _stop_web(self) -> None:
        if self._parts.web is not None:
            await self._parts.web.stop()

    async def _start_peer_server(self) -> grpc.aio.Server | None:
        if self._config.peer_address is None:
            return None
        server = self._host.make_server(SERVER_OPTIONS)
        self._parts.peers.add_to(server)
        self._parts.workers.add_to(server)
        self._parts.snapshots.add_to(server)
        self._parts.contexts.get().exchange.add_to(server)
        if self._config.auto_join:
            serve_join(server, self._parts.peers.admission, self._parts.auto_join.answer)
        server.add_generic_rpc_handlers((OtherMethods(self._parts.peers.admission.refused_callers),))
        listen(server, self._config.peer_address, self._parts.credentials)
        await self._start_peer_frames()
        await server.start()
        return server

    async def _start_peer_frames(self) -> None:
        address, tls = self._config.peer_frames_address, self._parts.credentials
        if address is not None and (tls is None or tls.tcp is not None):
            host, port = split_address(address, lowest_port=0)
            await self._parts.peer_frames.start(host, port, None if tls is None or tls.tcp is None else tls.tcp.server)

    # The methods of `consensus.interfaces.Transport`.

    def send(self, peer_id: str, message: RaftMessage) -> None:
        """Queue a message for a peer."""
        self._parts.links.send(peer_id, message)

    def update_members(self, members: Members) -> None:
        """Connect to the current members and accept their links, except from data folders that were replaced."""
        self._parts.member_data.follow(members)
        self._parts.directory.update(members)

    async def _sync_state_regularly(self) -> None:
        """Sync the state database regularly, on a thread. The journal keeps all entries that are not synced yet."""
        is_full, failure = False, ""
        while True:
            await periodic.sleep(_CHECKPOINT_EVERY_S)
            if not self._parts.database.needs_checkpoint:
                continue
            with contextlib.suppress(DiskFullError):  # a checkpoint may free space; any other failure stops the node
                self._parts.database.commit()
            try:
                await asyncio.to_thread(self._parts.database.checkpoint)
            except DiskFullError:
                if not is_full:
                    log.warning(
                        "no space on the disk to sync the state", extra={"event": "disk_full", "what": "checkpoint"}
                    )
                is_full = True
            except DiskFailedError as error:
                if error.is_content_unsure:
                    raise
                if error.why != failure:
                    log.warning(
                        "could not sync the state; retrying", extra={"event": "checkpoint_failed", "why": error.why}
                    )
                failure = error.why
            else:
                if is_full:
                    log.warning("disk has space again", extra={"event": "disk_has_room", "what": "checkpoint"})
                is_full, failure = False, ""

    async def _check_regularly(self) -> None:
        """Refuse writes before the disk is full, log alarms, and update the health check and the links."""
        while True:
            free_bytes = self._host.files.free_bytes(self._config.data_folder)
            self._parts.time.log_alarms()
            follow_free_space(self._parts.replica, self._parts.database, free_bytes, self._config.disk_reserve_bytes)
            self._log_missing_members()
            await self._parts.clients.set_serving(self._parts.status.is_serving())
            self._parts.certificates.log_new_alarms()
            self._parts.plain_members.look()
            self._parts.read_gate.look()
            self._parts.directory.check_removals(self._parts.replica.decided_members)
            self._parts.directory.check_strangers()
            await periodic.sleep(_CHECK_EVERY_S)

    def _log_missing_members(self) -> None:
        if self._host.clock() < self._log_missing_at_s:
            return
        self._log_missing_at_s = math.inf
        replica = self._parts.replica
        if replica.raft.is_empty and replica.members.is_voter(replica.node_id):
            unreachable = sorted(set(replica.members.voter_ids) - replica.status().connected - {replica.node_id})
            log.warning(
                "this node is empty, and forms a cluster only once all members answer and are empty too. Start the "
                "missing ones; if this node should have data, check that its volume is mounted",
                extra={"event": "cluster_not_formed", "unreachable": unreachable},
            )


def tuning_of(config: NodeConfig) -> Tuning:
    """Return the consensus settings of a configuration."""
    return Tuning(
        heartbeat_s=config.heartbeat_s,
        election_min_s=config.election_timeout_min_s,
        election_max_s=config.election_timeout_max_s,
        journal_kept_bytes=config.journal_kept_bytes,
    )


@contextlib.asynccontextmanager
async def open_node(
    config: NodeConfig,
    host: Host,
    tuning: Tuning | None = None,
    *,
    stopping: asyncio.Event | None = None,
    encryption: Encryption = PLAIN,
) -> AsyncIterator[Node]:
    """Open the data folder and yield its node; close both on exit.

    Args:
        tuning: consensus settings in place of the configured ones.
        stopping: ends the wait of an empty node with `auto_join`.
        encryption: from `prepare_encryption`, for a node with a master key.

    Raises:
        StoppedWaitingError: `stopping` ended that wait.
        StorageError: the data folder belongs to another node, is in use, or is damaged. The message says what to do.
    """
    with open_data(config, host, encryption) as data:
        config = replace(config, join=config.join or data.was_replaced)
        start = Start(config.join)
        if config.auto_join and data.journal.hard_state.term == 0:  # it has never voted, or received an entry
            start = await EmptyNode(config, host, data.identity).wait(stopping or asyncio.Event())
        yield Node(replace(config, join=start.joins), host, tuning or tuning_of(config), data, start.founders)
        with contextlib.suppress(DiskFullError, DiskFailedError):  # the next start syncs it
            data.database.commit()
            await asyncio.to_thread(data.database.checkpoint)


def _client_tls(tls: NodeTLS | None) -> ServerTLS | None:
    if tls is None:
        return None
    return ServerTLS(tls.for_clients(needs_certificate=True), tls.for_clients(needs_certificate=False))


def _client_frames(config: NodeConfig, tls: NodeTLS | None) -> FramesAddress | Path | None:
    """Return the address for client calls over plain TCP or a Unix socket, or None if that is off."""
    if config.client_frames_address is None:
        return None
    if config.client_frames_address.startswith("unix:/"):
        return Path(config.client_frames_address.removeprefix("unix:"))
    host, port = split_address(config.client_frames_address, lowest_port=0)
    advertised = config.advertise_client_frames or ""
    if config.tls is None or tls is None:
        return FramesAddress(host, port, advertised)
    context = server_context(config.tls.ca, config.tls.cert, config.tls.key)
    return FramesAddress(host, port, advertised, tls.follow_for_clients(context)) if context is not None else None
