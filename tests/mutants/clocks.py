"""Cluster time: times of writes and ages come from the clocks of a majority."""

from __future__ import annotations

from tallystick_node.consensus import cluster_time
from tallystick_node.consensus.cluster_time import ClusterClock, ClusterTime
from tests.mutants.guard import Guard, replaced
from tests.seeds.checks import PromiseBroken
from tests.seeds.clocks import run_clocks


def _run(seed: int) -> str | None:
    try:
        run_clocks(seed)
    except PromiseBroken as error:
        return str(error)
    return None


def _own_clock(clock: ClusterClock) -> int:
    return clock._wall_ms()


GUARDS = (
    Guard("stamps-by-cluster-time", replaced(ClusterClock, "unix_ms", _own_clock), _run, ("times",)),
    Guard("ages-by-cluster-time", replaced(ClusterClock, "removal_unix_ms", _own_clock), _run, ("ages", "grace")),
    Guard("far-off-stamps-refused", replaced(ClusterClock, "is_far_off", lambda *_: False), _run, ("times",)),
    Guard(
        "majority-of-clocks", replaced(cluster_time, "agreed_offset", lambda offsets, _: offsets[0]), _run, ("times",)
    ),
    Guard("wait-after-a-jump", replaced(ClusterTime, "_wait", lambda *_: None), _run, ("ages", "grace")),
)
