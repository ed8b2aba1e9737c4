"""Steps (side effects, recorded before and after they run) and turns of an agent.

- Of concurrent requests to start an attempt, one is granted. A new attempt names the one that it follows.
- An attempt ends once. A completed step never starts again.
- A quick step of a run begins and ends with one command, which appends the same two mutations.
- A log has at most one open turn. Ending or abandoning it requires its seq.
- Each change appends a mutation to the log. The one that completes a step may also change the state.
"""

from __future__ import annotations

import enum
import hashlib
from collections.abc import Generator, Sequence
from typing import TYPE_CHECKING, Final, NamedTuple, Protocol

import msgspec
from msgspec.structs import replace

from tallystick.errors import Conflict, NotFound, Reason, Refused
from tallystick_node.core import checks, leases, payloads, schemas
from tallystick_node.core.causality import record_observations
from tallystick_node.core.editable_state import EditableState
from tallystick_node.core.idempotency import find_replayed, new_log, remember_key
from tallystick_node.core.logs import MutationEvent, apply_mutations, chain_mutations, next_log_record
from tallystick_node.core.types import Applied, LogRecord, Mutation

if TYPE_CHECKING:
    from tallystick_node.core.state_machine import Tables
    from tallystick_node.core.types import Idempotency, Target


class BeginStep(msgspec.Struct, frozen=True):
    """Start the attempt at a step that follows `retry_of`. If the newest attempt is another one, or completed, return
    that.

    Attributes:
        retry_of: an attempt that failed or whose outcome is unknown; 0 to start the first one.
        has_named_effect: a first attempt gets an effect key that is made of the step's name.
        mutation: appended to the log if the attempt starts.
        expected_seq: as in `Append`, if the attempt starts.
        elapsed_ms: how long the attempt has been running, if the client has deferred this command.
        call: an event with the step's arguments, which is appended before `mutation`.
    """

    time_unix_ms: int
    target: Target
    name: str
    retry_of: int
    mutation: Mutation
    idempotency: Idempotency | None = None
    epoch: int = 0
    actor: str = ""
    has_named_effect: bool = False
    expected_seq: int | None = None
    elapsed_ms: int = 0
    call: Mutation | None = None

    def check(self) -> None:
        checks.check_target(self.target)
        checks.check_actor(self.actor)
        checks.check_idempotency(self.idempotency)


class EndStep(msgspec.Struct, frozen=True):
    """End the current attempt at a step as completed or failed. `mutation` holds the result or the error.

    If the mutation has operations, the state changes in the same entry. If the change of a completed step was refused,
    the attempt after it makes the change, and has no side effect.

    Attributes:
        expected_seq, schemas, head: as in `Append`, if the mutation has operations.
        is_change_refused: the step is completed, and its change of the state can be made later.
        is_note: the step only stores what a run must remember, so that run has got no further.
    """

    time_unix_ms: int
    target: Target
    name: str
    attempt: int
    has_failed: bool
    mutation: Mutation
    idempotency: Idempotency | None = None
    epoch: int = 0
    actor: str = ""
    expected_seq: int | None = None
    schemas: int = 0
    head: bytes | None = None
    is_change_refused: bool = False
    is_note: bool = False

    def check(self) -> None:
        checks.check_target(self.target)
        checks.check_actor(self.actor)
        checks.check_idempotency(self.idempotency)


class StoreStep(msgspec.Struct, frozen=True):
    """Begin the first attempt at a step, unless that has begun, and end it. The state doesn't change.

    It needs no idempotency key. Only the holder of a lease sends it, so a retry has the same epoch, name and end.

    Attributes:
        begin: the serialized mutation that begins the attempt. It has no observations and refers to no payload.
        mutation, has_failed, is_note: as in `EndStep`.
        elapsed_ms: as in `BeginStep`.
    """

    time_unix_ms: int
    target: Target
    name: str
    begin: bytes
    mutation: Mutation
    has_failed: bool
    epoch: int
    actor: str = ""
    elapsed_ms: int = 0
    is_note: bool = False

    def check(self) -> None:
        checks.check_target(self.target)
        checks.check_actor(self.actor)


class BeginTurn(msgspec.Struct, frozen=True):
    """Start a turn. `abandons` is the seq at which the open turn began, which then never ends; 0 if none is open."""

    time_unix_ms: int
    target: Target
    abandons: int
    mutation: Mutation
    idempotency: Idempotency | None = None
    epoch: int = 0
    actor: str = ""

    def check(self) -> None:
        checks.check_target(self.target)
        checks.check_actor(self.actor)
        checks.check_idempotency(self.idempotency)


class EndTurn(msgspec.Struct, frozen=True):
    """End the open turn. `turn` is the seq at which it began."""

    time_unix_ms: int
    target: Target
    turn: int
    mutation: Mutation
    idempotency: Idempotency | None = None
    epoch: int = 0
    actor: str = ""

    def check(self) -> None:
        checks.check_target(self.target)
        checks.check_actor(self.actor)
        checks.check_idempotency(self.idempotency)


type StepCommand = BeginStep | EndStep | BeginTurn | EndTurn
"""Commands on steps and turns. A retry is recognized by its idempotency key."""


class StepStatus(enum.IntEnum):
    """Status of an attempt at a step. The numbers are part of the stored format and of the wire format."""

    BEGUN = 1
    COMPLETED = 2
    FAILED = 3
    CHANGE_REFUSED = 4
    """Completed, but its change of the state was refused and is not made yet. Clients see this as `COMPLETED`."""

    @property
    def is_completed(self) -> bool:
        """Whether the side effect happened, so that the step never starts again."""
        return self in (StepStatus.COMPLETED, StepStatus.CHANGE_REFUSED)


class StepRecord(NamedTuple):
    """An attempt at a step.

    Attributes:
        attempt: 1, 2, ...
        effect_origin: origin of the effect key. If the first attempt began before version 2 of the cluster, its
            position; else minus the number of times that the agent was deleted before.
        begun_seq, begun_position, begun_unix_ms: where and when this attempt began.
        actor, epoch: its author, and the fencing token of the author's lease (0: none).
        ended_seq, ended_position, ended_unix_ms: where and when it completed or failed; 0 before that.
    """

    name: str
    attempt: int
    status: StepStatus
    effect_origin: int
    begun_seq: int
    begun_position: int
    begun_unix_ms: int
    actor: str
    epoch: int
    ended_seq: int = 0
    ended_position: int = 0
    ended_unix_ms: int = 0


class TurnRecord(msgspec.Struct, frozen=True):
    """A turn, identified by the seq at which it began. `ended_seq` is 0 if it is open or was abandoned."""

    begun_seq: int
    begun_position: int
    ended_seq: int = 0
    ended_position: int = 0


class StepResult(msgspec.Struct, frozen=True):
    """The newest attempt at a step.

    Attributes:
        position: position of its newest event.
        is_granted: this request started the attempt, so the caller may run the side effect.
        end: the mutation with the result or the error; None before the attempt ended.
        is_progress: this request has completed a step that is no note.
    """

    position: int
    record: StepRecord
    is_granted: bool
    end: MutationEvent | None = None
    replayed: bool = False
    is_progress: bool = False


class TurnResult(msgspec.Struct, frozen=True):
    """The turn that began at seq `turn` has begun or ended with the mutation at `seq`."""

    position: int
    turn: int
    seq: int
    time_unix_ms: int
    replayed: bool = False


class StepTables(Protocol):
    """Tables of steps and turns. Lookups include the part of the log that a branch shares with its ancestors."""

    def old_effect_origin(self, log: LogRecord, name: str) -> int:
        """Return the lowest position among the effect origins that a step has on any branch of the agent; 0 if none."""
        ...

    def newest(self, log: LogRecord, name: str) -> StepRecord | None:
        """Return the newest attempt at a step, or None."""
        ...

    def save(self, log_number: int, record: StepRecord) -> None:
        """Add or update an attempt."""
        ...

    def own_attempts(self, log_number: int, prefix: str) -> Generator[StepRecord]:
        """Yield the attempts in this log alone at steps with a name prefix, sorted by name and attempt."""
        ...

    def remove(self, log_number: int, names: Sequence[str]) -> None:
        """Remove all attempts at these steps."""
        ...

    def newest_turn(self, log: LogRecord) -> TurnRecord | None:
        """Return the turn that began last, or None."""
        ...

    def save_turn(self, log_number: int, record: TurnRecord) -> None:
        """Add or update a turn."""
        ...


_EFFECT_KEY_CHARS: Final = 32


def begin_step(tables: Tables, command: BeginStep) -> Applied:
    log = _log_or_new(tables, command)
    known = find_replayed(tables, log, command.idempotency, MutationEvent)
    record = tables.steps.newest(log, command.name)
    if known is not None and record is not None:
        return _current_attempt(tables, record, begun_position=known[0].position)
    leases.check_epoch(tables, command.target, command.epoch)
    if record is None:
        if command.retry_of or known is not None:  # a known request: retention has removed its step
            raise step_not_found(command.name)
    elif record.status.is_completed or record.attempt != command.retry_of:
        return _current_attempt(tables, record)
    checks.check_expected_seq(command.expected_seq, log.seq)
    mutations = (command.mutation,) if command.call is None else (command.call, command.mutation)
    events = _append(tables, log, command, mutations, command.idempotency)
    event = events[-1]
    begun = StepRecord(
        name=command.name,
        attempt=command.retry_of + 1,
        status=StepStatus.BEGUN,
        effect_origin=record.effect_origin if record is not None else _effect_origin(tables, log, command, event),
        begun_seq=event.seq,
        begun_position=event.position,
        begun_unix_ms=max(0, event.time_unix_ms - command.elapsed_ms),
        actor=command.actor,
        epoch=command.epoch,
    )
    tables.steps.save(log.number, begun)
    return Applied(StepResult(event.position, begun, is_granted=True), events)


def end_step(tables: Tables, command: EndStep) -> Applied:
    log = checks.find_log(tables, command.target)
    known = find_replayed(tables, log, command.idempotency, MutationEvent)
    record = tables.steps.newest(log, command.name)
    if known is not None and record is not None:
        return Applied(
            StepResult(known[0].position, record, is_granted=False, end=_end_of(tables, record), replayed=True)
        )
    leases.check_epoch(tables, command.target, command.epoch)
    if record is None:
        raise step_not_found(command.name)
    makes_change = _makes_refused_change(record, command)
    if not makes_change and (record.attempt != command.attempt or record.status is not StepStatus.BEGUN):
        raise _step_conflict(record, command.attempt)
    event = _record(tables, log, command)
    if makes_change:
        record = record._replace(
            attempt=command.attempt,
            begun_seq=event.seq,
            begun_position=event.position,
            begun_unix_ms=event.time_unix_ms,
            actor=command.actor,
            epoch=command.epoch,
        )
    ended = record._replace(
        status=_status_after(command),
        ended_seq=event.seq,
        ended_position=event.position,
        ended_unix_ms=event.time_unix_ms,
    )
    tables.steps.save(log.number, ended)
    is_progress = ended.status.is_completed and not command.is_note
    return Applied(StepResult(event.position, ended, is_granted=False, end=event, is_progress=is_progress), (event,))


def store_step(tables: Tables, command: StoreStep) -> Applied:
    log = tables.log(command.target)
    if log is not None and (record := tables.steps.newest(log, command.name)) is not None:
        return _end_known(tables, command, record)
    log = log or new_log(tables, command.target, None, command.time_unix_ms)
    leases.check_epoch(tables, command.target, command.epoch)
    events = begin, end = _append(tables, log, command, (Mutation(command.begin, ()), command.mutation))
    record = StepRecord(
        name=command.name,
        attempt=1,
        status=StepStatus.FAILED if command.has_failed else StepStatus.COMPLETED,
        effect_origin=_named_effect_origin(tables, log, command.name),
        begun_seq=begin.seq,
        begun_position=begin.position,
        begun_unix_ms=max(0, begin.time_unix_ms - command.elapsed_ms),
        actor=command.actor,
        epoch=command.epoch,
        ended_seq=end.seq,
        ended_position=end.position,
        ended_unix_ms=end.time_unix_ms,
    )
    tables.steps.save(log.number, record)
    is_progress = not (command.has_failed or command.is_note)
    return Applied(StepResult(end.position, record, is_granted=False, end=end, is_progress=is_progress), events)


def _end_known(tables: Tables, command: StoreStep, record: StepRecord) -> Applied:
    """Answer a retry, or end a step whose begin has overtaken this command."""
    end = _end_of(tables, record)
    if end is not None and record.epoch == command.epoch and end.raw == command.mutation.raw:
        return Applied(StepResult(end.position, record, is_granted=False, end=end, replayed=True))
    only_end = EndStep(
        command.time_unix_ms,
        command.target,
        command.name,
        attempt=1,
        has_failed=command.has_failed,
        mutation=command.mutation,
        epoch=command.epoch,
        actor=command.actor,
        is_note=command.is_note,
    )
    return end_step(tables, only_end)


def begin_turn(tables: Tables, command: BeginTurn) -> Applied:
    log = _log_or_new(tables, command)
    known = find_replayed(tables, log, command.idempotency, MutationEvent)
    if known is not None:
        return _turn_decided(known[0], known[0].seq, replayed=True)
    leases.check_epoch(tables, command.target, command.epoch)
    _check_open(tables, log, command.abandons)
    event = _record(tables, log, command)
    tables.steps.save_turn(log.number, TurnRecord(event.seq, event.position))
    return _turn_decided(event, event.seq)


def end_turn(tables: Tables, command: EndTurn) -> Applied:
    log = checks.find_log(tables, command.target)
    known = find_replayed(tables, log, command.idempotency, MutationEvent)
    if known is not None:
        return _turn_decided(known[0], command.turn, replayed=True)
    leases.check_epoch(tables, command.target, command.epoch)
    turn = _check_open(tables, log, command.turn)
    if turn is None:
        raise _turn_conflict(0, command.turn)
    event = _record(tables, log, command)
    tables.steps.save_turn(log.number, replace(turn, ended_seq=event.seq, ended_position=event.position))
    return _turn_decided(event, command.turn)


def effect_key(effects_id: bytes, target: Target, record: StepRecord) -> str:
    """Return the idempotency key for a step's side effect: the same for all its attempts, on all branches.

    A restored cluster has the same `effects_id` (`Members`), and gives the same step the same key again.
    """
    origin = record.effect_origin
    named = f"{target.namespace}\n{target.agent}\n{origin}"
    if origin <= 0:
        named = f"{effects_id.hex()}\n{target.namespace}\n{target.agent}\n{-origin}\n{record.name}"
    return hashlib.sha256(named.encode()).hexdigest()[:_EFFECT_KEY_CHARS]


def _effect_origin(tables: Tables, log: LogRecord, command: BeginStep, begun: MutationEvent) -> int:
    """Return the origin of the effect key for a step that begins on this log for the first time."""
    return _named_effect_origin(tables, log, command.name) if command.has_named_effect else begun.position


def _named_effect_origin(tables: Tables, log: LogRecord, name: str) -> int:
    """If the step began on another branch before version 2 of the cluster, the service knows the key from there."""
    return tables.steps.old_effect_origin(log, name) or -tables.deletion_count(log.target)


def _current_attempt(tables: Tables, record: StepRecord, begun_position: int = 0) -> Applied:
    """Return the current attempt instead of starting one.

    `begun_position` is where an earlier try of this request started an attempt, or 0. It is still granted that attempt
    while the attempt runs.
    """
    is_ours = record.begun_position == begun_position
    is_granted = is_ours and record.status is StepStatus.BEGUN
    position = record.ended_position or record.begun_position
    return Applied(StepResult(position, record, is_granted, _end_of(tables, record), replayed=is_ours))


def _end_of(tables: Tables, record: StepRecord) -> MutationEvent | None:
    event = tables.event(record.ended_position) if record.ended_position else None
    return event if isinstance(event, MutationEvent) else None


def _makes_refused_change(record: StepRecord, command: EndStep) -> bool:
    """Return whether a command makes the change of a completed step that was refused before."""
    is_next = command.attempt == record.attempt + 1 and _status_after(command) is StepStatus.COMPLETED
    return is_next and record.status is StepStatus.CHANGE_REFUSED


def _status_after(command: EndStep) -> StepStatus:
    if command.has_failed:
        return StepStatus.FAILED
    return StepStatus.CHANGE_REFUSED if command.is_change_refused else StepStatus.COMPLETED


def _check_open(tables: Tables, log: LogRecord, named: int) -> TurnRecord | None:
    """Return the open turn, or None.

    Raises:
        Conflict: `TURN_CONFLICT`, the open turn did not begin at seq `named` (0: no turn may be open).
    """
    turn = tables.steps.newest_turn(log)
    is_open = turn is not None and not turn.ended_seq
    found = turn.begun_seq if turn is not None and is_open else 0
    if found != named:
        raise _turn_conflict(found, named)
    return turn if is_open else None


def _turn_decided(event: MutationEvent, turn: int, *, replayed: bool = False) -> Applied:
    outcome = TurnResult(event.position, turn, event.seq, event.time_unix_ms, replayed)
    return Applied(outcome) if replayed else Applied(outcome, (event,))


def _log_or_new(tables: Tables, command: BeginStep | BeginTurn) -> LogRecord:
    """Return the log, or a new record if the agent does not exist yet. Other branches than `main` must exist."""
    log = tables.log(command.target)
    return log or new_log(tables, command.target, command.idempotency, command.time_unix_ms)


def _record(tables: Tables, log: LogRecord, command: EndStep | BeginTurn | EndTurn) -> MutationEvent:
    """Append the command's mutation to the log. Raises as `_append`."""
    if isinstance(command, EndStep) and command.mutation.operations:
        schemas.check_validated_against(tables, command.target, log.hash, command.schemas, command.head)
        checks.check_expected_seq(command.expected_seq, log.seq)
    return _append(tables, log, command, (command.mutation,), command.idempotency)[0]


def _append(
    tables: Tables,
    log: LogRecord,
    command: StepCommand | StoreStep,
    mutations: tuple[Mutation, ...],
    key: Idempotency | None = None,
) -> tuple[MutationEvent, ...]:
    """Append mutations to the log. Only the last one can have operations and observations, and it gets the key.

    Raises:
        Refused: a payload does not exist, or the state cannot be changed so; nothing was changed.
    """
    last, has_payloads = mutations[-1], mutations[0].payloads or mutations[-1].payloads
    if has_payloads:
        payloads.check_mutations(tables, command.target.namespace, mutations)
    document = tables.document(log) if log.number <= tables.last_log else EditableState.empty()
    if last.operations:
        new_versions = schemas.find_version_changes(tables, log, mutations)
        try:
            mutations = apply_mutations(document, mutations)
        except Refused:
            document.rollback()
            raise
        document.commit()
    events = chain_mutations(log, tables.position, command.time_unix_ms, command.actor, mutations)
    log = remember_key(tables, log, key, events[-1].position, 1)
    tables.add_mutations(log.number, events)
    if last.observed:
        record_observations(tables, log, mutations, events)
    if last.operations:
        schemas.save_version_changes(tables, log.number, new_versions)
    tables.save_log(next_log_record(log, events[-1], mutations, document), document)
    if has_payloads:
        payloads.add_mutation_references(tables, log.number, events, mutations)
    return tuple(events)


def step_not_found(name: str) -> NotFound:
    return NotFound(f"step {name!r} was never begun", reason=Reason.STEP_NOT_FOUND, metadata={"step": name})


def _step_conflict(record: StepRecord, attempt: int) -> Conflict:
    status = StepStatus.COMPLETED if record.status.is_completed else record.status
    return Conflict(
        f"attempt {attempt} of step {record.name!r} is not running: attempt {record.attempt} is {status.name.lower()}",
        reason=Reason.STEP_CONFLICT,
        metadata={"step": record.name, "attempt": str(record.attempt), "status": status.name.lower()},
    )


def _turn_conflict(found: int, named: int) -> Conflict:
    what = f"the turn that began at {found} is open" if found else "no turn is open"
    return Conflict(
        f"{what}, but the request named {f'the one at {named}' if named else 'none'}",
        reason=Reason.TURN_CONFLICT,
        metadata={"turn": str(found)},
    )
