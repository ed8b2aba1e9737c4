"""A leader's lease for reads, and the pause of votes on which it rests. tests/mutants/read_leases.py has clusters."""

from __future__ import annotations

import pytest

from tallystick._generated.peer_pb2 import MemberChange, RaftMessage, TimeoutNow, VoteReply
from tallystick_node.config.settings import ELECTION_TIMEOUT_MIN_S
from tallystick_node.consensus import members
from tallystick_node.consensus.limits import READ_LEASE_S, VOTE_PAUSE_S
from tallystick_node.consensus.tuning import Tuning
from tallystick_node.versions import NEWEST_VERSION
from tests.unit.consensus.helpers import TUNING, Group, Member, accepted, append, ask_vote, bodies

FASTEST = Tuning(heartbeat_s=0.01, election_min_s=0.05, election_max_s=0.1)


def _answer(leader: Member, *peers: str, round_number: int | None = None) -> None:
    for peer in peers:
        message = accepted(leader.raft.term, leader.journal.last_index)
        message.append_reply.round = leader.raft.round if round_number is None else round_number
        leader.receive(peer, message)
    leader.settle()


def _leader(peers: str = "bc") -> Member:
    leader = Member(peers, peer_versions=lambda: dict.fromkeys(peers, NEWEST_VERSION))
    leader.lead(peers[:-1])
    _answer(leader, *peers)
    return leader


def _request(leader: Member, *answering: str) -> None:
    assert leader.replica.request_lease()
    leader.settle()
    _answer(leader, *answering)


def test_the_lease_is_shorter_than_any_election_timeout_by_a_fifth() -> None:
    assert READ_LEASE_S <= 0.8 * VOTE_PAUSE_S + 1e-9
    with pytest.raises(ValueError, match=f"{VOTE_PAUSE_S}"):
        ELECTION_TIMEOUT_MIN_S.read(VOTE_PAUSE_S - 0.001)


def test_a_lease_needs_a_majority_that_answered_after_the_request() -> None:
    leader = _leader("bcde")
    assert not leader.replica.may_read_alone
    _request(leader, "b")
    _answer(leader, "c", "d", round_number=leader.raft.round - 1)
    assert not leader.replica.may_read_alone
    _answer(leader, "c")
    assert leader.replica.may_read_alone


def test_a_lease_counts_from_its_request() -> None:
    leader = _leader()
    _request(leader)
    leader.wait(0.75 * READ_LEASE_S)
    _answer(leader, "b")
    assert leader.replica.may_read_alone
    leader.clock.now_s += 0.25 * READ_LEASE_S
    _answer(leader, "b", "c")
    assert not leader.replica.may_read_alone


def test_the_answer_to_an_earlier_request_starts_no_later_lease() -> None:
    leader = _leader()
    _request(leader)
    leader.wait(READ_LEASE_S)
    assert leader.replica.request_lease()
    _answer(leader, "b")  # handled before the next round begins
    assert not leader.replica.may_read_alone


def test_a_lease_is_renewed_after_half_of_its_time_and_holds_meanwhile() -> None:
    leader = _leader()
    _request(leader, "b")
    for _ in range(5):
        assert not leader.replica.request_lease()
        leader.wait(READ_LEASE_S / 2)
        _request(leader)
        assert leader.replica.may_read_alone
        assert not leader.replica.request_lease()
        _answer(leader, "c")


def test_a_follower_has_no_lease() -> None:
    member = Member()
    assert not member.replica.request_lease()
    assert not member.replica.may_read_alone


def test_a_new_leader_has_no_lease_before_an_entry_of_its_term_is_committed() -> None:
    leader = _leader()
    _request(leader, "b")
    leader.receive("b", append(2, (3, 1)))
    leader.settle()
    assert not leader.replica.may_read_alone
    leader.lead()
    assert leader.replica.request_lease()
    leader.settle()
    behind = accepted(leader.raft.term, leader.journal.last_index - 1)
    behind.append_reply.round = leader.raft.round
    leader.receive("b", behind)
    leader.settle()
    assert not leader.replica.may_read_alone
    _answer(leader, "b")
    leader.settle()
    _answer(leader, "b")
    assert leader.replica.may_read_alone


def test_a_lease_ends_when_its_leader_steps_down() -> None:
    leader = _leader()
    _request(leader, "b")
    leader.raft.step_down()
    assert not leader.replica.may_read_alone


def test_no_read_is_served_before_all_committed_entries_are_applied() -> None:
    """A follower may have applied them, and have answered the writer."""
    leader = _leader()
    _request(leader, "b")
    leader.replica.propose(b"p" * 16, b"x")
    leader.wait(0.01)
    assert leader.replica.may_read_alone
    leader.receive("b", accepted(1, leader.journal.last_index))
    leader.replica.step()
    assert not leader.replica.may_read_alone
    leader.replica.apply()
    assert leader.replica.may_read_alone


def test_a_lease_ends_when_the_members_change() -> None:
    leader = _leader("bcde")
    _request(leader, "b", "c")
    removal = MemberChange(kind=MemberChange.KIND_REMOVE, member=members.Member("b").to_proto())
    leader.replica.propose_change(b"p" * 16, removal)
    leader.wait(0.01)
    assert "b" not in leader.replica.members.node_ids
    assert not leader.replica.may_read_alone
    _request(leader, "c")
    assert not leader.replica.may_read_alone
    _answer(leader, "d")
    assert leader.replica.may_read_alone


def test_a_leader_has_a_lease_again_in_a_term_after_its_transfer() -> None:
    group = Group(versions=dict.fromkeys("abc", NEWEST_VERSION))
    first = group.elect()
    first.replica.transfer_leadership()
    group.wait(0.01)
    group.elect().replica.transfer_leadership(first.replica.node_id)
    group.wait(0.1)
    assert first.replica.request_lease()
    group.run()
    assert first.replica.may_read_alone


@pytest.mark.parametrize("forgets_leader", ["link breaks", "newer term", "restart"])
def test_a_follower_gives_no_vote_during_the_pause_whatever_its_settings(forgets_leader) -> None:
    member = Member(tuning=FASTEST)
    for _ in range(2):
        member.clock.now_s += VOTE_PAUSE_S
        member.receive("b", append(1, (1, 0)))
        member.settle()
    if forgets_leader == "link breaks":
        member.replica.peer_disconnected("b")
    elif forgets_leader == "newer term":
        member.receive("c", accepted(2, 1))
    else:
        member = Member(files=member.files, tuning=FASTEST)
    assert not bodies(member.wait(0.9 * VOTE_PAUSE_S), "pre_vote_request")
    member.receive("c", ask_vote(3, (1, 0)))
    assert not bodies(member.settle(), "vote_reply")
    member.wait(0.1 * VOTE_PAUSE_S)
    member.receive("c", ask_vote(3, (1, 0)))
    assert bodies(member.settle(), "vote_reply")


def test_a_follower_that_answered_its_leader_again_uses_no_late_pre_vote() -> None:
    member = Member()
    member.receive("b", append(1, (1, 0)))
    member.settle()
    assert bodies(member.wait(TUNING.election_max_s), "pre_vote_request")
    member.receive("b", append(1, (1, 0)))
    grant = RaftMessage(term=1)
    grant.pre_vote_reply.asked_term = 2
    member.receive("c", grant)
    assert not bodies(member.settle() + member.wait(VOTE_PAUSE_S), "vote_request")
    assert member.raft.term == 1


def test_a_lease_does_not_continue_in_the_next_term_of_its_leader() -> None:
    leader = _leader()
    _request(leader, "b")
    leader.receive("b", append(2, (3, 1)), RaftMessage(term=2, timeout_now=TimeoutNow()))
    leader.settle()
    leader.receive("b", RaftMessage(term=3, vote_reply=VoteReply()))
    leader.settle()
    assert leader.raft.is_leader
    assert not leader.replica.may_read_alone
