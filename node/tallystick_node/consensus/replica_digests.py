"""Find replicas whose state differs from that of a majority.

The leader regularly names a log index, and each member sends all others the digest of its state at that index. The
digest of a majority of voters is correct; the leader's own has no more weight than others. A member sends its last
report again to each peer that connects, since that one may have restarted with another state, and no new index is named
while nothing is written.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from typing import Final

from tallystick._generated.peer_pb2 import StateDigest
from tallystick_node.consensus.members import Members

MAX_REPORTED_INDEXES: Final = 8
"""Number of indexes with reports that are kept. The oldest is dropped first."""

DIGESTS_EVERY_S: Final = 5.0
"""Interval at which a leader names an index."""


LAST_REPORT_S: Final = 0.5
"""Time for which a diverged member continues, so that its report reaches the others and they can show the alarm."""


class ReplicaDivergedError(Exception):
    """The state of this replica differs from that of a majority, so it must not serve requests."""

    def __init__(self, index: int) -> None:
        super().__init__(f"the state of this node at log index {index} differs from that of a majority of the cluster")
        self.index = index


class DigestVotes:
    """Reports of digests by index, and the diverged nodes that they reveal.

    Attributes:
        diverged: nodes, each with the newest index at which its digest differed.
    """

    def __init__(self) -> None:
        self._votes_by_index: dict[int, dict[str, bytes]] = {}
        self.diverged: dict[str, int] = {}

    def report(self, node_id: str, index: int, digest: bytes, members: Members) -> None:
        """Add a node's digest at an index, and compare the reports there."""
        if node_id not in members.node_ids:
            return
        if index not in self._votes_by_index and len(self._votes_by_index) >= MAX_REPORTED_INDEXES:
            oldest = min(self._votes_by_index)
            if index < oldest:
                return
            del self._votes_by_index[oldest]
        self._votes_by_index.setdefault(index, {})[node_id] = digest
        self._compare_reports(index, members)

    def discard(self, members: Members) -> None:
        """Remove diverged nodes that are no longer members."""
        if self.diverged:
            self.diverged = {node_id: index for node_id, index in self.diverged.items() if node_id in members.node_ids}

    def _compare_reports(self, index: int, members: Members) -> None:
        reports = self._votes_by_index[index]
        votes = Counter(digest for node_id, digest in reports.items() if members.is_voter(node_id))
        for digest, _ in votes.most_common(1):
            agreeing = [node_id for node_id, reported in reports.items() if reported == digest]
            if len(agreeing) > 1 and members.is_majority(agreeing):  # a single voter proves nothing
                self._record_comparison(index, digest, reports)

    def _record_comparison(self, index: int, right: bytes, reports: dict[str, bytes]) -> None:
        for node_id, digest in reports.items():
            if digest != right:
                self.diverged[node_id] = max(index, self.diverged.get(node_id, 0))
            elif index > self.diverged.get(node_id, index):
                del self.diverged[node_id]  # the node was repaired since


class DigestExchange:
    """Decides when a member reports its digest, and evaluates the reports of others.

    Args:
        node_id: this member.
        digest_at: returns the digest of the state machine at an applied index, or None.

    Attributes:
        is_busy: whether a report is to be made or repeated, or a member has diverged. Otherwise `pop_repeated` and
            `next_report` have nothing to do.
        next_s: time from which a leader names the next index.
    """

    def __init__(self, node_id: str, digest_at: Callable[[int], bytes | None]) -> None:
        self._node_id = node_id
        self._digest_at = digest_at
        self._votes_by_index = DigestVotes()
        self._wanted_index = 0
        self._reported_index = 0
        self._last: StateDigest | None = None
        self._new_peers: set[str] = set()
        self.next_s = 0.0
        self.is_busy = False
        self._ends_s: float | None = None

    @property
    def diverged(self) -> frozenset[str]:
        """Members whose state differs from that of a majority."""
        return frozenset(self._votes_by_index.diverged)

    def connected(self, node_id: str) -> None:
        """Record a new connection to a peer, which may lack the last report."""
        self._new_peers.add(node_id)
        self.is_busy = True

    def pop_repeated(self) -> tuple[StateDigest | None, frozenset[str]]:
        """Return the last report, and the peers that connected since and may lack it."""
        came, self._new_peers = frozenset(self._new_peers), set()
        return self._last, came

    def choose_report_index(self, applied_index: int, now_s: float) -> None:
        """On a leader: request reports at this index, at most every `DIGESTS_EVERY_S`."""
        if now_s >= self.next_s:
            self.next_s = now_s + DIGESTS_EVERY_S
            self._wanted_index = max(self._wanted_index, applied_index)

    def on_report(self, node_id: str, report: StateDigest, members: Members) -> None:
        """Add another member's report. This one will report at the same index."""
        self._votes_by_index.report(node_id, report.index, report.digest, members)
        self._wanted_index = max(self._wanted_index, report.index)
        self.is_busy = True

    def next_report(self, applied_index: int, members: Members, now_s: float) -> StateDigest | None:
        """Return the next report for all other members, or None.

        Raises:
            ReplicaDivergedError: the state differs from that of a majority, and the others had time to receive the
                report.
        """
        self._votes_by_index.discard(members)
        report = None
        if self._reported_index < self._wanted_index <= applied_index:
            self._reported_index = self._wanted_index
            digest = self._digest_at(self._reported_index)
            if digest is not None:
                report = StateDigest(index=self._reported_index, digest=digest)
                self._votes_by_index.report(self._node_id, report.index, digest, members)
                self._last = report
        if self._node_id in self._votes_by_index.diverged:
            self._ends_s = now_s + LAST_REPORT_S if self._ends_s is None else self._ends_s
            if now_s >= self._ends_s:
                raise ReplicaDivergedError(self._votes_by_index.diverged[self._node_id])
        else:
            self._ends_s = None
        is_awaited = self._reported_index < self._wanted_index
        self.is_busy = is_awaited or bool(self._new_peers or self._votes_by_index.diverged)
        return report
