"""Cluster time: one wrong clock changes nothing, drift is followed gently, and after a jump removal by age waits."""

from __future__ import annotations

import pytest

from tallystick_node.consensus.cluster_time import (
    CLOCK_JUMP,
    CLOCK_SKEW,
    CLOCKS_DISAGREE,
    ClusterTime,
    Reading,
    agreed_offset,
)
from tallystick_node.consensus.limits import CLOCKS_AGREE_S, JUMP_WAIT_S, READING_AGE_S, ROUND_TRIP_S, SLEW
from tests.unit.consensus.clock_cluster import DAY_S, START_S, ClockCluster

NEAR_S = 0.05


@pytest.fixture
def cluster() -> ClockCluster:
    made = ClockCluster()
    made.run(2.0)
    return made


def errors(cluster: ClockCluster) -> list[float]:
    return [node.error_s for node in cluster.nodes.values()]


@pytest.mark.parametrize(
    ("offsets", "voters", "agreed"),
    [
        ([1.0], 1, 1.0),
        ([1.0], 2, None),
        ([1.0, 3.0], 2, 2.0),
        ([1.0, 400.0], 2, None),
        ([1.0, 400.0], 3, None),
        ([400.0, 1.0, 2.0], 3, 2.0),
        ([-400.0, 1.0, 2.0, 400.0], 4, None),
        ([1.0, 2.0, 3.0, 400.0], 5, 2.5),
        ([1.0, 2.0, 400.0, 400.0], 5, None),
        ([1.0, 2.0, 3.0, 400.0, 400.0], 5, 3.0),
    ],
)
def test_the_clocks_of_a_majority_of_all_voters_must_agree(
    offsets: list[float], voters: int, agreed: float | None
) -> None:
    assert agreed_offset(offsets, voters) == agreed


@pytest.mark.parametrize("off_s", [400 * DAY_S, -400 * DAY_S, 60.0])
@pytest.mark.parametrize("wrong", ["a", "b"])
def test_a_wrong_clock_of_one_node_changes_no_time(cluster: ClockCluster, wrong: str, off_s: float) -> None:
    cluster.nodes[wrong].wall_off_s = off_s
    cluster.run(10.0)
    assert max(map(abs, errors(cluster))) < NEAR_S
    assert cluster.nodes["a"].clock.removal_unix_ms() is not None
    assert [name for name, node in cluster.nodes.items() if node.clock.alarms] == [wrong]
    assert list(cluster.nodes[wrong].clock.alarms) == [CLOCK_SKEW]
    assert cluster.nodes[wrong].clock.offset_ms == pytest.approx(off_s * 1000, abs=100)
    cluster.leader = "b"
    cluster.run(1.0)
    assert max(map(abs, errors(cluster))) < NEAR_S
    assert cluster.nodes["b"].clock.removal_unix_ms() is not None


def test_a_node_that_starts_with_a_wrong_clock_learns_the_time_before_it_leads(cluster: ClockCluster) -> None:
    cluster.nodes["b"].wall_off_s = DAY_S
    cluster.nodes["b"].restart()
    assert cluster.nodes["b"].error_s == pytest.approx(DAY_S, abs=NEAR_S)
    assert cluster.nodes["a"].clock.is_far_off(cluster.nodes["b"].clock.unix_ms())
    cluster.leader = "b"
    cluster.beat()
    assert max(map(abs, errors(cluster))) < NEAR_S
    cluster.run(2.0)
    assert cluster.nodes["b"].clock.removal_unix_ms() is not None


def test_while_no_majority_agrees_time_goes_on_and_removal_by_age_waits(cluster: ClockCluster) -> None:
    cluster.nodes["b"].wall_off_s = DAY_S
    cluster.run(20.0, away=["c"])
    assert [abs(cluster.nodes[name].error_s) < NEAR_S for name in "ab"] == [True, True]
    assert [cluster.nodes[name].clock.removal_unix_ms() for name in "ab"] == [None, None]
    assert list(cluster.nodes["a"].clock.alarms) == [CLOCKS_DISAGREE]
    cluster.leader = "b"
    cluster.run(1.0, away=["c"])
    assert abs(cluster.nodes["b"].error_s) < NEAR_S
    cluster.run(2.0)
    assert cluster.nodes["b"].clock.removal_unix_ms() is not None


def test_a_time_that_a_restarted_leader_lacks_comes_from_its_followers(cluster: ClockCluster) -> None:
    cluster.nodes["a"].wall_off_s = DAY_S
    cluster.nodes["a"].restart()
    cluster.run(1.0, away=["c"])
    assert [abs(cluster.nodes[name].error_s) < NEAR_S for name in "ab"] == [True, True]
    assert cluster.nodes["a"].clock.removal_unix_ms() is None


@pytest.mark.parametrize("names", ["a", "ab", "abc"])
@pytest.mark.parametrize("off_s", [DAY_S, -DAY_S])
def test_when_all_clocks_jump_removal_by_age_waits_for_an_hour(names: str, off_s: float) -> None:
    cluster = ClockCluster(names)
    cluster.run(3.0)
    leader = cluster.nodes["a"]
    assert leader.clock.removal_unix_ms() is not None
    for node in cluster.nodes.values():
        node.wall_off_s = off_s
    cluster.run(1.0)
    assert errors(cluster) == pytest.approx([off_s] * len(names), abs=NEAR_S)
    assert leader.clock.removal_unix_ms() is None
    assert list(leader.clock.alarms) == [CLOCK_JUMP]
    cluster.true_s += JUMP_WAIT_S / 2
    cluster.leader = names[-1]
    cluster.run(2.0)
    assert cluster.nodes[names[-1]].clock.removal_unix_ms() is None
    cluster.true_s += JUMP_WAIT_S / 2
    cluster.run(2.0)
    assert cluster.nodes[names[-1]].clock.removal_unix_ms() is not None
    assert cluster.nodes[names[-1]].clock.alarms == {}


def test_a_leader_that_began_meanwhile_goes_on_with_the_wait(cluster: ClockCluster) -> None:
    for node in cluster.nodes.values():
        node.wall_off_s = DAY_S
    cluster.run(1.0)
    cluster.nodes["b"].restart()
    cluster.leader = "b"
    cluster.run(5.0)
    assert cluster.nodes["b"].clock.removal_unix_ms() is None


@pytest.mark.slow
def test_drift_and_a_leap_second_are_followed_without_a_step() -> None:
    time = ClusterTime()
    time.lead(0.0, 1000.0, [], 1)
    last_s = 1000.0
    for tick in range(1, 40_000):
        now_s = tick / 10
        leap_s = 1.0 if now_s > 60 else 0.0
        time.lead(now_s, 1000.0 + now_s * 1.0002 - leap_s, [], 1)
        found_s = time.at(now_s)
        assert found_s is not None
        assert found_s - last_s == pytest.approx(0.1, rel=2 * SLEW)
        last_s = found_s
    assert time.waits_s(4000.0) == 0
    assert last_s == pytest.approx(1000.0 + 3999.9 * 1.0002 - 1.0, abs=0.01)


def test_a_leader_that_was_suspended_leads_again_with_the_right_time(cluster: ClockCluster) -> None:
    cluster.suspend("a", 30.0)
    assert cluster.nodes["a"].error_s == pytest.approx(-30.0, abs=NEAR_S)
    cluster.leader = "b"
    cluster.beat()
    cluster.leader = "a"
    cluster.run(2.0)
    assert max(map(abs, errors(cluster))) < NEAR_S
    assert cluster.nodes["a"].clock.removal_unix_ms() is not None


def test_a_leader_that_never_heard_the_time_of_now_takes_it_from_those_who_counted_on(cluster: ClockCluster) -> None:
    cluster.suspend("b", 30.0)
    cluster.leader = "b"
    cluster.run(2.0)
    assert max(map(abs, errors(cluster))) < NEAR_S
    assert cluster.nodes["a"].clock.removal_unix_ms() is not None


def test_a_follower_that_was_suspended_is_right_with_the_next_word_of_its_leader(cluster: ClockCluster) -> None:
    cluster.suspend("c", 30.0)
    stamp_ms = cluster.nodes["c"].clock.unix_ms()
    assert cluster.nodes["a"].clock.is_far_off(stamp_ms)
    cluster.beat()
    assert abs(cluster.nodes["c"].error_s) < NEAR_S


@pytest.mark.parametrize("wall_off_s", [0.0, -0.4], ids=["steady clock", "both clocks"])
@pytest.mark.parametrize("away", ["", "c"])
def test_a_leader_whose_clock_stood_catches_up_with_the_first_answer(
    cluster: ClockCluster, away: str, wall_off_s: float
) -> None:
    cluster.suspend("a", 0.4)
    cluster.nodes["a"].wall_off_s = wall_off_s
    cluster.beat(away)
    assert max(map(abs, errors(cluster))) < 0.005


def test_a_follower_whose_steady_clock_runs_fast_does_not_take_the_others_with_it(cluster: ClockCluster) -> None:
    fast = cluster.nodes["c"]
    fast.rate, fast.steady_lag_s = 1.1, fast.steady_lag_s + 0.1 * (cluster.true_s - START_S)
    for _ in range(100):
        cluster.run(1.0)
        assert max(map(abs, errors(cluster)[:2])) < NEAR_S
        assert cluster.nodes["a"].clock.removal_unix_ms() is not None


def test_followers_do_not_keep_the_time_from_following_clocks_that_went_back(cluster: ClockCluster) -> None:
    for name in "ab":
        cluster.nodes[name].wall_off_s = -0.1
    cluster.run(0.11 / SLEW)
    assert errors(cluster) == pytest.approx([-0.1] * 3, abs=0.005)


def test_a_message_that_comes_late_does_not_set_the_time_back() -> None:
    time = ClusterTime()
    time.follow(10.0, 1010.0, 0.0)
    time.follow(14.0, 1011.0, 0.0)
    assert time.at(14.0) == pytest.approx(1014.0, abs=0.01)
    time.follow(15.0, 1015.5, 0.0)
    assert time.at(15.0) == 1015.5


def test_readings_that_are_old_or_took_long_do_not_count() -> None:
    def is_agreed(reading: Reading) -> bool:
        time = ClusterTime()
        time.lead(100.0, 1100.0, [reading], 2)
        return time.at(100.0) is not None

    assert is_agreed(Reading(99.0, 99.5, 1099.2))
    assert not is_agreed(Reading(99.0 - READING_AGE_S, 99.5 - READING_AGE_S, 1099.2 - READING_AGE_S))
    assert not is_agreed(Reading(99.9 - ROUND_TRIP_S, 100.0, 1099.0))
    assert not is_agreed(Reading(99.0, 99.5, 1099.2 + 3 * CLOCKS_AGREE_S))


def test_a_leader_that_hears_of_no_other_clock_removes_nothing_by_age() -> None:
    cluster = ClockCluster()
    cluster.run(1.0, away=["b", "c"])
    leader = cluster.nodes["a"].clock
    assert (leader.is_known, leader.removal_unix_ms(), leader.alarms) == (False, None, {})
    assert abs(cluster.nodes["a"].error_s) < NEAR_S


def test_alarms_are_logged_when_they_begin_and_end(cluster: ClockCluster, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level("INFO")
    wrong = cluster.nodes["b"]
    for off_s in (DAY_S, DAY_S, 0.0, 0.0):
        wrong.wall_off_s = off_s
        wrong.clock.log_alarms()
    assert caplog.messages[0] == "this node's clock is 24 hours ahead of the clocks of a majority; correct it"
    said = [(record.__dict__["event"], record.__dict__.get("offset_ms")) for record in caplog.records]
    assert said == [("clock_skew", pytest.approx(DAY_S * 1000, abs=100)), ("clock_alarm_ended", None)]
