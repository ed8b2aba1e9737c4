"""Validates appends and transactions against the JSON Schemas of their namespace before they are proposed.

Each command names what it was validated against: the position of the newest schema, and the hash of the log's last
mutation. If either has changed when the command is applied, `core` refuses it as unchecked, and it is validated and
proposed again.

- Errors that `core` finds itself are not raised here: the command is proposed, and `core` refuses it.
- An invalid value is refused only after this node has caught up, since a newer schema or state may make it valid.
- Appends to one log are validated in order, each on the state that the previous one leads to. The changes to that state
  are rolled back before other tasks run.
- If the states of a log have a schema, one call at a time validates it. Concurrent calls on this node would invalidate
  each other's checks.
- A request with a known idempotency key is not validated: `core` returns its first result.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import groupby
from typing import Final, NamedTuple

from tallystick.errors import Denied, Invalid, Overloaded, Reason, Refused, Unavailable, Undecided
from tallystick.v1 import state_pb2
from tallystick_node.access.active_rules import RevokedInGroupError
from tallystick_node.core import schemas
from tallystick_node.core.agent_deletions import DeleteAgents
from tallystick_node.core.editable_state import EditableState
from tallystick_node.core.json_values import JsonValue, load_json
from tallystick_node.core.logs import Append, apply_mutations, chain_mutations, next_log_record
from tallystick_node.core.schemas import StateSchema, Subject, SubjectKind
from tallystick_node.core.state_machine import Outcome
from tallystick_node.core.steps import EndStep
from tallystick_node.core.transactions import Part, Transact
from tallystick_node.core.types import STATE_KIND, LogRecord, Refusal, Target
from tallystick_node.encoding.commands import batch_commands, encode_command, encode_request
from tallystick_node.schemas.validators import Validators
from tallystick_node.services.replicated_log import Consistency, ReadOptions, ReplicatedLog
from tallystick_node.storage.state.schemas import SchemaQueries

ATTEMPTS: Final = 16
"""Attempts at a command while other writes change the log or the schemas."""


class Asked(NamedTuple):
    """An append with its mutations as the client sent them and its idempotency key."""

    command: Append
    messages: Sequence[state_pb2.Mutation]
    key: str


@dataclass(slots=True)
class _State:
    """The expected state of a log, after the appends that were validated so far."""

    log: LogRecord
    document: EditableState
    newest: StateSchema
    present: StateSchema | None


class SchemaViolation(Exception):
    """A value is invalid according to the schemas and states that this node has applied.

    `refused` is the error to raise if this is still so after the node has caught up.
    """

    def __init__(self, refused: Refused) -> None:
        super().__init__(refused.message)
        self.refused = refused


class SchemaChecks:
    """Validates and proposes appends and transactions."""

    def __init__(self, log: ReplicatedLog, reads: SchemaQueries, validators: Validators) -> None:
        self._log = log
        self._reads = reads
        self._validators = validators
        self._turns: dict[Target, tuple[asyncio.Lock, int]] = {}

    async def decide(self, asked: Sequence[Asked], timeout_s: float) -> list[Outcome | Refused]:
        """Validate and propose appends; return an outcome or refusal for each, in order.

        Raises:
            Unavailable: nothing was written.
            Undecided: some appends may have been committed; retry with the same keys.
        """
        deadline = _now() + timeout_s
        done: list[Outcome | Refused] = []
        try:
            for (_, target), run in groupby(asked, self._runs_together):
                async with self._turn([target] if target is not None else [], deadline):
                    await self._decide_run(list(run), done, deadline)
        except (Unavailable, Denied) as error:
            if done:
                raise Undecided(
                    f"{len(done)} of {len(asked)} mutations were committed, then: {error.message}"
                ) from error
            raise
        except RevokedInGroupError as revoked:
            revoked.is_partly_committed = bool(done)
            raise
        return done

    async def transact(
        self, command: Transact, messages: Sequence[Sequence[state_pb2.Mutation]], timeout_s: float
    ) -> Outcome:
        """Validate and propose a transaction; return its outcome.

        Args:
            messages: mutations of each part as the client sent them.

        Raises as `decide`, and:

        Raises:
            Refused: a part is invalid; the metadata name it.
        """
        return await self._decide_checked(
            [part.target for part in command.parts],
            lambda: encode_command(self._checked_transaction(command, messages, command)),
            timeout_s,
        )

    async def transact_and_delete(
        self, command: DeleteAgents, messages: Sequence[Sequence[state_pb2.Mutation]], timeout_s: float
    ) -> Outcome:
        """Validate the transaction of a deletion, propose both, and return the outcome. Raises as `transact`."""
        transaction = command.transaction
        if transaction is None:
            return await self._decide_checked([], lambda: encode_command(command), timeout_s)

        def check() -> bytes:
            checked = self._checked_transaction(transaction, messages, command)
            return encode_command(replace(command, transaction=checked))

        return await self._decide_checked([part.target for part in transaction.parts], check, timeout_s)

    async def end_step(self, command: EndStep, key: str, timeout_s: float) -> Outcome:
        """Validate and propose the end of a step that changes the state; return its outcome. Raises as `transact`."""
        return await self._decide_checked(
            [command.target], lambda: encode_request(self._checked_step(command, key), key), timeout_s
        )

    async def _decide_checked(self, targets: Iterable[Target], check: Callable[[], bytes], timeout_s: float) -> Outcome:
        """Propose one command that changes these logs. `check` validates it on the present states, and encodes it."""
        deadline = _now() + timeout_s
        governed = sorted(target for target in targets if self._reads.schema_for_agent(target) is not None)
        async with self._turn(governed, deadline):
            is_current = False
            for _ in range(ATTEMPTS):
                try:
                    checked = check()
                except SchemaViolation as found:
                    if is_current:
                        raise found.refused from None
                    is_current = await self._catch_up(deadline)
                    continue
                (outcome,) = await self._log.propose(checked, _remaining_s(deadline))
                if not _is_unchecked(outcome):
                    return outcome
        raise _too_busy()

    async def _decide_run(self, run: Sequence[Asked], done: list[Outcome | Refused], deadline: float) -> None:
        """Validate and propose appends, and add an outcome or refusal of each to `done`."""
        is_current, attempts, first = False, 0, len(done)
        while len(done) < first + len(run):
            before = len(done)
            encoded, not_valid = self._checked_run(run[before - first :])
            for command in batch_commands(encoded):
                outcomes = await self._log.propose(command, _remaining_s(deadline))
                decided = [*_split_at_unchecked(outcomes)]
                done += decided
                if len(decided) < len(outcomes):
                    break
            if encoded or not_valid is None:
                attempts = attempts + 1 if len(done) == before else 0
                if attempts == ATTEMPTS:
                    raise _too_busy()
            elif is_current or not isinstance(not_valid, SchemaViolation):
                done.append(not_valid.refused if isinstance(not_valid, SchemaViolation) else not_valid)
            else:
                is_current = await self._catch_up(deadline)

    def _runs_together(self, asked: Asked) -> tuple[str, Target | None]:
        """Return the key by which appends are grouped into one proposal.

        If an append is refused as unchecked, so are the later ones of its group, which keeps them in order.
        """
        target = asked.command.target
        return target.namespace, target if self._reads.schema_for_agent(target) is not None else None

    def _checked_run(self, run: Sequence[Asked]) -> tuple[list[bytes], SchemaViolation | Refused | None]:
        """Return the encoded appends up to the first invalid one, and the error of that one."""
        encoded: list[bytes] = []
        with self._expected_state(run[0].command.target) as state:
            for asked in run:
                try:
                    encoded.append(encode_request(self._validate(asked, state), asked.key))
                except (SchemaViolation, Refused) as error:
                    return encoded, error
        return encoded, None

    def _checked_transaction(
        self, command: Transact, messages: Sequence[Sequence[state_pb2.Mutation]], keyed: Transact | DeleteAgents
    ) -> Transact:
        """Return the transaction with what it was validated against. `keyed` is the command that has its key."""
        position = self._reads.position(command.parts[0].target.namespace)
        if not position or self._log.read_or_stop(lambda: self._reads.is_retry(keyed)):
            return replace(command, schemas=position)
        parts: list[Part] = []
        for at, (part, handed_in) in enumerate(zip(command.parts, messages, strict=True)):
            if not part.mutations:
                parts.append(part)
                continue
            append = Append(command.time_unix_ms, part.target, part.mutations, None, part.expected_seq)
            try:
                with self._expected_state(part.target) as state:
                    head = self._validate(Asked(append, handed_in, ""), state).head
            except SchemaViolation as found:
                found.refused.metadata.update(part=str(at), agent=part.target.agent, branch=part.target.branch)
                raise
            parts.append(part._replace(head=head))
        return replace(command, parts=tuple(parts), schemas=position)

    def _checked_step(self, command: EndStep, key: str) -> EndStep:
        append = Append(command.time_unix_ms, command.target, (command.mutation,), None, command.expected_seq)
        with self._expected_state(command.target) as state:
            checked = self._validate(Asked(append, (), key), state)
        return replace(command, schemas=checked.schemas, head=checked.head)

    def _validate(self, asked: Asked, state: _State | None) -> Append:
        """Return the command with what it was validated against, and apply its mutations to `state`.

        Raises:
            SchemaViolation: a value is invalid.
        """
        command = asked.command
        position = self._reads.position(command.target.namespace)
        if not position:
            return command
        if self._is_known(command.target, asked.key):
            return replace(command, schemas=position)
        self._check_events(command.target.namespace, asked.messages)
        if state is None:
            return replace(command, schemas=position)
        head = state.log.hash
        if command.expected_seq in {None, state.log.seq}:
            self._check_state(command, state)
        return replace(command, schemas=position, head=head)

    def _is_known(self, target: Target, key: str) -> bool:
        """Return whether a command with this key was committed before. If so, `core` returns its first result."""
        return bool(key) and self._log.read_or_stop(lambda: self._reads.remembers(target, key))

    def _check_events(self, namespace: str, messages: Iterable[state_pb2.Mutation]) -> None:
        for at, message in enumerate(messages):
            if message.kind in {"", STATE_KIND}:
                continue
            subject = Subject(SubjectKind.EVENT, message.kind)
            newest = self._reads.newest_version(namespace, subject)
            if not newest:
                continue
            version = message.schema_version or newest
            if version > newest:
                raise SchemaViolation(schemas.not_found(subject, version))
            value = load_json(message.payload) if message.payload else None
            self._check_value(namespace, subject, version, value, {"mutation": str(at)})

    def _check_state(self, command: Append, state: _State) -> None:
        """Apply the mutations to the state. If `core` will refuse them, leave the state unchanged."""
        mark = state.document.mark()
        try:
            rising = schemas.version_changes_at(state.newest, state.present, state.log.seq, command.mutations)
            stored = apply_mutations(state.document, command.mutations)
        except Refused:
            state.document.rollback_to(mark)
            return
        present = rising[-1][1] if rising else state.present
        if present is not None and any(mutation.operations for mutation in command.mutations):
            subject = Subject(SubjectKind.STATE, present.prefix)
            try:
                hint = _version_hint(subject, present.version, state.newest.version)
                self._check_value(command.target.namespace, subject, present.version, state.document.root, {}, hint)
            except SchemaViolation:
                state.document.rollback_to(mark)
                raise
        events = chain_mutations(state.log, 0, command.time_unix_ms, command.actor, stored)
        state.log = next_log_record(state.log, events[-1], stored, state.document)
        state.present = present

    def _check_value(
        self,
        namespace: str,
        subject: Subject,
        version: int,
        value: JsonValue,
        metadata: dict[str, str],
        hint: str = "",
    ) -> None:
        record = self._log.read_or_stop(lambda: self._reads.schema(namespace, subject, version))
        problem = self._validators.problem(record.document, record.hash, value)
        if problem is not None:
            named = {"subject": str(subject), "version": str(version), "path": problem.path, "rule": problem.rule}
            raise SchemaViolation(
                Invalid(
                    f"version {version} of {str(subject)!r} at {problem.path or 'the root'}: {problem.message}{hint}",
                    reason=Reason.SCHEMA_VIOLATION,
                    metadata={**named, **metadata},
                )
            )

    @contextlib.contextmanager
    def _expected_state(self, target: Target) -> Iterator[_State | None]:
        """Yield the state of the log if it has a schema, or None. Changes to it are rolled back at the end."""
        newest = self._reads.schema_for_agent(target)
        if newest is None:
            yield None
            return
        found = self._log.read_or_stop(lambda: self._reads.head(target))
        if found is None:
            yield _State(LogRecord(0, target), EditableState.empty(), newest, None)
            return
        present = self._log.read_or_stop(lambda: self._reads.state_version(found.log))
        try:
            yield _State(found.log, found.document, newest, present)
        finally:
            found.document.rollback()

    @contextlib.asynccontextmanager
    async def _turn(self, targets: Sequence[Target], deadline: float) -> AsyncIterator[None]:
        """Hold the locks of these logs. Callers pass them in sorted order, which prevents deadlocks.

        Raises:
            Overloaded: a lock was not free before the deadline.
        """
        async with contextlib.AsyncExitStack() as stack:
            for target in targets:
                await stack.enter_async_context(self._turn_at(target, deadline))
            yield

    @contextlib.asynccontextmanager
    async def _turn_at(self, target: Target, deadline: float) -> AsyncIterator[None]:
        lock, waiting = self._turns.get(target, (asyncio.Lock(), 0))
        self._turns[target] = (lock, waiting + 1)
        try:
            try:
                async with asyncio.timeout_at(deadline):
                    await lock.acquire()
            except TimeoutError:
                raise _too_busy() from None
            try:
                yield
            finally:
                lock.release()
        finally:
            lock, waiting = self._turns.pop(target)
            if waiting > 1:
                self._turns[target] = (lock, waiting - 1)

    async def _catch_up(self, deadline: float) -> bool:
        await self._log.ready(ReadOptions(Consistency.LINEARIZABLE, 0, _remaining_s(deadline)))
        return True


def _version_hint(subject: Subject, version: int, newest: int) -> str:
    """Return how a program writes the newest version, if the state has an older one."""
    if version >= newest:
        return ""
    return (
        f". The state has version {version}, the newest is {newest}: to write that, connect with an upcaster or with "
        f"schemas=[tallystick.schemas.unchanged({str(subject)!r}, from_version={version})]"
    )


def _split_at_unchecked(outcomes: Iterable[Outcome]) -> Iterator[Outcome]:
    for outcome in outcomes:
        if _is_unchecked(outcome):
            return
        yield outcome


def _is_unchecked(outcome: Outcome) -> bool:
    return isinstance(outcome, Refusal) and schemas.UNCHECKED in outcome.metadata


def _now() -> float:
    return asyncio.get_running_loop().time()


def _remaining_s(deadline: float) -> float:
    """Return the remaining time of a call in seconds.

    Raises:
        Overloaded: no time is left.
    """
    left = deadline - _now()
    if left <= 0:
        raise _too_busy()
    return left


def _too_busy() -> Overloaded:
    return Overloaded("the log changed during every schema check; retry")
