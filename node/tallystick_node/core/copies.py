"""Copy a log to a new agent, which does not depend on it afterwards.

- The copy has the retained mutations with their seqs, times, actors and hashes, at new positions. Its events are those
  of an agent that was written in the usual way, so every client reads them. A branch becomes one whole log.
- A compacted log's copy begins with the anchor, and the pinned checkpoints before it with their states.
- Steps and turns keep their status, since the state has their changes. Effect keys are made of the copy's name.
- Not copied: other branches, leases, idempotency keys, and the records of observations and merges.
- A retry is recognized by its receipt, so it does not bring back a copy that was deleted.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from typing import TYPE_CHECKING, NamedTuple, Protocol

from msgspec import Struct

from tallystick.errors import AlreadyExists, Conflict, Invalid, QuotaExceeded, Reason
from tallystick_node.core import checks, leases, limits, retention
from tallystick_node.core.idempotency import add_receipt, find_receipt, receipt_name
from tallystick_node.core.logs import CheckpointEvent, MutationEvent
from tallystick_node.core.retention import CompactedEvent, KeptState, PinnedEvent
from tallystick_node.core.steps import StepRecord, TurnRecord
from tallystick_node.core.types import Applied, LogRecord, Target

if TYPE_CHECKING:
    from tallystick_node.core.schemas import StateSchema
    from tallystick_node.core.state_machine import Event, Tables
    from tallystick_node.core.types import Idempotency


class CopyAgent(Struct, frozen=True):
    """Copy the log `target` to the new agent `name` of the same namespace. `expected_seq` is that of the source.

    With `counts_as_use`, the new log has the time of the command, so that it isn't deleted as idle.
    """

    time_unix_ms: int
    target: Target
    name: str
    idempotency: Idempotency | None = None
    expected_seq: int | None = None
    actor: str = ""
    counts_as_use: bool = False

    def check(self) -> None:
        checks.check_actor(self.actor)
        checks.check_idempotency(self.idempotency)
        checks.check_target(self.target)
        checks.check_name("name", self.name)


class CopyResult(Struct, frozen=True):
    """The copy exists; `position` is that of its last event."""

    position: int
    replayed: bool = False


class LogContent(NamedTuple):
    """What a log has after its anchor, with what it shares with its ancestors. All lists are oldest first.

    Attributes:
        checkpoints: also the pinned ones before the anchor.
        pinned: positions of pinned checkpoints.
        steps: all attempts; `step_ends` are the mutations up to the anchor that ended some of them.
        turns: also the last one that began up to the anchor.
        versions: schema versions of the state, each with its first seq.
        references: seq and payload id, for the mutations, checkpoints and ends of steps.
    """

    mutations: Sequence[MutationEvent]
    checkpoints: Sequence[CheckpointEvent]
    pinned: Collection[int]
    steps: Sequence[StepRecord]
    step_ends: Sequence[MutationEvent]
    turns: Sequence[TurnRecord]
    versions: Sequence[tuple[int, StateSchema]]
    references: Collection[tuple[int, bytes]]


class CopyTables(Protocol):
    """Reading and writing a whole log."""

    def size(self, log: LogRecord, anchor_seq: int, most: int) -> tuple[int, int]:
        """Return the records and bytes of `content`, without reading it. Counting may stop above `most` records."""
        ...

    def content(self, log: LogRecord, anchor_seq: int) -> LogContent:
        """Return the content of a log whose oldest anchor is at this seq, or 0."""
        ...

    def add_history(self, log: LogRecord, events: Sequence[MutationEvent | CheckpointEvent]) -> None:
        """Add mutations and checkpoints at the next positions."""
        ...

    def add_step_ends(self, log: LogRecord, events: Sequence[MutationEvent]) -> None:
        """Store removed mutations that ended steps. They take the next positions, but are no events."""
        ...

    def add_references(self, log: LogRecord, references: Collection[tuple[int, int]]) -> None:
        """Add references, each a seq and the position of a payload."""
        ...

    def add_log(self, log: LogRecord, source: LogRecord, anchor_seq: int) -> None:
        """Create the record of a copy. What makes reading the source fast after the anchor is copied too."""
        ...


def copy_agent(tables: Tables, command: CopyAgent) -> Applied:
    """Apply the command.

    Raises:
        Refused: the command is refused and changed nothing.
    """
    name, before = receipt_name(command.idempotency, ["copy", *command.target, command.name]), tables.position
    known = find_receipt(tables, name, command.idempotency)
    if known is not None:
        return Applied(CopyResult(known.position, replayed=True))
    source = checks.find_log(tables, command.target)
    copy = LogRecord(tables.last_log + 1, Target(source.target.namespace, command.name), source.seq, source.hash)
    _check(tables, command, source, copy.target)
    oldest = tables.retention.oldest(source)
    anchor_seq = oldest.point.seq if oldest is not None else 0
    content, states = _read(tables, source, anchor_seq)
    events = _write(tables, command, source, copy, content, states)
    add_receipt(tables, name, command.idempotency, before)
    return Applied(CopyResult(tables.position), tuple(events))


def _check(tables: Tables, command: CopyAgent, source: LogRecord, target: Target) -> None:
    if tables.log(target) is not None:
        raise AlreadyExists(
            f"agent {target.agent!r} already exists in {target.namespace!r}",
            reason=Reason.AGENT_EXISTS,
            metadata={"agent": target.agent},
        )
    leases.check_epoch(tables, target, leases.NO_LEASE)
    checks.check_expected_seq(command.expected_seq, source.seq)
    if not source.seq:
        raise Invalid(f"branch {source.target.branch!r} has no mutation to copy", metadata={"field": "branch"})
    schema = tables.schemas.schema_for_agent(target.namespace, target.agent)
    if schema is not None and schema != tables.schemas.schema_for_agent(target.namespace, source.target.agent):
        raise Conflict(
            f"the state of {target.agent!r} must follow the schema for {schema.prefix!r}, against which "
            f"{source.target.agent!r} was not checked: read the state, and append it to the new agent",
            reason=Reason.SCHEMA_CONFLICT,
            metadata={"agent": target.agent, "prefix": schema.prefix},
        )


def _read(tables: Tables, source: LogRecord, anchor_seq: int) -> tuple[LogContent, list[KeptState]]:
    """Return the content of a log, and its states up to the anchor that the copy retains, oldest first.

    Raises:
        QuotaExceeded: `COPY_QUOTA`.
    """
    records, size_bytes = tables.copies.size(source, anchor_seq, limits.COPIED_RECORDS)
    _check_quota(source, records, limits.COPIED_RECORDS, "records")
    _check_quota(source, size_bytes, limits.COPIED_BYTES, "bytes")
    content = tables.copies.content(source, anchor_seq)
    seqs = {taken.seq for taken in content.checkpoints if taken.seq < anchor_seq} | {anchor_seq}
    states: list[KeptState] = []
    for seq in sorted(seqs) if anchor_seq else ():
        states.append(tables.retention.state(source, seq))
        size_bytes += len(states[-1].state)
        _check_quota(source, size_bytes, limits.COPIED_BYTES, "bytes")
    return content, states


def _check_quota(source: LogRecord, count: int, limit: int, unit: str) -> None:
    if count > limit:
        raise QuotaExceeded(
            f"the history of agent {source.target.agent!r} has more than {limit} {unit}, the limit of a copy",
            reason=Reason.COPY_QUOTA,
            metadata={"agent": source.target.agent, "limit": str(limit), "unit": unit},
        )


def _write(
    tables: Tables,
    command: CopyAgent,
    source: LogRecord,
    copy: LogRecord,
    content: LogContent,
    states: Sequence[KeptState],
) -> list[Event]:
    """Create the copy, and return its events."""
    ends = _moved(content.step_ends, copy.target, tables.position)
    tables.copies.add_step_ends(copy, ends)
    _add_references(tables, copy, content.references)
    events: list[Event] = [_begin_at_anchor(tables, command, copy, states)] if states else []
    start = tables.position
    found: list[MutationEvent | CheckpointEvent] = [*content.mutations, *content.checkpoints]
    history = _moved(sorted(found, key=_in_log_order), copy.target, start)
    tables.copies.add_history(copy, history)
    anchor_seq = states[-1].point.seq if states else 0
    is_at_anchor = not history or history[-1].seq < anchor_seq
    written_unix_ms = states[-1].point.time_unix_ms if is_at_anchor else history[-1].time_unix_ms
    copy = copy._replace(
        time_unix_ms=max(written_unix_ms, command.time_unix_ms) if command.counts_as_use else written_unix_ms,
        position=tables.position,
        checkpoint=content.checkpoints[-1].name if content.checkpoints else "",
        log_bytes=sum([len(mutation.raw) for mutation in content.mutations]),
        state_bytes=source.state_bytes,
    )
    tables.copies.add_log(copy, source, anchor_seq)
    if content.steps or content.turns:
        positions = {each.seq: each.position for each in (*ends, *history) if isinstance(each, MutationEvent)}
        _add_steps(tables, copy, content, positions, start)
    for seq, schema in content.versions:
        tables.schemas.save_state_version(copy.number, seq, schema)
    pinned = {taken.name for taken in content.checkpoints if taken.position in content.pinned}
    taken = [each for each in history if isinstance(each, CheckpointEvent) and each.name in pinned]
    return [*events, *history, *[_pin(tables, command, copy, each) for each in taken]]


def _in_log_order(event: MutationEvent | CheckpointEvent) -> tuple[int, int]:
    return event.seq, event.position


def _moved[EventT: MutationEvent | CheckpointEvent](
    events: Sequence[EventT], target: Target, after: int
) -> list[EventT]:
    """Return the events as those of another log, at the positions after `after`."""
    return [type(event)(position, target, *event[2:]) for position, event in enumerate(events, after + 1)]


def _begin_at_anchor(
    tables: Tables, command: CopyAgent, copy: LogRecord, states: Sequence[KeptState]
) -> CompactedEvent:
    """Retain the states up to the anchor, which is the last of them, and add the event of the log's beginning."""
    position = tables.position + 1
    *pinned, anchor = [state._replace(point=state.point._replace(position=position)) for state in states]
    for state in pinned:
        retention.keep_state(tables, copy, state)
    retention.reset_to(tables, copy, anchor, position)
    point = anchor.point
    time_unix_ms = max(point.time_unix_ms, command.time_unix_ms)
    event = CompactedEvent(
        position, copy.target, point.seq, time_unix_ms, command.actor, point.hash, anchor.digest, 0, 0
    )
    tables.retention.add_compaction(copy, event)
    return event


def _add_references(tables: Tables, copy: LogRecord, references: Collection[tuple[int, bytes]]) -> None:
    positions: dict[bytes, int] = {}
    for payload_id, count in Counter([payload_id for _, payload_id in references]).items():
        record = tables.payloads.payload(copy.target.namespace, payload_id)
        if record is not None:
            positions[payload_id] = record.position
            tables.payloads.save(record._replace(references=record.references + count))
    tables.copies.add_references(copy, [(seq, positions[each]) for seq, each in references if each in positions])


def _add_steps(tables: Tables, copy: LogRecord, content: LogContent, positions: Mapping[int, int], start: int) -> None:
    """Store steps and turns. `positions` are those of the mutations by seq; removed ones get the position `start`."""

    def position(seq: int) -> int:
        return positions.get(seq, start) if seq else 0

    origin = -tables.deletion_count(copy.target)
    for step in content.steps:
        begun, ended = position(step.begun_seq), position(step.ended_seq)
        tables.steps.save(copy.number, step._replace(effect_origin=origin, begun_position=begun, ended_position=ended))
    for turn in content.turns:
        begun, ended = position(turn.begun_seq), position(turn.ended_seq)
        tables.steps.save_turn(copy.number, TurnRecord(turn.begun_seq, begun, turn.ended_seq, ended))


def _pin(tables: Tables, command: CopyAgent, copy: LogRecord, taken: CheckpointEvent) -> PinnedEvent:
    time_unix_ms = max(copy.time_unix_ms, command.time_unix_ms)
    position = tables.position + 1
    event = PinnedEvent(position, copy.target, taken.seq, time_unix_ms, command.actor, taken.name, is_pinned=True)
    tables.retention.save_pin(copy, taken, event)
    return event
