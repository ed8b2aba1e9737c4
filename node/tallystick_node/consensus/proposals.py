"""Queue of proposals on their way into the log, their forwarding from a follower to the leader, and their outcomes.

Each attempt has an id of its own (fault 13 of pysyncobj). With it the caller's node finds the outcome when it applies
the entry, no matter which node proposed it. A node tracks the proposals of its own callers only; the node that
forwarded a proposal tracks that one.

- Each proposal gets one outcome: applied, refused (never applied), or undecided (it may still be applied).
- A proposal that was sent in an older term is undecided at once, so that its caller retries with the same idempotency
  key instead of waiting for a deadline.
"""

from __future__ import annotations

import enum
from collections import deque
from collections.abc import Callable, Iterable

from msgspec import Struct

from tallystick._generated.peer_pb2 import Forward, ForwardedProposal, MemberChange, RaftMessage
from tallystick.errors import Reason
from tallystick_node.consensus.limits import (
    MAX_COMMAND_BYTES,
    MAX_ENTRY_PROPOSALS,
    MAX_PENDING_BYTES,
    MAX_PENDING_PROPOSALS,
)

_OVERHEAD_BYTES = 32
"""Size of a proposal's id and lengths in an entry."""


class Proposal(Struct, frozen=True):
    """A command, or a change of the members, on its way into the log.

    Attributes:
        id: 16 bytes, unique for each attempt.
        command: the bytes to apply; empty changes nothing.
        peer_id: the follower that forwarded it, or None for a caller of this node.
        change: a change of the members, in place of a command.
        time_unix_ms: cluster time at the creation of the command, as of the node that created it; 0 if unknown.
    """

    id: bytes
    command: bytes
    peer_id: str | None = None
    change: MemberChange | None = None
    time_unix_ms: int = 0

    @property
    def size_bytes(self) -> int:
        """Size in an entry."""
        return len(self.command) + _OVERHEAD_BYTES


class Applied[Result](Struct, frozen=True):
    """The command was committed and applied on this node."""

    result: Result


class Refused(Struct, frozen=True):
    """The command did not get into the log, and never will."""

    reason: Reason


class Undecided(enum.Enum):
    """The command may be in the log, or may still get there."""

    UNDECIDED = enum.auto()


class _LocalProposal(Struct):
    """A proposal of a caller of this node."""

    size_bytes: int
    sent_in_term: int | None = None
    """Term in which it was added to the log or sent to the leader; None while it is queued here."""


class Proposals:
    """Queue of proposals, with the sizes and states of those from this node's callers.

    Attributes:
        queued_bytes: size of the queue, which is 0 only if it is empty.
    """

    def __init__(self, max_entry_bytes: int) -> None:
        self._max_entry_bytes = max_entry_bytes
        self._queue: deque[Proposal] = deque()
        self._local: dict[bytes, _LocalProposal] = {}
        self._local_bytes = 0
        self.queued_bytes = 0
        self._abandoned = 0
        """Number of queued proposals without a caller, which are skipped, or removed when they are many."""

    def __len__(self) -> int:
        return len(self._queue)

    @property
    def has_callers(self) -> bool:
        """Whether a caller of this node waits for an outcome."""
        return bool(self._local)

    def admit(self, proposal: Proposal) -> bool:
        """Queue a proposal. Return False if too many wait."""
        size_bytes = proposal.size_bytes
        waiting = len(self._local) + len(self._queue)
        if waiting >= MAX_PENDING_PROPOSALS or self._local_bytes + self.queued_bytes + size_bytes > MAX_PENDING_BYTES:
            return False
        if proposal.peer_id is None:
            self._local[proposal.id] = _LocalProposal(size_bytes)
            self._local_bytes += size_bytes
        self._queue.append(proposal)
        self.queued_bytes += size_bytes
        return True

    def pop_batch(self, term: int) -> list[Proposal]:
        """Return the proposals for the next entry, and mark them as sent. A change of the members is always alone."""
        batch: list[Proposal] = []
        size_bytes = 0
        while self._queue and len(batch) < MAX_ENTRY_PROPOSALS:
            proposal = self._queue[0]
            own, added_bytes = self._local.get(proposal.id), proposal.size_bytes
            is_alone = proposal.change is not None or (batch and batch[-1].change is not None)
            if batch and (is_alone or size_bytes + added_bytes > self._max_entry_bytes):
                break
            self._queue.popleft()
            self.queued_bytes -= added_bytes
            if own is None and proposal.peer_id is None:
                self._abandoned -= 1
                continue
            if own is not None:
                own.sent_in_term = term
            batch.append(proposal)
            size_bytes += added_bytes
        return batch

    def forward(self, term: int) -> RaftMessage:
        """Return the message with which a follower forwards the next batch to its leader."""
        items = [
            ForwardedProposal(id=each.id, command=each.command, change=each.change, time_unix_ms=each.time_unix_ms)
            for each in self.pop_batch(term)
        ]
        return RaftMessage(term=term, forward=Forward(proposals=items))

    def admit_forwarded(
        self, peer_id: str, forward: Forward, *, is_leader: bool, has_space_for: Callable[[bytes], bool]
    ) -> dict[Reason, list[bytes]]:
        """Queue the proposals that a follower has forwarded. Return the ids of the refused ones, by reason."""
        refused: dict[Reason, list[bytes]] = {}
        for item in forward.proposals:
            change = item.change if item.HasField("change") else None
            if len(item.command) > MAX_COMMAND_BYTES:
                refused.setdefault(Reason.TOO_LARGE, []).append(item.id)
            elif not is_leader:
                refused.setdefault(Reason.NO_LEADER, []).append(item.id)
            elif not has_space_for(item.command):
                refused.setdefault(Reason.DISK_FULL, []).append(item.id)
            elif not self.admit(Proposal(item.id, item.command, peer_id, change, item.time_unix_ms)):
                refused.setdefault(Reason.OVERLOADED, []).append(item.id)
        return refused

    def put_back(self, batch: Iterable[Proposal]) -> None:
        """Queue proposals again, in their order, that did not get into the log."""
        for proposal in reversed(list(batch)):
            own = self._local.get(proposal.id)
            if own is not None:
                own.sent_in_term = None
            self._queue.appendleft(proposal)
            self.queued_bytes += proposal.size_bytes

    def pop_forwarded(self) -> list[Proposal]:
        """Remove and return the forwarded proposals that are still queued, because this node no longer leads."""
        foreign = [proposal for proposal in self._queue if proposal.peer_id is not None]
        if foreign:
            self._keep_queued(proposal for proposal in self._queue if proposal.peer_id is None)
        return foreign

    def is_queued(self, proposal_id: bytes) -> bool:
        """Whether a local proposal has not left this node, so that it can still be withdrawn."""
        own = self._local.get(proposal_id)
        return own is not None and own.sent_in_term is None

    def discard(self, proposal_id: bytes) -> bool:
        """Remove a proposal that has its outcome, or whose caller stopped waiting. Return whether it was local."""
        own = self._local.pop(proposal_id, None)
        if own is None:
            return False
        self._local_bytes -= own.size_bytes
        if own.sent_in_term is None:
            self._abandoned += 1
            if 2 * self._abandoned > len(self._queue):
                self._keep_queued(queued for queued in self._queue if queued.peer_id or queued.id in self._local)
                self._abandoned = 0
        return True

    def sent_before(self, term: int) -> list[bytes]:
        """Return the ids of local proposals that were sent in an older term."""
        return [
            proposal_id
            for proposal_id, own in self._local.items()
            if own.sent_in_term is not None and own.sent_in_term < term
        ]

    def sent(self) -> list[bytes]:
        """Return the ids of local proposals that were added to the log or sent to a leader."""
        return [proposal_id for proposal_id, own in self._local.items() if own.sent_in_term is not None]

    def _keep_queued(self, kept: Iterable[Proposal]) -> None:
        self._queue = deque(kept)
        self.queued_bytes = sum(proposal.size_bytes for proposal in self._queue)
