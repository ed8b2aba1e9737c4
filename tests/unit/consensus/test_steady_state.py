"""The fast path of `RaftCore` behaves exactly like pysyncobj.

Messages, their times and all outcomes are the same with and without it, under any faults. Removing any condition or
assignment of that file fails these tests.
"""

from __future__ import annotations

import re
from collections import Counter
from dataclasses import replace
from typing import Any

import pytest

from tallystick.peer.v1.peer_pb2 import AppendEntries, AppendReply, RaftMessage, TimeoutNow
from tallystick_node.consensus import send_window
from tallystick_node.consensus.raft import RaftCore
from tallystick_node.consensus.runner import Runner
from tallystick_node.sim import loop
from tests.seeds.seed import Plan, SeedPassed, run_seed
from tests.unit.consensus.helpers import TUNING, Member, accepted, append


@pytest.fixture
def steady_steps(monkeypatch: pytest.MonkeyPatch) -> Counter[str]:
    """Counts the steps that did without pysyncobj."""
    steps: Counter[str] = Counter()
    step = RaftCore._step_in_steady_state

    def counting(raft: RaftCore, entry: bytes | None) -> bool:
        is_steady = step(raft, entry)
        steps["leader" if raft.is_leader else "follower"] += is_steady
        return is_steady

    monkeypatch.setattr(RaftCore, "_step_in_steady_state", counting)
    return steps


_DATA_ID = re.compile("[0-9a-f]{32}")
"""Ids of data folders, which do not come from the seed."""


def _record(plan: Plan, *, steady_state: bool) -> list[object]:
    """All that nodes and clients sent, and when. The clock stands still while a node works: the ways read it
    differently often."""
    record: list[object] = []
    receive = Runner.receive

    def note(runner: Runner[Any], peer_id: str, message: RaftMessage) -> None:
        record.append((peer_id, runner._replica.node_id, _DATA_ID.sub("data-id", str(message))))
        receive(runner, peer_id, message)

    with pytest.MonkeyPatch.context() as patched:
        patched.setenv("RAFT_STEADY_STATE", "on" if steady_state else "off")
        patched.setattr(loop, "_LOOK_S", 0.0)
        patched.setattr(Runner, "receive", note)
        outcome = run_seed(plan)
    assert isinstance(outcome, SeedPassed), outcome
    return [*record, outcome.trace_hash]


@pytest.mark.long(keep=1)
@pytest.mark.slow
@pytest.mark.parametrize(
    "plan",
    [
        *(Plan(seed, seconds=4.0, basic=True) for seed in range(4)),
        Plan(4, nodes=5, seconds=4.0, basic=True),
        Plan(5, seconds=4.0, basic=True, members=True),
        *(
            pytest.param(Plan(seed, seconds=8.0, basic=True, members=seed % 4 == 0), marks=pytest.mark.long)
            for seed in range(10, 50)
        ),
    ],
    ids=lambda plan: f"{plan.seed}",
)
def test_both_ways_send_and_decide_the_same(plan: Plan, steady_steps: Counter[str]) -> None:
    with_it = _record(plan, steady_state=True)
    assert min(steady_steps["leader"], steady_steps["follower"]) > 50
    steady_steps.clear()
    assert with_it == _record(plan, steady_state=False)
    assert not steady_steps.total()


Letters = list[tuple[str, RaftMessage]]
HEARTBEAT = append(2, (2, 2))
REFUSED = RaftMessage(term=3, append_reply=AppendReply(next_index=4, reset=True))


def _state(member: Member, sent: object) -> tuple[object, ...]:
    raft = member.raft
    role = (raft.term, raft.leader_id, raft.is_leader, raft.is_candidate, raft.wanted_index)
    probed = {peer.id for peer, window in raft._windows.items() if window.probing}
    return (*role, raft.commit_index, raft.match_indexes, probed, member.log(), str(sent))


def _as_follower(letters: Letters, *, steady_state: bool) -> tuple[object, ...]:
    """Of `b`, in term 2, with one entry."""
    member = Member(tuning=replace(TUNING, steady_state=steady_state))
    member.receive("b", append(2, (1, 0), [(2, 2)]))
    member.settle()
    for peer, message in letters:
        member.receive(peer, message)
    return _state(member, member.settle())


@pytest.mark.parametrize(
    "letters",
    [
        pytest.param([("b", append(2, (2, 2), [(3, 2)], commit_index=3))], id="next-entry"),
        pytest.param([("b", append(2, (2, 2), commit_index=9))], id="commits-more-than-is-here"),
        pytest.param([("b", append(3, (2, 2), [(3, 3)]))], id="same-leader-in-newer-term"),
        pytest.param([("b", append(1, (2, 2), [(3, 1)]))], id="older-term"),
        pytest.param([("c", append(2, (2, 2), [(3, 2)]))], id="another-leader"),
        pytest.param([("b", append(2, (3, 2), [(4, 2)]))], id="gap"),
        pytest.param([("b", append(2, (2, 1), [(3, 2)]))], id="conflict"),
        pytest.param([("b", append(2, (1, 0), [(2, 2), (3, 2)]))], id="overlap"),
        pytest.param(
            [("b", RaftMessage(term=2, append_entries=AppendEntries(needs_snapshot=True, prev_index=2, prev_term=2)))],
            id="snapshot",
        ),
        pytest.param([("b", RaftMessage(term=2, timeout_now=TimeoutNow())), ("b", HEARTBEAT)], id="hands-over"),
    ],
)
def test_a_follower_answers_the_same(letters: Letters) -> None:
    assert _as_follower(letters, steady_state=True) == _as_follower(letters, steady_state=False)


def _as_leader(letters: Letters, *, steady_state: bool) -> tuple[object, ...]:
    """Of term 3, with an entry that nobody else has acknowledged."""
    member = Member("bcde", tuning=replace(TUNING, steady_state=steady_state))
    member.receive("b", append(2, (1, 0), [(2, 2)]))
    member.lead("bc")
    for peer in "bcde":
        member.receive(peer, accepted(3, 3))
    member.settle()
    member.replica.propose(b"p" * 16, b"x")
    member.settle()
    assert (member.raft.commit_index, member.journal.last_index) == (3, 4)
    sent = []
    for peer, message in letters:
        member.receive(peer, message)
        sent += member.settle()
    return _state(member, sent)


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
def test_a_leader_counts_the_same_answers(letters: Letters, commit_index: int) -> None:
    with_it = _as_leader(letters, steady_state=True)
    assert with_it == _as_leader(letters, steady_state=False)
    assert with_it[5] == commit_index


def _alone(*, steady_state: bool) -> list[object]:
    """The state of the only member after each of its cycles."""
    member = Member("", tuning=replace(TUNING, steady_state=steady_state))
    member.settle()
    member.wait(2.0)
    states: list[object] = []
    for number in range(3):
        member.replica.propose(number.to_bytes(16, "big"), b"x")
        read = member.replica.begin_read()
        states += [
            (_state(member, member.cycle()), member.verdicts(), member.replica.take_read() == read) for _ in "ab"
        ]
        member.replica.end_read()
    assert member.machine.commands.count(b"x") == 3
    return states


def test_the_only_member_decides_the_same(steady_steps: Counter[str]) -> None:
    with_it = _alone(steady_state=True)
    assert steady_steps["leader"] >= 6
    assert with_it == _alone(steady_state=False)


def _unanswered(*, steady_state: bool) -> str:
    """All that a leader sends while nobody answers, step by step."""
    member = Member(tuning=replace(TUNING, steady_state=steady_state))
    member.lead()
    sent = []
    for peer in "bc":
        member.receive(peer, accepted(1, 2))
    for number in range(10):
        member.replica.propose(number.to_bytes(16, "big"), b"x" * 100)
        sent.append(member.wait(0.02))
    assert member.journal.last_index == 12
    assert member.raft.is_leader
    member.wait(TUNING.election_max_s)
    assert not member.raft.is_leader
    return str(sent)


def test_a_leader_sends_no_more_than_the_window_and_steps_down_unanswered(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(send_window, "SEND_WINDOW_BYTES", 500)
    sent = _unanswered(steady_state=True)
    assert sent == _unanswered(steady_state=False)
    assert "index: 6" in sent
    assert "index: 9" not in sent


def test_a_leader_commits_nothing_of_an_earlier_term_alone() -> None:
    """Raft, 5.4.2. Taken out by `has_committed_in_term` in `RaftCore._are_all_up_to_date`."""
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
    """Taken out by `MatchIndex.__getitem__`."""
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
