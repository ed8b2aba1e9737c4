"""Replicas compare digests: a diverged replica stops, and the others report it."""

from __future__ import annotations

import pytest

from tallystick._generated.peer_pb2 import RaftMessage, StateDigest
from tallystick_node.consensus.members import Member as ClusterMember
from tallystick_node.consensus.replica_digests import (
    DIGESTS_EVERY_S,
    LAST_REPORT_S,
    MAX_REPORTED_INDEXES,
    DigestExchange,
    DigestVotes,
    ReplicaDivergedError,
)
from tests.unit.consensus.helpers import Group, Member, voters


def test_the_odd_one_is_who_differs_from_a_majority() -> None:
    ballots = DigestVotes()
    ballots.report("a", 7, b"right", voters("abc"))
    ballots.report("b", 7, b"wrong", voters("abc"))
    assert ballots.diverged == {}, "one against one"
    ballots.report("c", 7, b"right", voters("abc"))
    assert ballots.diverged == {"b": 7}


def test_learners_are_judged_and_do_not_judge() -> None:
    members = (
        voters("abc").with_member(ClusterMember("d", is_learner=True)).with_member(ClusterMember("e", is_learner=True))
    )
    ballots = DigestVotes()
    for node_id, digest in {"d": b"wrong", "e": b"wrong", "a": b"right"}.items():
        ballots.report(node_id, 7, digest, members)
    assert ballots.diverged == {}
    ballots.report("b", 7, b"right", members)
    assert set(ballots.diverged) == {"d", "e"}


def test_one_voter_is_not_right_alone() -> None:
    members = (
        voters("a").with_member(ClusterMember("b", is_learner=True)).with_member(ClusterMember("c", is_learner=True))
    )
    ballots = DigestVotes()
    for node_id, digest in {"a": b"wrong", "b": b"right"}.items():
        ballots.report(node_id, 7, digest, members)
    assert ballots.diverged == {}
    ballots.report("c", 7, b"wrong", members)
    assert set(ballots.diverged) == {"b"}


def test_who_is_repaired_is_odd_no_more() -> None:
    ballots = DigestVotes()
    for index, digest in ((7, b"wrong"), (9, b"right")):
        ballots.report("a", index, b"right", voters("abc"))
        ballots.report("c", index, b"right", voters("abc"))
        ballots.report("b", index, digest, voters("abc"))
    assert ballots.diverged == {}


def test_few_indexes_are_kept() -> None:
    ballots = DigestVotes()
    for index in range(10 * MAX_REPORTED_INDEXES):
        ballots.report("a", index, b"d", voters("abc"))
    ballots.report("b", 0, b"x", voters("abc"))
    ballots.report("c", 0, b"x", voters("abc"))
    assert ballots.diverged == {}, "an index that is long past is not judged any more"


def test_who_is_no_member_has_no_say() -> None:
    ballots = DigestVotes()
    for node_id in "axy":
        ballots.report(node_id, 7, b"wrong" if node_id != "a" else b"right", voters("abc"))
    assert ballots.diverged == {}


def test_equal_replicas_find_nothing() -> None:
    group = Group()
    leader = group.elect()
    for number in range(5):
        leader.replica.propose(b"%016d" % number, b"x")
        group.wait(DIGESTS_EVERY_S / 2, step_s=0.05)
    assert all(member.replica.status().diverged == frozenset() for member in group.members.values())
    reports = [RaftMessage.FromString(sent) for sent in group.sent]
    assert any(report.HasField("state_digest") for report in reports)


@pytest.mark.parametrize("odd", ["follower", "leader"])
def test_the_odd_replica_stops_and_the_others_know(odd: str) -> None:
    group = Group()
    leader = group.elect()
    names = [leader.replica.node_id, *(name for name in "abc" if name != leader.replica.node_id)]
    victim = group.members[names[0] if odd == "leader" else names[1]]
    victim.machine.is_odd = True
    leader.replica.propose(b"p" * 16, b"x")
    with pytest.raises(ReplicaDivergedError):
        group.wait(2.5 * DIGESTS_EVERY_S, step_s=0.05)
    del group.members[victim.replica.node_id]
    group.wait(3.0, step_s=0.05)
    for member in group.members.values():
        assert member.replica.status().diverged == {victim.replica.node_id}


def test_a_node_that_starts_with_another_state_is_found_while_nothing_is_decided() -> None:
    group = Group()
    leader = group.elect()
    leader.replica.propose(b"p" * 16, b"x")
    group.wait(2.5 * DIGESTS_EVERY_S, step_s=0.05)
    name = next(name for name in "abc" if name != leader.replica.node_id)
    old = group.members[name]
    old.machine.is_odd = True
    group.members[name] = Member(old.peers, name=name, clock=group.clock, files=old.files, machine=old.machine)
    for other in set("abc") - {name}:
        group.members[other].replica.peer_disconnected(name)
        group.members[other].replica.peer_connected(name)
    with pytest.raises(ReplicaDivergedError):
        group.wait(2.5 * DIGESTS_EVERY_S, step_s=0.05)
    assert leader.replica.status().applied_index == old.machine.applied_index
    assert leader.replica.status().diverged == {name}


def test_who_finds_itself_odd_tells_the_others_before_it_stops() -> None:
    exchange = DigestExchange("b", lambda _index: b"wrong")
    for node_id in "ac":
        exchange.on_report(node_id, StateDigest(index=7, digest=b"right"), voters("abc"))
    report = exchange.next_report(7, voters("abc"), now_s=1.0)
    assert report is not None and (report.index, report.digest) == (7, b"wrong")
    assert exchange.next_report(7, voters("abc"), now_s=1.0 + LAST_REPORT_S / 2) is None
    with pytest.raises(ReplicaDivergedError):
        exchange.next_report(7, voters("abc"), now_s=1.0 + LAST_REPORT_S)
