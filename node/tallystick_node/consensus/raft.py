"""Raft for one member: pysyncobj, with the rules that it lacks or gets wrong.

docs/architecture.md lists the faults of pysyncobj by number. `pysyncobj_patches.py` has the base class, which takes
away pysyncobj's I/O. A vote is on disk before it is sent: `Replica._sort_messages` holds the message until the journal
is synced.
"""

from __future__ import annotations

import math
import random
from collections import defaultdict
from collections.abc import Callable
from typing import Final

from msgspec import Struct, field

from tallystick._generated.peer_pb2 import AppendEntries, AppendReply, RaftMessage, TimeoutNow
from tallystick_node.consensus.limits import COMMIT_NOTICE_S, LOST_LEADER_BEATS, STEP_DOWN_ELECTIONS, VOTE_PAUSE_S
from tallystick_node.consensus.linearizable_reads import Read, ReadRounds
from tallystick_node.consensus.log import RaftLog
from tallystick_node.consensus.members import Members
from tallystick_node.consensus.pysyncobj_patches import (
    FOLLOWER,
    Message,
    PatchedSyncObj,
    Peer,
    decode_message,
    encode_message,
)
from tallystick_node.consensus.send_window import SendWindow
from tallystick_node.consensus.tuning import Tuning

_ELECTION_GRANTED_S: Final = 0.0
"""Election deadline after a won pre-vote. No clock shows this time. Any vote, leader or newer term replaces it."""


class RaftCore(PatchedSyncObj):
    """Raft of one member: elections, the leader's log and the commit index.

    Call `step` often, and `receive` for each message. Then take the messages with `pop_messages`, and the entries in
    `committed` that are synced here. Use it on one thread only.

    Attributes:
        commit_index: index of the last entry that is known to be committed.
        members: newest members in this member's log, committed or not.
        decided_members: newest committed members.
        leads_alone: whether this member leads a cluster of one.
    """

    def __init__(
        self,
        node_id: str,
        raft_log: RaftLog,
        durable_index: Callable[[], int],
        *,
        tuning: Tuning,
        clock: Callable[[], float],
        rng: random.Random,
    ) -> None:
        self._tuning = tuning
        self._node_id = node_id
        self.members = raft_log.members
        self.decided_members = raft_log.decided_members
        self.commit_index = raft_log.committed_index
        self.leads_alone = False
        self._peers: dict[str, Peer] = {}
        """All peers that were ever named, members or not."""
        self._votes = _VoteCount()
        self._rounds = ReadRounds()
        self._windows: dict[Peer, SendWindow] = defaultdict(lambda: SendWindow(probing=True))
        self._blocked_peers: set[Peer] = set()
        self._slowest_index = raft_log.first_index
        self._durable_index = durable_index
        self._entry: bytes | None = None
        """Proposed entry for the next step."""
        self._outbox: list[tuple[str, RaftMessage]] = []
        self._last_append: tuple[Message, RaftMessage] | None = None
        """The last append_entries of the running call, as pysyncobj gave it and encoded. Most peers get the same."""
        self._last_leader_contact_s = clock() - tuning.election_max_s
        self._restarted_s = clock() if raft_log.getCurrentTerm() else -math.inf
        """Time of the start, if an earlier process may have answered a leader."""
        self._transferred_term = 0
        """Newest term in which this member led, and asked another to take over."""
        self.yields_to_others = False
        """Let all other members stand for election first, since this one could not take writes."""
        self.is_behind = False
        """The state of this member is lost, and with it the members. It does not stand for election."""
        self.lost_index = 0
        """Index of a committed entry that the others lost and replaced, or 0. Such a member no longer takes part."""
        self.awaited_index = 0
        """Followers wait for entries up to here, and are notified at once when these are committed."""
        self.reads: list[Read] = []
        """Confirmed reads, until the replica takes them."""
        self._answer_round = 0
        """Read round of the append_entries that is being answered."""
        self.wanted_index = 0
        """Index that a snapshot must reach, because the leader's journal starts after this log; else 0."""
        super().__init__(node_id, raft_log, durable_index, self._send, tuning=tuning, clock=clock, rng=rng)
        self._set_members(raft_log.members)
        if self._may_lead and not self._SyncObj__otherNodes:
            self._SyncObj__raftElectionDeadline = clock()  # without peers there is no leader to wait for

    # Calls of the replica.

    def step(self) -> None:
        """Handle due elections, heartbeats, commits and the proposed entry."""
        entry, self._entry = self._entry, None
        if self._rounds.asked:
            self._start_round()
        if self.leads_alone and self.has_committed_in_term:
            self._step_alone(entry)
        elif self._block_full_windows() or entry is not None or self._is_tick_due():
            self._step_in_pysyncobj(entry)
        elif not self._rounds.waiting:
            return
        self._finish_call()

    def receive(self, peer_id: str, message: RaftMessage) -> None:
        """Handle a message of a peer. Outdated messages, and vote requests to be ignored, change nothing."""
        if self.lost_index:
            return
        self._bind()
        kind = message.WhichOneof("body")
        if kind == "append_entries":
            self._receive_entries(self._peer(peer_id), message)
        elif kind == "append_reply":
            self._receive_reply(self._peer(peer_id), message)
        elif not (self._ignores_vote_request(message) or self._is_not_member(message)):
            self._receive_for_election(self._peer(peer_id), message)
        self._finish_call()

    def pop_messages(self) -> list[tuple[str, RaftMessage]]:
        """Return the messages since the last call, in order, as (peer id, message)."""
        taken, self._outbox = self._outbox, []
        return taken

    def propose(self, entry: bytes) -> None:
        """Add an entry to the leader's log with the next step. `refused` counts it if that fails."""
        self._entry = entry

    def ask_read(self, node_id: str, number: int) -> None:
        """On a leader: request a linearizable read for a node, also for itself. `reads` has it once it is confirmed.

        The request is lost if the leadership ends before.
        """
        if self.is_leader:
            self._rounds.ask(node_id, number)

    def peer_connected(self, peer_id: str) -> None:
        """Record that messages can reach this peer."""
        peer = self._peer(peer_id)
        self._windows[peer] = SendWindow(probing=True)
        self._SyncObj__connectedNodes.add(peer)
        if self._starts_cluster:
            self._SyncObj__raftElectionDeadline = self._clock()

    def peer_disconnected(self, peer_id: str) -> None:
        """Record that messages to this peer are lost."""
        self._SyncObj__connectedNodes.discard(self._peer(peer_id))

    def forget_log(self, node_id: str) -> None:
        """Discard the acknowledgements of a member that restarted with another log."""
        peer = self._peer(node_id)
        if self.is_leader and peer in self._SyncObj__raftMatchIndex:
            self._start_replication(peer)

    def step_down(self) -> None:
        """Step down, and wait longer than the others before standing for election. Without peers, continue to lead."""
        if not self._SyncObj__otherNodes:
            return
        self._bind()
        self._SyncObj__setState(FOLLOWER)
        self._SyncObj__raftLeader = None
        self._SyncObj__raftElectionDeadline = self._clock() + self._election_backoff_s

    def transfer_leadership(self, node_id: str) -> None:
        """Ask a voter that has this leader's entire log to start an election at once (Ongaro's thesis, 3.10)."""
        self._transferred_term = self.term
        self._outbox.append((node_id, RaftMessage(term=self.term, timeout_now=TimeoutNow())))

    def stop_participating(self, lost_index: int) -> None:
        """Stop taking part after a `CommittedEntryLostError`, and keep the log.

        All entries in the log are applied, since this member may not know that the last ones were committed.
        """
        self._bind()
        self.lost_index, self.wanted_index = lost_index, 0
        self._become_follower()
        self._SyncObj__raftLeader = None
        self._raft_log.restore_hidden_entries()
        last_index = self._raft_log.last_index
        self._commit_to(last_index)
        self._finish_call()

    def restart(self, applied_index: int, members: Members) -> None:
        """Continue as a follower from the state and journal of an installed snapshot.

        A leader or candidate steps down too: the snapshot may have a newer term, and votes were requested with another
        log.
        """
        self._bind()
        self._become_follower()
        self._raft_log.restart(applied_index, members)
        self._SyncObj__raftLastApplied = self._raft_log.committed_index
        self._SyncObj__raftCommitIndex = max(
            self._raft_log.committed_index, min(self.commit_index, self._raft_log.last_index)
        )
        self.commit_index = self._raft_log.committed_index = self._SyncObj__raftCommitIndex
        self._slowest_index = max(self._slowest_index, self._raft_log.first_index)
        self.committed.clear()
        self.wanted_index = 0
        self._follow_members()

    # Status.

    @property
    def next_deadline_s(self) -> float:
        """Time of the next `step` if no message arrives before, on the clock of this core."""
        if self.is_leader:
            waits = self._rounds.asked and self.has_committed_in_term
            return 0.0 if waits else float(self._SyncObj__newAppendEntriesTime)
        if not self._may_lead:
            return math.inf  # a learner only reacts to messages
        if self.yields_to_others:
            return float(self._SyncObj__raftElectionDeadline) + self._election_backoff_s
        return min(float(self._SyncObj__raftElectionDeadline), self._lost_leader_deadline_s)

    @property
    def has_asked_successor(self) -> bool:
        """Whether this member has asked another to take over in this term, even if that has failed so far."""
        return self._transferred_term == self.term

    @property
    def has_more_to_apply(self) -> bool:
        """Whether the next step can report or commit more entries.

        Without peers that is so until all entries are committed, since pysyncobj commits before it adds a proposed
        entry.
        """
        if self._SyncObj__raftCommitIndex > self._SyncObj__raftLastApplied:
            return True
        return not self._SyncObj__otherNodes and self.is_leader and self.commit_index < self._raft_log.last_index

    @property
    def last_leader_contact_s(self) -> float:
        """Time of the last message from a leader, on the clock of this core; on a leader, the current time."""
        return self._clock() if self.is_leader else self._last_leader_contact_s

    @property
    def members_index(self) -> int:
        """Index of the entry that set the members. After a restart, the entry may be an earlier one."""
        return self._raft_log.members_index

    @property
    def is_unused(self) -> bool:
        """Whether no command was ever added to the log."""
        return self._raft_log.is_unused

    @property
    def is_empty(self) -> bool:
        """Whether the log has no entry of any leader: the cluster is new, or this member has lost its data."""
        return self._raft_log[-1][2] == 0

    @property
    def is_settled(self) -> bool:
        """On a leader: whether its members and an entry of its own term are committed, so that members may change."""
        return self.has_committed_in_term and self._raft_log.members_index <= self.commit_index

    @property
    def has_committed_in_term(self) -> bool:
        """On a leader: whether an entry of its term is committed, and with it all acknowledged entries."""
        return self.is_leader and self.commit_index >= self._SyncObj__noopIDx

    @property
    def match_indexes(self) -> dict[str, int]:
        """On a leader: the last index that each peer has on disk."""
        match = self._SyncObj__raftMatchIndex
        others = [node_id for node_id in self.members.node_ids if node_id != self._node_id]
        return {node_id: match.get(self._peer(node_id), 0) for node_id in others} if self.is_leader else {}

    def acknowledged(self) -> dict[str, tuple[int, int]]:
        """On a leader: return term and index of the last committed entry that each member has on disk, itself included.

        Members whose last entry is older than this log are left out.
        """
        if not self.is_leader:
            return {}
        ends = {**self.match_indexes, self._node_id: self._durable_index()}
        known = {node_id: min(index, self.commit_index) for node_id, index in ends.items()}
        first = self._raft_log.first_index
        return {node_id: (self._raft_log.term_at(index), index) for node_id, index in known.items() if index >= first}

    @property
    def slowest_index(self) -> int:
        """Index up to which entries are committed and on the disks of all members. It never decreases."""
        if self.is_leader:
            everyone_has = min(self._SyncObj__raftMatchIndex.values(), default=self._durable_index())
            self._slowest_index = max(self._slowest_index, min(everyone_has, self._SyncObj__raftCommitIndex))
        return self._slowest_index

    @property
    def round(self) -> int:
        """Number of the current read round, which each append_entries carries."""
        return self._rounds.round

    # The only member of a cluster.

    def _step_alone(self, entry: bytes | None) -> None:
        """Commit what is synced, and add the proposed entry. There is nothing to replicate, and no answer to count."""
        self._SyncObj__newAppendEntriesTime = self._clock() + self._tuning.heartbeat_s
        self._commit_to(max(self.commit_index, self._durable_index()))
        if entry is not None:
            self._raft_log.add(entry, self._raft_log.last_index + 1, self.term)

    def _commit_to(self, index: int) -> None:
        self.committed += range(self._SyncObj__raftLastApplied + 1, index + 1)
        self._SyncObj__raftLastApplied = self._SyncObj__raftCommitIndex = index

    # Calls of pysyncobj, and its messages.

    def _is_tick_due(self) -> bool:
        """Whether pysyncobj may have to commit or report entries, send a heartbeat, step down or start an election."""
        if self.commit_index > self._SyncObj__raftLastApplied or self._SyncObj__transferInProgress:
            return True
        now_s = self._clock()
        if not self.is_leader:
            is_cut_off = self._SyncObj__raftLeader not in self._SyncObj__connectedNodes
            return self._SyncObj__raftElectionDeadline <= now_s or (is_cut_off and self.next_deadline_s <= now_s)
        silent_s = now_s - min(self._SyncObj__lastResponseTime.values(), default=now_s)
        if self._SyncObj__newAppendEntriesTime <= now_s or silent_s >= self._tuning.election_max_s:
            return True
        acknowledged = self._SyncObj__raftMatchIndex.values() if self._SyncObj__otherNodes else ()
        return self.commit_index < max(acknowledged, default=self._raft_log.last_index)

    def _step_in_pysyncobj(self, entry: bytes | None) -> None:
        self._bind()
        last_index, was_leader = self._raft_log.last_index, self.is_leader
        if not was_leader and self._election_is_due():
            self._request_pre_votes()
        if was_leader and entry is not None:
            self._applyCommand(entry, None)  # its outcome follows when it is applied
        self._tick()
        if self._blocked_peers:
            self._send_heartbeats_to_blocked()
        if entry is not None and not (was_leader and self._raft_log.last_index > last_index):
            self._drop_late_command()
            self.refused += 1

    def _tick(self) -> None:
        """Run pysyncobj's tick with the election deadline hidden, unless a pre-vote was won.

        pysyncobj reads the clock several times in a tick, and would start an election without a pre-vote if the
        deadline passed in between. A grant that this tick does not use expires.
        """
        deadline_s = self._SyncObj__raftElectionDeadline
        if deadline_s == _ELECTION_GRANTED_S and not self._may_use_grant:
            deadline_s = self._clock() + self._SyncObj__generateRaftTimeout()
        is_alone = not self._SyncObj__otherNodes and self._may_lead
        if not is_alone and deadline_s != _ELECTION_GRANTED_S:
            self._SyncObj__raftElectionDeadline = math.inf
        self.doTick(0.0)
        if self._SyncObj__raftElectionDeadline == math.inf:
            self._SyncObj__raftElectionDeadline = deadline_s
        elif self._SyncObj__raftElectionDeadline == _ELECTION_GRANTED_S:  # no peer is connected
            self._SyncObj__raftElectionDeadline = self._clock() + self._SyncObj__generateRaftTimeout()
        self._SyncObj__transferInProgress = False  # otherwise heartbeats would be ignored after a failed transfer

    def _receive_entries(self, peer: Peer, message: RaftMessage) -> None:
        if message.term < self.term:
            # pysyncobj does not answer here, and the sender would never learn that its term is over
            self._answer_round = 0  # the sender may lead in this term by now, and this must not count for its rounds
            self._refuse_entries(peer, next_index=1, reset=False)
            return
        body = message.append_entries
        self._last_leader_contact_s = self._clock()
        self._answer_round = body.round
        # set before the answer, which must not request entries that the sender may have removed
        self._slowest_index = max(self._slowest_index, body.slowest_index)
        if body.prev_index < self._raft_log.first_index and not body.needs_snapshot:
            message = _skip_committed_entries(message, *self._raft_log[0][1:])
        self._SyncObj__onMessageReceived(peer, decode_message(message))
        if body.needs_snapshot:
            self._answer_needs_snapshot(peer, body.prev_index)

    def _receive_reply(self, peer: Peer, message: RaftMessage) -> None:
        if message.term > self.term:
            self._adopt_term(message.term)
        if not self.is_leader or self._is_stale_reply(peer.node_id, message):
            return
        next_index, known_index = self._SyncObj__raftNextIndex.get(peer, 0), self._heartbeat_index(peer)
        self._SyncObj__onMessageReceived(peer, decode_message(message))
        reply = message.append_reply
        self._rounds.on_answer(peer.node_id, reply.round)
        self._update_send_window(peer, reply, next_index, known_index)

    def _receive_for_election(self, peer: Peer, message: RaftMessage) -> None:
        kind = message.WhichOneof("body")
        if message.term > self.term and kind != "vote_request":
            self._adopt_term(message.term)
        if kind in ("vote_request", "pre_vote_request"):
            self._raft_log.hide_own_removal(self._node_id)
        if kind == "pre_vote_request":
            self._answer_pre_vote(peer.node_id, message)
        elif kind == "pre_vote_reply":
            self._count_pre_vote(peer.node_id, message)
        elif kind == "timeout_now":
            self._start_requested_election(peer.node_id, message)
        elif not self._is_stale_reply(peer.node_id, message):
            self._SyncObj__onMessageReceived(peer, decode_message(message))

    def _finish_call(self) -> None:
        """End a step or message: unblock peers, restore the log's tail, and follow new commits, members and reads."""
        log, self._last_append = self._raft_log, None
        if self._blocked_peers:
            self._SyncObj__connectedNodes |= self._blocked_peers
            self._blocked_peers.clear()
        log.restore_hidden_entries()
        # pysyncobj may have computed a lower index while the tail was hidden, but committed entries stay committed
        self.commit_index = max(self._SyncObj__raftCommitIndex, log.committed_index)
        self._SyncObj__raftCommitIndex = log.committed_index = self.commit_index
        if self.wanted_index <= self.commit_index:
            self.wanted_index = 0  # another leader's journal still had the missing entries
        if not (log.members is self.members is self.decided_members):
            self._follow_members()
        if self._rounds.waiting:
            self.reads += self._rounds.pop_confirmed(self._node_id, self.members.is_majority)

    def _on_role_changed(self, before: int, role: int) -> None:
        """Forget the reads and the messages of a leadership, which must not confirm or block those of the next."""
        super()._on_role_changed(before, role)
        self._rounds = ReadRounds()
        self._windows.clear()
        self.leads_alone = self.is_leader and self.members.node_ids == (self._node_id,)

    def _SyncObj__applyLogEntries(self) -> bool:  # noqa: N802
        """Notify followers of a commit at once only if one of them waits for it.

        Otherwise the commit index goes out with the next entries, or with a heartbeat after `COMMIT_NOTICE_S`. This
        halves the messages of a write.
        """
        if not super()._SyncObj__applyLogEntries() or not self.is_leader:
            return False
        if self._SyncObj__raftCommitIndex <= self.awaited_index:
            return True
        self._send_by(self._clock() + COMMIT_NOTICE_S)
        return False

    def _send_by(self, deadline_s: float) -> None:
        """Send the next append_entries at this time, or earlier."""
        self._SyncObj__newAppendEntriesTime = min(self._SyncObj__newAppendEntriesTime, deadline_s)

    def _peer(self, node_id: str) -> Peer:
        """Return the peer with this id. It need not be a member by this log: a leader may know newer members."""
        if node_id not in self._peers:
            self._peers[node_id] = Peer(node_id)
        return self._peers[node_id]

    def _send(self, node: Peer, message: Message) -> None:
        """Queue a message of pysyncobj, with the fields that pysyncobj does not have."""
        kind = message["type"]
        if kind == "append_entries":
            encoded = self._encode_entries(message)
            self._on_entries_sent(node, encoded)
        elif kind == "next_node_idx":
            if message["reset"]:
                message["next_node_idx"] = self._first_index_of_term(message["next_node_idx"])
            encoded = encode_message(message, self.term)
            encoded.append_reply.round = self._answer_round
        else:
            encoded = encode_message(message, self.term)
            if kind == "request_vote":
                encoded.vote_request.handed_over = self._votes.handed_over_term == self.term
        self._queue(node.node_id, encoded)

    def _encode_entries(self, message: Message) -> RaftMessage:
        if self._last_append is None or self._last_append[0] != message:
            encoded = encode_message(message, self.term)
            body = encoded.append_entries
            body.slowest_index, body.round = self.slowest_index, self._rounds.round
            if body.needs_snapshot:
                body.prev_index = self._raft_log.first_index
            self._last_append = (message, encoded)
        return self._last_append[1]

    def _queue(self, peer_id: str, message: RaftMessage) -> None:
        """Queue a message, and drop the last one to the same peer if this one makes it redundant."""
        for place in range(len(self._outbox) - 1, -1, -1):
            earlier_peer, earlier = self._outbox[place]
            if earlier_peer == peer_id:
                if _supersedes(message, earlier):
                    del self._outbox[place]
                break
        self._outbox.append((peer_id, message))

    # Elections.

    @property
    def _may_lead(self) -> bool:
        return self.members.is_voter(self._node_id) and not self.is_behind and not self.lost_index

    @property
    def _pauses_votes(self) -> bool:
        """Whether a leader's lease may rest on an answer of this member, which must then help to elect no other."""
        return self._clock() < max(self._last_leader_contact_s, self._restarted_s) + VOTE_PAUSE_S

    @property
    def _may_use_grant(self) -> bool:
        """Whether to start the granted election. Pre-votes may arrive after this member has answered its leader."""
        votes, term = self._votes, self.term + 1
        is_granted = votes.granted_term == term and self._may_lead
        return is_granted and (votes.handed_over_term == term or not self._pauses_votes)

    @property
    def _lost_leader_deadline_s(self) -> float:
        """Time at which this member starts a pre-vote because the connection to its leader broke.

        The voters take turns, a heartbeat apart.
        """
        leader = self._SyncObj__raftLeader
        if leader is None or leader in self._SyncObj__connectedNodes:
            return math.inf
        turn = [voter for voter in self.members.voter_ids if voter != leader.node_id].index(self._node_id)
        silent_s = max(LOST_LEADER_BEATS * self._tuning.heartbeat_s, VOTE_PAUSE_S)  # the others vote from then on
        return self._last_leader_contact_s + silent_s + (1 + turn) * self._tuning.heartbeat_s

    @property
    def _election_backoff_s(self) -> float:
        return STEP_DOWN_ELECTIONS * self._tuning.election_max_s

    @property
    def _starts_cluster(self) -> bool:
        """Whether this member starts the first election of a new cluster without waiting for a timeout.

        That is the voter with the lowest id, once all others are connected. They still have their timeouts, in case it
        is not elected.
        """
        is_new = self.term == 0 and self._node_id == min(self.members.voter_ids, default=None)
        return is_new and self._SyncObj__otherNodes <= self._SyncObj__connectedNodes

    def _become_follower(self) -> None:
        newer_term = self._raft_log.getCurrentTerm()
        if self.is_leader or self.is_candidate or newer_term > self.term:
            self._SyncObj__raftLeader = None
            self._SyncObj__setState(FOLLOWER)
            self._SyncObj__raftElectionDeadline = self._clock() + self._SyncObj__generateRaftTimeout()
        if newer_term > self.term:
            self._SyncObj__setCurrentTerm(newer_term, None)

    def _start_requested_election(self, peer_id: str, message: RaftMessage) -> None:
        """Start an election on request of the leader. Heartbeats that still arrive do not delay it."""
        may_lead = self._may_lead and not self.is_leader and not self.yields_to_others
        if message.term == self.term and peer_id == self.leader_id and may_lead:
            self._grant_election(handed_over=True)
            self._SyncObj__transferInProgress = True

    def _grant_election(self, *, handed_over: bool) -> None:
        """Let pysyncobj start its election with the next step, unless a newer term or a leader appears before."""
        votes = self._votes
        votes.pre_votes, votes.pre_vote_term = set(), 0
        votes.granted_term = self.term + 1
        votes.handed_over_term = self.term + 1 if handed_over else 0
        self._SyncObj__raftElectionDeadline = _ELECTION_GRANTED_S

    def _adopt_term(self, term: int) -> None:
        """Become a follower in a newer term. pysyncobj does that only for an append_entries or a vote request."""
        self._SyncObj__setCurrentTerm(term, None)
        self._SyncObj__setState(FOLLOWER)
        self._SyncObj__raftLeader = None

    # Checks of votes and replies.

    def _is_stale_reply(self, peer_id: str, message: RaftMessage) -> bool:
        """Whether to ignore a reply: one of another term, of a non-member, or a second vote (fault 6 of pysyncobj)."""
        if message.HasField("append_reply"):
            return message.term != self.term or peer_id not in self.members.node_ids
        if message.HasField("vote_reply"):
            counts = message.term == self.term and self.members.is_voter(peer_id)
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
        is_answered = self._SyncObj__raftElectionDeadline == _ELECTION_GRANTED_S
        return not is_answered and self.next_deadline_s < self._clock()

    def _request_pre_votes(self) -> None:
        # In a new cluster, answers may be lost because the others have not connected to this member yet: retry soon.
        wait_s = self._tuning.heartbeat_s if self._starts_cluster else self._SyncObj__generateRaftTimeout()
        if self._SyncObj__raftElectionDeadline <= self._clock():  # otherwise the link to the leader broke
            self._SyncObj__raftElectionDeadline = self._clock() + wait_s
        self._SyncObj__raftLeader = None
        self._votes.pre_votes, self._votes.pre_vote_term = set(), self.term + 1
        last = self._raft_log[-1]
        for peer_id in self.members.voter_ids:
            if peer_id == self._node_id:
                continue
            request = RaftMessage(term=self.term)
            request.pre_vote_request.last_index, request.pre_vote_request.last_term = last[1], last[2]
            self._outbox.append((peer_id, request))

    def _answer_pre_vote(self, peer_id: str, message: RaftMessage) -> None:
        last = self._raft_log[-1]
        asked = message.pre_vote_request
        up_to_date = (asked.last_term, asked.last_index) >= (last[2], last[1])
        if message.term < self.term:  # no vote, but the answer has the newer term
            self._outbox.append((peer_id, RaftMessage(term=self.term, append_reply=AppendReply())))
        elif up_to_date and not self._leader_is_alive():
            reply = RaftMessage(term=self.term)
            reply.pre_vote_reply.asked_term = message.term + 1
            self._outbox.append((peer_id, reply))

    def _count_pre_vote(self, peer_id: str, message: RaftMessage) -> None:
        if self.is_leader or message.pre_vote_reply.asked_term != self.term + 1:
            return
        if self._votes.pre_vote_term != self.term + 1:
            return
        self._votes.pre_votes.add(peer_id)
        granted = {self._node_id, *self._votes.pre_votes}
        # An empty member may have lost its disk, and so may a majority. Only empty members grant it a pre-vote, so with
        # those of all voters it knows that none has data.
        if granted.issuperset(self.members.voter_ids) if self.is_empty else self.members.is_majority(granted):
            self._grant_election(handed_over=False)

    # Members. `member_changes.py` checks their changes (fault 15 of pysyncobj).

    def _follow_members(self) -> None:
        self._raft_log.discard_replaced_members(self.commit_index)
        self.decided_members = self._raft_log.decided_members
        if self._raft_log.members is not self.members:
            self._set_members(self._raft_log.members)

    def _set_members(self, members: Members) -> None:
        """Pass new members to pysyncobj: voters as other nodes, learners as read-only ones, which never count."""
        self.members = members
        self.leads_alone = self.is_leader and members.node_ids == (self._node_id,)
        others = [node_id for node_id in members.node_ids if node_id != self._node_id]
        voters = {self._peer(node_id) for node_id in others if members.is_voter(node_id)}
        learners = {self._peer(node_id) for node_id in others if not members.is_voter(node_id)}
        for gone in (self._SyncObj__otherNodes | self._SyncObj__readonlyNodes) - (voters | learners):
            self._windows.pop(gone, None)
            self._blocked_peers.discard(gone)
            self._SyncObj__raftMatchIndex.pop(gone, None)
            self._SyncObj__lastResponseTime.pop(gone, None)
        self._SyncObj__otherNodes, self._SyncObj__readonlyNodes = voters, learners
        for node in voters | learners if self.is_leader else ():
            if node not in self._SyncObj__raftMatchIndex:
                self._start_replication(node)

    def _start_replication(self, node: Peer) -> None:
        """Start replication to a peer whose log is unknown."""
        self._windows.pop(node, None)
        self._SyncObj__raftMatchIndex[node] = 0
        self._SyncObj__raftNextIndex[node] = self._raft_log.last_index + 1
        self._SyncObj__lastResponseTime[node] = self._clock()

    # Flow control, which pysyncobj lacks.

    def _on_entries_sent(self, node: Peer, message: RaftMessage) -> None:
        """Record a sent append_entries, and block the peer until the next step if its window is full.

        A peer that needs a snapshot is blocked too: pysyncobj would repeat that notice for as long as a heartbeat.
        """
        window, body, now_s = self._windows[node], message.append_entries, self._clock()
        window.last_sent_s = now_s
        if body.needs_snapshot:
            self._block_peer(node)
        if body.entries:
            window.sent(body.entries[-1].index, message.ByteSize(), now_s)
            if window.is_full(now_s):
                self._block_peer(node)

    def _block_full_windows(self) -> bool:
        """On a leader: block the peers whose window is full, and return whether there are any."""
        now_s = self._clock()
        for node, window in self._windows.items() if self.is_leader else ():
            if window.is_full(now_s):
                self._block_peer(node)
        return bool(self._blocked_peers)

    def _block_peer(self, node: Peer) -> None:
        """Mark a peer as disconnected until the step ends, so that pysyncobj stops sending to it."""
        if node in self._SyncObj__connectedNodes:
            self._SyncObj__connectedNodes.discard(node)
            self._blocked_peers.add(node)

    def _send_heartbeats_to_blocked(self) -> None:
        """Send heartbeats to blocked peers, which would start an election otherwise."""
        for node in self._blocked_peers if self.is_leader else ():
            window = self._windows[node]
            if self._clock() - window.last_sent_s >= self._tuning.heartbeat_s:
                beat = AppendEntries(
                    prev_index=self._heartbeat_index(node), slowest_index=self.slowest_index, round=self._rounds.round
                )
                window.heartbeat_sent(beat.prev_index, self._clock())
                beat.prev_term = self._raft_log.term_at(beat.prev_index)
                beat.commit_index = min(self._SyncObj__raftCommitIndex, beat.prev_index)
                self._outbox.append((node.node_id, RaftMessage(term=self.term, append_entries=beat)))

    def _heartbeat_index(self, node: Peer) -> int:
        """Return the last index that a peer is known to have: its newest acknowledged one, or the start of this log."""
        return max(self._SyncObj__raftMatchIndex.get(node, 0), self._raft_log.first_index)

    # Answers to append_entries.

    def _update_send_window(self, peer: Peer, reply: AppendReply, next_index: int, known_index: int) -> None:
        """Update the send window after an answer.

        `next_index` and `known_index` are from before pysyncobj handled the answer: the next index to send, and the
        last one that the peer was known to have.
        """
        window = self._windows[peer]
        if not reply.success and not reply.reset:
            return  # it downloads a snapshot
        if not reply.success:
            self._windows[peer] = SendWindow(probing=True, last_sent_s=window.last_sent_s)
            log_end = self._raft_log.last_index + 1
            self._SyncObj__raftNextIndex[peer] = min(self._SyncObj__raftNextIndex[peer], log_end)
            self._send_by(0.0)  # find the first conflicting entry without waiting
            return
        # Answers that confirm no new entry, such as those to heartbeats, do not end the probing of a peer.
        if not window.probing or reply.next_index >= next_index or reply.next_index > known_index + 1:
            window.acknowledged(reply.next_index - 1, self._clock())
        else:
            window.drop_lost(reply.next_index - 1)
        if self._SyncObj__raftNextIndex[peer] < next_index:
            # later entries were sent already: do not send them again
            self._SyncObj__raftNextIndex[peer] = next_index

    def _refuse_entries(self, peer: Peer, *, next_index: int, reset: bool) -> None:
        """Refuse an append_entries that does not fit. With `reset`, the leader continues at `next_index`."""
        answer = {"type": "next_node_idx", "next_node_idx": next_index, "reset": reset, "success": False}
        self._send(peer, answer)

    def _answer_needs_snapshot(self, peer: Peer, reach_index: int) -> None:
        """Handle the notice that the leader can only send entries after `reach_index`.

        If the entries up to there are committed here, the leader can continue after them; otherwise a snapshot is
        needed.
        """
        is_here = self.commit_index >= reach_index
        self.wanted_index = 0 if is_here else reach_index
        # without an answer the leader might count too few living members, and step down
        self._refuse_entries(peer, next_index=self.commit_index + 1 if is_here else 0, reset=is_here)

    def _first_index_of_term(self, index: int) -> int:
        """Return the first uncommitted index with the same term as this one.

        The sender has a different term at `index`, so it can skip this whole term (Raft, end of 5.3).
        """
        if index > self._raft_log.last_index:
            return index
        return self._raft_log.first_index_of_term(index, self.slowest_index + 1)

    # Read rounds.

    def _start_round(self) -> None:
        """Start a round for waiting reads, whose append_entries confirm that this member still leads."""
        if self.has_committed_in_term and self._rounds.begin(self.commit_index):
            self._send_by(0.0)


class _VoteCount(Struct):
    """Votes for this member in the current election and in its pre-vote, one per voter (fault 6 of pysyncobj)."""

    votes: set[str] = field(default_factory=set)
    vote_term: int = 0
    pre_votes: set[str] = field(default_factory=set)
    pre_vote_term: int = 0
    granted_term: int = 0
    """Term for which a pre-vote was won, or the leader requested an election."""
    handed_over_term: int = 0
    """Term for which the leader requested an election."""

    def is_new(self, voter_id: str, term: int) -> bool:
        """Count a vote. Return False if this voter was counted in this term before."""
        if self.vote_term != term:
            self.votes, self.vote_term = set(), term
        was_counted = voter_id in self.votes
        self.votes.add(voter_id)
        return not was_counted


def _supersedes(message: RaftMessage, earlier: RaftMessage) -> bool:
    """Return whether a message makes an earlier one redundant: an append_entries without entries, or an older reply."""
    if earlier.term != message.term:
        return False
    if earlier.HasField("append_entries"):
        return not earlier.append_entries.entries and message.HasField("append_entries")
    if not (earlier.HasField("append_reply") and message.HasField("append_reply")):
        return False
    return message.append_reply.success and message.append_reply.next_index >= earlier.append_reply.next_index


def _skip_committed_entries(message: RaftMessage, first_index: int, first_term: int) -> RaftMessage:
    """Return an append_entries without the entries before the start of this member's log, which are committed.

    A leader's journal may start earlier than this one. Without this, pysyncobj would not find `prev_index` here, and
    request everything after its last entry again.
    """
    body = message.append_entries
    rest = AppendEntries(
        prev_index=first_index,
        prev_term=first_term,
        commit_index=body.commit_index,
        entries=[entry for entry in body.entries if entry.index > first_index],
    )
    return RaftMessage(term=message.term, append_entries=rest)
