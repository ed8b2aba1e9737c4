"""Entries of an outbox, their outcomes, and the batches in which they are sent.

queued --> appended   committed without changes
       --> rebased    committed with changes that resolve conflicts
       --> branched   committed on a new branch
       --> refused    not committed; kept until it is discarded
"""

from __future__ import annotations

import enum
from collections.abc import Collection, Iterable, Sequence
from contextlib import suppress
from copy import replace
from dataclasses import dataclass
from typing import Final

import orjson
from msgspec import Struct

from tallystick._model.json import JSON, decode
from tallystick._model.log import Mutation
from tallystick.errors import Refused
from tallystick.history.merge import MergeConflict
from tallystick.outbox.apply_operations import apply
from tallystick.v1 import state_pb2

# Several requests on one stream would be wrong: after a concurrent mutation the first one is refused, but the
# `expected_seq` of the second one fits, which then would be applied without the first.
BATCH_ENTRIES: Final = 256
"""Maximum number of entries in one append."""

BATCH_MUTATIONS: Final = 1000  # limit of a node for one append
BATCH_BYTES: Final = 1024 * 1024


class Fate(enum.StrEnum):
    """Outcome of an entry."""

    QUEUED = "queued"
    APPENDED = "appended"
    REBASED = "rebased"
    BRANCHED = "branched"
    REFUSED = "refused"


@dataclass(frozen=True, slots=True)
class Entry:
    """Mutations that are appended together, all or none.

    Attributes:
        number: 1, 2, 3, ... in this outbox, in the order in which they were added.
        key: idempotency key of the current attempt, or of the next.
        attempt: the exact request of an attempt with unknown outcome; b"" if there is none.
        fate: the outcome.
        seq: seq of the last mutation, once committed.
        branch: the branch that they were committed to, if the outcome is `BRANCHED`.
        reason: reason code of a refusal; else "".
        made_offline: the entry was added while the agent was offline.
        size_bytes: size in the outbox.
    """

    number: int
    mutations: tuple[Mutation, ...]
    key: str
    attempt: bytes = b""
    fate: Fate = Fate.QUEUED
    seq: int = 0
    branch: str = ""
    reason: str = ""
    made_offline: bool = False
    size_bytes: int = 0

    @property
    def outcome(self) -> Fate:
        """The same as `fate`."""
        return self.fate


@dataclass(frozen=True, slots=True)
class EntryResult:
    """The outcome of one entry in a report. `conflicts` are those of a rebase that the resolver left."""

    number: int
    fate: Fate
    seq: int = 0
    branch: str = ""
    reason: str = ""
    conflicts: tuple[MergeConflict, ...] = ()

    @property
    def outcome(self) -> Fate:
        """The same as `fate`."""
        return self.fate


Settled = EntryResult
"""The same as `EntryResult`."""


@dataclass(frozen=True, slots=True)
class ReconcileReport:
    """The outcomes of all entries that were made offline.

    Attributes:
        settled: the outcome of each entry, in order. Entries that were already sent in the background may be included.
        branch: the branch with the entries that did not fit; "" if there is none.
        base_seq: end of the log when the first of them was made.
        head_seq: end of the log now.
    """

    settled: tuple[EntryResult, ...]
    branch: str
    base_seq: int
    head_seq: int

    @property
    def results(self) -> tuple[EntryResult, ...]:
        """The same as `settled`."""
        return self.settled

    @property
    def is_clean(self) -> bool:
        """Whether all entries were committed without changes."""
        return all(each.fate is Fate.APPENDED for each in self.settled)


def report_bytes(report: ReconcileReport) -> bytes:
    """Encode a report for the file. Values in conflict are omitted, since the entries have them."""
    settled = [[each.number, each.fate, each.seq, each.branch, each.reason] for each in report.settled]
    return orjson.dumps([settled, report.branch, report.base_seq, report.head_seq])


def report_from(text: bytes) -> ReconcileReport | None:
    """Decode the report from the file; None for b""."""
    if not text:
        return None
    settled, branch, base_seq, head_seq = orjson.loads(text)
    fates = tuple(EntryResult(number, Fate(fate), seq, where, reason) for number, fate, seq, where, reason in settled)
    return ReconcileReport(fates, branch, base_seq, head_seq)


class Base(Struct, frozen=True):
    """The last known state of the log, which offline entries build on.

    `version` is the schema version of the state, also for entries that name none. None: it is unknown, since an older
    client wrote the file, or the agent had no state yet.
    """

    seq: int
    state_json: bytes
    version: int | None = None

    @property
    def is_unwritten(self) -> bool:
        """Whether this is the empty state of a new agent, which has no version."""
        return not self.version and self.state_json == b"{}"


@dataclass(frozen=True, slots=True)
class Written:
    """The result of an append: committed at `seq`, or stored in the outbox if `seq` is None.

    `number` identifies the entry in the outbox and in the report of a reconciliation.
    """

    number: int
    seq: int | None


class Round:
    """Entries that build on one state of the log, with their outcomes. An append costs the same for any number of them.

    Attributes:
        base: that state.
        seq: end of the log, with the entries that were appended without changes.
        version: schema version of the state there; None if it is unknown.
        has_rebased: an entry was committed with changes, so the log has another state than the entries lead to.
        branch: the branch that entries were committed to, or "". Then too the log has another state.
        appended_bytes: size of the entries that were appended without changes.
        unwritten: numbers of committed entries whose outcome is not in the file yet.
    """

    def __init__(self, base: Base, entries: Iterable[Entry] = ()) -> None:
        self.base = base
        self.seq = base.seq
        self.version = base.version
        self.has_rebased = False
        self.branch = ""
        self.appended_bytes = 0
        self.unwritten: set[int] = set()
        self._entries: dict[int, Entry] = {}
        self._queued: dict[int, Entry] = {}
        self._appended: dict[int, Entry] = {}
        for entry in entries:
            self.put(entry)

    @property
    def entries(self) -> Collection[Entry]:
        """All entries, in order."""
        return self._entries.values()

    @property
    def queued(self) -> Collection[Entry]:
        """The entries that are not committed yet, in order."""
        return self._queued.values()

    @property
    def appended(self) -> Collection[Entry]:
        """The entries that were appended without changes."""
        return self._appended.values()

    @property
    def lacks_version(self) -> bool:
        """Whether the log must be asked for the schema version of the base, or of entries that name none."""
        if self.base.version is not None or not self.seq:
            return False
        return not self.base.is_unwritten or any(
            each.operations and not each.schema_version for entry in self.entries for each in entry.mutations
        )

    def get(self, number: int) -> Entry:
        """Return the entry with this number."""
        return self._entries[number]

    def put(self, entry: Entry) -> None:
        """Add or replace an entry."""
        self._entries[entry.number] = entry
        if entry.fate is Fate.QUEUED:
            self._queued[entry.number] = entry
        else:
            self._queued.pop(entry.number, None)
        self.has_rebased = self.has_rebased or entry.fate is Fate.REBASED
        self.branch = entry.branch or self.branch
        if entry.fate is Fate.APPENDED and entry.number not in self._appended:
            self._appended[entry.number] = entry
            self.appended_bytes += entry.size_bytes
            self.seq = max(self.seq, entry.seq)
            self.version = max((each.schema_version for each in entry.mutations if each.operations), default=0) or (
                self.version
            )

    def remove(self, numbers: Iterable[int]) -> None:
        """Remove entries; unknown numbers are ignored."""
        for number in numbers:
            self._entries.pop(number, None)
            self._queued.pop(number, None)
            self.unwritten.discard(number)
            if number in self._appended:
                self.appended_bytes -= self._appended.pop(number).size_bytes

    def state(self) -> JSON:
        """Return the base with all entries that were not refused.

        An entry that depends on a refused one, and does not fit without it, is left out.
        """
        return _apply_entries(self.base, (entry for entry in self._entries.values() if entry.fate is not Fate.REFUSED))

    def appended_state(self) -> JSON:
        """Return the state of the log at `seq`."""
        return _apply_entries(self.base, self.appended)

    def state_with(self, fates: Collection[Fate]) -> JSON:
        """Return the base with the entries that have one of these outcomes."""
        return _apply_entries(self.base, (entry for entry in self._entries.values() if entry.fate in fates))

    def move_base(self, base: Base) -> None:
        """Let the entries build on another state of the log, which has the appended ones."""
        self.remove(list(self._appended))
        self.base, self.seq, self.version = base, base.seq, base.version


def _apply_entries(base: Base, entries: Iterable[Entry]) -> JSON:
    state = decode(base.state_json)
    for entry in entries:
        with suppress(Refused):
            state = apply(state, entry.mutations)
    return state


def last_attempt(queued: Iterable[Entry]) -> list[Entry]:
    """Return the entries of the attempt with unknown outcome, if there is one.

    Several entries are sent in one append, and the file stores the attempt with the first of them. The others are found
    by the random ids of their first mutations, which follow in the attempt.

    Args:
        queued: entries that are not committed, in order.
    """
    entries = iter(queued)
    first = next(entries, None)
    if first is None or not first.attempt:
        return []
    sent = state_pb2.AppendRequest.FromString(first.attempt).mutations
    batch, at = [first], len(first.mutations)
    for entry in entries:
        made = entry.mutations[0].id
        if at >= len(sent) or not made or sent[at].id != made:
            break
        batch.append(entry)
        at += len(entry.mutations)
    return batch


def next_batch(queued: Iterable[Entry], most: int) -> list[Entry]:
    """Return the first entries that fit into one append, at most `most`."""
    batch: list[Entry] = []
    mutations = size_bytes = 0
    for entry in queued:
        mutations += len(entry.mutations)
        size_bytes += entry.size_bytes
        is_full = len(batch) >= most or mutations > BATCH_MUTATIONS or size_bytes > BATCH_BYTES
        if batch and (is_full or entry.attempt):
            break
        batch.append(entry)
    return batch


def committed_entries(batch: Sequence[Entry], last_seq: int, fate: Fate, branch: str) -> list[Entry]:
    """Return the committed entries with their seqs, given the seq of the last mutation."""
    seq, done = last_seq, []
    for entry in reversed(batch):
        done.append(replace(entry, attempt=b"", fate=fate, seq=seq, branch=branch))
        seq -= len(entry.mutations)
    return done[::-1]
