"""Finds the one situation in which frozen clocks may end a timer early: no node of a majority has kept the time."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from tallystick_node.sim.cluster import SimCluster
from tallystick_node.sim.host import UNIX_START_MS


def majority_lag_s(lags_s: Mapping[str, float | None], voters: Sequence[str]) -> float:
    """Return how far the best node of the worst majority is behind.

    `lags_s` has the nodes that are up, with None for one that knows no time.
    """
    up = [lags_s[name] for name in voters if name in lags_s]
    known = sorted((lag_s for lag_s in up if lag_s is not None), reverse=True)
    needed = max(1, len(voters) // 2 + 1 - up.count(None))
    return known[needed - 1] if needed <= len(known) else 0.0


class FrozenClocks:
    """Notes when a majority could confirm a time that is behind because clocks have stood still."""

    def __init__(self, cluster: SimCluster) -> None:
        self._cluster = cluster
        self._looked_s = cluster.now_s
        self._lags_s: dict[str, float | None] = {}
        self._stood_s: dict[str, float] = {}
        self._spans: list[tuple[float, float, float]] = []

    def look(self, voters: Sequence[str]) -> None:
        """Note the worst that can have been true since the last look."""
        nodes, before = self._cluster.nodes, self._lags_s
        self._lags_s = {name: self._lag_s(name) for name, node in nodes.items() if node._node is not None}
        worst: dict[str, float | None] = {}
        for name, node in nodes.items():
            stood_s, self._stood_s[name] = node.machine.lag_s - self._stood_s.get(name, 0.0), node.machine.lag_s
            if name in before or name in self._lags_s:
                earlier_s = before.get(name)
                lag_s = self._lags_s.get(name, earlier_s)
                worst[name] = None if lag_s is None or earlier_s is None else max(lag_s, earlier_s + stood_s)
        if (lag_s := min(majority_lag_s(worst, voters), sum(self._stood_s.values()))) > 0:
            self._spans.append((self._looked_s, self._cluster.now_s, lag_s))
        self._looked_s = self._cluster.now_s

    def error_s(self, set_s: float, fired_s: float) -> float:
        """Return by how much a timer may be early that was set and has fired within these true times."""
        return max((lag_s for from_s, to_s, lag_s in self._spans if from_s <= fired_s and to_s >= set_s), default=0.0)

    def _lag_s(self, name: str) -> float | None:
        """It reads no clock of the node, since each reading advances the simulation's time."""
        node, now_s = self._cluster.nodes[name], self._cluster.now_s
        assert node._node is not None
        cluster_s = node._node._parts.time._time.at(now_s - node.machine.lag_s)
        return None if cluster_s is None else UNIX_START_MS / 1000 + now_s - cluster_s
