"""Run a replica on the event loop, and sync its journal on a thread.

The event loop serves other tasks during a sync. Everything that arrives meanwhile is synced together afterwards (group
commit). Only the task of `Runner.run` steps the replica; other methods queue events for it. An unexpected error ends
`run` and so stops the node.

The only member of a cluster has no messages to handle during a sync, so it syncs on the loop while its disk is fast.
"""

from __future__ import annotations

import asyncio
import logging
import math
import secrets
from collections.abc import Callable
from functools import partial
from typing import Any, Final, Literal

from msgspec import Struct

from tallystick._generated.peer_pb2 import MemberChange, RaftMessage
from tallystick.errors import NoLeader, NotFound, Overloaded, Reason, TallystickError, Unavailable, Undecided, error_for
from tallystick_node.consensus.interfaces import StateNotLoadedError, Transport
from tallystick_node.consensus.limits import LOOP_SYNC_BYTES
from tallystick_node.consensus.log import CommittedEntryLostError
from tallystick_node.consensus.members import Member, Members
from tallystick_node.consensus.proposals import Applied, Refused
from tallystick_node.consensus.replica import Outcome, Replica
from tallystick_node.consensus.sync_thread import SyncRunner, SyncThread
from tallystick_node.host import periodic
from tallystick_node.storage.errors import DiskFullError
from tallystick_node.storage.journal.journal import Flush, Journal

log = logging.getLogger(__name__)


_MAX_WAIT_S: Final = 0.05
"""Longest wait between two steps."""
_SINGLE_WAIT_S: Final = 1.0
"""The same for the only member of a cluster, which sends no heartbeats."""
_COMPACT_EVERY_S: Final = 5.0

LEADER_WAIT_S: Final = 0.5
"""Time that a proposal waits for a leader. Then the caller tries another node."""

_SWEEP_EVERY_S: Final = 0.05
"""Interval between checks of the deadlines."""

_REFUSALS: Final = {
    Reason.NO_LEADER: "the leader changed; the command was not applied",
    Reason.OVERLOADED: "too many commands are waiting for a majority; retry",
    Reason.DISK_FULL: "the disk is full, or nearly: the node refuses writes until there is space again",
    Reason.MEMBER_NOT_FOUND: "the cluster does not have this member",
    Reason.MEMBER_EXISTS: "the cluster already has this member",
}

_FULL_DISK_RETRY_S: Final = 0.25
"""Pause before a write to a full disk is tried again."""

type _DiskPart = Literal["journal", "state"]


class Runner[Result]:
    """Steps a replica, and lets callers wait for their proposals and reads.

    Args:
        id_prefix: start of this run's proposal ids. No other run may use it.
        open_syncer: returns the runner for journal syncs.
        may_block: whether a sync may run on the event loop, which then answers nothing if the disk begins to hang.

    Attributes:
        full_disk: whether the disk has no space, so that nothing is committed here.
    """

    def __init__(
        self,
        replica: Replica[Result],
        journal: Journal,
        clock: Callable[[], float],
        *,
        id_prefix: bytes | None = None,
        open_syncer: Callable[[], SyncRunner] = SyncThread,
        may_block: bool = False,
    ) -> None:
        self._replica = replica
        self._journal = journal
        self._transport: Transport | None = None
        self._clock = clock
        self._wake = asyncio.Event()
        """Set by each event since the start of the last cycle."""
        self._timer: asyncio.TimerHandle | None = None
        self._timer_due_s = math.inf
        self._callers: _PendingCallers[Result] = _PendingCallers(clock, replica)
        self._id_prefix = id_prefix or secrets.token_bytes(8)
        self._open_syncer = open_syncer
        self._may_block = may_block
        self._id_counter = 0
        self._link_events: list[tuple[bool, str]] = []
        self._stopping = False
        self._next_compact_s = 0.0
        self._leader_id: str | None = None
        self._reported_members: tuple[Members, Members, int] | None = None
        """The members, the committed members and the version that were last passed to the transport."""
        self._reader: asyncio.Future[None] | None = None
        self._reader_number = 0
        self._state_exchange: tuple[Callable[[], bool], asyncio.Future[bool]] | None = None
        self._one_exchange = asyncio.Lock()
        self._loading: asyncio.Future[None] | None = None
        """Done once the data is loaded that the next entries need."""
        self._leader_changed = asyncio.Event()
        self._snapshot_wanted = asyncio.Event()
        self.full_disk = FullDisk(replica)

    # The methods of `consensus.interfaces.Receiver`, called by the transport.

    def peer_connected(self, peer_id: str) -> None:
        """Record that messages can reach this peer."""
        self._link_events.append((True, peer_id))
        self._wake.set()

    def peer_disconnected(self, peer_id: str) -> None:
        """Record that messages to this peer are lost."""
        self._link_events.append((False, peer_id))
        self._wake.set()

    def receive(self, peer_id: str, message: RaftMessage) -> None:
        """Queue a message for the next step."""
        self._replica.receive(peer_id, message)
        self._wake.set()

    # Calls of the node's services.

    async def propose(self, command: bytes, timeout_s: float) -> Result:
        """Replicate a command, and return its result once it is applied on this node.

        Raises:
            NoLeader: no leader was found in time. The command was not applied.
            Overloaded: too many commands wait, or the disk is full. The command was not applied.
            Undecided: the command may or may not be applied.
        """
        return await self._decide(self._replica.propose, command, timeout_s)

    @property
    def members(self) -> Members:
        """Members of the cluster, as of this node's log."""
        return self._replica.members

    @property
    def group(self) -> int:
        """Number of this cluster's history; see `Replica.group`."""
        return self._replica.group

    @property
    def leading_commit_index(self) -> int | None:
        """The commit index, if this node is the leader as far as it knows."""
        return self._replica.raft.commit_index if self._replica.raft.is_leader else None

    @property
    def may_be_read(self) -> bool:
        """Whether reads may use the state of this node; see `Replica.may_be_read`."""
        return self._replica.may_be_read

    def check_not_empty(self) -> None:
        """Raise NoLeader if no leader has ever reached this node. Its empty state may then stand for a lost one."""
        if self._replica.raft.is_empty:
            raise _no_leader(self._replica)

    async def change_members(self, kind: MemberChange.Kind.ValueType, member: Member, timeout_s: float) -> Members:
        """Add, promote, remove or replace a member, and return the members as this node then knows them.

        Raises:
            AlreadyExists: the node to add is a member already, or the one to promote a voter.
            NotFound: there is no such member.
            Invalid: there would be too many members, or no voter.
            Unavailable: another change is not committed yet, or the learner lacks too much of the log. Nothing was
                changed.
            NoLeader, Overloaded, Undecided: as for `propose`. A leader that is to be removed transfers its leadership
                and raises NoLeader.
        """
        change = MemberChange(kind=kind, member=member.to_proto())
        await self._decide(self._replica.propose_change, change, timeout_s)
        return self._replica.members

    async def _decide[Content](
        self, propose: Callable[[bytes, Content], None], content: Content, timeout_s: float
    ) -> Result:
        if self._stopping or self.full_disk.part is not None:
            raise self._unavailable_error()
        self._id_counter += 1
        proposal_id = self._id_prefix + self._id_counter.to_bytes(8, "big")
        future = self._callers.add(proposal_id, timeout_s)
        propose(proposal_id, content)
        self._wake.set()
        try:
            return await future
        finally:
            self._callers.remove(proposal_id)

    def read_under_lease(self) -> bool:
        """Return whether a linearizable read can be served at once; else call `confirm_read`. Renews the lease."""
        is_served = self._replica.may_read_alone and not self._stopping
        if self._replica.request_lease() and is_served:  # otherwise it shares the round of `confirm_read`
            self._wake.set()
        return is_served

    async def confirm_read(self, timeout_s: float) -> None:
        """Return once this node has applied everything that any node acknowledged before the call. One call at a time.

        Raises:
            NoLeader: no leader was confirmed in time. Another node may have a connection to it.
            Overloaded: the disk is full, so that this node cannot follow the others.
            Unavailable: this node is stopping.
        """
        if self._stopping:
            raise self._unavailable_error()
        self._reader = asyncio.get_running_loop().create_future()
        self._reader_number = self._replica.begin_read()
        self._wake.set()
        deadline_s = self._clock() + timeout_s
        try:
            while not self._reader.done():
                if self.full_disk.part is not None:  # the cycle that would confirm the read waits for space
                    if self._replica.has_applied_all_acknowledged:
                        return
                    raise self._unavailable_error()
                left_s = min(deadline_s - self._clock(), LEADER_WAIT_S)
                if left_s <= 0:
                    raise NoLeader("no majority confirmed the leader for this read in time")
                await asyncio.wait((self._reader,), timeout=left_s)
                if not self._reader.done() and not self._replica.has_leader and self.full_disk.part is None:
                    raise _no_leader(self._replica)
            self._reader.result()
        finally:
            self._reader = None
            self._replica.end_read()

    async def transfer_leadership(self, to_node_id: str | None, timeout_s: float) -> str:
        """Transfer leadership to a voter, by default the one with most of the log, and return the new leader's id.

        Raises:
            NoLeader: this node does not lead, or no voter took over in time; then it continues to lead.
            NotFound: `MEMBER_NOT_FOUND`, the node is not another voter.
        """
        if not self._replica.raft.is_leader:
            raise NoLeader("this node is not the leader")
        if to_node_id == self._replica.node_id:
            return to_node_id
        others = self._replica.members.without(self._replica.node_id)
        if to_node_id is not None and not others.is_voter(to_node_id):  # a transfer to it would block proposals
            raise NotFound(
                f"{to_node_id} is not another voter", reason=Reason.MEMBER_NOT_FOUND, metadata={"node_id": to_node_id}
            )
        if not self._replica.can_transfer_leadership:
            raise NoLeader("no other voter is connected")
        self._replica.transfer_leadership(to_node_id)
        self._wake.set()
        try:
            async with asyncio.timeout(timeout_s):
                while self._leader_id in (None, self._replica.node_id):
                    self._leader_changed.clear()
                    await self._leader_changed.wait()
        except TimeoutError:
            raise NoLeader("no voter took over leadership in time") from None
        return self._leader_id or ""

    async def wait_snapshot_needed(self) -> None:
        """Return once this node needs a snapshot to continue (`Replica.wanted_index`)."""
        while not self._replica.wanted_index:
            self._snapshot_wanted.clear()
            await self._snapshot_wanted.wait()

    async def replace_state(self, exchange: Callable[[], bool]) -> bool:
        """Call `exchange` between two cycles, while nothing else uses the journal or the state machine.

        If it returns True, the replica continues from the replaced state. An exception that it raises ends `run`.
        """
        async with self._one_exchange:
            done: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
            self._state_exchange = (exchange, done)
            self._wake.set()
            return await done

    def keep_lost_writes(self, index: int) -> None:
        """Stop taking part, because the others lack the committed entry at `index`. Call it between two cycles."""
        self._replica.stop_participating(index)
        extra = {"event": "writes_lost", "from_index": index, "log_end": self._replica.log_end[1]}
        log.critical(
            "the other members lost writes that this node has: it keeps them, and does not take part in the cluster",
            extra=extra,
        )

    def _unavailable_error(self) -> TallystickError:
        if self._stopping:
            return Unavailable("this node is stopping", reason=Reason.STOPPING)
        return Overloaded(f"no space on the disk for the {self.full_disk.part}", reason=Reason.DISK_FULL)

    # Lifecycle and steps.

    def stop(self) -> None:
        """End `run` after the current step."""
        self._stopping = True
        self._wake.set()

    async def run(self, transport: Transport) -> None:
        """Step the replica until `stop` is called. Raise any error after which the node must not continue."""
        self._transport = transport
        self._fail_expired()
        try:
            with self._open_syncer() as syncer:
                while not self._stopping:
                    await self._sleep()
                    await self._cycle(syncer)
        finally:
            self._stopping = True
            if self._timer is not None:
                self._timer.cancel()
            self._callers.fail_all()
            if self._reader is not None and not self._reader.done():
                self._reader.set_exception(self._unavailable_error())
                self._reader.exception()  # marks it as retrieved: the reader may have been cancelled

    async def _cycle(self, syncer: SyncRunner) -> None:
        replica = self._replica
        self._wake.clear()
        if self._state_exchange is not None:
            self._replace_state_now(*self._state_exchange)
        if self._link_events:
            self._handle_link_events()
        try:
            ready = replica.step()
        except CommittedEntryLostError as error:
            self.keep_lost_writes(error.index)
            return
        if ready.send_now:
            self._send(ready.send_now)  # before the sync, so that the followers sync at the same time
        if ready.flush is not None and not await self._sync_all(syncer, ready.flush):
            return  # the deferred messages refer to data that is not on disk
        if deferred := replica.pop_deferred_messages():
            self._send(deferred)
        await self._apply()
        self._report_changes()
        if self._clock() >= self._next_compact_s:
            self._next_compact_s = self._clock() + _COMPACT_EVERY_S
            replica.compact()

    async def _sync_all(self, syncer: SyncRunner, flush: Flush | None) -> bool:
        """Write and sync all that the step has added. Return False if the node was stopped while the disk was full."""
        raft = self._replica.raft
        while flush is not None:
            write = partial(self._journal.write_flush, flush)
            syncing = syncer.run(write, may_block=self._may_block and raft.leads_alone and _is_small(flush))
            if raft.is_leader and not syncing.done():
                # Apply synced entries meanwhile. A follower does not, since the leader waits for its answer.
                if self._replica.has_entries_to_apply:
                    await asyncio.sleep(0)  # the messages leave and the sync begins first
                await self._apply()
            while True:
                try:
                    await syncing
                    break
                except DiskFullError:
                    await self.full_disk.wait("journal")
                    if self._stopping:
                        return False
                    syncing = syncer.run(write)
            self._journal.finish_flush(flush)
            self.full_disk.written("journal")
            flush = self._journal.take_flush()
        self._replica.commit_synced()
        return True

    async def _apply(self) -> None:
        if self._loading is not None:
            if not self._loading.done():
                return
            self._loading.result()
            self._loading = None
        try:
            self._replica.apply()
        except DiskFullError:
            await self.full_disk.wait("state")
        except StateNotLoadedError as waiting:
            self._loading = waiting.ready
            self._loading.add_done_callback(lambda _: self._wake.set())
        else:
            self.full_disk.written("state")
        for proposal_id, outcome in self._replica.pop_outcomes():
            self._callers.resolve(proposal_id, outcome)

    async def _sleep(self) -> None:
        if self._wake.is_set() or (self._replica.has_work and self._loading is None):
            await asyncio.sleep(0)  # a busy replica must not block other tasks
            return
        now_s = self._clock()
        longest_s = _SINGLE_WAIT_S if self._replica.raft.leads_alone else _MAX_WAIT_S
        wait_s = min(max(self._replica.next_deadline_s - now_s, 0.001), longest_s)
        if now_s + wait_s < self._timer_due_s:  # an earlier timer stays: a needless cycle costs less than many timers
            if self._timer is not None:
                self._timer.cancel()
            self._timer = asyncio.get_running_loop().call_later(wait_s, periodic.Tick(self._on_timer))
            self._timer_due_s = now_s + wait_s
        await self._wake.wait()

    def _on_timer(self) -> None:
        self._timer, self._timer_due_s = None, math.inf
        self._wake.set()

    def _fail_expired(self) -> None:
        if not self._stopping:
            asyncio.get_running_loop().call_later(_SWEEP_EVERY_S, periodic.Tick(self._fail_expired))
            self._callers.fail_expired()

    def _send(self, messages: list[tuple[str, RaftMessage]]) -> None:
        if self._transport is not None:
            for peer_id, message in messages:
                self._transport.send(peer_id, message)

    def _handle_link_events(self) -> None:
        events, self._link_events = self._link_events, []
        for is_up, peer_id in events:
            if is_up:
                self._replica.peer_connected(peer_id)
            else:
                self._replica.peer_disconnected(peer_id)

    def _replace_state_now(self, exchange: Callable[[], bool], done: asyncio.Future[bool]) -> None:
        self._state_exchange = None
        is_exchanged = exchange()
        if is_exchanged:
            self._replica.restart()
        if not done.done():
            done.set_result(is_exchanged)

    def _report_changes(self) -> None:
        """Report a read that can be served, another leader, other members, and the need for a snapshot."""
        replica, reader = self._replica, self._reader
        if reader is not None and not reader.done() and replica.take_read() == self._reader_number:
            reader.set_result(None)
        if replica.raft.leader_id != self._leader_id:
            self._log_leader()
        self._report_members()
        if replica.wanted_index:
            self._snapshot_wanted.set()

    def _report_members(self) -> None:
        """Pass the members to the transport when they or the version change, and when a change is committed."""
        raft, reported = self._replica.raft, self._reported_members
        is_new = (
            reported is None
            or reported[0] is not raft.members
            or reported[1] is not raft.decided_members
            # The applied version follows the committed one, so it can't change while they are equal.
            or raft.decided_members.version != reported[2] != self._replica.version
        )
        if is_new and self._transport is not None:
            self._reported_members = (raft.members, raft.decided_members, self._replica.version)
            self._transport.update_members(raft.members)

    def _log_leader(self) -> None:
        raft = self._replica.raft
        self._leader_id = raft.leader_id
        self._leader_changed.set()
        extra = {"event": "leader_changed", "leader_id": raft.leader_id, "term": raft.term}
        log.info("the cluster has a new leader" if raft.leader_id else "the cluster has no leader", extra=extra)


class _Waiter[Result](Struct):
    future: asyncio.Future[Result]
    leader_deadline_s: float
    deadline_s: float


class _PendingCallers[Result]:
    """Resolves the future of each waiting caller.

    One regular check covers all deadlines, so a waiting caller costs a future but no timer.
    """

    def __init__(self, clock: Callable[[], float], replica: Replica[Result]) -> None:
        self._clock = clock
        self._replica = replica
        self._waiting: dict[bytes, _Waiter[Result]] = {}

    def add(self, proposal_id: bytes, timeout_s: float) -> asyncio.Future[Result]:
        """Return a future for the result. It fails with NoLeader, Overloaded or Undecided."""
        now_s = self._clock()
        future: asyncio.Future[Result] = asyncio.get_running_loop().create_future()
        leader_deadline_s = now_s + min(LEADER_WAIT_S, timeout_s)
        self._waiting[proposal_id] = _Waiter(future, leader_deadline_s, now_s + timeout_s)
        return future

    def remove(self, proposal_id: bytes) -> None:
        """Withdraw the proposal of a caller that stopped waiting."""
        if self._waiting.pop(proposal_id, None) is not None:
            self._replica.give_up(proposal_id)

    def resolve(self, proposal_id: bytes, outcome: Outcome[Result]) -> None:
        """Pass an outcome to its caller, if it still waits."""
        waiter = self._waiting.pop(proposal_id, None)
        if waiter is None or waiter.future.done():
            return
        if isinstance(outcome, Applied):
            waiter.future.set_result(outcome.result)
        else:
            waiter.future.set_exception(_error_from_outcome(outcome))

    def fail_expired(self) -> None:
        """Fail the proposals whose deadline is over."""
        now_s = self._clock()
        for proposal_id, waiter in list(self._waiting.items()):
            if now_s >= waiter.leader_deadline_s and self._replica.give_up(proposal_id, only_queued=True):
                self._fail(proposal_id, _no_leader(self._replica))
            elif now_s >= waiter.deadline_s:
                self._replica.give_up(proposal_id)
                self._fail(proposal_id, Undecided("no majority acknowledged this in time"))

    def fail_all(self) -> None:
        """Fail all proposals because the node stops. Queued ones were not applied; sent ones are undecided."""
        for proposal_id in list(self._waiting):
            if self._replica.give_up(proposal_id):
                self._fail(proposal_id, NoLeader("this node is stopping", reason=Reason.STOPPING))
            else:
                self._fail(proposal_id, Undecided("this node stopped before the outcome was known"))

    def _fail(self, proposal_id: bytes, error: TallystickError) -> None:
        waiter = self._waiting.pop(proposal_id, None)
        if waiter is not None and not waiter.future.done():
            waiter.future.set_exception(error)


def _no_leader(replica: Replica[Any]) -> NoLeader:
    if replica.raft.is_empty:
        return NoLeader("no leader: this node is empty, and a cluster forms only if all members answer and are empty")
    return NoLeader("no leader: no majority is reachable, or an election is in progress")


def _is_small(flush: Flush) -> bool:
    return sum(len(entry.data) for entry in flush.entries) <= LOOP_SYNC_BYTES


def _error_from_outcome[Result](outcome: Outcome[Result]) -> TallystickError:
    if isinstance(outcome, Refused):
        return error_for(outcome.reason, _REFUSALS.get(outcome.reason, "the leader refused the command"))
    return Undecided("the leader changed before the outcome was known")


class FullDisk:
    """Whether the disk has no space for the journal or the state.

    The replica refuses writes once the disk is full. The node's check of free space lets it accept them again.

    Attributes:
        part: the part that cannot be written, or None. Meanwhile nothing is committed here, and the applied state can
            be read.
    """

    def __init__(self, replica: Replica[Any]) -> None:
        self._replica = replica
        self.part: _DiskPart | None = None

    async def wait(self, part: _DiskPart) -> None:
        """Record that a part could not be written, and wait before the next try."""
        if self.part is None:
            log.error("disk full", extra={"event": "disk_full", "what": part})
            self.part = part
            self._replica.accepts_writes = False
        await asyncio.sleep(_FULL_DISK_RETRY_S)

    def written(self, part: _DiskPart) -> None:
        """Record that a part was written, which ends its pause."""
        if self.part == part:
            log.warning("disk has space again", extra={"event": "disk_has_room", "what": part})
            self.part = None
