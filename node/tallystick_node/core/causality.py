"""Observations: which mutations of other logs the author of a mutation had read.

They show which of two mutations in different logs happened before the other.

- A wrong claim is ignored, not refused: the agent may have been deleted after it was read. Mutations that retention
  removed are ignored too.
- A mutation can only observe older ones, so there are no cycles.
- Nothing is stored for a log's own past, or for what an earlier mutation of the log has observed.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, NamedTuple, Protocol

from tallystick_node.core.types import Target

if TYPE_CHECKING:
    from tallystick_node.core.logs import MutationEvent
    from tallystick_node.core.state_machine import Tables
    from tallystick_node.core.types import LogRecord, Mutation


class ObservedLog(NamedTuple):
    """Another log that was read up to `seq`. `hash` is that of the mutation there, or empty if unknown."""

    agent: str
    branch: str
    seq: int
    hash: bytes = b""


class Observation(NamedTuple):
    """The author of the mutation at `seq` of one log had read another log up to `other_seq`.

    Attributes:
        log, other: numbers of the logs in which the two mutations are stored.
        other_position: position of the mutation that was read.
    """

    log: int
    other: int
    seq: int
    other_seq: int
    other_position: int


class Place(NamedTuple):
    """Where a mutation is stored: the number of its log, its seq and position there, and its hash."""

    log: int
    seq: int
    position: int
    hash: bytes


class ObservationTables(Protocol):
    """Table of observations. For a pair of logs, both seqs rise together, so the newest observation covers all."""

    def newest(self, log_number: int, other: int) -> Observation | None:
        """Return the newest observation of the log `other` by a log's own mutations, or None."""
        ...

    def add(self, observations: Sequence[Observation]) -> None:
        """Add observations of one log."""
        ...


def record_observations(
    tables: Tables, log: LogRecord, mutations: Sequence[Mutation], events: Sequence[MutationEvent]
) -> None:
    """Store what the authors of new mutations had read. `log` is the record before the append."""
    for mutation, event in zip(mutations, events, strict=True):
        if mutation.observed:
            places = _places(tables, event.target, mutation.observed)
            if event.seq > 1:  # the first mutation of a log has no earlier ones that may have observed the same
                places = [place for place in places if not _is_known(tables, log, place)]
            new = [Observation(log.number, number, event.seq, seq, position) for number, seq, position, _ in places]
            if new:
                tables.observations.add(new)


def _places(tables: Tables, target: Target, observed: Sequence[ObservedLog]) -> Iterable[Place]:
    """Return the mutations that were read, only the newest of each log: two branches may lead to the same log."""
    newest: dict[int, Place] = {}
    for seen in observed:
        place = find_place(tables, target, seen)
        if place is not None and (place.log not in newest or newest[place.log].seq < place.seq):
            newest[place.log] = place
    return newest.values()


def find_place(tables: Tables, target: Target, seen: ObservedLog) -> Place | None:
    """Return where the mutation that was read is stored, or None if it does not exist."""
    other = tables.log(Target(target.namespace, seen.agent, seen.branch))
    if other is None or not 0 < seen.seq <= other.seq:
        return None
    place = tables.branches.place(other, seen.seq)
    return place if place is not None and seen.hash in {b"", place.hash} else None


def _is_known(tables: Tables, log: LogRecord, place: Place) -> bool:
    if place.log == log.number:
        return True
    if log.parent and place.log < log.number and place.seq <= log.fork_seq:
        own = tables.branches.place(log, place.seq)
        if own is not None and own.log == place.log:
            return True
    before = tables.observations.newest(log.number, place.log)
    return before is not None and before.other_seq >= place.seq
