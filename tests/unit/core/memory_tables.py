"""Core's tables in dicts: the model with which `tests/property/` compares the database.

They find each answer by a plain search, where the database has indexes, caches and buffers.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Sequence
from copy import replace
from types import SimpleNamespace

from tallystick_node.core import limits
from tallystick_node.core.branches import BranchDeletedEvent, ForkedEvent
from tallystick_node.core.causality import Observation, Place
from tallystick_node.core.contexts import ContextRecord, DeletedContext, VersionRecord, WriterIdsEvent
from tallystick_node.core.editable_state import EditableState
from tallystick_node.core.idempotency import KEPT
from tallystick_node.core.leases import LeaseRecord
from tallystick_node.core.logs import CheckpointEvent, DeletedEvent, MutationEvent
from tallystick_node.core.merges import MergeRecord
from tallystick_node.core.operations import apply_operation
from tallystick_node.core.state_machine import Event, PlainEvent
from tallystick_node.core.steps import StepRecord, StepStatus, TurnRecord
from tallystick_node.core.teams import TeamCheckpointDeletedEvent, TeamCheckpointRecord
from tallystick_node.core.types import Idempotency, LogRecord, Operation, RememberedKey, Target
from tests.unit.core.memory_payloads import MemoryPayloads
from tests.unit.core.memory_retention import MemoryRetention
from tests.unit.core.memory_schemas import MemorySchemas


class MemoryContexts:
    """An implementation of `tallystick_node.core.state_machine.ContextTables`."""

    def __init__(self) -> None:
        self.records: dict[bytes, ContextRecord] = {}
        self.bases: dict[bytes, tuple[int, bytes]] = {}
        self.deletions: list[DeletedContext] = []
        self.writers: list[WriterIdsEvent] = []
        self.versions: dict[tuple[bytes, str], VersionRecord] = {}

    def context(self, guid: bytes) -> ContextRecord | None:
        return self.records.get(guid)

    def named(self, namespace: str, name: str) -> ContextRecord | None:
        found = [each for each in self.records.values() if (each.namespace, each.name) == (namespace, name)]
        assert len(found) <= 1
        return found[0] if found else None

    def save(self, record: ContextRecord) -> None:
        self.records[record.guid] = record

    def base(self, guid: bytes) -> bytes:
        return self.bases[guid][1]

    def save_base(self, guid: bytes, epoch: int, base: bytes) -> None:
        self.bases[guid] = (epoch, base)

    def delete(self, record: ContextRecord, position: int) -> None:
        del self.records[record.guid], self.bases[record.guid]
        self.versions = {key: value for key, value in self.versions.items() if key[0] != record.guid}
        self.deletions.append(DeletedContext(position, record.namespace, record.name, record.guid))

    def deletion(self, guid: bytes) -> DeletedContext | None:
        return next((each for each in self.deletions if each.guid == guid), None)

    def newest_deletion(self, namespace: str, name: str) -> DeletedContext | None:
        found = [each for each in self.deletions if (each.namespace, each.name) == (namespace, name)]
        return found[-1] if found else None

    def next_writer(self) -> int:
        return self.writers[-1].first + self.writers[-1].count if self.writers else limits.FIRST_WRITER

    def add_writers(self, event: WriterIdsEvent) -> None:
        assert event.first == self.next_writer()
        self.writers.append(event)

    def version(self, guid: bytes, name: str) -> VersionRecord | None:
        return self.versions.get((guid, name))

    def add_version(self, version: VersionRecord, content: bytes) -> None:
        assert (version.guid, version.name) not in self.versions
        self.versions[version.guid, version.name] = version


class MemoryLeases:
    """An implementation of `tallystick_node.core.state_machine.LeaseTables`."""

    def __init__(self) -> None:
        self.records: dict[Target, LeaseRecord] = {}
        self.epoch_floor = 0

    @property
    def held_count(self) -> int:
        return sum(record.is_held for record in self.records.values())

    def lease(self, target: Target) -> LeaseRecord | None:
        return self.records.get(target)

    def held_of_agent(self, namespace: str, agent: str) -> Sequence[LeaseRecord]:
        found = [each for target, each in sorted(self.records.items()) if target[:2] == (namespace, agent)]
        return [each for each in found if each.is_held]

    def save(self, record: LeaseRecord) -> None:
        self.records[record.target] = record


class MemorySteps:
    """An implementation of `tallystick_node.core.state_machine.StepTables`."""

    def __init__(
        self, line: Callable[[LogRecord], list[tuple[LogRecord, int]]], numbers_of: Callable[[str, str], set[int]]
    ) -> None:
        self._line = line
        self._numbers_of = numbers_of
        self.attempts: dict[tuple[int, str, int], StepRecord] = {}
        self.turns: dict[tuple[int, int], TurnRecord] = {}

    def newest(self, log: LogRecord, name: str) -> StepRecord | None:
        for each, last_seq in self._line(log):
            own = [at for at in self.attempts if at[:2] == (each.number, name)]
            shown = [self.attempts[at] for at in sorted(own) if self.attempts[at].begun_seq <= last_seq]
            if shown and shown[-1].ended_seq > last_seq:
                return shown[-1]._replace(status=StepStatus.BEGUN, ended_seq=0, ended_position=0, ended_unix_ms=0)
            if shown:
                return shown[-1]
        return None

    def old_effect_origin(self, log: LogRecord, name: str) -> int:
        numbers = self._numbers_of(log.target.namespace, log.target.agent)
        begun = [record for (number, known, _), record in self.attempts.items() if number in numbers and known == name]
        return min([record.effect_origin for record in begun if record.effect_origin > 0], default=0)

    def save(self, log_number: int, record: StepRecord) -> None:
        self.attempts[log_number, record.name, record.attempt] = record

    def own_attempts(self, log_number: int, prefix: str) -> Generator[StepRecord]:
        return (self.attempts[at] for at in sorted(self.attempts) if at[0] == log_number and at[1].startswith(prefix))

    def remove(self, log_number: int, names: Sequence[str]) -> None:
        self.attempts = {at: each for at, each in self.attempts.items() if at[0] != log_number or at[1] not in names}

    def newest_turn(self, log: LogRecord) -> TurnRecord | None:
        for each, last_seq in self._line(log):
            own = [at for at in self.turns if at[0] == each.number and at[1] <= last_seq]
            if own:
                turn = self.turns[max(own)]
                return replace(turn, ended_seq=0, ended_position=0) if turn.ended_seq > last_seq else turn
        return None

    def save_turn(self, log_number: int, record: TurnRecord) -> None:
        self.turns[log_number, record.begun_seq] = record


class MemoryBranches:
    """An implementation of `tallystick_node.core.state_machine.BranchTables`: looks at all events."""

    def __init__(self, tables: MemoryTables) -> None:
        self._tables = tables

    def count(self, namespace: str, agent: str) -> int:
        return sum(target[:2] == (namespace, agent) for target in self._tables.logs)

    def depth(self, log: LogRecord) -> int:
        return len(self.line(log)) - 1

    def child(self, log: LogRecord) -> LogRecord | None:
        children = [each for each in self._tables.logs.values() if each.parent == log.number]
        return min(children, key=lambda each: each.number, default=None)

    def team(self, namespace: str, prefix: str, branch: str, limit: int) -> list[LogRecord]:
        logs = sorted(self._tables.logs.values(), key=lambda log: log.target)
        return [
            log
            for log in logs
            if (log.target.namespace, log.target.branch) == (namespace, branch) and log.target.agent.startswith(prefix)
        ][:limit]

    def hash_at(self, log: LogRecord, seq: int) -> bytes:
        return next((event.hash for event in self.mutations(log) if event.seq == seq), b"")

    def place(self, log: LogRecord, seq: int) -> Place | None:
        owner = next(each for each, _ in self.line(log) if seq > each.fork_seq)
        anchor = self._tables.retention.anchor(owner)
        if anchor is not None and seq <= anchor.point.seq:
            return None
        (event,) = [event for event in self.mutations(log) if event.seq == seq]
        return Place(owner.number, seq, event.position, event.hash)

    def seq_at(self, log: LogRecord, position: int) -> int:
        return max((event.seq for event in self.mutations(log) if event.position <= position), default=0)

    def newest_checkpoint(self, log: LogRecord, seq: int) -> str:
        names = [event.name for event in self.checkpoints(log) if event.seq <= seq]
        return names[-1] if names else ""

    def mutations(self, log: LogRecord) -> list[MutationEvent]:
        """Those of the log and of the past that it shares, oldest first."""
        return [event for event in self._events(log) if isinstance(event, MutationEvent)]

    def checkpoints(self, log: LogRecord) -> list[CheckpointEvent]:
        """The same, of checkpoints."""
        return [event for event in self._events(log) if isinstance(event, CheckpointEvent)]

    def line(self, log: LogRecord) -> list[tuple[LogRecord, int]]:
        """The log and those whose past it shares, newest first, each with the seq up to which it counts."""
        line = [(log, log.seq)]
        while line[-1][0].parent:
            child, last_seq = line[-1]
            (parent,) = [each for each in self._tables.logs.values() if each.number == child.parent]
            line.append((parent, min(last_seq, child.fork_seq)))
        return line

    def _events(self, log: LogRecord) -> list[Event]:
        found: list[Event] = []
        before = self._tables.position + 1
        for each, last_seq in self.line(log):
            numbered = zip(self._tables.events, self._tables.of_log, strict=True)
            own = [event for event, number in numbered if number == each.number and event.position < before]
            found[:0] = [
                event
                for event in own
                if isinstance(event, (MutationEvent, CheckpointEvent)) and event.seq <= last_seq
                if event.position not in self._tables.retention.gone
            ]
            before = min(before, each.fork_position)
        return found


class MemoryTeams:
    """An implementation of `tallystick_node.core.state_machine.TeamTables`."""

    def __init__(self, events: list[Event]) -> None:
        self._events = events
        self.records: dict[tuple[str, str], TeamCheckpointRecord] = {}

    def checkpoint(self, namespace: str, name: str) -> TeamCheckpointRecord | None:
        return self.records.get((namespace, name))

    def points(self, position: int) -> dict[Target, int]:
        taken = [record for record in self.records.values() if record.position == position]
        return {Target(each.namespace, m.agent, m.branch): m.seq for each in taken for m in each.members}

    def add(self, record: TeamCheckpointRecord) -> None:
        assert (record.namespace, record.name) not in self.records
        self.records[record.namespace, record.name] = record

    def delete(self, record: TeamCheckpointRecord) -> None:
        del self.records[record.namespace, record.name]

    def deletion(self, taken: int) -> TeamCheckpointDeletedEvent | None:
        found = (
            event for event in self._events if isinstance(event, TeamCheckpointDeletedEvent) and event.taken == taken
        )
        return next(found, None)


class MemoryObservations:
    """An implementation of `tallystick_node.core.causality.ObservationTables`."""

    def __init__(self) -> None:
        self.rows: list[Observation] = []

    def newest(self, log_number: int, other: int) -> Observation | None:
        return next((each for each in reversed(self.rows) if each[:2] == (log_number, other)), None)

    def add(self, observations: Sequence[Observation]) -> None:
        self.rows += observations


class MemoryMerges:
    """An implementation of `tallystick_node.core.merges.MergeTables`."""

    def __init__(self, line: Callable[[LogRecord], list[tuple[LogRecord, int]]]) -> None:
        self._line = line
        self.records: list[MergeRecord] = []

    def merged(self, log: LogRecord, seq: int) -> dict[int, MergeRecord]:
        found: dict[int, MergeRecord] = {}
        for each, last_seq in reversed(self._line(log)):
            end = seq if each.number == log.number else min(seq, last_seq)
            found |= {
                record.other: record for record in self.records if record.log == each.number and record.seq <= end
            }
        return found

    def add(self, records: Sequence[MergeRecord]) -> None:
        self.records += records

    def forget(self, log_number: int, seq: int) -> None:
        """Remove the records before a seq that a newer one replaced up to there."""
        newest = {record.other: record for record in self.records if record.log == log_number and record.seq <= seq}
        self.records = [
            record
            for record in self.records
            if record.log != log_number or record.seq >= seq or newest[record.other] == record
        ]

    def points(self, log: LogRecord, logs: Sequence[LogRecord]) -> set[int]:
        """The points of a log that others have now, or had where a branch began."""
        ends = [(each, each.seq) for each in logs]
        ends += [(parent, each.fork_seq) for each in logs for parent in logs if parent.number == each.parent]
        own = [
            [
                record
                for record in self.records
                if record.log == each.number and record.seq <= end and record.other == log.number
            ]
            for each, end in ends
        ]
        return {records[-1].other_seq for records in own if records} - {0}


class MemoryTables:
    """An implementation of the core's `Tables`. `operations`: those of what a branch replays."""

    def __init__(self) -> None:
        self.contexts = MemoryContexts()
        self.payloads = MemoryPayloads(lambda namespace, agent: self.numbers_of(namespace, agent))
        self.leases = MemoryLeases()
        self.branches = MemoryBranches(self)
        self.observations = MemoryObservations()
        self.merges = MemoryMerges(self.branches.line)
        self.steps = MemorySteps(self.branches.line, lambda *names: self.numbers_of(*names))
        self.retention = MemoryRetention(self)
        self.schemas = MemorySchemas(self.branches.line)
        self.erasures = SimpleNamespace(count=0, keeps_writes=False)
        self.workflows = SimpleNamespace(
            exist=False,
            unended=lambda *_: (),
            run_with_token=lambda token: None,
            keys_of=lambda *_: (),
            collectors=lambda target: (),
            count_rows=lambda *_: 0,
        )
        self.last_log = 0
        self.events: list[Event] = []
        self.teams = MemoryTeams(self.events)
        self.of_log: list[int] = []
        self.operations: dict[bytes, tuple[Operation, ...]] = {}
        self.logs: dict[Target, LogRecord] = {}
        self.documents: dict[int, EditableState] = {}
        self.keys: dict[int, dict[str, tuple[int, RememberedKey]]] = {}
        self.deletions: dict[tuple[str, str, str], tuple[DeletedEvent | BranchDeletedEvent, bytes]] = {}

    @property
    def position(self) -> int:
        return len(self.events)

    def numbers_of(self, namespace: str, agent: str) -> set[int]:
        """The numbers of an agent's logs."""
        return {log.number for target, log in self.logs.items() if target[:2] == (namespace, agent)}

    def add_event(self, event: PlainEvent) -> None:
        self.add_of_log(0, event)

    def add_of_log(self, log_number: int, event: Event) -> None:
        assert event.position == len(self.events) + 1
        self.events.append(event)
        self.of_log.append(log_number)

    def log(self, target: Target) -> LogRecord | None:
        return self.logs.get(target)

    def document(self, log: LogRecord) -> EditableState:
        if log.number not in self.documents:
            self.documents[log.number] = self.replayed(self.branches.mutations(log))
        return self.documents[log.number]

    def replayed(self, mutations: Sequence[MutationEvent]) -> EditableState:
        """The state that mutations from the first on lead to."""
        document = EditableState.empty()
        for event in mutations:
            for operation in self.operations.get(event.raw, ()):
                apply_operation(document, operation)
        document.commit()
        return document

    def save_log(self, log: LogRecord, document: EditableState) -> None:
        self.last_log = max(self.last_log, log.number)
        self.logs[log.target] = log
        self.documents[log.number] = document

    def save_record(self, log: LogRecord) -> None:
        self.logs[log.target] = log

    def add_mutations(self, log_number: int, events: Sequence[MutationEvent]) -> None:
        for event in events:
            self.add_of_log(log_number, event)

    def add_checkpoint(self, log_number: int, event: CheckpointEvent) -> None:
        self.add_of_log(log_number, event)

    def has_checkpoint(self, log: LogRecord, name: str) -> bool:
        return any(event.name == name for event in self.branches.checkpoints(log))

    def event(self, position: int) -> Event:
        return self.events[position - 1]

    def find_mutation(self, position: int) -> MutationEvent | None:
        event = self.events[position - 1]
        number = self.of_log[position - 1]
        is_kept = number in {log.number for log in self.logs.values()}
        if not is_kept or not isinstance(event, MutationEvent) or self.retention.went(number, event):
            return None
        return event

    def remember(self, log_number: int, key_number: int, key: str, what: RememberedKey) -> None:
        self.keys.setdefault(log_number, {})[key] = (key_number, what)

    def forget_keys(self, log_number: int, below: int) -> None:
        kept = {key: known for key, known in self.keys[log_number].items() if known[0] >= below or key > KEPT}
        self.keys[log_number] = kept

    def forget_kept_keys(self, log_number: int, before: str, limit: int) -> None:
        for key in sorted(key for key in self.keys[log_number] if KEPT < key < before)[:limit]:
            del self.keys[log_number][key]

    def remembered(self, log_number: int, key: str) -> RememberedKey | None:
        known = self.keys.get(log_number, {}).get(key)
        return known[1] if known else None

    def add_branch(self, log: LogRecord, event: ForkedEvent) -> None:
        self.add_of_log(log.number, event)
        self.last_log = log.number
        self.logs[log.target] = log

    def delete_agent(self, log: LogRecord, event: DeletedEvent, idempotency: Idempotency | None) -> None:
        for target in [target for target in self.logs if target[:2] == log.target[:2]]:
            del self.logs[target]
        self._add_deletion(log, event, idempotency)

    def delete_branch(self, log: LogRecord, event: BranchDeletedEvent, idempotency: Idempotency | None) -> None:
        del self.logs[log.target]
        self.merges.records = [record for record in self.merges.records if log.number not in record[:2]]
        self._add_deletion(log, event, idempotency)

    def deletion_count(self, target: Target) -> int:
        of_agent = [event for (*names, _), (event, _) in self.deletions.items() if names == list(target[:2])]
        return sum(isinstance(event, DeletedEvent) for event in of_agent)

    def deletion(self, target: Target, key: str) -> tuple[DeletedEvent | BranchDeletedEvent, bytes] | None:
        return self.deletions.get((target.namespace, target.agent, key))

    def _add_deletion(
        self, log: LogRecord, event: DeletedEvent | BranchDeletedEvent, idempotency: Idempotency | None
    ) -> None:
        self.add_of_log(log.number, event)
        if idempotency is not None:
            name = (log.target.namespace, log.target.agent, idempotency.key)
            self.deletions[name] = (event, idempotency.fingerprint)
