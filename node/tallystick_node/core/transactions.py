"""Append to several agents' logs in one transaction.

- Every part is checked and applied to its state before any log is written. If one part is refused, all states are
  rolled back, and the error names the part.
- The mutations get consecutive positions, in the order of the logs' names, and one time: the latest of these logs.
- In transactions of version 1, the mutations are in the order of the request, and each log has its own time.
- A retry is answered from the stored events. For a log that was deleted or compacted since,
  only the position is known.
- A part without mutations only checks where its log ends, and needs no lease.
- `Transact.check` has checked that no log is named twice, and that the first part has mutations.

Each log that a transaction appends to remembers its idempotency key.

- So a retry is recognized if its parts are in another order, or if some of its logs were deleted.
- The log of the first part remembers the client's key, like the key of an append. The other logs remember the key under
  a name of its own, since their appends and other transactions may use the same key.
- Transactions of version 1 are remembered only by the log of their first part, and recognized only in the same order.
  Until all members have version 2, no log remembers more than that, so nodes of both versions find the same.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING, NamedTuple

from msgspec import Struct
from msgspec.structs import replace

from tallystick.errors import Invalid, QuotaExceeded, Reason, Refused
from tallystick_node.core import checks, leases, limits, payloads, run_writes, schemas
from tallystick_node.core.causality import record_observations
from tallystick_node.core.editable_state import EditableState
from tallystick_node.core.hashing import NO_HASH, hash_parts
from tallystick_node.core.idempotency import check_erased_key, key_reused, recall_key, remember_key
from tallystick_node.core.logs import (
    AppendResult,
    MutationEvent,
    append_result,
    apply_mutations,
    chain_mutations,
    next_log_record,
)
from tallystick_node.core.merges import record_merges
from tallystick_node.core.types import MAIN, Applied, Idempotency, LogRecord

if TYPE_CHECKING:
    from tallystick_node.core.schemas import StateSchema
    from tallystick_node.core.state_machine import Tables
    from tallystick_node.core.types import Mutation, Target


class Part(NamedTuple):
    """The part of a transaction that concerns one log. `expected_seq`, `epoch` and `head` are as in `Append`."""

    target: Target
    mutations: tuple[Mutation, ...]
    expected_seq: int | None = None
    epoch: int = 0
    head: bytes | None = None


class Transact(Struct, frozen=True):
    """Append to several logs of one namespace, all or none. `schemas`, `for_run` and `keeps_key` are as in `Append`.

    Attributes:
        fingerprint: like that of `idempotency`, but over the parts in the order of their logs' names. Empty in commands
            of nodes that know only version 1.
        version: version of the rules for it; 0 is version 1.
    """

    time_unix_ms: int
    parts: tuple[Part, ...]
    idempotency: Idempotency | None = None
    actor: str = ""
    schemas: int = 0
    fingerprint: bytes = b""
    version: int = 0
    for_run: str = ""
    keeps_key: bool = False

    def check(self) -> None:
        checks.check_actor(self.actor)
        checks.check_idempotency(self.idempotency)
        if not self.parts or not self.parts[0].mutations:
            raise Invalid("the first part of a transaction must append a mutation", metadata={"field": "parts"})
        self.check_parts(self.parts[0].target.namespace)

    def check_parts(self, namespace: str) -> None:
        """Raise `Invalid` if there are too many parts or mutations, or as `checks.check_targets`."""
        checks.check_count("parts", len(self.parts), limits.TEAM_AGENTS)
        checks.check_count("parts", sum(bool(part.mutations) for part in self.parts), limits.TRANSACTION_PARTS)
        checks.check_count("mutations", sum(len(part.mutations) for part in self.parts), limits.APPEND_MUTATIONS)
        checks.check_targets([part.target for part in self.parts], namespace)


class TransactionResult(Struct, frozen=True):
    """The results of all parts, in the order of the request; the position is that of the last mutation.

    A part without mutations has only the seq that it expected. When a retry finds that a log was deleted or compacted,
    that part has only its position: its seqs are 0 and its hash is empty.
    """

    position: int
    parts: tuple[AppendResult, ...]
    replayed: bool = False


class FirstAttempt(NamedTuple):
    """The first attempt of a transaction.

    Attributes:
        before: position before its first mutation.
        by_name: its parts were applied in the order of their logs' names, else in the order of the request.
    """

    before: int
    by_name: bool


def transact(tables: Tables, command: Transact) -> Applied:
    """Apply a transaction.

    Raises:
        Refused: a part is refused, and nothing was changed. The metadata name the part's agent and branch.
    """
    known = find_first_attempt(tables, command)
    if known is not None:
        return Applied(replay(tables, command, known))
    _check_not_erased(tables, command)
    return Applied(*append_parts(tables, command))


def append_parts(tables: Tables, command: Transact) -> tuple[TransactionResult, tuple[MutationEvent, ...]]:
    """Apply a transaction that is no retry, and return its result and events. Raises as `transact`."""
    writer = checks.find_writer(tables, command.parts[0].target.namespace, command.for_run) if command.parts else None
    logs = [_check_part(tables, at, part, command.schemas) for at, part in enumerate(command.parts)]
    new_versions = [
        _find_version_changes(tables, at, part, log)
        for at, (part, log) in enumerate(zip(command.parts, logs, strict=True))
    ]
    offsets = _offsets_of(command, by_name=command.version > 0)
    appending = sorted(
        [(at, log) for at, log in enumerate(logs) if command.parts[at].mutations], key=lambda each: offsets[each[0]]
    )
    if command.version:
        times = [log.time_unix_ms for _, log in appending if log is not None]
        command = replace(command, time_unix_ms=max(command.time_unix_ms, *times, 0))
    documents = dict(zip([at for at, _ in appending], load_states(tables, [log for _, log in appending]), strict=True))
    command = _apply_parts(command, documents)
    events: list[MutationEvent] = []
    keys = _keys_of_parts(command)
    outcomes = [_result_of_check(part) for part in command.parts]
    for at, log in appending:
        decided = _write(tables, command, at, log, documents[at], new_versions[at], keys[at])
        run_writes.note(tables, writer, command.parts[at].target)
        events += decided
        outcomes[at] = append_result(decided[-1], len(decided))
    return TransactionResult(tables.position, tuple(outcomes)), tuple(events)


def load_states(tables: Tables, logs: Iterable[LogRecord | None]) -> Iterator[EditableState]:
    """Yield the state of each log; None stands for a new log.

    The sizes are measured, since the record of a branch does not know the size of its state before its first mutation.

    Raises:
        QuotaExceeded: `TEAM_QUOTA`, the states are too large together.
    """
    size_bytes = 0
    for log in logs:
        document = tables.document(log) if log is not None else EditableState.empty()
        size_bytes += document.size_bytes
        if size_bytes > limits.TEAM_STATES_BYTES:
            raise QuotaExceeded(
                f"the states of these agents have at least {size_bytes} bytes together",
                reason=Reason.TEAM_QUOTA,
                metadata={"limit": str(limits.TEAM_STATES_BYTES), "size_bytes": str(size_bytes)},
            )
        yield document


def mutation_offsets(sizes: Sequence[tuple[Target, int]], *, by_name: bool) -> list[int]:
    """Return for each part of a transaction the number of mutations in the parts that are applied before it.

    Args:
        sizes: log and number of mutations of each part.
        by_name: the parts are applied in the order of their logs' names, else in the given order.
    """
    offsets, before = [0] * len(sizes), 0
    for at in sorted(range(len(sizes)), key=lambda at: sizes[at][0]) if by_name else range(len(sizes)):
        offsets[at] = before
        before += sizes[at][1]
    return offsets


def find_first_attempt(tables: Tables, command: Transact) -> FirstAttempt | None:
    """Return the first attempt if this is a retry, else None.

    Raises:
        Invalid: `KEY_REUSED`, the key was used for another request.
    """
    key = command.idempotency
    if key is None:
        return None
    shared_name, is_reused = _shared_name(command, key.key), False
    for at, part in enumerate(command.parts):
        log = tables.log(part.target) if part.mutations else None
        if log is None or not log.next_key:
            continue
        own, shared = (recall_key(tables, log, name, is_kept=command.keeps_key) for name in (key.key, shared_name))
        for known in (own, shared):
            if known is None:
                continue
            by_name = known.fingerprint == command.fingerprint
            if by_name or (at == 0 and known.fingerprint == key.fingerprint):
                offset = _offsets_of(command, by_name=by_name)[at]
                return FirstAttempt(known.position - offset - len(part.mutations), by_name)
        is_reused = is_reused or shared is not None or (at == 0 and own is not None)
    if is_reused:
        raise key_reused(key.key)
    return None


def replay(tables: Tables, command: Transact, known: FirstAttempt) -> TransactionResult:
    """Return the result of a transaction's first attempt."""
    offsets = _offsets_of(command, by_name=known.by_name)
    answers = [
        _replay_part(tables, part, known.before + offset + len(part.mutations))
        if part.mutations
        else _result_of_check(part)._replace(replayed=True)
        for part, offset in zip(command.parts, offsets, strict=True)
    ]
    return TransactionResult(max(answer.position for answer in answers), tuple(answers), replayed=True)


def _offsets_of(command: Transact, *, by_name: bool) -> list[int]:
    """Return `mutation_offsets` of a transaction's parts."""
    return mutation_offsets([(part.target, len(part.mutations)) for part in command.parts], by_name=by_name)


def _keys_of_parts(command: Transact) -> list[Idempotency | None]:
    """Return for each part the key that its log will remember, or None."""
    key = command.idempotency
    if key is None or not command.version:
        return [key, *[None] * (len(command.parts) - 1)]
    shared = Idempotency(_shared_name(command, key.key), command.fingerprint)
    return [Idempotency(key.key, command.fingerprint), *[shared] * (len(command.parts) - 1)]


def _check_not_erased(tables: Tables, command: Transact) -> None:
    """Raise `Invalid` (`KEY_REUSED`) if the transaction would create an erased agent that it had appended to."""
    if command.idempotency is None:
        return
    new = [part.target for part in command.parts if part.mutations and tables.log(part.target) is None]
    keys = (command.idempotency.key, _shared_name(command, command.idempotency.key)) if new else ()
    for target in new:
        for key in keys:
            check_erased_key(tables, target, key, command.time_unix_ms)


def _apply_parts(command: Transact, documents: Mapping[int, EditableState]) -> Transact:
    """Apply all parts to their states, and return them as they are stored. If one is refused, roll all states back."""
    parts = list(command.parts)
    try:
        for at, document in documents.items():
            with _add_part_to_error(at, command.parts[at]):
                parts[at] = parts[at]._replace(mutations=apply_mutations(document, parts[at].mutations))
    except Refused:
        for document in documents.values():
            document.rollback()
        raise
    for document in documents.values():
        document.commit()
    return replace(command, parts=tuple(parts))


@contextmanager
def _add_part_to_error(at: int, part: Part) -> Iterator[None]:
    """Add the part's number, agent and branch to the metadata of a refusal."""
    try:
        yield
    except Refused as refused:
        refused.metadata.update(part=str(at), agent=part.target.agent, branch=part.target.branch)
        raise


def _replay_part(tables: Tables, part: Part, position: int) -> AppendResult:
    event = tables.find_mutation(position)
    if event is None or event.target != part.target:
        return AppendResult(position, 0, 0, NO_HASH, 0, replayed=True)
    return append_result(event, len(part.mutations), replayed=True)


def _result_of_check(part: Part) -> AppendResult:
    """Return the result of a part without mutations."""
    return AppendResult(0, 0, part.expected_seq or 0, NO_HASH, 0)


def _check_part(tables: Tables, at: int, part: Part, checked: int) -> LogRecord | None:
    """Check that a part may append to its log, and return the log; None if the log is new."""
    with _add_part_to_error(at, part):
        log = tables.log(part.target)
        if log is None and part.target.branch != MAIN:
            raise checks.branch_not_found(part.target)
        if part.mutations:
            schemas.check_validated_against(
                tables, part.target, log.hash if log is not None else NO_HASH, checked, part.head
            )
            leases.check_epoch(tables, part.target, part.epoch)
        checks.check_expected_seq(part.expected_seq, log.seq if log is not None else 0)
        payloads.check_mutations(tables, part.target.namespace, part.mutations)
        return log


def _find_version_changes(tables: Tables, at: int, part: Part, log: LogRecord | None) -> list[tuple[int, StateSchema]]:
    with _add_part_to_error(at, part):
        return schemas.find_version_changes(tables, log or LogRecord(number=0, target=part.target), part.mutations)


def _write(
    tables: Tables,
    command: Transact,
    at: int,
    log: LogRecord | None,
    document: EditableState,
    new_versions: Sequence[tuple[int, StateSchema]],
    key: Idempotency | None,
) -> list[MutationEvent]:
    part = command.parts[at]
    log = log or LogRecord(number=tables.last_log + 1, target=part.target)
    events = chain_mutations(log, tables.position, command.time_unix_ms, command.actor, part.mutations)
    kept_unix_ms = events[-1].time_unix_ms if command.keeps_key else None
    log = remember_key(tables, log, key, events[-1].position, len(events), kept_unix_ms=kept_unix_ms)
    tables.add_mutations(log.number, events)
    record_observations(tables, log, part.mutations, events)
    record_merges(tables, log, part.mutations, events)
    schemas.save_version_changes(tables, log.number, new_versions)
    tables.save_log(next_log_record(log, events[-1], part.mutations, document), document)
    payloads.add_mutation_references(tables, log.number, events, part.mutations)
    return events


def _shared_name(command: Transact, key: str) -> str:
    """Return the name of a key in the logs of all parts but the first.

    It covers the names of all logs that are appended to, so that only a transaction of the same logs can be refused as
    `KEY_REUSED`. It is longer than a client's key can be.
    """
    logs = sorted(part.target for part in command.parts if part.mutations)
    return f"transaction:{hash_parts(b'', key.encode(), *[name.encode() for log in logs for name in log]).hex()}"
