"""A command whose time is far from cluster time is not appended; its caller creates it again."""

from __future__ import annotations

from tallystick._generated.peer_pb2 import Clocks, Forward, ForwardedProposal, RaftMessage
from tallystick.errors import Reason
from tallystick_node.consensus.cluster_time import ClusterClock
from tallystick_node.consensus.limits import FIRST_TIME_S
from tallystick_node.consensus.proposals import Refused
from tallystick_node.consensus.replica import Replica
from tests.unit.consensus.helpers import Clock, Member, append, bodies

START_MS = 1_800_000_000_000
DAY_MS = 86_400_000
P, Q, R = b"p" * 16, b"q" * 16, b"r" * 16


class TimedMember(Member):
    """A member with a wall clock, and peers whose wall clocks are right."""

    def __init__(self, peers: str = "bc") -> None:
        self.clock = Clock()
        self.wall_off_ms = 0
        self.time = ClusterClock(self.clock, lambda: self.true_ms + self.wall_off_ms)

        class TimedReplica(Replica[bytes]):
            def __init__(inner, *args: object, **named: object) -> None:  # noqa: N805
                super().__init__(*args, time=self.time, **named)

        super().__init__(peers, replica_class=TimedReplica, clock=self.clock)

    @property
    def true_ms(self) -> int:
        return START_MS + int(self.clock.now_s * 1000)

    def answer(self, peer: str, *, with_clocks: bool = True) -> None:
        """A peer has all that this leader has, and says what time it is."""
        reply = RaftMessage(term=self.raft.term)
        reply.append_reply.next_index = self.journal.last_index + 1
        reply.append_reply.success = True
        if with_clocks:
            sent_ms = int(self.clock.now_s * 1000)
            reply.append_reply.clocks.CopyFrom(Clocks(wall_unix_ms=self.true_ms, sent_ms=sent_ms))
        self.receive(peer, reply)
        self.settle()


def forward(proposal_id: bytes, time_unix_ms: int) -> RaftMessage:
    item = ForwardedProposal(id=proposal_id, command=b"x", time_unix_ms=time_unix_ms)
    return RaftMessage(term=1, forward=Forward(proposals=[item]))


def test_a_leader_with_a_wrong_clock_puts_nothing_into_the_log_before_it_knows_the_time() -> None:
    member = TimedMember()
    member.wall_off_ms = DAY_MS
    member.lead()
    member.replica.propose(P, b"stamped tomorrow")
    member.settle()
    last_index = member.journal.last_index
    member.answer("b")
    assert member.journal.last_index == last_index
    member.answer("c")
    assert abs(member.time.unix_ms() - member.true_ms) < 100
    assert member.journal.last_index == last_index
    assert member.verdicts() == {P: Refused(Reason.NO_LEADER)}
    member.replica.propose(Q, b"stamped now")
    member.settle()
    assert member.journal.last_index == last_index + 1


def test_a_follower_with_a_wrong_time_is_refused_what_it_forwards() -> None:
    member = TimedMember()
    member.lead()
    member.answer("b")
    last_index = member.journal.last_index
    for proposal_id, time_unix_ms in ((P, member.true_ms + DAY_MS), (Q, member.true_ms - DAY_MS)):
        member.receive("b", forward(proposal_id, time_unix_ms))
    refused = [each for sent in bodies(member.settle(), "forward_refused") for each in sent.forward_refused.ids]
    assert sorted(refused) == [P, Q]
    assert member.journal.last_index == last_index
    for proposal_id, time_unix_ms in ((P, member.true_ms), (R, 0)):  # 0: from a node of an older version
        member.receive("c", forward(proposal_id, time_unix_ms))
        assert bodies(member.settle(), "forward_refused") == []
        member.wait(0.1)
    assert member.journal.last_index > last_index


def test_among_nodes_of_an_older_version_a_leader_goes_by_its_own_clock() -> None:
    member = TimedMember()
    member.wall_off_ms = DAY_MS
    member.lead()
    member.replica.propose(P, b"stamped tomorrow")
    last_index = member.journal.last_index
    member.answer("b", with_clocks=False)
    assert member.journal.last_index == last_index
    member.wait(FIRST_TIME_S)
    assert member.journal.last_index == last_index + 1


def test_a_follower_takes_the_time_of_its_leader_alone() -> None:
    member = TimedMember()
    entries = append(5, (1, 0))
    entries.append_entries.clocks.CopyFrom(Clocks(cluster_unix_ms=START_MS + DAY_MS, sent_ms=1))
    member.receive("b", entries)
    assert member.time.unix_ms() == member.true_ms
    member.settle()
    assert abs(member.time.unix_ms() - START_MS - DAY_MS) < 100
    entries.term = 4
    entries.append_entries.clocks.cluster_unix_ms = START_MS
    member.receive("c", entries)
    member.settle()
    assert abs(member.time.unix_ms() - START_MS - DAY_MS) < 100
