"""A new cluster has a leader as soon as its members can reach each other; a cluster that had one waits for it."""

from __future__ import annotations

import pytest

from tests.unit.consensus.helpers import TUNING, Group, Member, append, bodies

SHORT_S = TUNING.election_min_s / 10


def _asks(member: Member) -> int:
    return len(bodies(member.wait(SHORT_S), "pre_vote_request"))


def test_the_first_by_name_asks_once_it_reaches_all_others() -> None:
    member = Member("bc")
    assert _asks(member) == 2
    member.replica.peer_disconnected("c")
    member.wait(TUNING.election_max_s)  # from now on it waits as any other
    assert _asks(member) == 0
    member.replica.peer_connected("c")
    assert _asks(member) == 2


def test_it_asks_again_soon_while_nobody_answers() -> None:
    """The others may not have connected to it yet: their answers are lost."""
    member = Member("bc")
    assert _asks(member) == 2
    assert len(bodies(member.wait(TUNING.heartbeat_s), "pre_vote_request")) == 2


def test_a_new_cluster_needs_all_members_and_a_majority_afterwards() -> None:
    group = Group("abc")
    group.cut = {"c"}
    group.wait(5 * TUNING.election_max_s)
    assert [member.raft.term for member in group.members.values()] == [0, 0, 0]
    group.cut = set()
    first = group.elect().replica.node_id
    group.cut = {first}
    group.wait(5 * TUNING.election_max_s)
    assert set(group.leaders()) - {first}


def test_an_empty_majority_does_not_outvote_a_member_with_data() -> None:
    group = Group("abc")
    group.elect()
    had = group.members["c"].log()
    for name, peers in (("a", "bc"), ("b", "ac")):
        group.members[name] = Member(peers, name=name, clock=group.clock)
    group.wait(5 * TUNING.election_max_s)
    assert group.leaders() == ["c"]
    assert group.members["a"].log()[: len(had)] == had


def test_the_others_wait_for_it() -> None:
    member = Member("ac", name="b")
    assert _asks(member) == 0
    assert len(bodies(member.wait(TUNING.election_max_s), "pre_vote_request")) == 2


def test_a_member_that_has_heard_a_leader_waits_for_it() -> None:
    member = Member("bc")
    member.receive("b", append(1, (1, 0)))
    member.settle()
    member.replica.peer_disconnected("b")
    member.replica.peer_connected("b")
    assert _asks(member) == 0


@pytest.mark.parametrize("restarts", [0, 1])
def test_alone_it_leads_at_once(restarts: int) -> None:
    member = Member("")
    for _ in range(restarts):
        member.wait(SHORT_S)
        member = Member("", files=member.files)
    member.wait(SHORT_S)
    assert member.raft.is_leader
