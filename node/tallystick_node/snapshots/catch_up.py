"""Replace this node's state with a peer's copy when the log no longer has the entries that it needs.

That is the case for a new node, one that was away for too long, and one whose damaged state was renamed. The copy is
downloaded, from the leader if possible, converted to this node's key or to plain, checked and staged. Then it replaces
the state, and the journal if necessary.

- Only the replacement happens between two cycles of consensus; everything before runs in the background.
- An error before the replacement leaves the node unchanged, and the download is repeated while it is needed.
- The state never goes back, since events after it may have been read already. A copy that is older than the state is
  discarded.
- A copy that lacks events of this node's state is discarded too. The node then has the only copy of those writes, so it
  keeps them, stops taking part and raises `LOST_WRITES`.
- An error during the replacement stops the node, and the next start finishes it (`storage.state.install`).
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import logging
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Final

from msgspec import Struct

from tallystick_node.consensus.replica import Replica
from tallystick_node.consensus.runner import Runner
from tallystick_node.host.interface import Host
from tallystick_node.peers.grpc_setup import PeerCredentials
from tallystick_node.peers.identity import LocalNode
from tallystick_node.services.applier import EntryApplier, Outcomes
from tallystick_node.snapshots.download import DownloadedSnapshot, SnapshotError, fetch_snapshot
from tallystick_node.storage.errors import DatabaseDamagedError, StorageError
from tallystick_node.storage.journal.journal import Journal
from tallystick_node.storage.sqlite import SqliteConnection
from tallystick_node.storage.state.database import Database
from tallystick_node.storage.state.install import INCOMING_PREFIX, discard, finish_install, stage, staged
from tallystick_node.storage.state.lost_events import EventMark, lacks_events

RETRY_S: Final = 1.0
"""Interval between attempts."""

log = logging.getLogger(__name__)


class _OtherHistoryError(Exception):
    """A peer's copy lacks events that this node has applied."""


class Parts(Struct, frozen=True):
    """Parts of the node that `CatchUp` uses and replaces."""

    replica: Replica[Outcomes]
    runner: Runner[Outcomes]
    machine: EntryApplier
    database: Database
    journal: Journal


class CatchUp:
    """Downloads and installs a copy of the state whenever this node needs one.

    Args:
        local, credentials, host: this node, as for `PeerLinks`.
        folder: data folder.
        reserve_bytes: disk space to leave free.
        endpoints: returns the peer endpoints of other nodes by id.
    """

    def __init__(
        self,
        parts: Parts,
        local: LocalNode,
        credentials: PeerCredentials | None,
        host: Host,
        folder: Path,
        reserve_bytes: int,
        endpoints: Callable[[], dict[str, str]],
    ) -> None:
        self._parts = parts
        self._local = local
        self._credentials = credentials
        self._host = host
        self._folder = folder
        self._reserve_bytes = reserve_bytes
        self._endpoints = endpoints
        self._numbers = itertools.count(1)

    async def run(self) -> None:
        """Catch up whenever it is necessary, until cancelled."""
        while True:
            await self._parts.runner.wait_snapshot_needed()
            if not await self._catch_up(self._parts.replica.wanted_index):
                await asyncio.sleep(RETRY_S)

    async def _catch_up(self, reach_index: int) -> bool:
        for peer_id, endpoint in self._peers_leader_first():
            incoming = self._folder / f"{INCOMING_PREFIX}{next(self._numbers)}"
            try:
                fetched = await self._fetch(peer_id, endpoint, reach_index, incoming)
                check = partial(_check_history, self._own_events(fetched))
                await asyncio.to_thread(stage, self._folder, incoming, key=fetched.key, check=check)
            except _OtherHistoryError:
                await self._remove(incoming)
                await self._parts.runner.replace_state(self._keep_lost_writes)
                return True
            except (SnapshotError, StorageError, OSError) as error:
                log.warning(
                    "could not download a copy of the state from a peer",
                    extra={"event": "snapshot_failed", "peer_id": peer_id, "why": str(error)},
                )
                await self._remove(incoming)
                continue
            await self._exchange(peer_id, fetched)
            return True
        return False

    async def _remove(self, incoming: Path) -> None:
        with contextlib.suppress(OSError):
            await asyncio.to_thread(self._host.files.remove, incoming)  # or failed copies fill the disk

    def _own_events(self, fetched: DownloadedSnapshot) -> list[EventMark]:
        """Return the events that the copy must have: none if it is too old to be installed, or the state was lost."""
        if fetched.index <= self._parts.database.applied_index or self._parts.replica.is_behind:
            return []
        try:
            return self._parts.database.newest_events()
        except DatabaseDamagedError:  # the copy repairs it
            return []

    def _keep_lost_writes(self) -> bool:
        self._parts.runner.keep_lost_writes(self._parts.database.applied_index)
        return False  # the state stays

    def _peers_leader_first(self) -> list[tuple[str, str]]:
        """Return ids and endpoints of the peers. The leader comes first, since it is never behind."""
        leader_id = self._parts.replica.raft.leader_id
        endpoints = {node_id: at for node_id, at in self._endpoints().items() if node_id != self._local.node_id}
        return sorted(endpoints.items(), key=lambda item: (item[0] != leader_id, item[0]))

    async def _fetch(self, peer_id: str, endpoint: str, reach_index: int, incoming: Path) -> DownloadedSnapshot:
        log.info(
            "downloading a copy of the state from a peer",
            extra={"event": "snapshot_fetching", "peer_id": peer_id, "reach_index": reach_index},
        )
        return await fetch_snapshot(
            self._local,
            peer_id,
            endpoint,
            self._credentials,
            reach_index,
            incoming,
            max_bytes=self._host.files.free_bytes(self._folder) - self._reserve_bytes,
            host=self._host,
        )

    async def _exchange(self, peer_id: str, fetched: DownloadedSnapshot) -> None:
        parts = self._parts
        await asyncio.to_thread(parts.database.pause_and_wait)
        if not await parts.runner.replace_state(
            lambda: install_staged_copy(self._folder, parts.database, parts.journal)
        ):
            log.info(
                "discarded a copy of the state that is no longer needed",
                extra={"event": "snapshot_needless", "peer_id": peer_id},
            )
            return
        parts.machine.on_state_replaced()
        log.info(
            "installed a copy of the state",
            extra={
                "event": "snapshot_installed",
                "peer_id": peer_id,
                "index": fetched.index,
                "size_bytes": fetched.size_bytes,
            },
        )


def _check_history(own: list[EventMark], copy: SqliteConnection) -> None:
    if lacks_events(copy, own):
        raise _OtherHistoryError


def install_staged_copy(folder: Path, database: Database, journal: Journal) -> bool:
    """Replace the state, and the journal if necessary, with the staged copy. Return False if the copy is no longer
    needed.

    Raises the errors of `Database.adopt` and `storage.state.install.finish_install`.
    """
    copy = staged(folder)
    if copy is None or copy.index <= database.applied_index:
        discard(folder)
        database.resume()
        return False
    database.adopt(lambda: _install(folder, journal))
    return True


def _install(folder: Path, journal: Journal) -> None:
    finish_install(folder, journal)
