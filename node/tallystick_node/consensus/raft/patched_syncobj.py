"""State and settings of the Raft core, and overrides of pysyncobj's methods."""

from __future__ import annotations

import math
import queue
import random
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, Final, cast

import pysyncobj.syncobj as engine
from pysyncobj.config import FAIL_REASON, SyncObjConf
from pysyncobj.node import Node

from tallystick.peer.v1.peer_pb2 import RaftMessage
from tallystick_node.consensus.linearizable_reads import Read, ReadRounds
from tallystick_node.consensus.log import RaftLog
from tallystick_node.consensus.outgoing_messages import OutgoingMessages, RaftView
from tallystick_node.consensus.pysyncobj_patches import DisabledSerializer, DurableMatchIndex, Peer
from tallystick_node.consensus.send_window import SendWindow
from tallystick_node.consensus.settings import COMMIT_NOTICE_S, VOTE_PAUSE_S, Tuning

ELECTION_GRANTED_S: Final = 0.0
"""Election deadline after a won pre-vote. No clock shows this time. Any vote, leader or newer term replaces it."""

_LEADER: Final = engine._RAFT_STATE.LEADER  # noqa: SLF001


@dataclass(slots=True)
class VoteCount:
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


class PatchedSyncObj(engine.SyncObj):  # type: ignore[misc]
    """pysyncobj with the node's own clock, randomness, log and transport."""

    _SyncObj__otherNodes: set[Node]
    _SyncObj__readonlyNodes: set[Node]
    _SyncObj__raftElectionDeadline: float
    _SyncObj__raftLeader: Node | None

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
        self._clock = clock
        self._rng = rng
        self._tuning = tuning
        self._raft_log = raft_log
        self._node_id = node_id
        self._members = raft_log.members
        self._peers: dict[str, Peer] = {}
        """All peers that were ever named, members or not."""
        self._votes = VoteCount()
        self._rounds = ReadRounds()
        self._rounds_term = 0
        self._windows: dict[Node, SendWindow] = {}
        self._blocked_peers: set[Node] = set()
        self._slowest_index = raft_log.first_index
        self._durable_index = durable_index
        self._entry: bytes | None = None
        """Proposed entry for the next step."""
        self._outbox = OutgoingMessages(cast("RaftView", self))  # the complete object implements it
        self._last_leader_contact_s = clock() - tuning.election_max_s
        self._restarted_s = clock() if raft_log.getCurrentTerm() else -math.inf
        """Time of the start, if an earlier process may have answered a leader."""
        self._transferred_term = 0
        """Newest term in which this member led, and asked another to take over."""
        self.committed: list[int] = []
        """Indexes of newly committed entries, in order, until the replica takes them."""
        self.stands_back = False
        """Let all other members stand for election first, since this one could not take writes."""
        self.is_behind = False
        """The state of this member is lost, and with it the members. It does not stand for election."""
        self.lost_index = 0
        """Index of a committed entry that the others lost and replaced, or 0. Such a member no longer takes part."""
        self.prompt_index = 0
        """Followers wait for entries up to here, and are notified at once when these are committed."""
        self.refused = 0
        """Number of proposals that did not get into the log, until the replica resets it."""
        self.reads: list[Read] = []
        """Confirmed reads, until the replica takes them."""
        self.answer_round = 0
        """Read round of the append_entries that is being answered."""
        self.wanted_index = 0
        """Index that a snapshot must reach, because the leader's journal starts after this log; else 0."""
        self._bind()
        engine.createJournal = lambda _file: raft_log
        super().__init__(Peer(node_id), [], self._conf(tuning), transport=self._outbox)
        self._SyncObj__raftLastApplied = raft_log.committed_index
        self._SyncObj__raftMatchIndex = DurableMatchIndex(durable_index)
        self._SyncObj__serializer = DisabledSerializer()
        raft_log.restore_hidden_entries()

    @staticmethod
    def _conf(tuning: Tuning) -> SyncObjConf:
        return SyncObjConf(
            autoTick=False,
            appendEntriesUseBatch=False,  # a commit would wait for the next heartbeat (fault 11 of pysyncobj)
            appendEntriesPeriod=tuning.heartbeat_s,
            appendEntriesBatchSizeBytes=tuning.append_batch_bytes,
            raftMinTimeout=tuning.election_min_s,
            raftMaxTimeout=tuning.election_max_s,
            leaderFallbackTimeout=tuning.election_max_s,
            connectionTimeout=max(3.5, tuning.election_max_s),
            commandsQueueSize=16,
            commandsWaitLeader=False,
            dynamicMembershipChange=False,
            useFork=False,
        )

    # Status.

    @property
    def term(self) -> int:
        """Current term."""
        return int(self._SyncObj__raftCurrentTerm)

    @property
    def is_leader(self) -> bool:
        """Whether this member leads, as far as it knows."""
        return bool(self._SyncObj__raftState == _LEADER)

    @property
    def is_candidate(self) -> bool:
        """Whether this member is standing for election."""
        return bool(self._SyncObj__raftState == engine._RAFT_STATE.CANDIDATE)  # noqa: SLF001

    @property
    def leader_id(self) -> str | None:
        """Id of the leader, or None if unknown."""
        leader = self._SyncObj__raftLeader
        return None if leader is None else str(leader.id)

    @property
    def commit_index(self) -> int:
        """Index of the last entry that is known to be committed."""
        return int(self._SyncObj__raftCommitIndex)

    @property
    def last_leader_contact_s(self) -> float:
        """Time of the last message from a leader, on the clock of this core; on a leader, the current time."""
        return self._clock() if self.is_leader else self._last_leader_contact_s

    @property
    def _is_voter(self) -> bool:
        return self._members.is_voter(self._node_id)

    @property
    def _may_lead(self) -> bool:
        return self._is_voter and not self.is_behind and not self.lost_index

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

    def pop_messages(self) -> list[tuple[str, RaftMessage]]:
        """Return the messages since the last call, in order, as (peer id, message)."""
        taken, self._outbox.messages = self._outbox.messages, []
        return taken

    def propose(self, entry: bytes) -> None:
        """Add an entry to the leader's log with the next step. `refused` counts it if that fails."""
        self._entry = entry

    def on_proposal_rejected(self) -> None:
        """Count a proposal that was not added because this member no longer led."""
        self.refused += 1

    # Calls of pysyncobj.

    def _bind(self) -> None:
        engine.monotonicTime = self._clock
        engine.random = self._rng

    def _tick(self) -> None:
        """Run pysyncobj's tick with the election deadline hidden, unless a pre-vote was won.

        pysyncobj reads the clock several times in a tick, and would start an election without a pre-vote if the
        deadline passed in between. A grant that this tick does not use expires.
        """
        deadline_s = self._SyncObj__raftElectionDeadline
        if deadline_s == ELECTION_GRANTED_S and not self._may_use_grant:
            deadline_s = self._clock() + self._SyncObj__generateRaftTimeout()
        is_alone = not self._SyncObj__otherNodes and self._may_lead
        if not is_alone and deadline_s != ELECTION_GRANTED_S:
            self._SyncObj__raftElectionDeadline = math.inf
        self.doTick(0.0)
        if self._SyncObj__raftElectionDeadline == math.inf:
            self._SyncObj__raftElectionDeadline = deadline_s
        elif self._SyncObj__raftElectionDeadline == ELECTION_GRANTED_S:  # no peer is connected
            self._SyncObj__raftElectionDeadline = self._clock() + self._SyncObj__generateRaftTimeout()
        self._SyncObj__transferInProgress = False  # otherwise heartbeats would be ignored after a failed transfer

    def _peer(self, node_id: str) -> Peer:
        """Return the peer with this id. It need not be a member by this log: a leader may know newer members."""
        if node_id not in self._peers:
            self._peers[node_id] = Peer(node_id)
        return self._peers[node_id]

    def _send_by(self, deadline_s: float) -> None:
        """Send the next append_entries at this time, or earlier."""
        self._SyncObj__newAppendEntriesTime: float = min(self.next_deadline_s, deadline_s)

    def _drop_late_commands(self) -> None:
        """Discard commands left in pysyncobj's queue by a tick that lasted too long: one could be proposed twice."""
        while True:
            try:
                self._SyncObj__commandsQueue.get_nowait()
            except queue.Empty:
                return
            self.on_proposal_rejected()

    def _on_outcome(self, _result: object, error: int) -> None:
        """Count a failed proposal. The result of a successful one follows when it is applied."""
        if error in (FAIL_REASON.MISSING_LEADER, FAIL_REASON.QUEUE_FULL, FAIL_REASON.NOT_LEADER):
            self.on_proposal_rejected()

    # Overrides of pysyncobj's methods.

    def _SyncObj__applyLogEntries(self) -> bool:  # noqa: N802
        """Notify followers of a commit at once only if one of them waits for it.

        Otherwise the commit index goes out with the next entries, or with a heartbeat after `COMMIT_NOTICE_S`. This
        halves the messages of a write.
        """
        if not super()._SyncObj__applyLogEntries() or not self.is_leader:
            return False
        if self.commit_index <= self.prompt_index:
            return True
        self._send_by(self._clock() + COMMIT_NOTICE_S)
        return False

    def _SyncObj__doApplyCommand(self, _command: bytes) -> None:  # noqa: N802
        self.committed.append(self.raftLastApplied + 1)

    def _SyncObj__getEntries(  # noqa: N802
        self, first: int | None, count: int | None = None, max_bytes: int | None = None
    ) -> list[tuple[bytes, int, int]]:
        return self._raft_log.window(first, count, max_bytes)

    def _SyncObj__tryLogCompaction(self) -> None:  # noqa: N802
        """Do nothing: compaction is done by `Replica.compact`."""

    def _SyncObj__parseChangeClusterRequest(self, _command: bytes) -> Any:  # noqa: N802
        return None
