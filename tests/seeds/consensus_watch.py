"""Watches consensus on all nodes while a simulation runs.

- All nodes apply the same entries. One node at most leads in a term. Members change one at a time.
- No node may read under a lease once another has led in a newer term.
- A node that comes back deposes no leader that works (fault 12 of pysyncobj). A leader is *established* once it, a
  majority with it and the links between them were well for `_CALM_S`, and no node has a newer term. From then on it
  leads, as long as a majority of the same nodes stays well.
"""

from __future__ import annotations

import asyncio
import hashlib
from collections import defaultdict
from collections.abc import Callable
from functools import partial
from typing import Final, NamedTuple

from tallystick_node.consensus.entries import decode_entry, is_members_entry
from tallystick_node.consensus.members import Members
from tallystick_node.consensus.replica import Replica
from tallystick_node.services.applier import Outcomes
from tallystick_node.sim.cluster import SimCluster
from tallystick_node.sim.host import QUICK_SYNC_S
from tallystick_node.sim.node import SimNode

LOOK_EVERY_S: Final = 0.01
_CALM_S: Final = 3.0
"""Two elections and the longest retransmission of TCP."""
_ROOM_BYTES: Final = 1 << 30


class _Established(NamedTuple):
    leader: str
    term: int
    followers: frozenset[str]
    since_s: float


class ConsensusWatch:
    """Looks at all nodes every `LOOK_EVERY_S`, and at a journal before it drops entries.

    Attributes:
        wrong: kind and description of the first broken promise, or None.
        established_count: number of established leaders.
        decided_members: all committed members, in order.
        messages_end_s: returns the time after which no message is late any more.
    """

    def __init__(self, cluster: SimCluster, messages_end_s: Callable[[], float] = lambda: 0.0) -> None:
        self._cluster = cluster
        self._messages_end_s = messages_end_s
        self._entries: dict[int, tuple[int, bytes]] = {}
        self._seen: dict[str, int] = defaultdict(int)
        self._leaders: dict[int, str] = {}
        self._terms: dict[str, int] = {}
        self._ill_s: dict[tuple[str, ...], float] = defaultdict(float)
        self._established: _Established | None = None
        self.wrong: tuple[str, str] | None = None
        self.established_count = 0
        self.decided_members: list[Members] = []

    async def run(self) -> None:
        """Watch until something is wrong."""
        replica = _replica(next(iter(self._cluster.nodes.values())))
        assert replica is not None
        self.decided_members.append(replica.members)
        while self.wrong is None:
            for name, node in self._cluster.nodes.items():
                self._look_at_log(name, node)
                self._look_at_role(name, node)
            self._look_at_leadership()
            await asyncio.sleep(LOOK_EVERY_S)

    def _fail(self, kind: str, text: str) -> None:
        self.wrong = self.wrong or (kind, text)

    # Logs.

    def _look_at_log(self, name: str, node: SimNode) -> None:
        replica = _replica(node)
        if replica is None or replica.raft.lost_index:
            return
        journal, applied_index = replica._journal, replica._machine.applied_index
        if "compact_to" not in vars(journal):
            journal.compact_to = partial(self._look_and_compact, name, node, journal.compact_to)
        if applied_index < self._seen[name]:
            self._seen[name] = 0  # it began anew
        first = max(self._seen[name] + 1, journal.first_index)
        for index in range(first, min(applied_index, journal.last_index) + 1):
            entry = journal.entry(index)
            self._compare(name, index, (entry.term, hashlib.sha256(entry.data).digest()), entry.data)
        self._seen[name] = applied_index

    def _look_and_compact(self, name: str, node: SimNode, compact_to: Callable[[int], None], index: int) -> None:
        """A node can apply an entry and drop it between two regular looks."""
        self._look_at_log(name, node)
        compact_to(index)

    def _compare(self, name: str, index: int, found: tuple[int, bytes], data: bytes) -> None:
        known = self._entries.setdefault(index, found)
        if known is not found and known != found:
            self._fail("log", f"{name} has applied another entry {index} than an earlier node")
        elif known is found and is_members_entry(data):
            self._members_changed(index, data)

    def _members_changed(self, index: int, data: bytes) -> None:
        after = decode_entry(data).members
        assert after is not None
        changed = {member.node_id for member in {*self.decided_members[-1].all} ^ {*after.all}}
        if len(changed) > 1:
            self._fail("members", f"entry {index} changes {sorted(changed)} at once")
        self.decided_members.append(after)

    # Leaders.

    def _look_at_role(self, name: str, node: SimNode) -> None:
        replica = _replica(node)
        if replica is None:
            return
        term = self._terms[name] = replica.raft.term
        if node.is_leader and self._leaders.setdefault(term, name) != name:
            self._fail("leaders", f"{self._leaders[term]} and {name} lead in term {term}")
        if node.is_leader and term < max(self._leaders) and self._cluster.loop.look(lambda: replica.may_read_alone):
            self._fail("leaders", f"{name} has a lease in term {term}, and another led in term {max(self._leaders)}")

    def _look_at_leadership(self) -> None:
        nodes, now_s = self._cluster.nodes, self._cluster.now_s
        for name, node in nodes.items():
            if not _is_well(node) or now_s < self._messages_end_s():
                self._ill_s[name,] = now_s
            for other in nodes:
                if not self._is_linked(name, other):
                    self._ill_s[name, other] = now_s
        known = self._established
        if known is None:
            self._establish(now_s - _CALM_S)
            return
        well = self._well_followers(known.leader, known.since_s) & known.followers
        is_ill = self._ill_s[known.leader,] > known.since_s or not self._is_majority(known.leader, well)
        if is_ill or self._is_handed_over(known.term):
            self._established = None
            return
        replica = _replica(nodes[known.leader])
        if replica is not None and (not replica.raft.is_leader or replica.raft.term != known.term):
            now = f"in term {replica.raft.term} it follows {replica.raft.leader_id}"
            self._fail("deposed", f"{known.leader} led in term {known.term} and reached {sorted(well)}; {now}")

    def _is_handed_over(self, term: int) -> bool:
        """Whether the leader of a term has asked another node to lead."""
        replicas = [_replica(node) for node in self._cluster.nodes.values()]
        return any(replica is not None and replica.raft._votes.handed_over_term > term for replica in replicas)

    def _establish(self, since_s: float) -> None:
        for name, node in self._cluster.nodes.items():
            if node.is_leader and self._ill_s[name,] <= since_s and self._terms[name] == max(self._terms.values()):
                followers = self._well_followers(name, since_s)
                if self._is_majority(name, followers):
                    self._established = _Established(name, self._terms[name], followers, since_s)
                    self.established_count += 1

    def _well_followers(self, leader: str, since_s: float) -> frozenset[str]:
        return frozenset(
            name
            for name in self._cluster.nodes
            if name != leader
            and max(self._ill_s[name,], self._ill_s[leader, name], self._ill_s[name, leader]) <= since_s
        )

    def _is_majority(self, leader: str, followers: frozenset[str]) -> bool:
        replica = _replica(self._cluster.nodes[leader])
        return replica is not None and replica.members.is_majority((leader, *followers))

    def _is_linked(self, source: str, target: str) -> bool:
        network, replica = self._cluster.network, _replica(self._cluster.nodes[source])
        is_open = not network.is_cut(source, target) and (source, target) not in network.delay_s
        return is_open and (source == target or (replica is not None and target in replica._connected))


def _replica(node: SimNode) -> Replica[Outcomes] | None:
    return node._node._parts.replica if node._node is not None else None


def _is_well(node: SimNode) -> bool:
    machine, replica = node.machine, _replica(node)
    is_disk_well = machine.sync_s == QUICK_SYNC_S and not machine.is_stuck and machine.files.room_bytes > _ROOM_BYTES
    if replica is None or node.is_paused or node.is_ending or not is_disk_well:
        return False
    return replica.accepts_writes
