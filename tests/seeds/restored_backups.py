"""Takes backups under load, and checks a second cluster that is restored from one.

The restored cluster must have everything that was acknowledged before the backup began, identically on all nodes. It
must not reuse ids that the first cluster allocated after the backup, and it must accept new writes.
"""

from __future__ import annotations

import asyncio
import random
import shutil
from collections.abc import Callable, Sequence
from contextlib import aclosing
from copy import replace
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from tallystick import Client, Revision, ops
from tallystick._cluster.backup import stream_backup
from tallystick._model.json import JSON
from tallystick.errors import Compacted, NotFound, TallystickError
from tallystick.v1 import context_pb2
from tallystick_node.backups.file import read_info
from tallystick_node.backups.restore import RestoreId, restore
from tallystick_node.consensus.members import Member, Members
from tallystick_node.sim.cluster import SimCluster
from tallystick_node.sim.disk import JOURNAL_FOLDER, SimFile
from tests.seeds.features import access, document_editing, teams
from tests.seeds.features.document_editing import Edit, Edits
from tests.seeds.workload import NAMESPACE, Records

NAMESPACE_OF_SAVER: Final = "backups"
DOCUMENT: Final = "saver"
PAUSE_S: Final = 2.0
"""Average time between two backups."""
CALL_S: Final = 4.0
CLUSTER_ID: Final = "restored"
_WRITERS: Final = 16
_REPLACED: Final = 0.3
"""Share of backups that replace the previous one; it is low so that much also happens after the kept backup."""


@dataclass(frozen=True, slots=True)
class Saved:
    """Backup, and what it must contain.

    Attributes:
        data: content of the file.
        acknowledged: agent and element of each append that was acknowledged before the backup began.
        edits: edits of documents that a majority had acknowledged, by guid.
        seen: revision that was acknowledged before.
        count: last count that the saver wrote to its agent and its document.
        writers: ids allocated after the backup: the first one and their number.
        has_lost: whether a node had lost documents, so that edits acknowledged by a majority may be missing.
    """

    data: bytes
    acknowledged: tuple[tuple[str, str], ...]
    edits: dict[bytes, tuple[Edit, ...]]
    seen: Revision
    count: int = 0
    writers: tuple[int, int] = (0, 0)
    has_lost: bool = False


class Saver:
    """Takes backups of a cluster under load, and keeps one in `saved`."""

    def __init__(self, cluster: SimCluster, records: Records) -> None:
        self._cluster = cluster
        self._records = records
        self._rng = random.Random(f"backups {cluster.seed}")
        self._count = 0
        self.saved: Saved | None = None
        self.wrong = ""

    async def run(self) -> None:
        """Take backups until cancelled."""
        async with self._cluster.connect(NAMESPACE_OF_SAVER, timeout_s=CALL_S, actor="saver") as client:
            while True:
                await asyncio.sleep(self._rng.expovariate(1 / PAUSE_S))
                try:
                    await self._save(client)
                except TallystickError:
                    continue

    async def _save(self, client: Client) -> None:
        has_lost = any(node.machine.has_lost_documents for node in self._cluster.nodes.values())
        edits = {} if has_lost else {guid: tuple(each.quorum) for guid, each in self._records.edits.items()}
        acknowledged = tuple(self._records.acknowledged)
        self._count += 1
        if self._cluster.has_contexts:
            async with client.context(DOCUMENT, timeout_s=CALL_S) as context:
                context.map("m")["count"] = self._count
                await context.flush(timeout_s=CALL_S)
        seen = (await client.agent(DOCUMENT).append(ops.set("/count", self._count))).revision
        calls, has_contexts = client._calls, self._cluster.has_contexts
        async with aclosing(stream_backup(calls, with_documents=has_contexts)) as backup:
            data = b"".join([part async for part in backup])
        self._check(data, seen)
        writers = (await _allocate(client), _WRITERS)
        if self.saved is None or self._rng.random() < _REPLACED:
            self.saved = Saved(data, acknowledged, edits, seen, self._count, writers, has_lost)

    def _check(self, data: bytes, seen: Revision) -> None:
        assert self._cluster.folder is not None
        path = self._cluster.folder / "saved.tar"
        path.write_bytes(data)
        info = read_info(path)
        if (info.group, info.position) < (seen.group, seen.position):
            self.wrong = f"revision {seen} was acknowledged, and a backup after that ends at {info.position}"


def check_restored(
    make_cluster: Callable[..., SimCluster], nodes: int, seed: int, saved: Saved, records: Records
) -> str:
    """Return what is wrong in a cluster restored from a backup, or an empty string."""
    other_seed = seed + 2**32  # else its clients would draw the same idempotency keys as in the first cluster
    with make_cluster(nodes, seed=other_seed, contexts=bool(records.edits), identity=access.ADMIN) as cluster:
        restore_all(cluster, saved)
        return cluster.run(lambda cluster: _check(cluster, saved, records))


def restore_all(cluster: SimCluster, saved: Saved, *, time_unix_ms: int = 0) -> None:
    """Restore the data folders of a cluster that has not started yet. With a time, that raises its epochs."""
    assert cluster.folder is not None
    source = cluster.folder / "backup.tar"
    source.write_bytes(saved.data)
    restore_id = RestoreId(cluster.rng.randint(2, 2**32 - 1), time_unix_ms=time_unix_ms)
    for node in cluster.nodes.values():
        node.config = replace(node.config, cluster_id=CLUSTER_ID)
        members = Members.of(Member(m.node_id, m.client_endpoint, m.peer_endpoint) for m in node.config.members)
        folder = node.config.data_folder
        done = restore(source, folder, restore_id, cluster_id=CLUSTER_ID, node_id=node.name, members=members)
        restore_id = done.id
        _load_journal(node.machine.files.open_append, folder / JOURNAL_FOLDER)
        node.machine.files.sync_folder(folder / JOURNAL_FOLDER)
        shutil.rmtree(folder / JOURNAL_FOLDER)


def _load_journal(open_append: Callable[[Path], SimFile], folder: Path) -> None:
    """Copy a restored journal to the simulated disk in memory."""
    for path in sorted(folder.iterdir()):
        file = open_append(path)
        file.write(path.read_bytes())
        file.fdatasync()


async def _check(cluster: SimCluster, saved: Saved, records: Records) -> str:
    async with cluster.connect(NAMESPACE, actor="judge") as client:
        complaints = [
            *await _missing_appends(client, saved.acknowledged),
            *await _wrong_money(client),
            *await _reused_writers(client, [*records.contexts.writers, saved.writers]),
            *await _accepted_cursor(client, saved.seen),
        ]
        if cluster.has_contexts:
            complaints += await _wrong_documents(client, saved.edits, records.edits)
    async with cluster.connect(NAMESPACE_OF_SAVER, actor="judge") as client:
        complaints += await _lost_count(client, saved.count, has_contexts=cluster.has_contexts and not saved.has_lost)
        await client.agent(DOCUMENT).append(ops.increment("/count"))
    await cluster.wait_equal()
    return "; ".join(complaints[:5])


async def _accepted_cursor(client: Client, seen: Revision) -> list[str]:
    """Check that a watch cannot continue from a revision of the first cluster, since it might miss events."""
    try:
        async with asyncio.timeout(CALL_S), aclosing(client.watch(after=seen)) as events:
            await anext(events)
    except Compacted:
        return []
    except TimeoutError:
        pass
    return [f"a watch from revision {seen} of the first cluster was not refused"]


async def _missing_appends(client: Client, acknowledged: Sequence[tuple[str, str]]) -> list[str]:
    found: dict[str, list[JSON]] = {}
    for agent in sorted({agent for agent, _ in acknowledged}):
        try:
            state = (await client.agent(agent).read()).state
        except NotFound:
            state = None
        elements = state.get("log") if isinstance(state, dict) else None
        found[agent] = elements if isinstance(elements, list) else []
    return [
        f"{element} was acknowledged before the backup, and is in {agent} {found[agent].count(element)} times"
        for agent, element in acknowledged
        if found[agent].count(element) != 1
    ]


async def _lost_count(client: Client, count: int, *, has_contexts: bool) -> list[str]:
    """Check the last count that was written before the backup."""
    found = [(await client.agent(DOCUMENT).read()).state]
    if has_contexts:
        async with client.context(DOCUMENT) as context:
            found.append(context.to_json().get("m"))
    return [f"the saver had counted to {count}, and {each} is there" for each in found if each != {"count": count}]


async def _wrong_money(client: Client) -> list[str]:
    """Check that the backup has no partial transaction."""
    purses = [info.name async for info in client.agents(prefix=teams.PREFIX)]
    states = [(await client.agent(purse).read()).state for purse in purses]
    total = sum(int(str(state["n"])) for state in states if isinstance(state, dict))
    return [f"the purses hold {total}"] if purses and total != teams.TOTAL else []


async def _allocate(client: Client) -> int:
    """Allocate writer ids; return the first one."""
    request = context_pb2.AllocateWritersRequest(namespace=NAMESPACE, count=_WRITERS, actor="saver")
    calls = client._calls
    return (await calls.change(lambda node: node.contexts.AllocateWriters, request, calls.retry(None))).first


async def _reused_writers(client: Client, given: Sequence[tuple[int, int]]) -> list[str]:
    first = await _allocate(client)
    return [
        f"writer ids from {begin} on were handed out before, and again from {first} on"
        for begin, count in given
        if begin < first + _WRITERS and first < begin + count
    ]


async def _wrong_documents(client: Client, kept: dict[bytes, tuple[Edit, ...]], edits: Edits) -> list[str]:
    try:
        async with client.context(document_editing.NAME, create=False) as context:
            guid, content = context.guid, context.to_json()
            context.map("map")["judge.1"] = 1
            await context.flush()
    except NotFound:  # it was deleted, and no other one exists yet
        return []
    return list(document_editing.complaints_of(content, edits[guid], kept.get(guid, ())))
