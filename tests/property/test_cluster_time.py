"""Cluster time is correct as long as a majority of the clocks is, under any other fault."""

from __future__ import annotations

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tallystick_node.consensus.limits import CLOCKS_AGREE_S
from tests.property.examples import share_of
from tests.unit.consensus.clock_cluster import DAY_S, ClockCluster

JUMPS = st.sampled_from([0.0, 3.0, -3.0, 7.0, -7.0, DAY_S, -DAY_S, 400 * DAY_S])
NAMES = "abcde"
EVENTS = st.one_of(
    st.tuples(st.just("jump"), st.sampled_from("ab"), JUMPS),
    st.tuples(st.just("lead"), st.sampled_from(NAMES), st.just(0.0)),
    st.tuples(st.just("restart"), st.sampled_from(NAMES), st.just(0.0)),
    st.tuples(st.just("suspend"), st.sampled_from("ab"), st.sampled_from([1.0, 20.0, 9000.0])),
    st.tuples(st.just("drift"), st.sampled_from(NAMES), st.sampled_from([-2e-4, 0.0, 2e-4])),
    st.tuples(st.just("pass"), st.just("a"), st.sampled_from([1.0, 30.0])),
)


@pytest.mark.slow
@settings(max_examples=share_of(300), deadline=None)
@given(st.lists(EVENTS, max_size=25), st.sampled_from([0.002, 0.2, 1.5]))
def test_a_minority_of_wrong_clocks_moves_no_stamp_and_no_age(
    events: list[tuple[str, str, float]], trip_s: float
) -> None:
    cluster = ClockCluster(NAMES)
    cluster.beat(trip_s=trip_s)
    for kind, name, value in events:
        node = cluster.nodes[name]
        if kind == "jump":
            node.wall_off_s = value
        elif kind == "lead":
            cluster.leader = name
        elif kind == "restart":
            node.restart()
        elif kind == "suspend":
            cluster.suspend(name, value)
            if name == cluster.leader:  # the others elect another when they do not hear it
                cluster.leader = "c"
        elif kind == "drift":
            now_s = node.clock._steady_s()
            node.rate = 1.0 + value
            node.steady_lag_s += node.clock._steady_s() - now_s
        else:
            cluster.true_s += value
        leader = cluster.nodes[cluster.leader].clock
        for _ in range(2):  # a new leader hears the others, and then they hear it
            cluster.beat(trip_s=trip_s)
        for other in cluster.nodes.values():
            assert abs(other.error_s) <= CLOCKS_AGREE_S + trip_s + 0.1, (kind, name, other.name)
            ages_ms = other.clock.removal_unix_ms()
            assert ages_ms is None or abs(ages_ms / 1000 - cluster.true_s) <= CLOCKS_AGREE_S + trip_s + 0.1
        assert leader.is_known
