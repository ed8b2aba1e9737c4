"""Applies committed Raft entries: decodes the commands, applies them to the database and publishes their events."""

from __future__ import annotations

import asyncio
import contextlib
import heapq
from collections.abc import Callable, Sequence
from itertools import chain
from typing import Final, Protocol

from tallystick_node.access.active_rules import ActiveRules
from tallystick_node.consensus.entries import decode_entry
from tallystick_node.consensus.interfaces import CommittedEntry, StateNotLoadedError
from tallystick_node.consensus.limits import APPLY_BATCH_BYTES, APPLY_BATCH_ENTRIES
from tallystick_node.core.leases import LeaseRecord, LeaseResult
from tallystick_node.core.state_machine import Command, Event, Outcome
from tallystick_node.core.types import Applied, LogRecord
from tallystick_node.core.workflows.renewals import RunsRenewed
from tallystick_node.core.workflows.runs import RunsResult
from tallystick_node.encoding.commands import decode_commands
from tallystick_node.feed.feed import Feed
from tallystick_node.storage.errors import DiskFailedError
from tallystick_node.storage.journal.journal import Journal
from tallystick_node.storage.state.database import Database, Entry

type Outcomes = tuple[Outcome, ...]
"""Outcomes of the commands of one proposal."""


class EventListener(Protocol):
    """A part of the node that follows the applied state."""

    def on_events(self, events: Sequence[Event], /) -> None:
        """Take the events of applied entries. There are none if a snapshot replaced the state."""


class LeaseListener(Protocol):
    """A part of the node that follows leases. Their events are not enough for that, since renewals have none."""

    def on_leases_changed(self, records: Sequence[LeaseRecord]) -> None:
        """Take the leases that commands acquired, renewed, released or expired."""

    def reset(self) -> None:
        """Forget all leases, since a snapshot replaced the state."""


class EntryApplier:
    """The state machine that Raft drives.

    Attributes:
        rules: always has the access document of the applied state. It changes before watchers and callers continue.
        listeners: get the events in this order, after the feed and before waiting calls.
        on_no_change: gets each command that changed nothing, such as a refusal or a retry, after the first erasure.
    """

    def __init__(self, database: Database, feed: Feed, rules: ActiveRules | None = None) -> None:
        self.rules: Final = ActiveRules() if rules is None else rules
        self._database = database
        self._feed = feed
        self.listeners: Final[list[EventListener]] = []
        self.lease_listeners: Final[list[LeaseListener]] = []
        self.on_no_change: Callable[[Command], None] = lambda _: None
        self._waiting: list[tuple[int, int, asyncio.Future[None]]] = []
        self._waiters = 0
        self._loaded_for = 0
        """Index of the first entry whose states were loaded last. Loading is not tried twice for the same entry."""
        self._update_rules()

    @property
    def applied_index(self) -> int:
        """Raft index of the last applied entry."""
        return self._database.applied_index

    @property
    def durable_index(self) -> int:
        """Raft index up to which the applied state is synced to disk."""
        return self._database.durable_index

    @property
    def members(self) -> bytes | None:
        """Serialized cluster members, or None if they never changed."""
        return self._database.members

    def digest_at(self, index: int) -> bytes | None:
        """Return the digest of the history up to an applied Raft index, or None if it is no longer known."""
        return self._database.digest_at(index)

    @property
    def position(self) -> int:
        """Global position that this node has applied."""
        return self._database.position

    def apply(self, entries: Sequence[CommittedEntry]) -> list[list[Outcomes]]:
        """Apply entries, all or none; return the outcomes of each entry's proposals.

        Raises:
            DiskFullError: nothing was applied.
            NotReady: nothing was applied yet, because states are being loaded.
            WireError, DatabaseDamagedError: this node must stop.
        """
        decoded = [[decode_commands(data) if data else [] for data in entry.commands] for entry in entries]
        self._load_states(entries[0].index, decoded)
        applied = self._database.apply(
            [
                (entry.index, entry.term, [command for commands in proposals for command in commands], entry.members)
                for entry, proposals in zip(entries, decoded, strict=True)
            ]
        )
        events = [event for results in applied for result in results for event in result.events]
        if events:
            self._publish(events)
        self._report_leases(applied)
        if self._database.reads.erasures.count:
            self._report_no_changes(decoded, applied)
        return [_by_proposal(proposals, results) for proposals, results in zip(decoded, applied, strict=True)]

    def _load_states(self, first_index: int, decoded: Sequence[Sequence[Sequence[Command]]]) -> None:
        if first_index == self._loaded_for:
            return
        missing = self._database.missing_states(
            command for proposals in decoded for commands in proposals for command in commands
        )
        if missing:
            self._loaded_for = first_index
            raise StateNotLoadedError(asyncio.ensure_future(self._load(missing)))

    async def _load(self, missing: Sequence[LogRecord]) -> None:
        for log in missing:
            with contextlib.suppress(DiskFailedError):  # applying the entry reads the state again and reports the error
                rebuilt = await asyncio.to_thread(self._database.rebuild, log.number, log.seq, log.hash)
                if rebuilt is not None:
                    self._database.keep_state(log, rebuilt)

    def on_state_replaced(self) -> None:
        """Notify watchers and waiting calls that a snapshot replaced the applied state."""
        for listener in self.lease_listeners:
            listener.reset()
        self._publish(())

    def _publish(self, events: Sequence[Event]) -> None:
        self._update_rules()
        self._feed.publish(events, self.position)
        for listener in self.listeners:
            listener.on_events(events)
        self._wake_waiting()

    def _update_rules(self) -> None:
        stored = self._database.reads.access
        if stored.position != self.rules.position:
            self.rules.update(stored.position, stored.current().document)

    async def wait_applied(self, position: int) -> None:
        """Wait until this node has applied a global position. It has no timeout of its own."""
        if self.position >= position:
            return
        self._waiters += 1
        future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        heapq.heappush(self._waiting, (position, self._waiters, future))
        try:
            await future
        except asyncio.CancelledError:  # remove the future now, since its position may never come
            self._waiting = [waiting for waiting in self._waiting if not waiting[2].done()]
            heapq.heapify(self._waiting)
            raise

    def _report_leases(self, applied: Sequence[Sequence[Applied]]) -> None:
        records: list[LeaseRecord] = []
        for outcome in [result.outcome for results in applied for result in results]:
            if isinstance(outcome, LeaseResult):
                records.append(outcome.record)
            elif isinstance(outcome, RunsRenewed):
                records += outcome.records
            elif isinstance(outcome, RunsResult):  # Claiming a run acquires a lease, and ending it releases that.
                records += filter(None, [self._database.reads.leases.lease(run.target) for run in outcome.runs])
        if records:
            for listener in self.lease_listeners:
                listener.on_leases_changed(records)

    def _report_no_changes(
        self, decoded: Sequence[Sequence[Sequence[Command]]], applied: Sequence[Sequence[Applied]]
    ) -> None:
        for proposals, results in zip(decoded, applied, strict=True):
            for command, result in zip(chain.from_iterable(proposals), results, strict=True):
                if not result.events and not isinstance(result.outcome, LeaseResult):  # Renewals have no events.
                    self.on_no_change(command)

    def _wake_waiting(self) -> None:
        while self._waiting and (self._waiting[0][0] <= self.position or self._waiting[0][2].done()):
            _, _, future = heapq.heappop(self._waiting)
            if not future.done():
                future.set_result(None)


def apply_journal(database: Database, journal: Journal, last_index: int) -> None:
    """Apply the entries of a journal from the applied index on, without notifying anyone.

    Raises:
        UnreadableEntryError, WireError: a newer version wrote an entry.
        DiskFullError, StorageError: as `Database.apply` and `Journal.entries`.
    """
    while (applied := database.applied_index) < last_index:
        end = min(last_index, applied + APPLY_BATCH_ENTRIES) + 1
        batch: list[Entry] = []
        for stored in journal.entries(applied + 1, end, APPLY_BATCH_BYTES):
            entry = decode_entry(stored.data)
            commands = [command for _, data in entry.proposals if data for command in decode_commands(data)]
            members = None if entry.members is None else entry.members.encode()
            batch.append((stored.index, stored.term, commands, members))
        database.apply(batch)


def _by_proposal(proposals: Sequence[Sequence[Command]], results: Sequence[Applied]) -> list[Outcomes]:
    rest = iter(results)
    return [tuple(next(rest).outcome for _ in commands) for commands in proposals]
