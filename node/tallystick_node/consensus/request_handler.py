"""Requests of callers and peers to a replica: proposals, reads and messages.

A proposal is admitted, forwarded if another member leads, and finally reported with its outcome. `replica.py` has the
cycle that drives this.
"""

from __future__ import annotations

import random
from collections import deque
from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Generic, TypeVar

from tallystick.errors import Reason
from tallystick.peer.v1.peer_pb2 import (
    Forward,
    ForwardedProposal,
    ForwardRefused,
    MemberChange,
    RaftMessage,
    ReadReply,
    ReadRequest,
)
from tallystick_node.consensus.cluster_clock import ClusterClock
from tallystick_node.consensus.interfaces import StateMachine
from tallystick_node.consensus.leadership_transfer import LeadershipTransfer
from tallystick_node.consensus.linearizable_reads import LocalRead
from tallystick_node.consensus.log import RaftLog
from tallystick_node.consensus.member_changes import Folders, NoFolders
from tallystick_node.consensus.members import Members, decode_members
from tallystick_node.consensus.proposals import Applied, Proposal, Proposals, Refused, Undecided
from tallystick_node.consensus.raft.raft import RaftCore
from tallystick_node.consensus.read_lease import LEASE_READER, LEASE_VERSION, ReadLease
from tallystick_node.consensus.replica_digests import DigestExchange
from tallystick_node.consensus.settings import MAX_COMMAND_BYTES, MAX_INBOX_BYTES, MAX_INBOX_MESSAGES, Tuning
from tallystick_node.storage.journal.journal import Journal

Result = TypeVar("Result")
Outcome = Applied[Result] | Refused | Undecided
Addressed = list[tuple[str, RaftMessage]]


class RequestHandler(Generic[Result]):
    """Base class of `Replica` with the methods for its callers and peers.

    Args:
        members: the members with which the cluster started. They count until the state machine has others. A node that
            joins is not among them, or is a learner.
        peer_versions: returns the newest minor peer version that each connected node reads. None: the cluster keeps its
            version.
        time: cluster time, which this class updates. None: proposals have no time.
        effects_id: random id that this node gives the cluster if it is the leader that raises the version to 2.
        lease_clock: the clock of `ReadLease`. None: as a leader, this member asks a majority for all reads.
    """

    def __init__(
        self,
        node_id: str,
        members: Members,
        journal: Journal,
        machine: StateMachine[Result],
        *,
        tuning: Tuning,
        clock: Callable[[], float],
        rng: random.Random,
        peer_versions: Callable[[], Mapping[str, int]] | None = None,
        time: ClusterClock | None = None,
        effects_id: bytes = b"",
        lease_clock: Callable[[], float] | None = None,
    ) -> None:
        self.node_id = node_id
        self._first_members = replace(members, as_configured=True)
        self._applied: tuple[bytes | None, Members] = (None, self._first_members)
        self._peer_versions = peer_versions
        self._time = time
        self._own_effects_id = effects_id
        self._journal = journal
        self._machine = machine
        self._connected: set[str] = set()
        self._inbox: deque[tuple[str, RaftMessage]] = deque()
        self._inbox_bytes = 0
        self._deferred: Addressed = []
        self._to_apply: deque[int] = deque()
        self._outcomes: list[tuple[bytes, Outcome[Result]]] = []
        self._tuning = tuning
        self._proposals = Proposals(tuning.max_entry_bytes)
        self._led_in_term = 0
        self._clock = clock
        self._apply_due_s = 0.0
        self._proposed_index = 0
        self._proposed_s = 0.0
        self._proposed_count = 0
        self._accepts_writes = True
        self._transfer: LeadershipTransfer | None = None
        self._read = LocalRead(rng.getrandbits(48))
        self._lease = None if lease_clock is None else ReadLease(lease_clock)
        self._digests = DigestExchange(node_id, machine.digest_at)
        self.folders: Folders = NoFolders()
        """Data folders of the members, as far as they are known."""
        self.has_lost_data = False
        """Whether other members report that this one came back with less than it had acknowledged."""
        self.kernel = self._make_raft(
            node_id,
            RaftLog(journal, machine.applied_index, self._applied_members()),
            lambda: journal.durable_index,
            tuning=tuning,
            clock=clock,
            rng=rng,
        )
        self.kernel.is_behind = self.is_behind

    _make_raft = RaftCore

    def receive(self, peer_id: str, message: RaftMessage) -> None:
        """Queue a message for the next step. It is dropped if too many wait; Raft repeats it."""
        if self.kernel.lost_index:
            return
        size_bytes = message.ByteSize()
        if len(self._inbox) < MAX_INBOX_MESSAGES and self._inbox_bytes + size_bytes <= MAX_INBOX_BYTES:
            self._inbox.append((peer_id, message))
            self._inbox_bytes += size_bytes

    def peer_connected(self, peer_id: str) -> None:
        """Record that messages can reach this peer."""
        self._connected.add(peer_id)
        self.kernel.peer_connected(peer_id)
        self._digests.connected(peer_id)

    def peer_disconnected(self, peer_id: str) -> None:
        """Record that messages to this peer are lost."""
        self._connected.discard(peer_id)
        self.kernel.peer_disconnected(peer_id)

    def forget_log(self, peer_id: str) -> None:
        """Forget what a member acknowledged, since it restarted with another log, or with less of it."""
        kept = [item for item in self._inbox if item[0] != peer_id]
        self._inbox_bytes -= sum(message.ByteSize() for sender, message in self._inbox if sender == peer_id)
        self._inbox = deque(kept)
        self.kernel.forget_log(peer_id)

    def stop_participating(self, lost_index: int) -> None:
        """Stop taking part, after the others committed a different entry in place of a committed one here.

        The log is kept, and local reads still work.
        """
        self._inbox.clear()
        self._inbox_bytes = 0
        self.kernel.stop_participating(lost_index)

    def propose(self, proposal_id: bytes, command: bytes) -> None:
        """Queue a command for the log. `pop_outcomes` returns its outcome with this id.

        Raises:
            ValueError: the command is larger than `MAX_COMMAND_BYTES`. Callers check that before.
        """
        if len(command) > MAX_COMMAND_BYTES:
            raise ValueError(f"the command has {len(command)} bytes; the maximum is {MAX_COMMAND_BYTES}")
        if command and not self._accepts_writes:
            self._outcomes.append((proposal_id, Refused(Reason.DISK_FULL)))
        elif not self._proposals.admit(Proposal(proposal_id, command, time_unix_ms=self._now_ms())):
            self._outcomes.append((proposal_id, Refused(Reason.OVERLOADED)))

    def propose_change(self, proposal_id: bytes, change: MemberChange) -> None:
        """Queue a change of the members. The leader may refuse it (`member_changes.py`)."""
        if not self._proposals.admit(Proposal(proposal_id, b"", change=change)):
            self._outcomes.append((proposal_id, Refused(Reason.OVERLOADED)))

    def give_up(self, proposal_id: bytes, *, only_queued: bool = False) -> bool:
        """Discard a proposal whose caller stopped waiting; with `only_queued`, only if it has not left this node.

        Returns True if it had not left: then it will never be applied.
        """
        was_queued = self._proposals.is_queued(proposal_id)
        if was_queued or not only_queued:
            self._proposals.discard(proposal_id)
        return was_queued

    def begin_read(self) -> int:
        """Start a linearizable read, one at a time, and return its number.

        `take_read` returns this number once the read can be served.
        """
        return self._read.begin()

    def end_read(self) -> None:
        """Cancel the read that `begin_read` started."""
        self._read.end()

    def request_lease(self) -> bool:
        """On a leader: ask for a lease with the next step, if one is due. Return whether it was."""
        lease, kernel = self._usable_lease, self.kernel
        number = None if lease is None else lease.next_request(kernel.term, kernel.members)
        if number is not None:
            kernel.ask_read(LEASE_READER, number)
        return number is not None

    @property
    def may_read_alone(self) -> bool:
        """Whether a linearizable read can be served now: this member has a lease, and has applied all it committed."""
        lease, kernel = self._usable_lease, self.kernel
        is_applied = self._machine.applied_index >= kernel.commit_index
        return lease is not None and is_applied and lease.holds(kernel.term, kernel.members)

    @property
    def _usable_lease(self) -> ReadLease | None:
        is_only_leader = self.kernel.is_leader and not self.kernel.has_asked_successor
        return self._lease if is_only_leader and self.version >= LEASE_VERSION else None

    def transfer_leadership(self, to_node_id: str | None = None) -> None:
        """On a leader: transfer leadership to this voter, or to the one with most of the log."""
        if self.kernel.is_leader:
            self._transfer = LeadershipTransfer(to_node_id, self._clock() + self._tuning.election_max_s)

    # Status.

    @property
    def members(self) -> Members:
        """Members of the cluster, as of this member's log, committed or not."""
        return self.kernel.members

    @property
    def version(self) -> int:
        """Newest minor peer version that every member reads, as of the applied entries.

        Additions of later versions must not be written yet.
        """
        return self._applied_members().version

    @property
    def group(self) -> int:
        """Number of this cluster's history, as of the applied entries. It is the group of its revisions."""
        return self._applied_members().group

    @property
    def effects_id(self) -> bytes:
        """Id of the cluster for the effect keys of steps, as of the applied entries; empty before version 2."""
        return self._applied_members().effects_id

    @property
    def decided_members(self) -> Members:
        """Newest committed members."""
        return self.kernel.decided_members

    @property
    def log_end(self) -> tuple[int, int]:
        """Term and index of the last entry in this member's log."""
        index = self._journal.last_index
        return (self._journal.term_at(index), index) if index else (0, 0)

    @property
    def has_leader(self) -> bool:
        """Whether this member leads, or is connected to the leader."""
        return self.kernel.is_leader or self._reachable_leader is not None

    @property
    def can_transfer_leadership(self) -> bool:
        """Whether another voter is connected."""
        return any(node_id in self._connected for node_id in self.members.voter_ids)

    @property
    def is_behind(self) -> bool:
        """Whether the state was lost, so that it ends before the journal's first entry and a snapshot must replace it.

        Until then this member neither applies entries nor leads, and serves no reads. It may also know outdated members
        only: elected by those, it could commit entries that conflict with the cluster's.
        """
        return self._machine.applied_index < self._journal.base_index

    @property
    def may_be_read(self) -> bool:
        """Whether the state can be read here: no data was lost, and no majority has reported a different state."""
        return not self.is_behind and not self.has_lost_data and self.node_id not in self._digests.diverged

    @property
    def accepts_writes(self) -> bool:
        """False while the disk is nearly full: then commands are refused, forwarded ones too."""
        return self._accepts_writes

    @accepts_writes.setter
    def accepts_writes(self, accepts: bool) -> None:
        if self._accepts_writes and not accepts and self.kernel.is_leader:
            self.kernel.step_down()  # others may have free space; if none has, one of them leads for the reads
        self._accepts_writes = accepts
        self.kernel.stands_back = not accepts

    # Messages of peers.

    def _handle(self, peer_id: str, message: RaftMessage) -> None:
        if message.HasField("forward"):
            self._queue_forwarded(peer_id, message.forward)
        elif message.HasField("forward_refused"):
            known = message.forward_refused.reason in Reason.__members__
            reason = Reason(message.forward_refused.reason) if known else Reason.NO_LEADER
            for proposal_id in message.forward_refused.ids:
                self._add_outcome(proposal_id, Refused(reason))
        elif message.HasField("read_request"):
            if self.kernel.is_leader:
                self.kernel.ask_read(peer_id, message.read_request.number)
        elif message.HasField("read_reply"):
            self._read.on_answer(message.read_reply.number, message.read_reply.index)
        elif message.HasField("state_digest"):
            self._digests.on_report(peer_id, message.state_digest, self.kernel.members)
        elif message.WhichOneof("body") is not None:  # None: a message kind of a newer version, to be ignored
            self.kernel.receive(peer_id, message)
            self._store_clocks(peer_id, message)

    def _store_clocks(self, peer_id: str, message: RaftMessage) -> None:
        if self._time is None or message.term != self.kernel.term:
            return
        if message.HasField("append_entries") and peer_id == self.kernel.leader_id:
            self._time.follow(message)
        elif message.HasField("append_reply") and self.kernel.is_leader:
            self._time.on_answer(peer_id, message)

    def _now_ms(self) -> int:
        return 0 if self._time is None else self._time.unix_ms()

    def _queue_forwarded(self, peer_id: str, forward: Forward) -> None:
        refused: dict[Reason, list[bytes]] = {}
        for item in forward.proposals:
            change = item.change if item.HasField("change") else None
            proposal = Proposal(item.id, item.command, peer_id, change, item.time_unix_ms)
            if len(item.command) > MAX_COMMAND_BYTES:
                refused.setdefault(Reason.TOO_LARGE, []).append(item.id)
            elif not self.kernel.is_leader:
                refused.setdefault(Reason.NO_LEADER, []).append(item.id)
            elif item.command and not self._accepts_writes:
                refused.setdefault(Reason.DISK_FULL, []).append(item.id)
            elif not self._proposals.admit(proposal):
                refused.setdefault(Reason.OVERLOADED, []).append(item.id)
        for reason, ids in refused.items():
            self._refuse_forwarded(peer_id, ids, reason)

    def _refuse_forwarded(self, peer_id: str, ids: list[bytes], reason: Reason) -> None:
        refusal = ForwardRefused(ids=ids, reason=reason)
        self._deferred.append((peer_id, RaftMessage(term=self.kernel.term, forward_refused=refusal)))

    def _refuse(self, proposal: Proposal, reason: Reason) -> None:
        if proposal.peer_id is None:
            self._add_outcome(proposal.id, Refused(reason))
        else:
            self._refuse_forwarded(proposal.peer_id, [proposal.id], reason)

    # Requests to the leader, and outcomes.

    @property
    def _reachable_leader(self) -> str | None:
        leader_id = self.kernel.leader_id
        return leader_id if leader_id in self._connected else None

    def _forward(self) -> None:
        if not len(self._proposals):
            return
        leader_id = self._reachable_leader
        if leader_id is None:
            return
        batch = self._proposals.pop_batch(self.kernel.term)
        items = [
            ForwardedProposal(
                id=proposal.id, command=proposal.command, change=proposal.change, time_unix_ms=proposal.time_unix_ms
            )
            for proposal in batch
        ]
        self._deferred.append((leader_id, RaftMessage(term=self.kernel.term, forward=Forward(proposals=items))))

    def _follow_leadership(self) -> None:
        """Resolve proposals whose leader or term has changed.

        Forwarded ones that are still queued are refused, and local ones that were sent are undecided.
        """
        if self.kernel.is_leader:
            self._led_in_term = self.kernel.term
            return
        for proposal in self._proposals.pop_forwarded():
            if proposal.peer_id is not None:
                self._refuse_forwarded(proposal.peer_id, [proposal.id], Reason.NO_LEADER)
        lost = self._led_in_term == self.kernel.term
        self._led_in_term = 0
        for proposal_id in self._proposals.sent() if lost else self._proposals.sent_before(self.kernel.term):
            self._add_outcome(proposal_id, Undecided.UNDECIDED)

    def _add_outcome(self, proposal_id: bytes, outcome: Outcome[Result]) -> None:
        if self._proposals.is_own(proposal_id):
            self._proposals.discard(proposal_id)
            self._outcomes.append((proposal_id, outcome))

    def _request_read(self) -> None:
        if not self._read.is_waiting:
            return
        leader_id = self.node_id if self.kernel.is_leader else self._reachable_leader
        if leader_id is None or not self._read.should_ask_leader(leader_id, self.kernel.term, self._clock()):
            return
        if self.kernel.is_leader:
            self.kernel.ask_read(self.node_id, self._read.number)
        else:
            message = RaftMessage(term=self.kernel.term, read_request=ReadRequest(number=self._read.number))
            self._deferred.append((leader_id, message))

    def _answer_reads(self) -> None:
        """Answer the reads that this leader has confirmed, its own and those of followers."""
        for read in self.kernel.reads:
            if read.node_id == self.node_id:
                self._read.on_answer(read.number, read.index)
            elif read.node_id == LEASE_READER and self._lease is not None:
                self._lease.on_confirmed(read.number)
            else:
                reply = ReadReply(number=read.number, index=read.index)
                self._deferred.append((read.node_id, RaftMessage(term=self.kernel.term, read_reply=reply)))
        self.kernel.reads.clear()

    def _applied_members(self) -> Members:
        data = self._machine.members
        if data is not None and data is not self._applied[0]:
            members = decode_members(data)
            if members.as_configured:
                members = self._first_members.numbered(members.version, members.group, members.effects_id)
            self._applied = (data, members)
        return self._applied[1]
