"""Change the state in the entry that completes a step.

- The state is migrated to the schema version of the program before the effect runs, as before an append.
- If the change is refused, or the function that makes it fails, the result is stored with a description of the change.
  The next call that has a change makes it, without the effect and only once.
"""

from __future__ import annotations

import inspect
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, replace
from typing import Final, TypeAlias

from tallystick._model import convert
from tallystick._model.json import JSON, JSONLike, encode
from tallystick._model.log import MAIN, Mutation, Operation
from tallystick.errors import Invalid, Reason, Refused, TallystickError, Unavailable
from tallystick.steps.large_results import LargeResults
from tallystick.steps.requests import StepRequests
from tallystick.steps.values import Step, StepError, step_of
from tallystick.v1 import step_pb2

Operations: TypeAlias = Operation | Sequence[Operation]
StepOperations: TypeAlias = Operations | Callable[[JSON], Operations | Awaitable[Operations]]
"""Operations on the state, or a function that returns them for the result of a step. It may be a coroutine function."""

REFUSED_CHANGE_BYTES: Final = 256 * 1024
"""Maximum size of a refused change that is stored with the result. Of a larger one, only the refusal is stored."""

Migrate: TypeAlias = Callable[[Mutation, int | None, float | None], Awaitable[int | None]]
"""Migrates the state for a mutation with an `expected_seq`, within `timeout_s`, and returns the new `expected_seq`."""


@dataclass(frozen=True, slots=True)
class StepChange:
    """The change of the state that belongs to a step, with the conditions of an append.

    Attributes:
        expected_seq: end of the log before the step began.
        refusal: reason why this program cannot change the state at all; None if it can.
    """

    change: StepOperations
    schema_version: int = 0
    expected_seq: int | None = None
    refusal: Refused | None = None

    async def operations(self, result: JSON) -> tuple[Operation, ...]:
        """Return the operations for a result. Raises what the function of the caller raises."""
        made = self.change(result) if callable(self.change) else self.change
        if inspect.isawaitable(made):
            made = await made
        operations = (made,) if isinstance(made, Operation) else tuple(made)
        for each in operations:
            if not isinstance(each, Operation):
                raise Invalid(f"a change consists of operations, as tallystick.ops makes them, not of {each!r:.100}")
        return operations

    def after(self, step: Step) -> StepChange:
        """Return the change for the log after the step began: that moved the end of the log by one."""
        is_next = self.expected_seq is not None and step.begun_seq == self.expected_seq + 1
        return replace(self, expected_seq=step.begun_seq) if is_next else self


class ChangeWriter:
    """Completes the steps of one agent together with changes of the state."""

    def __init__(self, writer: StepRequests, results: LargeResults, migrate: Migrate) -> None:
        self._writer = writer
        self._results = results
        self._migrate = migrate

    async def prepare(self, change: StepChange, timeout_s: float | None) -> StepChange:
        """Migrate the state before a step begins. A refusal is only noted, since the step may be completed."""
        mutation = Mutation.of(schema_version=change.schema_version)
        try:
            return replace(change, expected_seq=await self._migrate(mutation, change.expected_seq, timeout_s))
        except Refused as refusal:
            return replace(change, refusal=refusal)

    async def complete(
        self,
        step: tuple[str, int],
        result: JSONLike,
        operations: Sequence[Operation],
        change: StepChange,
        *,
        cause: str = "",
        idempotency_key: str | None = None,
        timeout_s: float | None = None,
    ) -> Step:
        """Complete an attempt at a step (name, attempt) with these operations. Raises as `Steps.complete`."""
        versions, ref = self._writer.calls.versions, self._writer.ref
        mutation = Mutation.of(*operations, schema_version=change.schema_version)
        expected_seq = await self._migrate(mutation, change.expected_seq, timeout_s)
        message = convert.mutation_message(*self._writer.calls.outgoing(ref.agent, (mutation,)))
        request = step_pb2.CompleteStepRequest(
            operations=message.operations,
            schema_version=message.schema_version,
            expected_seq=expected_seq,
        )
        try:
            return await self._send(request, step, result, cause, idempotency_key, timeout_s)
        except Refused:
            versions.invalidate((ref.agent, ref.branch or MAIN))
            raise

    async def complete_or_postpone(
        self, step: Step, result: JSON, change: StepChange, *, cause: str, timeout_s: float | None
    ) -> Exception | None:
        """Complete a running step with its change. If that is refused, store the result, and return the refusal.

        Raises:
            TallystickError: the result cannot be stored either, for example because another attempt is running.
        """
        at = (step.name, step.attempt)
        operations: Sequence[Operation] = ()
        try:
            operations = await change.operations(result)
        except Exception as error:  # noqa: BLE001 - whatever the caller's function raises: the effect has happened
            refusal = error
        else:
            try:
                await self.complete(at, result, operations, change.after(step), cause=cause, timeout_s=timeout_s)
            except Refused as error:
                refusal = error
            else:
                return None
        request = step_pb2.CompleteStepRequest(
            refused_change=_describe(self._redacted(operations), refusal, self._results.error)
        )
        await self._send(request, at, result, cause, None, timeout_s)
        refusal.add_note(
            f"step {step.name!r} is completed, but not its change of the state: the next call tries that again"
        )
        return refusal

    async def make_postponed(self, step: Step, change: StepChange, *, cause: str, timeout_s: float | None) -> None:
        """Make the change of a completed step that was refused before.

        Raises: as `complete`; the change can then be tried again.
        """
        result = await self._results.restored(step.result, timeout_s)
        operations = await change.operations(result)
        try:
            await self.complete(
                (step.name, step.attempt + 1), result, operations, change, cause=cause, timeout_s=timeout_s
            )
        except Refused as error:
            if error.reason is not Reason.STEP_CONFLICT:  # else another call made it meanwhile
                raise

    def _redacted(self, operations: Sequence[Operation]) -> Sequence[Operation]:
        (mutation,) = self._writer.calls.outgoing(self._writer.ref.agent, (Mutation.of(*operations),))
        return mutation.operations

    async def _send(
        self,
        request: step_pb2.CompleteStepRequest,
        step: tuple[str, int],
        result: JSONLike,
        cause: str,
        idempotency_key: str | None,
        timeout_s: float | None,
    ) -> Step:
        request.name, request.attempt = step
        request.result = await self._results.store(result, timeout_s)
        request.cause = cause
        try:
            answer = await self._writer.write(lambda node: node.steps.CompleteStep, request, timeout_s, idempotency_key)
        except TallystickError as error:
            if error.metadata.get("grpc_status") == "UNIMPLEMENTED":
                raise nodes_too_old() from None
            raise
        self._writer.calls.session.saw(answer.step.revision)
        return step_of(answer.step)


def nodes_too_old() -> Unavailable:
    """Return the error for a change that some nodes cannot read."""
    return Unavailable("a step can change the state only once all nodes are upgraded", reason=Reason.BEHIND)


def _describe(operations: Sequence[Operation], refusal: Exception, redact: Callable[[str], str]) -> bytes:
    """Return a description of a refused change as JSON text.

    Values of operations are JSON texts, since a value may be refused for its content.
    """
    reason = refusal.reason if isinstance(refusal, TallystickError) else type(refusal).__name__
    record: dict[str, JSONLike] = {"reason": str(reason), "message": StepError.of(refusal, redact).message}
    listed = [
        {"kind": str(each.kind), "path": each.path, "value_json": each.value_json.decode()} for each in operations
    ]
    text = encode({**record, "operations": listed})
    return text if len(text) <= REFUSED_CHANGE_BYTES else encode(record)
