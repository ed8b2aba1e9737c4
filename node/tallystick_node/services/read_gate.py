"""Decides whether a node is too far behind its cluster to serve clients from its own state.

Local reads, session reads and watches follow the access rules and erasures that their node has applied. Two kinds of
nodes may lack any of those:

- A node with TLS that began with an empty state, and has not caught up yet. The file `catching-up` in its data folder
  says so until the state that it has received is on disk, so a restart does not open it.
- A node that has had no leader for `local_reads_max_age_s`. It may have been removed. The time before its start counts
  as too long, since it does not know how long it was down.

If a node of the first kind finds that nothing was ever stored, its cluster is new. The node then stores the first
access rules before it serves anyone, so they are the first event of the cluster's history.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
from typing import Final

from tallystick.errors import NoLeader, Reason, TallystickError, Unavailable
from tallystick_node.access.rules import first_rules
from tallystick_node.config.values import NodeConfig, admin_needed
from tallystick_node.consensus.replica import Replica
from tallystick_node.core.access import AccessResult, SetAccess
from tallystick_node.host.interface import Host
from tallystick_node.services.applier import Outcomes
from tallystick_node.services.replicated_log import ReplicatedLog
from tallystick_node.storage.files import write_whole
from tallystick_node.storage.state.database import Database

log: Final = logging.getLogger(__name__)

CATCHING_UP_NAME: Final = "catching-up"

_LOOK_EVERY_S: Final = 0.5
_STORE_RULES_S: Final = 3.0


class ReadGate:
    """Refuses the calls of clients while the node may not know the newest access rules and erasures.

    Raises:
        ConfigError: the node has TLS but no `access_admins`, and its cluster is new. `run` raises it too.
    """

    def __init__(
        self, config: NodeConfig, host: Host, replica: Replica[Outcomes], log: ReplicatedLog, database: Database
    ) -> None:
        self._path = config.data_folder / CATCHING_UP_NAME
        self._max_age_s = config.local_reads_max_age_s
        self._host = host
        self._replica = replica
        self._log = log
        self._database = database
        self._is_new = config.tls is not None and self._find_or_write_mark()
        if self._is_new and len(config.members) == 1 and not (database.position or config.access_admins):
            raise admin_needed()  # With other members, only they can tell whether the cluster is new.
        self._admins = config.access_admins
        self._actor = f"node:{config.node_id}"
        self._contact_at_start_s = replica.raft.last_leader_contact_s
        self._contact_s = -math.inf

    def _find_or_write_mark(self) -> bool:
        """Return whether the node has never caught up, and record that before it receives anything."""
        if CATCHING_UP_NAME in self._host.files.list_names(self._path.parent):
            return True
        if self._database.applied_index == 0:
            write_whole(self._host.files, self._path, b"")
        return self._database.applied_index == 0

    def refusal(self) -> Unavailable | None:
        """Return the error for a client's call, or None if the node may serve it."""
        if self._is_new and not (self._log.has_caught_up and self._log.position):
            message = "this node is new, and does not know the access rules until it has caught up; use another node"
            return Unavailable(message, reason=Reason.BEHIND)
        if self._max_age_s is not None and self._without_leader_s() > self._max_age_s:
            return NoLeader(
                f"this node has had no leader for more than {self._max_age_s:g} s (local_reads_max_age_s), or since "
                "its start, so its data may be outdated; use another node"
            )
        return None

    def _without_leader_s(self) -> float:
        """The newest contact is kept here, since Raft forgets it when a leader steps down."""
        contact_s = self._replica.raft.last_leader_contact_s
        if contact_s != self._contact_at_start_s:
            self._contact_s = max(self._contact_s, contact_s)
        return self._host.consensus_clock() - self._contact_s

    def look(self) -> None:
        """Record whether the node has a leader. Call it regularly."""
        self._without_leader_s()

    async def run(self) -> None:
        """On a new node: catch up, give a new cluster its rules, and remove the file once the state is on disk."""
        if not self._is_new:
            return
        await self._log.wait_caught_up()
        await self._store_first_rules()
        index = self._database.applied_index
        while self._database.durable_index < index:  # noqa: ASYNC110 - a thread raises it
            await asyncio.sleep(_LOOK_EVERY_S)
        with contextlib.suppress(OSError):  # then the next start waits for a leader again
            await asyncio.to_thread(self._host.files.remove, self._path)

    async def _store_first_rules(self) -> None:
        """Try until the cluster has stored something. If several nodes try at once, all but one get a conflict."""
        while not self._log.position:
            if not self._admins:
                raise admin_needed()
            command = SetAccess(self._log.unix_ms(), first_rules(self._admins).encode(), 0, self._actor)
            try:
                await self._log.submit(command, _STORE_RULES_S, AccessResult)
            except TallystickError:
                await asyncio.sleep(_LOOK_EVERY_S)
            else:
                extra = {"event": "access_enforced", "admins": list(self._admins)}
                log.info("the new cluster enforces its access rules", extra=extra)
