"""What a leader commits and sends, and what a follower takes, one message at a time."""

import pytest
from pysyncobj import SyncObj

from tallystick._generated.peer_pb2 import AppendReply, RaftMessage
from tallystick_node.consensus import send_window
from tests.unit.consensus.helpers import TUNING, Group, Member, accepted, append

REFUSED = RaftMessage(term=3, append_reply=AppendReply(next_index=4, reset=True))


def test_pysyncobj_sends_and_takes_every_entry_of_a_healthy_cluster(monkeypatch):
    group = Group()
    leader = group.elect()
    group.wait(0.5)
    taken = []
    receive = SyncObj._SyncObj__onMessageReceived

    def note(core, peer, message):
        taken.extend(index for _, index, _ in message.get("entries", ()))
        receive(core, peer, message)

    monkeypatch.setattr(SyncObj, "_SyncObj__onMessageReceived", note)
    for number in range(3):
        leader.replica.propose(number.to_bytes(16, "big"), b"x")
        group.wait(0.02)
    assert taken == [3, 3, 4, 4, 5, 5]
    monkeypatch.setattr(SyncObj, "_SyncObj__sendAppendEntries", lambda _: None)
    leader.replica.propose(b"p" * 16, b"y")
    group.wait(0.2)
    assert leader.machine.commands == [b"x"] * 3


@pytest.mark.parametrize(
    ("letters", "commit_index"),
    [
        pytest.param([("b", accepted(3, 4)), ("c", accepted(3, 4))], 4, id="majority"),
        pytest.param([("b", accepted(3, 4)), ("b", accepted(3, 4))], 3, id="one-twice"),
        pytest.param([("b", accepted(2, 4)), ("c", accepted(2, 4))], 3, id="older-term"),
        pytest.param([("b", accepted(3, 4)), ("x", accepted(3, 4))], 3, id="no-member"),
        pytest.param([("b", accepted(4, 4)), ("c", accepted(3, 4))], 3, id="newer-term"),
        pytest.param([("b", accepted(3, 4)), ("b", accepted(3, 2)), ("c", accepted(3, 4))], 4, id="late-answer"),
        pytest.param([("b", REFUSED), ("c", REFUSED)], 3, id="refused"),
        pytest.param([("b", REFUSED), ("b", accepted(3, 3))], 3, id="probed-and-answers-a-heartbeat"),
    ],
)
def test_a_leader_counts_the_answers_of_its_voters_and_its_term(letters, commit_index):
    member = Member("bcde")
    member.receive("b", append(2, (1, 0), [(2, 2)]))
    member.lead("bc")
    for peer in "bcde":
        member.receive(peer, accepted(3, 3))
    member.settle()
    member.replica.propose(b"p" * 16, b"x")
    member.settle()
    assert (member.raft.commit_index, member.journal.last_index) == (3, 4)
    for peer, message in letters:
        member.receive(peer, message)
        member.settle()
    assert member.raft.commit_index == commit_index


def test_the_only_member_commits_an_entry_once_it_is_synced():
    member = Member("")
    member.wait(2.0)
    member.replica.propose(b"p" * 16, b"x")
    flush = member.replica.step().flush
    member.replica.commit_synced()
    assert member.raft.commit_index == member.journal.last_index - 1
    member.sync(flush)
    member.replica.commit_synced()
    member.replica.apply()
    assert member.machine.commands == [b"x"]


def test_a_leader_sends_no_more_than_the_window_and_steps_down_unanswered(monkeypatch):
    monkeypatch.setattr(send_window, "SEND_WINDOW_BYTES", 500)
    member = Member()
    member.lead()
    sent = []
    for peer in "bc":
        member.receive(peer, accepted(1, 2))
    for number in range(10):
        member.replica.propose(number.to_bytes(16, "big"), b"x" * 100)
        sent += member.wait(0.02)
    assert member.journal.last_index == 12
    assert {entry.index for _, message in sent for entry in message.append_entries.entries} == {3, 4, 5, 6}
    assert member.raft.is_leader
    member.wait(TUNING.election_max_s)
    assert not member.raft.is_leader


def test_a_leader_commits_nothing_of_an_earlier_term_alone() -> None:
    """Raft, 5.4.2."""
    member = Member()
    member.receive("b", append(2, (1, 0), [(2, 2)]))
    member.lead()
    for peer in "bc":
        member.receive(peer, accepted(3, 2))
    member.settle()
    assert member.raft.commit_index == 1
    member.receive("b", accepted(3, 3))
    member.settle()
    assert member.raft.commit_index == 3


def test_a_leader_commits_nothing_that_is_not_on_its_own_disk() -> None:
    """Taken out by `DurableMatchIndex.__getitem__`."""
    member = Member()
    member.lead()
    member.receive("b", accepted(1, 2))
    member.receive("c", accepted(1, 2))
    member.settle()
    member.replica.propose(b"p" * 16, b"x")
    flush = member.replica.step().flush
    member.raft.receive("b", accepted(1, 3))
    member.raft.step()
    assert member.raft.commit_index == 2
    member.sync(flush)
    member.raft.step()
    assert member.raft.commit_index == 3
