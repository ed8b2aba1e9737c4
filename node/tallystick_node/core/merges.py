"""Merges: up to which point a log has the changes of another branch of its agent.

A later merge of the same branch then brings only what is newer. A merge that is undone, reverted or rolled back is
taken back here too, so that it can be made again.

- The newest record of a pair of logs counts, also if its point is older than that of the record before.
- A wrong claim is ignored, not refused: the branch may have been deleted after it was read.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, NamedTuple, Protocol

from tallystick_node.core.causality import ObservedLog, find_place

if TYPE_CHECKING:
    from tallystick_node.core.logs import MutationEvent
    from tallystick_node.core.state_machine import Tables
    from tallystick_node.core.types import LogRecord, Mutation


class MergedBranch(NamedTuple):
    """The point of another branch that a merge brought. `hash` is that of the mutation there, or empty if unknown."""

    branch: str
    seq: int
    hash: bytes = b""


class SeqRange(NamedTuple):
    """The mutations `first` to `last` of a log."""

    first: int
    last: int


class MergeRecord(NamedTuple):
    """From `seq` on, one log has the changes of another one up to `other_seq`; 0: none of its own.

    Attributes:
        log, other: numbers of the logs in which the two mutations are stored.
        other_position: position of the mutation at `other_seq`, or 0.
    """

    log: int
    other: int
    seq: int
    other_seq: int
    other_position: int


class MergeTables(Protocol):
    """Table of merges. Lookups include the part of the log that a branch shares with its ancestors."""

    def merged(self, log: LogRecord, seq: int) -> Mapping[int, MergeRecord]:
        """Return the newest record up to `seq` of each other log that was merged, by its number."""
        ...

    def add(self, records: Sequence[MergeRecord]) -> None:
        """Add records of one log."""
        ...


def record_merges(
    tables: Tables, log: LogRecord, mutations: Sequence[Mutation], events: Sequence[MutationEvent]
) -> None:
    """Store which merges new mutations made or took back. `log` is the record before the append."""
    for mutation, event in zip(mutations, events, strict=True):
        if mutation.merged is not None:
            place = find_place(tables, event.target, ObservedLog(event.target.agent, *mutation.merged))
            if place is not None:
                tables.merges.add([MergeRecord(log.number, place.log, event.seq, place.seq, place.position)])
        elif mutation.takes_back is not None:
            tables.merges.add(list(_taken_back(tables, log, mutation.takes_back, event.seq)))


def _taken_back(tables: Tables, log: LogRecord, gone: SeqRange, seq: int) -> Iterator[MergeRecord]:
    """Yield the records that apply again once the effect of some mutations is taken back at `seq`."""
    now = tables.merges.merged(log, seq - 1)
    if not now:
        return
    before = tables.merges.merged(log, min(gone.first, seq) - 1)
    then = tables.merges.merged(log, min(gone.last, seq - 1))
    for other, record in now.items():
        if other not in then or then[other].seq < gone.first:
            continue  # not merged by these mutations
        if record.seq > gone.last and record.other_seq > then[other].other_seq:
            continue  # a newer merge stays, so making this one again would repeat the changes of that one
        known = before.get(other)
        other_seq, position = (known.other_seq, known.other_position) if known is not None else (0, 0)
        if record.seq > gone.last and record.other_seq < other_seq:  # a later merge was taken back before
            other_seq, position = record.other_seq, record.other_position
        yield MergeRecord(log.number, other, seq, other_seq, position)
