"""One member of the cluster, without I/O: its owner passes in messages and proposals, syncs, sends and applies.

The owner (`Runner` on a real node) repeats these steps, and touches the replica only there:

    1. pass in events: `receive`, `peer_connected`, `propose`
    2. `ready = replica.step()`
    3. send `ready.send_now`: the leader's append_entries, which may leave before the sync
    4. sync `ready.flush`, if it is not None: `journal.write_flush(flush)` on any thread, then
       `journal.finish_flush(flush)`; repeat with `journal.take_flush()` until that returns None, since the size of a
       flush is limited
    5. `replica.apply()`: apply committed entries that are synced here; allowed during 4 too
    6. send `replica.pop_deferred_messages()`: votes and acknowledgements, which refer to synced data
    7. pass `replica.pop_outcomes()` to the callers; then start again, at once if `replica.has_work`, else when an event
       arrives or at `replica.next_deadline_s`
"""

from __future__ import annotations

import math
import random
from collections import deque
from collections.abc import Callable, Mapping
from copy import replace
from typing import Final

from msgspec import Struct

from tallystick._generated.peer_pb2 import (
    Forward,
    ForwardRefused,
    MemberChange,
    RaftMessage,
    ReadReply,
    ReadRequest,
)
from tallystick.errors import Reason
from tallystick_node.consensus.cluster_time import ClusterClock
from tallystick_node.consensus.entries import decode_entry, encode_commands, encode_members_entry
from tallystick_node.consensus.interfaces import CommittedEntry, StateMachine
from tallystick_node.consensus.limits import (
    ALONE_PROPOSALS,
    APPLY_BATCH_BYTES,
    APPLY_BATCH_ENTRIES,
    FOLLOWER_APPLY_ENTRIES,
    FOLLOWER_APPLY_S,
    GATHER_BYTES,
    GATHER_S,
    MAX_COMMAND_BYTES,
    MAX_INBOX_BYTES,
    MAX_INBOX_MESSAGES,
)
from tallystick_node.consensus.linearizable_reads import LocalRead
from tallystick_node.consensus.log import RaftLog
from tallystick_node.consensus.member_changes import Folders, LeaderView, NoFolders, apply_member_change
from tallystick_node.consensus.members import Members, decode_members
from tallystick_node.consensus.proposals import Applied, Proposal, Proposals, Refused, Undecided
from tallystick_node.consensus.raft import RaftCore
from tallystick_node.consensus.read_lease import LEASE_READER, ReadLease
from tallystick_node.consensus.replica_digests import DigestExchange
from tallystick_node.consensus.tuning import Tuning
from tallystick_node.consensus.version_upgrade import VersionView, raised_members
from tallystick_node.storage.journal.journal import Entry, Flush, Journal
from tallystick_node.versions import NEWEST_VERSION

type Outcome[Result] = Applied[Result] | Refused | Undecided
AddressedMessages = list[tuple[str, RaftMessage]]
"""Messages, each with the id of the peer that it is for."""


_NO_PROPOSAL: Final = bytes(16)
"""Replaces the proposal id of an entry that no caller waits for."""


class StepOutput(Struct, frozen=True):
    """Messages to send at once, and data to sync, after a step."""

    send_now: AddressedMessages
    flush: Flush | None


class ReplicaStatus(Struct, frozen=True):
    """Status of a member. Each index is a position in the Raft log."""

    is_leader: bool
    is_candidate: bool
    leader_id: str | None
    term: int
    commit_index: int
    applied_index: int
    durable_index: int
    first_index: int
    last_index: int
    match_indexes: dict[str, int]
    members: Members
    diverged: frozenset[str]
    connected: frozenset[str]
    last_leader_contact_s: float


class Replica[Result]:
    """A member's queue of events, its Raft core and its state machine, advanced by `step` and `apply`.

    A proposal is admitted, forwarded if another member leads, and finally reported with its outcome.

    Args:
        members: the members with which the cluster started. They count until the state machine has others. A node that
            joins is not among them, or is a learner.
        peer_versions: returns the newest minor peer version that each connected node reads. None: the cluster keeps its
            version.
        time: cluster time, which this class updates. None: proposals have no time.
        effects_id: random id that this node gives the cluster if it is the first leader that raises the version.
        lease_clock: the clock of `ReadLease`. None: as a leader, this member asks a majority for all reads.
    """

    _make_raft = RaftCore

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
        self._deferred: AddressedMessages = []
        self._to_apply: deque[int] = deque()
        self._outcomes: list[tuple[bytes, Outcome[Result]]] = []
        self._tuning = tuning
        self._proposals = Proposals(tuning.max_entry_bytes)
        self._led_in_term = 0
        self._followed_role_changes = 0
        self._clock = clock
        self._apply_due_s = 0.0
        self._proposed_index = 0
        self._proposed_s = 0.0
        self._proposed_count = 0
        self._accepts_writes = True
        self.may_use_reserve: Callable[[bytes], bool] | None = None
        """Set while the disk's reserve is in use. It says whether a command is accepted without `accepts_writes`."""
        self._last_index_at_start = journal.last_index
        self._transfer: _LeadershipTransfer | None = None
        self._read = LocalRead(rng.getrandbits(48))
        self._lease = None if lease_clock is None else ReadLease(lease_clock)
        self._digests = DigestExchange(node_id, machine.digest_at)
        self.folders: Folders = NoFolders()
        """Data folders of the members, as far as they are known."""
        self.has_lost_data = False
        """Whether other members report that this one came back with less than it had acknowledged."""
        self.raft = self._make_raft(
            node_id,
            RaftLog(journal, machine.applied_index, self._applied_members()),
            lambda: journal.durable_index,
            tuning=tuning,
            clock=clock,
            rng=rng,
        )
        self.raft.is_behind = self.is_behind

    # The cycle.

    def step(self) -> StepOutput:
        """Handle the queued messages and proposals, and advance Raft."""
        raft = self.raft
        while self._inbox:
            self._handle(*self._inbox.popleft())
        self._inbox_bytes = 0
        if self._proposals.queued_bytes and not raft.is_leader and (leader_id := self._reachable_leader) is not None:
            self._deferred.append((leader_id, self._proposals.forward(raft.term)))
        if self._read.is_waiting:
            self._request_read()
        if self._transfer is not None:
            self._continue_transfer(self._transfer)
        if raft.is_leader:
            self._lead()
        else:
            raft.step()
        if raft.role_changes != self._followed_role_changes:
            self._follow_leadership()
        self._collect_results()
        if self._digests.is_busy or (raft.is_leader and self._clock() >= self._digests.next_s):
            self._exchange_digests()
        return StepOutput(self._sort_messages(), self._journal.take_flush())

    def commit_synced(self) -> None:
        """On the only member of a cluster: commit what was synced since the last step, which saves a whole cycle."""
        if self.raft.leads_alone:
            self.raft.step()
            self._collect_results()

    def apply(self) -> None:
        """Apply the next committed entries that are synced here. `has_work` says whether more can be applied.

        Raises:
            DiskFullError: nothing was applied; call again later.
            StateNotLoadedError: nothing was applied; call again once its `ready` is done.
        """
        if not self._apply_is_due():
            return
        entries = self._next_entries()
        decoded = [decode_entry(entry.data) for entry in entries]
        committed = [
            CommittedEntry(
                entry.index,
                entry.term,
                tuple([command for _, command in held.proposals]),
                None if held.members is None else held.members.encode(),
            )
            for entry, held in zip(entries, decoded, strict=True)
        ]
        results = self._machine.apply(committed)
        for _ in entries:
            self._to_apply.popleft()
        for held, entry_results in zip(decoded, results, strict=True):
            for (proposal_id, _), result in zip(held.proposals, entry_results, strict=True):
                self._add_outcome(proposal_id, Applied(result))

    def pop_deferred_messages(self) -> AddressedMessages:
        """Return the messages of the last step that must not leave before its flush is synced."""
        held, self._deferred = self._deferred, []
        return held

    def pop_outcomes(self) -> list[tuple[bytes, Outcome[Result]]]:
        """Return the outcomes of proposals since the last call, with their ids."""
        outcomes, self._outcomes = self._outcomes, []
        return outcomes

    def take_read(self) -> int | None:
        """Return the number of a linearizable read that can be served now, or None."""
        return self._read.pop_ready(self._machine.applied_index)

    def compact(self) -> None:
        """Remove journal entries that the state database has synced.

        Entries that slow members lack are kept while the journal is at most `journal_kept_bytes` large. While the
        disk's reserve is in use, no others are kept.
        """
        # keep the entry before the first one to be sent, too: pysyncobj needs its term
        tail_entries = self._tuning.journal_tail_entries if self.may_use_reserve is None else 0
        index = min(self._machine.durable_index, self._journal.last_index - tail_entries)
        if self._journal.size_bytes <= self._tuning.journal_kept_bytes:
            index = min(index, self.raft.slowest_index)
        if index >= self._journal.first_index:
            self._journal.compact_to(index)
        if self.may_use_reserve is not None and self._journal.first_index <= index == self._journal.last_index:
            self._journal.start_segment()  # so that the next call can remove the one that is being written

    def restart(self) -> None:
        """Continue from the state of an installed snapshot. Call it between two cycles.

        Proposals that were sent are reported as undecided, since the snapshot may or may not contain them.
        """
        self._to_apply.clear()
        self.raft.restart(self._machine.applied_index, self._applied_members())
        self.raft.is_behind = self.is_behind
        for proposal_id in self._proposals.sent():
            self._add_outcome(proposal_id, Undecided.UNDECIDED)

    # Events from the transport and from callers.

    def receive(self, peer_id: str, message: RaftMessage) -> None:
        """Queue a message for the next step. It is dropped if too many wait; Raft repeats it."""
        if self.raft.lost_index:
            return
        size_bytes = message.ByteSize()
        if len(self._inbox) < MAX_INBOX_MESSAGES and self._inbox_bytes + size_bytes <= MAX_INBOX_BYTES:
            self._inbox.append((peer_id, message))
            self._inbox_bytes += size_bytes

    def peer_connected(self, peer_id: str) -> None:
        """Record that messages can reach this peer."""
        self._connected.add(peer_id)
        self.raft.peer_connected(peer_id)
        self._digests.connected(peer_id)

    def peer_disconnected(self, peer_id: str) -> None:
        """Record that messages to this peer are lost."""
        self._connected.discard(peer_id)
        self.raft.peer_disconnected(peer_id)

    def forget_log(self, peer_id: str) -> None:
        """Forget what a member acknowledged, since it restarted with another log, or with less of it."""
        kept = [item for item in self._inbox if item[0] != peer_id]
        self._inbox_bytes -= sum(message.ByteSize() for sender, message in self._inbox if sender == peer_id)
        self._inbox = deque(kept)
        self.raft.forget_log(peer_id)

    def stop_participating(self, lost_index: int) -> None:
        """Stop taking part, after the others committed a different entry in place of a committed one here.

        The log is kept, and local reads still work.
        """
        self._inbox.clear()
        self._inbox_bytes = 0
        self.raft.stop_participating(lost_index)

    def propose(self, proposal_id: bytes, command: bytes) -> None:
        """Queue a command for the log. `pop_outcomes` returns its outcome with this id.

        Raises:
            ValueError: the command is larger than `MAX_COMMAND_BYTES`. Callers check that before.
        """
        if len(command) > MAX_COMMAND_BYTES:
            raise ValueError(f"the command has {len(command)} bytes; the maximum is {MAX_COMMAND_BYTES}")
        if not self._has_space_for(command):
            self._outcomes.append((proposal_id, Refused(Reason.DISK_FULL)))
            return
        now_ms = 0 if self._time is None else self._time.unix_ms()
        if not self._proposals.admit(Proposal(proposal_id, command, time_unix_ms=now_ms)):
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
        lease, raft = self._usable_lease, self.raft
        number = None if lease is None else lease.next_request(raft.term, raft.members)
        if number is not None:
            raft.ask_read(LEASE_READER, number)
        return number is not None

    def transfer_leadership(self, to_node_id: str | None = None) -> None:
        """On a leader: transfer leadership to this voter, or to the one with most of the log."""
        if self.raft.is_leader:
            self._transfer = _LeadershipTransfer(to_node_id, self._clock() + self._tuning.election_max_s)

    # Status.

    def status(self) -> ReplicaStatus:
        """Return the current status."""
        raft, journal = self.raft, self._journal
        return ReplicaStatus(
            is_leader=raft.is_leader,
            is_candidate=raft.is_candidate,
            leader_id=raft.leader_id,
            term=raft.term,
            commit_index=raft.commit_index,
            applied_index=self._machine.applied_index,
            durable_index=journal.durable_index,
            first_index=journal.first_index,
            last_index=journal.last_index,
            match_indexes=raft.match_indexes,
            members=raft.members,
            diverged=self._digests.diverged,
            connected=frozenset(self._connected),
            last_leader_contact_s=raft.last_leader_contact_s,
        )

    @property
    def wanted_index(self) -> int:
        """Index that a snapshot must reach before this member can continue, or 0 if it needs none."""
        return max(self.raft.wanted_index, self._journal.base_index if self.raft.is_behind else 0)

    @property
    def has_work(self) -> bool:
        """Whether the next step can do something without waiting."""
        if self._inbox or (self._to_apply and self._apply_is_due()) or self.raft.has_more_to_apply:
            return True
        if not self._proposals.queued_bytes:
            return False
        return self._may_propose() if self.raft.is_leader else self._reachable_leader is not None

    @property
    def has_entries_to_apply(self) -> bool:
        """Whether committed entries wait for `apply`."""
        return bool(self._to_apply)

    @property
    def next_deadline_s(self) -> float:
        """Time of the next step if nothing happens before, on the clock of this replica."""
        due_s = self.raft.next_deadline_s
        if due_s > 0 and self.raft.leads_alone:  # it has no heartbeats to send
            due_s = math.inf
        if self._read.is_waiting and self._reachable_leader:
            due_s = min(due_s, self._read.retry_s)
        if self._to_apply and not self.raft.is_behind:
            due_s = min(due_s, self._apply_due_s)
        if self._proposals.queued_bytes and self.raft.is_leader and self._transfer is None:
            due_s = min(due_s, self._proposed_s + GATHER_S)
        return due_s

    @property
    def members(self) -> Members:
        """Members of the cluster, as of this member's log, committed or not."""
        return self.raft.members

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
        return self.raft.decided_members

    @property
    def log_end(self) -> tuple[int, int]:
        """Term and index of the last entry in this member's log."""
        index = self._journal.last_index
        return (self._journal.term_at(index), index) if index else (0, 0)

    @property
    def has_leader(self) -> bool:
        """Whether this member leads, or is connected to the leader."""
        return self.raft.is_leader or self._reachable_leader is not None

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
        """False while the disk is nearly full: then commands are refused, forwarded ones too (`may_use_reserve`)."""
        return self._accepts_writes

    @accepts_writes.setter
    def accepts_writes(self, accepts: bool) -> None:
        if self._accepts_writes and not accepts and self.raft.is_leader:
            self.raft.step_down()  # others may have free space; if none has, one of them leads for the reads
        self._accepts_writes = accepts
        self.raft.yields_to_others = not accepts

    @property
    def may_read_alone(self) -> bool:
        """Whether a linearizable read can be served now: this member has a lease, and has applied all it committed."""
        lease, raft = self._usable_lease, self.raft
        is_applied = self._machine.applied_index >= raft.commit_index
        return lease is not None and is_applied and lease.holds(raft.term, raft.members)

    @property
    def has_applied_all_acknowledged(self) -> bool:
        """Whether no write can have been acknowledged that is not applied here, without asking anybody.

        The only member acknowledges a write after it has applied it. Earlier processes and members acknowledged only
        entries from before its start, or from before it became the only member.
        """
        alone_since = max(self._last_index_at_start, self.raft.members_index)
        return self.members.node_ids == (self.node_id,) and self._machine.applied_index >= alone_since

    def _has_space_for(self, command: bytes) -> bool:
        return (
            self._accepts_writes or not command or (self.may_use_reserve is not None and self.may_use_reserve(command))
        )

    # Messages.

    def _handle(self, peer_id: str, message: RaftMessage) -> None:
        kind = message.WhichOneof("body")
        if kind == "forward":
            self._queue_forwarded(peer_id, message.forward)
        elif kind == "forward_refused":
            is_known = message.forward_refused.reason in Reason.__members__
            reason = Reason(message.forward_refused.reason) if is_known else Reason.NO_LEADER
            for proposal_id in message.forward_refused.ids:
                self._add_outcome(proposal_id, Refused(reason))
        elif kind == "read_request":
            if self.raft.is_leader:
                self.raft.ask_read(peer_id, message.read_request.number)
        elif kind == "read_reply":
            reply = message.read_reply
            if self._read.on_answer(reply.number, reply.index) and self._time is not None:
                self._time.on_confirmed(reply.clocks)
        elif kind == "state_digest":
            self._digests.on_report(peer_id, message.state_digest, self.raft.members)
        elif kind is not None:  # None: a message kind of a newer version, to be ignored
            self.raft.receive(peer_id, message)
            self._store_clocks(peer_id, message, kind)

    def _store_clocks(self, peer_id: str, message: RaftMessage, kind: str) -> None:
        if self._time is None or message.term != self.raft.term:
            return
        if kind == "append_entries" and peer_id == self.raft.leader_id:
            self._time.follow(message)
        elif kind == "append_reply" and self.raft.is_leader:
            self._time.on_answer(peer_id, message)

    def _sort_messages(self) -> AddressedMessages:
        """Return the messages that may leave at once: append_entries of a leader. All others wait for the sync."""
        now: AddressedMessages = []
        leads, stamped = self.raft.is_leader, None
        for item in self.raft.pop_messages():
            message = item[1]
            if self._time is not None and message is not stamped:  # the same message may go to several peers
                self._time.stamp(message)
                stamped = message
            (now if leads and message.HasField("append_entries") else self._deferred).append(item)
        return now

    def _exchange_digests(self) -> None:
        applied_index, members = self._machine.applied_index, self.raft.members
        if self.raft.is_leader:
            self._digests.choose_report_index(applied_index, self._clock())
        last, new_peers = self._digests.pop_repeated()
        report = self._digests.next_report(applied_index, members, self._clock())
        to = new_peers if report is None else frozenset(members.node_ids)
        newest = report or last
        if newest is not None and to:
            message = RaftMessage(term=self.raft.term, state_digest=newest)
            self._deferred += [(node_id, message) for node_id in members.node_ids if node_id in to - {self.node_id}]

    # Proposals on the leader.

    def _lead(self) -> None:
        """Advance Raft on a leader, with a higher version or the next batch of proposals if either is due."""
        raft, batch = self.raft, []
        if self._time is not None:
            self._time.lead(self.node_id, raft.members.voter_ids)
        is_raised = raft.members.version < NEWEST_VERSION and self._raise_version()
        if self._proposals.queued_bytes and not is_raised and self._may_propose():
            batch = self._take_batch()
        raft.step()
        if raft.refused:
            raft.refused = 0
            self._proposals.put_back(batch)
        elif batch:
            self._proposed_index, self._proposed_s = self._journal.last_index, self._clock()
            self._proposed_count = len(batch)

    def _queue_forwarded(self, peer_id: str, forward: Forward) -> None:
        refused = self._proposals.admit_forwarded(
            peer_id, forward, is_leader=self.raft.is_leader, has_space_for=self._has_space_for
        )
        for reason, ids in refused.items():
            self._refuse_forwarded(peer_id, ids, reason)

    def _refuse_forwarded(self, peer_id: str, ids: list[bytes], reason: Reason) -> None:
        refusal = ForwardRefused(ids=ids, reason=reason)
        self._deferred.append((peer_id, RaftMessage(term=self.raft.term, forward_refused=refusal)))

    def _refuse(self, proposal: Proposal, reason: Reason) -> None:
        if proposal.peer_id is None:
            self._add_outcome(proposal.id, Refused(reason))
        else:
            self._refuse_forwarded(proposal.peer_id, [proposal.id], reason)

    def _may_propose(self) -> bool:
        """Whether this leader should propose an entry now.

        A single caller never waits. With several concurrent callers, commands are collected for a moment, since an
        entry for each costs all nodes more than the delay costs the callers. The only member of a cluster collects them
        only during its syncs.
        """
        if not self.raft.is_leader or self._transfer is not None:
            return False
        if self._time is not None and not (self.raft.has_committed_in_term and self._time.may_begin):
            return False  # commands carry a time, which can be checked only with the clocks of a majority
        is_in_flight = self._proposed_index > self.raft.commit_index
        if not is_in_flight and (
            self._proposed_count + len(self._proposals) <= ALONE_PROPOSALS or self.raft.leads_alone
        ):
            return True
        waited_s = self._clock() - self._proposed_s
        return waited_s >= GATHER_S or self._proposals.queued_bytes >= GATHER_BYTES

    def _take_batch(self) -> list[Proposal]:
        """Propose the next entry, and return the proposals in it."""
        batch = self._refuse_wrong_times(self._proposals.pop_batch(self.raft.term))
        if not batch:
            return batch
        if batch[0].change is not None:
            entry = self._members_entry(batch[0].id, batch[0].change)
            if isinstance(entry, Reason):
                self._refuse(batch[0], entry)
                return []
        else:
            entry = encode_commands([(proposal.id, proposal.command) for proposal in batch])
        self.raft.propose(entry)
        if {proposal.peer_id for proposal in batch} != {None}:
            self.raft.awaited_index = self._journal.last_index + 1
        return batch

    def _raise_version(self) -> bool:
        """On a leader: propose a higher cluster version if all members read it. Return whether one was proposed."""
        raft = self.raft
        if self._peer_versions is None:
            return False
        informed = (node_id for node_id, index in raft.match_indexes.items() if index >= raft.members_index)
        view = VersionView(
            raft.members,
            self._peer_versions(),
            frozenset(informed),
            raft.is_settled,
            raft.is_unused,
            self._own_effects_id,
        )
        members = raised_members(self.node_id, view)
        if members is None:
            return False
        self.raft.propose(encode_members_entry(_NO_PROPOSAL, members))
        return True

    def _refuse_wrong_times(self, batch: list[Proposal]) -> list[Proposal]:
        """Refuse commands whose time is far from cluster time, so that their callers create them again.

        Such a command comes from a node that was suspended, or whose clock was wrong before it knew the cluster time. A
        wrong time would stay in the log, and later entries of the agent would have it too.
        """
        if self._time is None:
            return batch
        right: list[Proposal] = []
        for proposal in batch:
            if proposal.command and self._time.is_far_off(proposal.time_unix_ms):
                self._refuse(proposal, Reason.NO_LEADER)
            else:
                right.append(proposal)
        return right

    def _members_entry(self, proposal_id: bytes, change: MemberChange) -> bytes | Reason:
        raft = self.raft
        leadership = LeaderView(
            self.node_id,
            raft.members,
            raft.is_settled,
            self._journal.last_index,
            raft.match_indexes,
            raft.members_index,
            self.folders,
        )
        members = apply_member_change(change, leadership)
        if isinstance(members, Reason):
            if members is Reason.NO_LEADER:  # this member itself is to be removed
                self.transfer_leadership()
            return members
        return encode_members_entry(proposal_id, members)

    def _continue_transfer(self, transfer: _LeadershipTransfer) -> None:
        now_s = self._clock()
        if not self.raft.is_leader or now_s >= transfer.deadline_s:
            self._transfer = None
            return
        voters = self.raft.members.voter_ids
        matching = {
            node_id: index
            for node_id, index in self.raft.match_indexes.items()
            if node_id in voters and node_id in self._connected
        }
        successor = transfer.successor(matching, self._journal.last_index)
        if successor is not None and now_s >= transfer.asked_s + self._tuning.heartbeat_s:
            transfer.asked_s = now_s
            self.raft.transfer_leadership(successor)

    # Proposals of this node, and their outcomes.

    @property
    def _reachable_leader(self) -> str | None:
        leader_id = self.raft.leader_id
        return leader_id if leader_id in self._connected else None

    def _follow_leadership(self) -> None:
        """Resolve proposals whose leader or term has changed.

        Forwarded ones that are still queued are refused, and local ones that were sent are undecided.
        """
        self._followed_role_changes = self.raft.role_changes
        if self.raft.is_leader:
            self._led_in_term = self.raft.term
            return
        for proposal in self._proposals.pop_forwarded():
            self._refuse(proposal, Reason.NO_LEADER)
        lost = self._led_in_term == self.raft.term
        self._led_in_term = 0
        for proposal_id in self._proposals.sent() if lost else self._proposals.sent_before(self.raft.term):
            self._add_outcome(proposal_id, Undecided.UNDECIDED)

    def _add_outcome(self, proposal_id: bytes, outcome: Outcome[Result]) -> None:
        if self._proposals.discard(proposal_id):
            self._outcomes.append((proposal_id, outcome))

    # Linearizable reads.

    @property
    def _usable_lease(self) -> ReadLease | None:
        is_only_leader = self.raft.is_leader and not self.raft.has_asked_successor
        return self._lease if is_only_leader else None

    def _request_read(self) -> None:
        leader_id = self.node_id if self.raft.is_leader else self._reachable_leader
        if leader_id is None or not self._read.should_ask_leader(leader_id, self.raft.term, self._clock()):
            return
        if self.raft.is_leader:
            self.raft.ask_read(self.node_id, self._read.number)
        else:
            message = RaftMessage(term=self.raft.term, read_request=ReadRequest(number=self._read.number))
            self._deferred.append((leader_id, message))

    def _answer_reads(self) -> None:
        """Answer the reads that this leader has confirmed, its own and those of followers."""
        for read in self.raft.reads:
            if read.node_id == self.node_id:
                self._read.on_answer(read.number, read.index)
            elif read.node_id == LEASE_READER and self._lease is not None:
                self._lease.on_confirmed(read.number)
            else:
                reply = ReadReply(number=read.number, index=read.index)
                if self._time is not None:
                    self._time.stamp_as_leader(reply.clocks)
                self._deferred.append((read.node_id, RaftMessage(term=self.raft.term, read_reply=reply)))
        self.raft.reads.clear()

    # Committed entries.

    def _collect_results(self) -> None:
        """Take the reads that Raft has confirmed, and the entries that it has committed."""
        raft = self.raft
        if raft.reads:
            self._answer_reads()
        if raft.committed:
            if not self._to_apply:
                self._apply_due_s = self._clock() + FOLLOWER_APPLY_S
            self._to_apply.extend(raft.committed)
            raft.committed.clear()

    def _apply_is_due(self) -> bool:
        """Whether to apply entries now. A follower without waiting callers collects a few for one transaction."""
        if not self._to_apply or self._to_apply[0] > self._journal.durable_index or self.raft.is_behind:
            return False
        is_awaited = self.raft.is_leader or self._proposals.has_callers or self._read.is_waiting
        is_awaited = is_awaited or self.raft.lost_index > 0
        return is_awaited or len(self._to_apply) >= FOLLOWER_APPLY_ENTRIES or self._clock() >= self._apply_due_s

    def _next_entries(self) -> list[Entry]:
        """Return the next committed entries that are synced here, at most as many as are applied at a time.

        Other entries must wait, so that the state machine is never ahead of the journal after a crash.
        """
        first = self._to_apply[0]
        last = min(self._to_apply[-1], self._journal.durable_index, first + APPLY_BATCH_ENTRIES - 1)
        return self._journal.entries(first, last + 1, APPLY_BATCH_BYTES)

    def _applied_members(self) -> Members:
        data = self._machine.members
        if data is not None and data is not self._applied[0]:
            members = decode_members(data)
            if members.as_configured:
                members = self._first_members.numbered(members.version, members.group, members.effects_id)
            self._applied = (data, members)
        return self._applied[1]


class _LeadershipTransfer(Struct):
    """One attempt to transfer leadership, without waiting for an election timeout (Ongaro's thesis, 3.10).

    The leader stops proposing, waits until the chosen voter has its entire log, and asks it to start an election. New
    proposals are queued, and forwarded to the next leader. If no voter takes over in time, the leader continues.

    Attributes:
        to_node_id: the next leader; None: the voter with most of the log.
        deadline_s: end of the attempt.
        asked_s: time of the last request to the voter.
    """

    to_node_id: str | None
    deadline_s: float
    asked_s: float = float("-inf")

    def successor(self, matching: dict[str, int], last_index: int) -> str | None:
        """Return the voter to ask now, or None while it lacks a part of the log.

        `matching` has the last index on the disk of each connected voter.
        """
        chosen = self.to_node_id or max(matching, key=lambda node_id: (matching[node_id], node_id), default=None)
        if chosen is None or matching.get(chosen, -1) < last_index:
            return None
        return chosen
