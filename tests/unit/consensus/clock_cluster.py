"""Nodes reduced to their clocks: a leader sends the time to its followers, and they reply."""

from __future__ import annotations

from collections.abc import Collection

from tallystick._generated.peer_pb2 import AppendEntries, AppendReply, RaftMessage
from tallystick_node.consensus.cluster_time import ClusterClock

START_S = 1_800_000_000.0
"""The true time when it begins."""
DAY_S = 86_400.0
BEAT_S = 0.1
TRIP_S = 0.002


class ClockNode:
    """A node, whose clocks may be wrong.

    Attributes:
        wall_off_s: how far its wall clock is ahead of the true time.
        steady_lag_s: how long its steady clock stood still.
        rate: seconds that its steady clock counts in a true second.
    """

    def __init__(self, cluster: ClockCluster, name: str) -> None:
        self.cluster = cluster
        self.name = name
        self.wall_off_s = 0.0
        self.steady_lag_s = -1000.0 * ord(name)
        self.rate = 1.0
        self.restart()

    def restart(self) -> None:
        """The process begins anew: it knows nothing."""
        self.clock = ClusterClock(
            lambda: (self.cluster.true_s - START_S) * self.rate - self.steady_lag_s,
            lambda: round((self.cluster.true_s + self.wall_off_s) * 1000),
        )

    @property
    def error_s(self) -> float:
        """How far its stamps are ahead of the true time."""
        return self.clock.unix_ms() / 1000 - self.cluster.true_s


class ClockCluster:
    """See the module. `leader` is the name of the node that leads."""

    def __init__(self, names: str = "abc") -> None:
        self.true_s = START_S
        self.nodes = {name: ClockNode(self, name) for name in names}
        self.leader = names[0]

    def suspend(self, name: str, seconds: float) -> None:
        """A machine stands still for so long, its steady clock too."""
        self.true_s += seconds
        self.nodes[name].steady_lag_s += seconds

    def beat(self, away: Collection[str] = (), trip_s: float = TRIP_S) -> None:
        """One append_entries to each follower, and the answers.

        Args:
            away: nodes that are not reached.
        """
        leader = self.nodes[self.leader]
        leader.clock.lead(leader.name, tuple(self.nodes))
        asked = RaftMessage(append_entries=AppendEntries())
        leader.clock.stamp(asked)
        self.true_s += trip_s / 2
        answers = {}
        for name in sorted(self.nodes.keys() - {self.leader, *away}):
            answers[name] = RaftMessage(append_reply=AppendReply())
            self.nodes[name].clock.follow(asked)
            self.nodes[name].clock.stamp(answers[name])
        self.true_s += trip_s / 2
        for name, answer in answers.items():
            leader.clock.on_answer(name, answer)
        self.true_s += BEAT_S
        leader.clock.lead(leader.name, tuple(self.nodes))

    def run(self, seconds: float, away: Collection[str] = ()) -> None:
        """Beats for so long."""
        ends_s = self.true_s + seconds
        while self.true_s < ends_s:
            self.beat(away)
