"""Elections: pre-votes, votes and leadership transfers.

A vote is on disk before it is sent: `Replica._sort_messages` holds the message until the journal is synced.
"""

from __future__ import annotations

import math

import pysyncobj.syncobj as engine

from tallystick.peer.v1.peer_pb2 import AppendReply, RaftMessage, TimeoutNow
from tallystick_node.consensus.raft.patched_syncobj import ELECTION_GRANTED_S
from tallystick_node.consensus.raft.replication import LogReplication
from tallystick_node.consensus.settings import LOST_LEADER_BEATS, STEP_DOWN_ELECTIONS, VOTE_PAUSE_S


class Elections(LogReplication):
    """Adds pre-votes, checks of votes and leadership transfers to pysyncobj's elections."""

    @property
    def next_deadline_s(self) -> float:
        """Time of the next `step` if no message arrives before, on the clock of this core."""
        if self.is_leader:
            waits = self._rounds_of_term().is_asked and self.has_committed_in_term
            return 0.0 if waits else float(self._SyncObj__newAppendEntriesTime)
        if not self._may_lead:
            return math.inf  # a learner only reacts to messages
        if self.stands_back:
            return float(self._SyncObj__raftElectionDeadline) + self._election_backoff_s
        return min(float(self._SyncObj__raftElectionDeadline), self._lost_leader_deadline_s)

    @property
    def _lost_leader_deadline_s(self) -> float:
        """Time at which this member starts a pre-vote because the connection to its leader broke.

        The voters take turns, a heartbeat apart.
        """
        leader = self._SyncObj__raftLeader
        if leader is None or leader in self._SyncObj__connectedNodes:
            return math.inf
        turn = [voter for voter in self._members.voter_ids if voter != leader.id].index(self._node_id)
        silent_s = max(LOST_LEADER_BEATS * self._tuning.heartbeat_s, VOTE_PAUSE_S)  # the others vote from then on
        return self._last_leader_contact_s + silent_s + (1 + turn) * self._tuning.heartbeat_s

    @property
    def _election_backoff_s(self) -> float:
        return STEP_DOWN_ELECTIONS * self._tuning.election_max_s

    def peer_connected(self, peer_id: str) -> None:
        """Record that messages can reach this peer."""
        super().peer_connected(peer_id)
        if self._starts_cluster:
            self._SyncObj__raftElectionDeadline = self._clock()

    @property
    def _starts_cluster(self) -> bool:
        """Whether this member starts the first election of a new cluster without waiting for a timeout.

        That is the voter with the lowest id, once all others are connected. They still have their timeouts, in case it
        is not elected.
        """
        is_new = self.term == 0 and self._node_id == min(self._members.voter_ids, default=None)
        return is_new and self._SyncObj__otherNodes <= self._SyncObj__connectedNodes

    def step_down(self) -> None:
        """Step down, and wait longer than the others before standing for election. Without peers, continue to lead."""
        if not self._SyncObj__otherNodes:
            return
        self._bind()
        self._SyncObj__setState(engine._RAFT_STATE.FOLLOWER)  # noqa: SLF001
        self._SyncObj__raftLeader = None
        self._SyncObj__raftElectionDeadline = self._clock() + self._election_backoff_s

    def transfer_leadership(self, node_id: str) -> None:
        """Ask a voter that has this leader's entire log to start an election at once (Ongaro's thesis, 3.10)."""
        self._transferred_term = self.term
        self._outbox.messages.append((node_id, RaftMessage(term=self.term, timeout_now=TimeoutNow())))

    @property
    def has_asked_successor(self) -> bool:
        """Whether this member has asked another to take over in this term, even if that has failed so far."""
        return self._transferred_term == self.term

    @property
    def is_requested_by_leader(self) -> bool:
        """Whether the election of this term was requested by the leader."""
        return self._votes.handed_over_term == self.term

    def _start_requested_election(self, peer_id: str, message: RaftMessage) -> None:
        """Start an election on request of the leader. Heartbeats that still arrive do not delay it."""
        may_lead = self._may_lead and not self.is_leader and not self.stands_back
        if message.term == self.term and peer_id == self.leader_id and may_lead:
            self._grant_election(handed_over=True)
            self._SyncObj__transferInProgress = True

    def _grant_election(self, *, handed_over: bool) -> None:
        """Let pysyncobj start its election with the next step, unless a newer term or a leader appears before."""
        votes = self._votes
        votes.pre_votes, votes.pre_vote_term = set(), 0
        votes.granted_term = self.term + 1
        votes.handed_over_term = self.term + 1 if handed_over else 0
        self._SyncObj__raftElectionDeadline = ELECTION_GRANTED_S

    def _adopt_term(self, message: RaftMessage) -> None:
        """Become a follower on a message with a newer term, where pysyncobj does not do that itself."""
        if message.term <= self.term or message.HasField("append_entries") or message.HasField("vote_request"):
            return
        self._SyncObj__setCurrentTerm(message.term, None)
        self._SyncObj__setState(engine._RAFT_STATE.FOLLOWER)  # noqa: SLF001
        self._SyncObj__raftLeader = None

    # Checks of votes and replies.

    def _is_stale_reply(self, peer_id: str, message: RaftMessage) -> bool:
        """Whether to ignore a reply: one of another term, of a non-member, or a second vote (fault 6 of pysyncobj)."""
        if message.HasField("append_reply"):
            return message.term != self.term or peer_id not in self._members.node_ids
        if message.HasField("vote_reply"):
            counts = message.term == self.term and self._members.is_voter(peer_id)
            return not counts or not self._votes.is_new(peer_id, self.term)
        return False

    def _ignores_vote_request(self, message: RaftMessage) -> bool:
        """Whether to ignore a vote request, its term included, because the leader is alive (fault 12 of pysyncobj).

        A request that the leader itself initiated is answered.
        """
        is_asked = message.HasField("vote_request") and not message.vote_request.handed_over
        return is_asked and self._leader_is_alive()

    def _is_not_member(self, message: RaftMessage) -> bool:
        """Whether to refuse a vote because this node is no member by its own log.

        The candidate may count a removed node of the same name, whose acknowledged entries this node does not have.
        """
        is_asked = message.HasField("vote_request") or message.HasField("pre_vote_request")
        return is_asked and not self._raft_log.contains_member(self._node_id)

    def _leader_is_alive(self) -> bool:
        if self.is_leader or self._pauses_votes:
            return True
        leader, longest_s = self._SyncObj__raftLeader, self._tuning.election_min_s
        if leader not in self._SyncObj__connectedNodes:
            longest_s = min(longest_s, LOST_LEADER_BEATS * self._tuning.heartbeat_s)
        return leader is not None and self._clock() - self._last_leader_contact_s < longest_s

    # Pre-votes (Ongaro's thesis, 9.6), so that a member without a majority does not raise its term.

    def _election_is_due(self) -> bool:
        """Whether to start a pre-vote: the timeout is over, none was granted yet, and there are peers."""
        if self.is_leader or not self._may_lead or not self._SyncObj__otherNodes:
            return False
        is_answered = self._SyncObj__raftElectionDeadline == ELECTION_GRANTED_S
        return not is_answered and self.next_deadline_s < self._clock()

    def _request_pre_votes(self) -> None:
        # In a new cluster, answers may be lost because the others have not connected to this member yet: retry soon.
        wait_s = self._tuning.heartbeat_s if self._starts_cluster else self._SyncObj__generateRaftTimeout()
        if self._SyncObj__raftElectionDeadline <= self._clock():  # otherwise the link to the leader broke
            self._SyncObj__raftElectionDeadline = self._clock() + wait_s
        self._SyncObj__raftLeader = None
        self._votes.pre_votes, self._votes.pre_vote_term = set(), self.term + 1
        last = self._raft_log[-1]
        for peer_id in self._members.voter_ids:
            if peer_id == self._node_id:
                continue
            request = RaftMessage(term=self.term)
            request.pre_vote_request.last_index, request.pre_vote_request.last_term = last[1], last[2]
            self._outbox.messages.append((peer_id, request))

    def _answer_pre_vote(self, peer_id: str, message: RaftMessage) -> None:
        last = self._raft_log[-1]
        asked = message.pre_vote_request
        up_to_date = (asked.last_term, asked.last_index) >= (last[2], last[1])
        if message.term < self.term:  # no vote, but the answer has the newer term
            self._outbox.messages.append((peer_id, RaftMessage(term=self.term, append_reply=AppendReply())))
        elif up_to_date and not self._leader_is_alive():
            reply = RaftMessage(term=self.term)
            reply.pre_vote_reply.asked_term = message.term + 1
            self._outbox.messages.append((peer_id, reply))

    def _count_pre_vote(self, peer_id: str, message: RaftMessage) -> None:
        if self.is_leader or message.pre_vote_reply.asked_term != self.term + 1:
            return
        if self._votes.pre_vote_term != self.term + 1:
            return
        self._votes.pre_votes.add(peer_id)
        if self._members.is_majority((self._node_id, *self._votes.pre_votes)):
            self._grant_election(handed_over=False)
