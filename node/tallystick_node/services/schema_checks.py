"""Validates appends and transactions against the JSON Schemas of their namespace before they are proposed.

Each command names what it was validated against: the position of the newest schema, and the hash of the log's last
mutation. If either has changed when the command is applied, `core` refuses it as unchecked, and it is validated and
proposed again. Errors that `core` finds itself are not raised here: the command is proposed, and `core` refuses it.

An append to which no schema can apply does not come here, unless `core` has refused it as unchecked.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Sequence
from copy import replace
from functools import partial
from itertools import groupby, takewhile
from typing import Final, NamedTuple

from msgspec import Struct

from tallystick.errors import Invalid, Overloaded, Reason, Refused
from tallystick.v1 import state_pb2
from tallystick_node.core import schemas
from tallystick_node.core.agent_deletions import AgentsDeleteResult, DeleteAgents
from tallystick_node.core.editable_state import EditableState
from tallystick_node.core.json_values import JsonValue, load_json
from tallystick_node.core.logs import Append, AppendResult, apply_mutations, chain_mutations, next_log_record
from tallystick_node.core.schemas import StateSchema, Subject, SubjectKind
from tallystick_node.core.state_machine import Command
from tallystick_node.core.steps import EndStep, StepResult
from tallystick_node.core.transactions import Part, Transact, TransactionResult
from tallystick_node.core.types import STATE_KIND, LogRecord, Refusal, Target
from tallystick_node.encoding.commands import batch_commands, encode_request
from tallystick_node.schemas.validators import Validators
from tallystick_node.services.replicated_log import (
    ReplicatedLog,
    deadline_in,
    remaining_s,
    result_or_refusal,
    undecided_once_any,
)
from tallystick_node.storage.state.schemas import SchemaQueries

ATTEMPTS: Final = 16
"""Attempts at a command while other writes change the log or the schemas."""

_TOO_BUSY: Final = "the log changed during every schema check; retry"


class RequestedAppend(NamedTuple):
    """An append with its mutations as the client sent them and its idempotency key."""

    command: Append
    messages: Sequence[state_pb2.Mutation]
    key: str


class _ExpectedState(Struct):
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
        self._locks: dict[Target, tuple[asyncio.Lock, int]] = {}

    async def append(
        self, appends: Sequence[RequestedAppend], deadline: float, earlier: Sequence[AppendResult | Refused] = ()
    ) -> list[AppendResult | Refused]:
        """Validate and commit appends; return a result or refusal for each, in order.

        Args:
            deadline: from `deadline_in`.
            earlier: the results of the first appends, if these were committed already.

        Raises:
            Unavailable: nothing was written.
            Undecided: some appends may have been committed; retry with the same keys.
        """
        done = list(earlier)
        with undecided_once_any(done, len(appends)):
            await self._log.wait_readable((each.command for each in appends), remaining_s(deadline, _TOO_BUSY))
            for (_, target), run in groupby(appends[len(earlier) :], self._runs_together):
                async with self._locked([target] if target is not None else [], deadline):
                    await self._append_run(list(run), done, deadline)
        return done

    async def transact(
        self, command: Transact, messages: Sequence[Sequence[state_pb2.Mutation]], timeout_s: float
    ) -> TransactionResult:
        """Validate and submit a transaction.

        Args:
            messages: mutations of each part as the client sent them.

        Raises as `ReplicatedLog.submit`. If a part is invalid, the metadata name it.
        """
        check = partial(self._checked_transaction, command, messages, command)
        return await self._submit([part.target for part in command.parts], check, timeout_s, TransactionResult)

    async def transact_and_delete(
        self, command: DeleteAgents, messages: Sequence[Sequence[state_pb2.Mutation]], timeout_s: float
    ) -> AgentsDeleteResult:
        """Validate the transaction of a deletion, and submit both. Raises as `transact`."""
        transaction = command.transaction
        if transaction is None:
            return await self._submit([], lambda: command, timeout_s, AgentsDeleteResult)

        def check() -> DeleteAgents:
            return replace(command, transaction=self._checked_transaction(transaction, messages, command))

        return await self._submit([part.target for part in transaction.parts], check, timeout_s, AgentsDeleteResult)

    async def end_step(self, command: EndStep, key: str, timeout_s: float) -> StepResult:
        """Validate and submit the end of a step that changes the state. Raises as `transact`."""
        check = partial(self._checked_step, command, key)
        return await self._submit([command.target], check, timeout_s, StepResult, key)

    async def _submit[OutcomeT](
        self,
        targets: Iterable[Target],
        check: Callable[[], Command],
        timeout_s: float,
        expected: type[OutcomeT],
        key: str = "",
    ) -> OutcomeT:
        """Submit one command that changes these logs. `check` validates it on the present states, and returns it."""
        deadline = deadline_in(timeout_s)
        governed = sorted(target for target in targets if self._reads.schema_for_agent(target) is not None)
        async with self._locked(governed, deadline):
            is_current = False
            for _ in range(ATTEMPTS):
                try:
                    checked = check()
                except SchemaViolation as found:
                    if is_current:  # else a newer schema or state may make the value valid
                        raise found.refused from None
                    await self._log.catch_up(remaining_s(deadline, _TOO_BUSY))
                    is_current = True
                    continue
                try:
                    return await self._log.submit(checked, remaining_s(deadline, _TOO_BUSY), expected, key=key)
                except Refused as error:
                    if not is_unchecked(error):
                        raise
        raise Overloaded(_TOO_BUSY)

    async def _append_run(
        self, run: Sequence[RequestedAppend], done: list[AppendResult | Refused], deadline: float
    ) -> None:
        """Validate and propose appends, and add the result or refusal of each to `done`."""
        is_current, attempts, first = False, 0, len(done)
        while len(done) < first + len(run):
            before = len(done)
            encoded, not_valid = self._checked_run(run[before - first :])
            for command in batch_commands(encoded):
                outcomes = await self._log.propose(command, remaining_s(deadline, _TOO_BUSY))
                decided = [result_or_refusal(each, AppendResult) for each in before_unchecked(outcomes)]
                done += decided
                if len(decided) < len(outcomes):
                    break
            if encoded or not_valid is None:
                attempts = attempts + 1 if len(done) == before else 0
                if attempts == ATTEMPTS:
                    raise Overloaded(_TOO_BUSY)
            elif is_current or not isinstance(not_valid, SchemaViolation):
                done.append(not_valid.refused if isinstance(not_valid, SchemaViolation) else not_valid)
            else:
                await self._log.catch_up(remaining_s(deadline, _TOO_BUSY))
                is_current = True

    def _runs_together(self, asked: RequestedAppend) -> tuple[str, Target | None]:
        """Return the key by which appends are grouped into one proposal.

        If an append is refused as unchecked, so are the later ones of its group, which keeps them in order.
        """
        target = asked.command.target
        return target.namespace, target if self._reads.schema_for_agent(target) is not None else None

    def _checked_run(self, run: Sequence[RequestedAppend]) -> tuple[list[bytes], SchemaViolation | Refused | None]:
        """Return the encoded appends up to the first invalid one, and the error of that one.

        Each is validated on the state that the previous one leads to. That state is rolled back before other tasks run.
        """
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
        for at, (part, sent) in enumerate(zip(command.parts, messages, strict=True)):
            if not part.mutations:
                parts.append(part)
                continue
            append = Append(command.time_unix_ms, part.target, part.mutations, None, part.expected_seq)
            try:
                with self._expected_state(part.target) as state:
                    head = self._validate(RequestedAppend(append, sent, ""), state).head
            except SchemaViolation as found:
                found.refused.metadata.update(part=str(at), agent=part.target.agent, branch=part.target.branch)
                raise
            parts.append(part._replace(head=head))
        return replace(command, parts=tuple(parts), schemas=position)

    def _checked_step(self, command: EndStep, key: str) -> EndStep:
        append = Append(command.time_unix_ms, command.target, (command.mutation,), None, command.expected_seq)
        with self._expected_state(command.target) as state:
            checked = self._validate(RequestedAppend(append, (), key), state)
        return replace(command, schemas=checked.schemas, head=checked.head)

    def _validate(self, asked: RequestedAppend, state: _ExpectedState | None) -> Append:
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
        if command.expected_seq in {None, state.log.seq} and head.startswith(command.expected_hash):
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

    def _check_state(self, command: Append, state: _ExpectedState) -> None:
        """Apply the mutations to the state. If `core` will refuse them, leave the state unchanged."""
        mark = state.document.mark()
        try:
            new_versions = schemas.version_changes_at(state.newest, state.present, state.log.seq, command.mutations)
            stored = apply_mutations(state.document, command.mutations)
        except Refused:
            state.document.rollback_to(mark)
            return
        present = new_versions[-1][1] if new_versions else state.present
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
    def _expected_state(self, target: Target) -> Iterator[_ExpectedState | None]:
        """Yield the state of the log if it has a schema, or None. Changes to it are rolled back at the end."""
        newest = self._reads.schema_for_agent(target)
        if newest is None:
            yield None
            return
        found = self._log.read_or_stop(lambda: self._reads.head(target))
        if found is None:
            yield _ExpectedState(LogRecord(0, target), EditableState.empty(), newest, None)
            return
        present = self._log.read_or_stop(lambda: self._reads.state_version(found.log))
        try:
            yield _ExpectedState(found.log, found.document, newest, present)
        finally:
            found.document.rollback()

    @contextlib.asynccontextmanager
    async def _locked(self, targets: Sequence[Target], deadline: float) -> AsyncIterator[None]:
        """Hold the locks of these logs. Callers pass them in sorted order, which prevents deadlocks.

        Without the locks, concurrent calls on this node would invalidate each other's checks.

        Raises:
            Overloaded: a lock was not free before the deadline.
        """
        async with contextlib.AsyncExitStack() as stack:
            for target in targets:
                await stack.enter_async_context(self._lock(target, deadline))
            yield

    @contextlib.asynccontextmanager
    async def _lock(self, target: Target, deadline: float) -> AsyncIterator[None]:
        lock, waiting = self._locks.get(target, (asyncio.Lock(), 0))
        self._locks[target] = (lock, waiting + 1)
        try:
            try:
                async with asyncio.timeout_at(deadline):
                    await lock.acquire()
            except TimeoutError:
                raise Overloaded(_TOO_BUSY) from None
            try:
                yield
            finally:
                lock.release()
        finally:
            lock, waiting = self._locks.pop(target)
            if waiting > 1:
                self._locks[target] = (lock, waiting - 1)


def _version_hint(subject: Subject, version: int, newest: int) -> str:
    """Return how a program writes the newest version, if the state has an older one."""
    if version >= newest:
        return ""
    return (
        f". The state has version {version}, the newest is {newest}: to write that, connect with an upcaster or with "
        f"schemas=[tallystick.schemas.unchanged({str(subject)!r}, from_version={version})]"
    )


def is_unchecked(outcome: object) -> bool:
    """Return whether `core` refused a command because a schema or the log had changed since it was validated."""
    return isinstance(outcome, (Refusal, Refused)) and schemas.UNCHECKED in outcome.metadata


def before_unchecked[OutcomeT](outcomes: Iterable[OutcomeT]) -> list[OutcomeT]:
    """Return the outcomes up to the first unchecked one. That command and all later ones must be proposed again."""
    return list(takewhile(lambda outcome: not is_unchecked(outcome), outcomes))
