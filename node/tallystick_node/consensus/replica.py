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
from dataclasses import dataclass
from typing import Final

from tallystick.errors import Reason
from tallystick.peer.v1.peer_pb2 import (
    MemberChange,
    RaftMessage,
)
from tallystick_node.consensus.entries import decode_entry, encode_commands, encode_members_entry
from tallystick_node.consensus.interfaces import CommittedEntry
from tallystick_node.consensus.member_changes import LeaderView, apply_member_change
from tallystick_node.consensus.members import Members
from tallystick_node.consensus.proposals import Applied, Proposal, Undecided
from tallystick_node.consensus.request_handler import Addressed, Outcome, RequestHandler, Result
from tallystick_node.consensus.settings import (
    ALONE_PROPOSALS,
    APPLY_BATCH_BYTES,
    APPLY_BATCH_ENTRIES,
    FOLLOWER_APPLY_ENTRIES,
    FOLLOWER_APPLY_S,
    GATHER_BYTES,
    GATHER_S,
)
from tallystick_node.consensus.version_upgrade import Known, raised_members
from tallystick_node.storage.journal.journal import Entry, Flush
from tallystick_node.versions import NEWEST_VERSION

_NO_PROPOSAL: Final = bytes(16)
"""Replaces the proposal id of an entry that no caller waits for."""


@dataclass(frozen=True, slots=True)
class StepOutput:
    """Messages to send at once, and data to sync, after a step."""

    send_now: Addressed
    flush: Flush | None


@dataclass(frozen=True, slots=True)
class ReplicaStatus:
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


class Replica(RequestHandler[Result]):
    """A member's queue of events, its Raft core and its state machine, advanced by `step` and `apply`."""

    def step(self) -> StepOutput:
        """Handle the queued messages and proposals, and advance Raft."""
        while self._inbox:
            peer_id, message = self._inbox.popleft()
            self._handle(peer_id, message)
        self._inbox_bytes = 0
        if self._time is not None and self.kernel.is_leader:
            self._time.lead(self.node_id, self.kernel.members.voter_ids)
        if not self.kernel.is_leader:
            self._forward()
        self._request_read()
        self._continue_transfer()
        is_raised = self._raise_version()
        batch = self._take_batch() if len(self._proposals) and not is_raised and self._may_propose() else []
        self.kernel.step()
        if self.kernel.refused:
            self.kernel.refused = 0
            self._proposals.put_back(batch)
        elif batch:
            self._proposed_index, self._proposed_s = self._journal.last_index, self._clock()
            self._proposed_count = len(batch)
        self._follow_leadership()
        self._answer_reads()
        self._collect_committed()
        self._exchange_digests()
        return StepOutput(self._sort_messages(), self._journal.take_flush())

    def apply(self) -> None:
        """Apply the next committed entries that are synced here. `has_work` says whether more can be applied.

        Raises:
            DiskFullError: nothing was applied; call again later.
            NotReady: nothing was applied; call again once its `ready` is done.
        """
        if not self._apply_is_due():
            return
        entries = self._next_entries()
        decoded = [decode_entry(entry.data) for entry in entries]
        committed = [
            CommittedEntry(
                entry.index,
                entry.term,
                tuple(command for _, command in held.proposals),
                None if held.members is None else held.members.encode(),
            )
            for entry, held in zip(entries, decoded, strict=True)
        ]
        results = self._machine.apply(committed)
        for _ in entries:
            self._to_apply.popleft()
        for held, entry_results in zip(decoded, results, strict=True):
            for (proposal_id, _), result in zip(held.proposals, entry_results, strict=True):
                if self._proposals.is_own(proposal_id):
                    self._add_outcome(proposal_id, Applied(result))

    def pop_deferred_messages(self) -> Addressed:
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

        Entries that slow members lack are kept while the journal is at most `journal_kept_bytes` large.
        """
        # keep the entry before the first one to be sent, too: pysyncobj needs its term
        index = min(self._machine.durable_index, self._journal.last_index - self._tuning.journal_tail_entries)
        if self._journal.size_bytes <= self._tuning.journal_kept_bytes:
            index = min(index, self.kernel.slowest_index)
        if index >= self._journal.first_index:
            self._journal.compact_to(index)

    def restart(self) -> None:
        """Continue from the state of an installed snapshot. Call it between two cycles.

        Proposals that were sent are reported as undecided, since the snapshot may or may not contain them.
        """
        self._to_apply.clear()
        self.kernel.restart(self._machine.applied_index, self._applied_members())
        self.kernel.is_behind = self.is_behind
        for proposal_id in self._proposals.sent():
            self._add_outcome(proposal_id, Undecided.UNDECIDED)

    @property
    def wanted_index(self) -> int:
        """Index that a snapshot must reach before this member can continue, or 0 if it needs none."""
        return max(self.kernel.wanted_index, self._journal.base_index if self.is_behind else 0)

    @property
    def has_work(self) -> bool:
        """Whether the next step can do something without waiting."""
        if self._inbox or self._apply_is_due() or self.kernel.has_more_to_apply:
            return True
        if not len(self._proposals):
            return False
        return self._may_propose() if self.kernel.is_leader else self._reachable_leader is not None

    @property
    def leads_alone(self) -> bool:
        """Whether this member leads a cluster of one."""
        return self.kernel.is_leader and self.members.node_ids == (self.node_id,)

    @property
    def next_deadline_s(self) -> float:
        """Time of the next step if nothing happens before, on the clock of this replica."""
        raft_s = self.kernel.next_deadline_s
        if raft_s > 0 and self.leads_alone:  # it has no heartbeats to send
            raft_s = math.inf
        due_s = min(raft_s, self._read.retry_s if self._reachable_leader else math.inf)
        if self._to_apply and not self.is_behind:
            due_s = min(due_s, self._apply_due_s)
        if len(self._proposals) and self.kernel.is_leader and self._transfer is None:
            due_s = min(due_s, self._proposed_s + GATHER_S)
        return due_s

    def status(self) -> ReplicaStatus:
        """Return the current status."""
        kernel, journal = self.kernel, self._journal
        return ReplicaStatus(
            is_leader=kernel.is_leader,
            is_candidate=kernel.is_candidate,
            leader_id=kernel.leader_id,
            term=kernel.term,
            commit_index=kernel.commit_index,
            applied_index=self._machine.applied_index,
            durable_index=journal.durable_index,
            first_index=journal.first_index,
            last_index=journal.last_index,
            match_indexes=kernel.match_indexes,
            members=kernel.members,
            diverged=self._digests.diverged,
            connected=frozenset(self._connected),
            last_leader_contact_s=kernel.last_leader_contact_s,
        )

    # Internals.

    def _sort_messages(self) -> Addressed:
        """Return the messages that may leave at once: append_entries of a leader. All others wait for the sync."""
        now: Addressed = []
        leads, stamped = self.kernel.is_leader, None
        for item in self.kernel.pop_messages():
            message = item[1]
            if self._time is not None and message is not stamped:  # the same message may go to several peers
                self._time.stamp(message)
                stamped = message
            (now if leads and message.HasField("append_entries") else self._deferred).append(item)
        return now

    def _may_propose(self) -> bool:
        """Whether this leader should propose an entry now.

        A single caller never waits. With several concurrent callers, commands are collected for a moment, since an
        entry for each costs all nodes more than the delay costs the callers.
        """
        if not self.kernel.is_leader or self._transfer is not None:
            return False
        if self._time is not None and not (self.kernel.has_committed_in_term and self._time.may_begin):
            return False  # commands carry a time, which can be checked only with the clocks of a majority
        is_in_flight = self._proposed_index > self.kernel.commit_index
        if not is_in_flight and self._proposed_count + len(self._proposals) <= ALONE_PROPOSALS:
            return True
        waited_s = self._clock() - self._proposed_s
        return waited_s >= GATHER_S or self._proposals.queued_bytes >= GATHER_BYTES

    def _take_batch(self) -> list[Proposal]:
        """Propose the next entry, and return the proposals in it."""
        batch = self._refuse_wrong_times(self._proposals.pop_batch(self.kernel.term))
        if not batch:
            return batch
        if batch[0].change is not None:
            entry = self._members_entry(batch[0].id, batch[0].change)
            if isinstance(entry, Reason):
                self._refuse(batch[0], entry)
                return []
        else:
            entry = encode_commands((proposal.id, proposal.command) for proposal in batch)
        self.kernel.propose(entry)
        if any(proposal.peer_id is not None for proposal in batch):
            self.kernel.prompt_index = self._journal.last_index + 1
        return batch

    def _raise_version(self) -> bool:
        """On a leader: propose a higher cluster version if all members read it. Return whether one was proposed."""
        kernel = self.kernel
        if self._peer_versions is None or not kernel.is_leader or kernel.members.version >= NEWEST_VERSION:
            return False
        informed = (node_id for node_id, index in kernel.match_indexes.items() if index >= kernel.members_index)
        known = Known(
            kernel.members,
            self._peer_versions(),
            frozenset(informed),
            kernel.is_settled,
            kernel.is_unused,
            self._own_effects_id,
        )
        members = raised_members(self.node_id, known)
        if members is None:
            return False
        self.kernel.propose(encode_members_entry(_NO_PROPOSAL, members))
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
        kernel = self.kernel
        leadership = LeaderView(
            self.node_id,
            kernel.members,
            kernel.is_settled,
            self._journal.last_index,
            kernel.match_indexes,
            kernel.members_index,
            self.folders,
        )
        members = apply_member_change(change, leadership)
        if isinstance(members, Reason):
            if members is Reason.NO_LEADER:  # this member itself is to be removed
                self.transfer_leadership()
            return members
        return encode_members_entry(proposal_id, members)

    def _continue_transfer(self) -> None:
        transfer, now_s = self._transfer, self._clock()
        if transfer is None:
            return
        if not self.kernel.is_leader or now_s >= transfer.deadline_s:
            self._transfer = None
            return
        voters = self.kernel.members.voter_ids
        matching = {
            node_id: index
            for node_id, index in self.kernel.match_indexes.items()
            if node_id in voters and node_id in self._connected
        }
        successor = transfer.successor(matching, self._journal.last_index)
        if successor is not None and now_s >= transfer.asked_s + self._tuning.heartbeat_s:
            transfer.asked_s = now_s
            self.kernel.transfer_leadership(successor)

    def _exchange_digests(self) -> None:
        applied_index, members = self._machine.applied_index, self.kernel.members
        if self.kernel.is_leader:
            self._digests.choose_report_index(applied_index, self._clock())
        last, came = self._digests.pop_repeated()
        report = self._digests.next_report(applied_index, members, self._clock())
        to = came if report is None else frozenset(members.node_ids)
        newest = report or last
        if newest is not None and to:
            message = RaftMessage(term=self.kernel.term, state_digest=newest)
            self._deferred += [(node_id, message) for node_id in members.node_ids if node_id in to - {self.node_id}]

    def _collect_committed(self) -> None:
        if self.kernel.committed and not self._to_apply:
            self._apply_due_s = self._clock() + FOLLOWER_APPLY_S
        self._to_apply.extend(self.kernel.committed)
        self.kernel.committed.clear()

    def _apply_is_due(self) -> bool:
        """Whether to apply entries now. A follower without waiting callers collects a few for one transaction."""
        if not self._to_apply or self._to_apply[0] > self._journal.durable_index or self.is_behind:
            return False
        is_awaited = self.kernel.is_leader or self._proposals.has_callers or self._read.is_waiting
        is_awaited = is_awaited or self.kernel.lost_index > 0
        return is_awaited or len(self._to_apply) >= FOLLOWER_APPLY_ENTRIES or self._clock() >= self._apply_due_s

    def _next_entries(self) -> list[Entry]:
        """Return the next committed entries that are synced here, at most as many as are applied at a time.

        Other entries must wait, so that the state machine is never ahead of the journal after a crash.
        """
        first = self._to_apply[0]
        last = min(self._to_apply[-1], self._journal.durable_index, first + APPLY_BATCH_ENTRIES - 1)
        return self._journal.entries(first, last + 1, APPLY_BATCH_BYTES)
