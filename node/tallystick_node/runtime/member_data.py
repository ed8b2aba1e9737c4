"""Track the log position that each member acknowledged, to notice members that come back with less.

The positions are kept in member-logs.json (see `peers.member_logs`). It is written every `KEEP_EVERY_S` seconds if it
changed, so a power cut may lose the newest ones. A damaged or missing file does not keep the node from starting. The
positions are not in the state database, since a peer's copy can replace that.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from pathlib import Path
from typing import Final

from tallystick._generated.peer_pb2 import LinkStatus, RaftMessage
from tallystick_node.consensus.members import Members, from_proto
from tallystick_node.consensus.replica import Replica
from tallystick_node.host import periodic
from tallystick_node.host.interface import Host
from tallystick_node.peers.counters import Refusal
from tallystick_node.peers.identity import LocalNode
from tallystick_node.peers.links import PeerLinks
from tallystick_node.peers.member_logs import MemberLogs, replace_command
from tallystick_node.peers.servicer import PeerServicer
from tallystick_node.services.applier import Outcomes
from tallystick_node.storage.errors import StorageError
from tallystick_node.storage.files import write_whole
from tallystick_node.storage.replaced_folder import mark_replaced

LOGS_NAME: Final = "member-logs.json"
KEEP_EVERY_S: Final = 2.0
_LOOK_EVERY_S: Final = 0.5
_LOST: Final = (Refusal.OTHER_DATA_FOLDER, Refusal.LOST_DATA, Refusal.OLD_INCARNATION)

log = logging.getLogger(__name__)


class Replaced(StorageError):
    """This node was replaced and has to start again with an empty data folder."""


class MemberData:
    """Stores and exchanges the acknowledged log positions of all members.

    Attributes:
        logs: the positions.

    Args:
        fail: stops the node with an error.
    """

    def __init__(
        self,
        folder: Path,
        host: Host,
        local: LocalNode,
        replica: Replica[Outcomes],
        fail: Callable[[StorageError], None],
    ) -> None:
        self._path = folder / LOGS_NAME
        self._host = host
        self._local = local
        self._replica = replica
        self._fail = fail
        self._is_reported = False
        self.logs: Final = MemberLogs(
            local.node_id, local.data_id, replica.raft.acknowledged, on_new_folder=replica.forget_log
        )
        self._load()
        replica.folders = self.logs
        self.follow(replica.members)

    def follow(self, members: Members) -> None:
        """Update the positions after a change of the members, committed or not."""
        self.logs.follow(members, self._replica.decided_members)

    def on_link_status(self, status: LinkStatus) -> None:
        """Merge the members and positions that a peer sent when it accepted a link."""
        self.logs.forget_replaced(from_proto(status.decided_members))
        self.logs.learn(status.member_logs)

    def lost(self, links: PeerLinks, peers: PeerServicer) -> dict[str, str]:
        """Return the members, this node included, that came back without acknowledged data, each with the reason."""
        found = {node_id: why for node_id, why in sorted(self.logs.lost.items()) if node_id not in peers.connected}
        return {**found, self._local.node_id: "the others say so"} if self._has_lost_data(links) else found

    def unlinked_voters(self, links: PeerLinks, peers: PeerServicer) -> set[str]:
        """Return the other voters that may run, and with which a link is missing in either direction."""
        others = set(self._replica.members.voter_ids) - {self._local.node_id, *self.logs.lost}
        return others - (links.connected & peers.connected) - (links.down - peers.connected)

    def _has_lost_data(self, links: PeerLinks) -> bool:
        """Whether other members refuse this node because of lost data.

        With a leader in reach the refusals are ignored: a member that was away may not know yet that this node was
        replaced.
        """
        return bool(links.refused_by(*_LOST)) and not self._replica.has_leader

    async def run(self, links: PeerLinks) -> None:
        """Save the positions, send them to the others if this node leads, and watch for refusals, until cancelled."""
        keep_s = self._host.clock() + KEEP_EVERY_S
        while True:
            await periodic.sleep(_LOOK_EVERY_S)
            self._check_own_data(links)
            if self._host.clock() >= keep_s:
                keep_s = self._host.clock() + KEEP_EVERY_S
                self._report(links)
                await self.save()

    async def save(self) -> None:
        """Write the positions if they changed. After a disk error a later call tries again."""
        data = self.logs.encode()
        if not self.logs.is_changed:
            return
        self.logs.is_changed = False
        try:
            await asyncio.to_thread(write_whole, self._host.files, self._path, data)
        except OSError as error:
            self.logs.is_changed = True
            log.warning(
                "could not write the log positions of members; retrying",
                extra={"event": "member_logs_not_written", "why": str(error)},
            )

    def _load(self) -> None:
        try:
            self.logs.load(self._host.files.read(self._path))
        except FileNotFoundError:
            return
        except (OSError, ValueError) as error:
            extra = {"event": "member_logs_dropped", "path": str(self._path), "why": str(error)}
            log.warning("the file with the log positions of members is damaged; starting a new one", extra=extra)

    def _report(self, links: PeerLinks) -> None:
        if self._replica.raft.is_leader:
            message = RaftMessage(term=self._replica.raft.term, member_logs=self.logs.to_proto())
            for peer_id in sorted(links.connected):
                links.send(peer_id, message)

    def _check_own_data(self, links: PeerLinks) -> None:
        if links.refused_by(Refusal.REPLACED):
            mark_replaced(self._host.files, self._path.parent, self._local.data_id)
            self._fail(Replaced(f"node {self._local.node_id} was replaced, and starts again with an empty data folder"))
        has_lost_data = self._has_lost_data(links)
        if has_lost_data and not self._is_reported:
            extra = {"event": "data_lost", "command": replace_command(self._local.node_id)}
            log.error(
                "this node returned without data that it had acknowledged: it does not take part in the "
                "cluster until it is replaced",
                extra=extra,
            )
        self._is_reported = self._replica.has_lost_data = has_lost_data
