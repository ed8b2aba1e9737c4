"""Client with a replica on disk that goes offline, keeps editing, is killed, and restarts with its stored replica.

- It has its own place in the network, which is disconnected separately.
- After a kill nothing of its process runs, and its database has only what was committed.
- Edits acknowledged as stored on its disk are in the document or handed back in its store, unless the document is
  deleted or a node lost edits on which they depend.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
from pathlib import Path
from typing import Final

from tallystick.contexts.context import Context
from tallystick.contexts.sqlite_store import SqliteStore
from tallystick.errors import Conflict, NotFound, Unavailable
from tallystick_node.sim.cluster import SimCluster
from tallystick_node.sim.loop import State
from tests.seeds.features.document_editing import CALL_S, NAME, Editor, EditRecords, Edits

PLACES: Final = {"laptop": 0.5, "tablet": 0.25}
"""Each client's probability of reconnecting after a process ended; otherwise the next one starts offline."""
RETURN_S: Final = 60.0
"""Time in which all its edits must reach a majority after the cluster is healed."""
_LIFE_S: Final = (0.5, 6.0)
_OFFLINE: Final = 0.6
"""Share of processes that lose the network."""
_KILLED: Final = 0.6
_FLUSHES: Final = 3


class OfflineEditor:
    """Runs one process after another; call `run`, and `reconnect` at the end."""

    def __init__(self, cluster: SimCluster, edits: Edits, rng: random.Random, folder: Path, place: str) -> None:
        self._place = place
        self._cluster = cluster
        self._edits = edits
        self._rng = rng
        self._path = folder / f"{self._place}.db"
        self._editor = Editor(cluster, edits, self._place, rng, is_roaming=True)
        self._context: Context | None = None
        self._past: list[object] = []  # ended processes: garbage collection of their tasks would run `finally` blocks

    async def run(self, ends_s: float) -> None:
        """Run processes one after another until `ends_s`."""
        while self._cluster.now_s < ends_s:
            await asyncio.sleep(self._rng.uniform(0.1, 1.0))
            goes_offline_s = self._rng.uniform(0.0, 3.0) if self._rng.random() < _OFFLINE else None
            await self._live(self._cluster.now_s + self._rng.uniform(*_LIFE_S), goes_offline_s)
            if self._rng.random() < PLACES[self._place]:
                self._mend()

    async def reconnect(self) -> None:
        """Reconnect after the cluster is healed; afterwards a majority has all edits that were on disk."""
        self._mend()
        try:
            async with (
                self._cluster.connect("demo", place=self._place, actor=self._place) as client,
                client.context(NAME, create=False, store=self._path) as context,
            ):
                records = self._edits[context.guid]
                await _flush_and_take_back(context, records)
        except NotFound:  # its document was deleted
            return
        except Unavailable:
            if not any(node.machine.has_lost_documents for node in self._cluster.nodes.values()):
                raise
            return  # its edits depend on some that the disk of a node has lost
        records.quorum.update(dict.fromkeys(edit for edit in self._editor.on_disk if edit in records.disk))

    async def _live(self, ends_s: float, goes_offline_s: float | None) -> None:
        """Run one process from its start to its end."""
        cluster = self._cluster
        process = cluster.loop.begin_process(self._place)
        life = cluster.loop.create_task(self._work(ends_s), name=self._place, context=process.context())
        if goes_offline_s is not None:
            await asyncio.wait((life,), timeout=goes_offline_s)
            cluster.trace.add(f"{self._place} offline")
            for node_id in cluster.node_ids:
                cluster.network.cut(self._place, node_id)
                cluster.network.cut(node_id, self._place)
        if self._rng.random() < _KILLED:
            await asyncio.wait((life,), timeout=max(0.0, self._rng.uniform(0.0, ends_s - cluster.now_s)))
            cluster.trace.add(f"kill {self._place}")
            process.state = State.GONE
            cluster.network.lose(self._place, notifies=True)
            self._release()
            self._past.append((life, self._context))
        else:
            await life
        self._editor.keep_pending()

    async def _work(self, ends_s: float) -> None:
        try:
            async with self._cluster.connect("demo", place=self._place, timeout_s=CALL_S, actor=self._place) as client:
                self._context = client.context(NAME, create=False, store=self._path, timeout_s=CALL_S)
                async with self._context as context:
                    await self._editor.edit(context, ends_s)
        except Unavailable:  # there is no stored replica yet, or no writer id
            return
        except NotFound:  # the stored replica is of a deleted document
            self._path.unlink(missing_ok=True)

    def _release(self) -> None:
        """Close the database as the system does for an ended process; uncommitted data is lost."""
        store = self._context._store if self._context is not None else None
        if isinstance(store, SqliteStore):
            store._close()

    def _mend(self) -> None:
        self._cluster.trace.add(f"{self._place} online")
        for node_id in self._cluster.node_ids:
            self._cluster.network.restore(self._place, node_id)
            self._cluster.network.restore(node_id, self._place)


async def _flush_and_take_back(context: Context, records: EditRecords) -> None:
    """Wait until each edit has reached a majority or was handed back, and record what the store keeps of the latter."""
    context.on_refused(lambda refusal: records.take_back(refusal.changes))
    for _ in range(_FLUSHES):
        with contextlib.suppress(Conflict):  # edits were handed back; the others are still on their way
            await context.flush(timeout_s=RETURN_S)
            break
    else:
        records.wrong.append(f"edits of {context.actor} are refused again and again")
    for refusal in context.refused:
        records.take_promise(refusal)
