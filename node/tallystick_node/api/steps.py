"""Implements `tallystick.v1.StepService`: begins, ends and reads steps and turns.

Each write appends a mutation of a reserved kind, which is built here; `core` decides whether the log accepts it. A
change of the state is validated as an append is.
"""

from __future__ import annotations

from functools import partial
from typing import Final

from tallystick._model.step_names import is_note
from tallystick.errors import Invalid
from tallystick.v1 import common_pb2, step_pb2, step_pb2_grpc
from tallystick_node.api import calls, messages
from tallystick_node.api.calls import Context, read_options
from tallystick_node.api.headers import Headers
from tallystick_node.consensus.replica import Replica
from tallystick_node.core import limits
from tallystick_node.core.checks import check_count, check_name, check_target
from tallystick_node.core.leases import ReleaseLease
from tallystick_node.core.logs import MutationEvent
from tallystick_node.core.steps import (
    BeginStep,
    BeginTurn,
    EndStep,
    EndTurn,
    StepRecord,
    StepResult,
    StepStatus,
    StoreStep,
    TurnResult,
    effect_key,
)
from tallystick_node.core.types import Mutation, Refusal, Target
from tallystick_node.encoding.commands import batch_commands, encode_command, encode_request
from tallystick_node.encoding.steps import (
    HAS_DETAILS,
    Failure,
    call_mutation,
    completed_mutation,
    details_of,
    failed_mutation,
    failure_of,
    first_begin,
    preview_of,
    refused_change_of,
    result_of,
    step_begun_mutation,
    turn_begun_mutation,
    turn_ended_mutation,
    with_details,
)
from tallystick_node.services.applier import Outcomes
from tallystick_node.services.replicated_log import ReplicatedLog, page_items, unwrap_outcome
from tallystick_node.services.schema_checks import SchemaChecks
from tallystick_node.storage.state.queries import StateQueries
from tallystick_node.versions import Since

type _EndCommand = EndStep
"""Within the servicer, `EndStep` is the name of a method."""

type _EndWrite = calls.Write[StepResult, step_pb2.EndStepResponse]

type WriteRequest = (
    step_pb2.BeginStepRequest
    | step_pb2.EndStepRequest
    | step_pb2.CompleteStepRequest
    | step_pb2.BeginTurnRequest
    | step_pb2.EndTurnRequest
)


class StepServicer(calls.StoreServicer, step_pb2_grpc.StepServiceServicer):
    """Implements `tallystick.v1.StepService`."""

    add_to = step_pb2_grpc.add_StepServiceServicer_to_server

    def __init__(
        self,
        log: ReplicatedLog,
        reads: StateQueries,
        headers: Headers,
        checks: SchemaChecks,
        replica: Replica[Outcomes],
    ) -> None:
        super().__init__(log, reads, headers)
        self._checks = checks
        self._replica = replica

    def writes(self) -> dict[str, calls.Prepare]:
        return {
            "/tallystick.v1.StepService/BeginStep": self._begin,
            "/tallystick.v1.StepService/EndStep": self._single_end,
            "/tallystick.v1.StepService/CompleteStep": self._unvalidated_completion,
        }

    @calls.unary
    async def BeginStep(self, request: step_pb2.BeginStepRequest, context: Context) -> step_pb2.BeginStepResponse:
        """Begin an attempt at a step. If the step is running or completed, return it unchanged."""
        return await self._commit(self._begin(request, context), context)

    def _begin(
        self, request: step_pb2.BeginStepRequest, context: Context
    ) -> calls.Write[StepResult, step_pb2.BeginStepResponse]:
        target, name = messages.target(request.agent), request.name
        mutation = step_begun_mutation(
            name, request.retry_of + 1, request.input_digest, request.cause, _observed(request)
        )
        command = BeginStep(
            self._log.unix_ms(),
            target,
            name,
            request.retry_of,
            mutation,
            epoch=request.epoch,
            actor=calls.actor(context, request.actor),
            has_named_effect=True,
            expected_seq=request.expected_seq if request.HasField("expected_seq") else None,
            elapsed_ms=request.elapsed_ms,
            call=call_mutation(request.call) if request.call else None,
        )
        return calls.Write(command, StepResult, partial(self._begun, target), request.idempotency_key)

    def _begun(self, target: Target, done: StepResult, header: common_pb2.ResponseHeader) -> step_pb2.BeginStepResponse:
        return step_pb2.BeginStepResponse(
            header=header,
            step=self._step(target, done.record, done.end),
            granted=done.is_granted,
            replayed=done.replayed,
            may_change_state=True,
        )

    @calls.unary
    async def EndStep(self, request: step_pb2.EndStepRequest, context: Context) -> step_pb2.EndStepResponse:
        if (write := self._single_end(request, context)) is not None:
            return await self._commit(write, context)
        command = self._end_command(request, context)
        done = await self._end_in_batch(request, command, calls.timeout_s(context))
        return self._ended(command.target, done, self._headers.make())

    def _single_end(self, request: step_pb2.EndStepRequest, context: Context) -> _EndWrite | None:
        """Return the write of a request that needs only one command."""
        if request.releases_lease or (request.begins and self._log.version < Since.WHOLE_STEPS):
            return None
        command, key = self._end_command(request, context), "" if request.begins else request.idempotency_key
        return calls.Write(command, StepResult, partial(self._ended, command.target), key)

    def _ended(self, target: Target, done: StepResult, header: common_pb2.ResponseHeader) -> step_pb2.EndStepResponse:
        step = self._step(target, done.record, None)
        answer = step_pb2.EndStepResponse(header=header, step=step, replayed=done.replayed)
        if done.end is not None and HAS_DETAILS in done.end.raw:
            answer.has_details = bool(details_of(done.end.raw, done.record))
        return answer

    def _end_command(self, request: step_pb2.EndStepRequest, context: Context) -> _EndCommand | StoreStep:
        """Return the command that ends a step. With `begins`, it also begins the step if all members can read that."""
        name, attempt, cause, observed = request.name, request.attempt, request.cause, _observed(request)
        match end := request.WhichOneof("end"):
            case "result":
                mutation = completed_mutation(name, attempt, request.result, cause, observed, preview=request.preview)
            case "error":
                failure = Failure(request.error.type, request.error.message)
                mutation = failed_mutation(name, attempt, failure, cause, observed, preview=request.preview)
            case _:
                raise Invalid("a step must end with either a result or an error", metadata={"field": "end"})
        epoch, version, has_failed = request.epoch, self._log.version, end == "error"
        if request.details and version >= Since.STEP_DETAILS:
            mutation = with_details(mutation, name, attempt, request.details)
        if (request.begins and attempt != 1) or (not epoch and (request.begins or request.releases_lease)):
            raise Invalid(
                "`begins` and `releases_lease` need the epoch of a lease, and `begins` is only for attempt 1",
                metadata={"field": "begins" if request.begins else "releases_lease"},
            )
        now_ms, target, actor = self._log.unix_ms(), messages.target(request.agent), calls.actor(context, request.actor)
        as_note = is_note(name) and version >= Since.NOTES_ARE_NO_PROGRESS
        if request.begins and version >= Since.WHOLE_STEPS:
            begin = first_begin(name, cause)
            return StoreStep(
                now_ms, target, name, begin, mutation, has_failed, epoch, actor, request.elapsed_ms, is_note=as_note
            )
        return EndStep(now_ms, target, name, attempt, has_failed, mutation, epoch=epoch, actor=actor, is_note=as_note)

    async def _end_in_batch(
        self, request: step_pb2.EndStepRequest, end: _EndCommand | StoreStep, timeout_s: float
    ) -> StepResult:
        """Commit the end of a step in one entry with the release of the lease after it, or its begin before it.

        Those two need no keys, since they change nothing if they are repeated.
        """
        now_ms, target, epoch, actor = end.time_unix_ms, end.target, end.epoch, end.actor
        commands = [encode_request(end, request.idempotency_key) if isinstance(end, EndStep) else encode_command(end)]
        if has_begin := request.begins and isinstance(end, EndStep):
            begin = BeginStep(
                now_ms,
                target,
                end.name,
                0,
                Mutation(first_begin(end.name, request.cause), ()),
                epoch=epoch,
                actor=actor,
                has_named_effect=True,
                elapsed_ms=request.elapsed_ms,
            )
            commands.insert(0, encode_command(begin))
        if request.releases_lease:
            commands.append(encode_command(ReleaseLease(now_ms, target, epoch, actor)))
        (batch,) = batch_commands(commands)
        outcomes = await self._log.propose(batch, timeout_s)
        ended = outcomes[has_begin]
        # A refused begin says why there is no step to end.
        is_cause = isinstance(ended, Refusal) and isinstance(outcomes[0], Refusal)
        return unwrap_outcome(outcomes[0] if is_cause else ended, StepResult)

    @calls.unary
    async def CompleteStep(self, request: step_pb2.CompleteStepRequest, context: Context) -> step_pb2.EndStepResponse:
        """End the current attempt at a step with its result, and change the state in the same entry."""
        command, key, timeout_s = self._completion(request, context), request.idempotency_key, calls.timeout_s(context)
        if request.operations:
            done = await self._checks.end_step(command, key, timeout_s)
        else:
            done = await self._log.submit(command, timeout_s, StepResult, key=key)
        return self._ended(command.target, done, self._headers.make())

    def _unvalidated_completion(self, request: step_pb2.CompleteStepRequest, context: Context) -> _EndWrite | None:
        """Return the write of a request in a namespace without schemas. The core refuses it if one comes first."""
        if self._log.read_or_stop(partial(self._reads.registry.position, request.agent.namespace)):
            return None
        command = self._completion(request, context)
        return calls.Write(command, StepResult, partial(self._ended, command.target), request.idempotency_key)

    def _completion(self, request: step_pb2.CompleteStepRequest, context: Context) -> _EndCommand:
        if request.operations and request.refused_change:
            raise Invalid("a change is either made or refused", metadata={"field": "refused_change"})
        mutation = completed_mutation(
            request.name,
            request.attempt,
            request.result,
            request.cause,
            _observed(request),
            operations=request.operations,
            schema_version=request.schema_version,
            refused_change=request.refused_change,
            preview=request.preview,
        )
        if request.details and self._log.version >= Since.STEP_DETAILS:
            mutation = with_details(mutation, request.name, request.attempt, request.details)
        return EndStep(
            time_unix_ms=self._log.unix_ms(),
            target=messages.target(request.agent),
            name=request.name,
            attempt=request.attempt,
            has_failed=False,
            mutation=mutation,
            epoch=request.epoch,
            actor=calls.actor(context, request.actor),
            expected_seq=request.expected_seq if request.HasField("expected_seq") else None,
            is_change_refused=bool(request.refused_change),
        )

    @calls.unary
    async def GetStep(self, request: step_pb2.GetStepRequest, context: Context) -> step_pb2.GetStepResponse:
        target = messages.target(request.agent)
        check_target(target)
        check_name("name", request.name)
        await self._log.ready(read_options(request.options, context))
        found = self._log.read_or_stop(lambda: self._reads.steps.step(target, request.name))
        return step_pb2.GetStepResponse(header=self._headers.make(), step=self._step(target, found.record, found.end))

    @calls.unary
    async def ListSteps(self, request: step_pb2.ListStepsRequest, context: Context) -> step_pb2.ListStepsResponse:
        target, after, steps = messages.target(request.agent), request.after, self._reads.steps
        check_target(target)
        if after:
            check_name("after", after)
        await self._log.ready(read_options(request.options, context))
        items = page_items("limit", request.limit)
        if request.HasField("lasting") or request.first_with:
            return self._selected_steps(target, request, items)
        if request.results_only:
            results = self._log.read_or_stop(lambda: steps.results(target, after, items))
            if request.as_lists:
                return step_pb2.ListStepsResponse(
                    header=self._headers.make(),
                    names=[name for name, _, _ in results.items],
                    results=[result for _, _, result in results.items],
                    more=results.more,
                )
            listed, more = [_completed(*each) for each in results.items], results.more
        else:
            page = self._log.read_or_stop(lambda: steps.steps(target, after, items, with_ends=request.with_results))
            listed, more = [self._step(target, record, end) for record, end in page.items], page.more
            if request.with_causes and not request.with_results:
                causes = self._log.read_or_stop(lambda: [steps.cause(each.record) for each in page.items])
                for info, cause in zip(listed, causes, strict=True):
                    if cause is not None:
                        info.cause = cause
        return step_pb2.ListStepsResponse(header=self._headers.make(), steps=listed, more=more)

    @calls.unary
    async def BeginTurn(self, request: step_pb2.BeginTurnRequest, context: Context) -> step_pb2.TurnResponse:
        target, actor = messages.target(request.agent), calls.actor(context, request.actor)
        mutation = turn_begun_mutation(request.abandons, request.note, request.cause, _observed(request))
        command = BeginTurn(self._log.unix_ms(), target, request.abandons, mutation, epoch=request.epoch, actor=actor)
        done = await self._log.submit(command, calls.timeout_s(context), TurnResult, key=request.idempotency_key)
        return _turn_response(done, header=self._headers.make())

    @calls.unary
    async def EndTurn(self, request: step_pb2.EndTurnRequest, context: Context) -> step_pb2.TurnResponse:
        target, actor = messages.target(request.agent), calls.actor(context, request.actor)
        mutation = turn_ended_mutation(request.turn, request.note, request.cause, _observed(request))
        command = EndTurn(self._log.unix_ms(), target, request.turn, mutation, epoch=request.epoch, actor=actor)
        done = await self._log.submit(command, calls.timeout_s(context), TurnResult, key=request.idempotency_key)
        return _turn_response(done, header=self._headers.make())

    def _selected_steps(
        self, target: Target, request: step_pb2.ListStepsRequest, items: int
    ) -> step_pb2.ListStepsResponse:
        steps, wanted = self._reads.steps, request.lasting
        check_count("first_with", len(request.first_with), limits.PAGE_ITEMS)
        response = step_pb2.ListStepsResponse(header=self._headers.make(), is_selected=True)
        if request.first_with:
            first = self._log.read_or_stop(lambda: steps.first_with(target, request.first_with))
            response.steps.extend(self._step(target, record, None) for record in first)
            return response
        found = self._log.read_or_stop(lambda: steps.lasting(target, wanted.since_unix_ms, wanted.before_seq, items))
        for record, input_digest in found:
            response.steps.append(self._step(target, record, None))
            response.steps[-1].input_digest = input_digest
        response.more = len(found) == items
        return response

    def _step(self, target: Target, record: StepRecord, end: MutationEvent | None) -> step_pb2.StepInfo:
        info = _info.compiled(record, effect_key=effect_key(self._replica.effects_id, target, record))
        if end is not None and record.status.is_completed:
            info.result, info.refused_change = result_of(end.raw, record), refused_change_of(end.raw, record)
        elif end is not None:
            info.error.type, info.error.message = failure_of(end.raw, record)
        if end is not None:
            info.preview, info.details = preview_of(end.raw, record), details_of(end.raw, record)
        return info


_turn_response: Final = messages.fields(TurnResult, step_pb2.TurnResponse, given=("header",))


def _observed(request: WriteRequest) -> common_pb2.Observed | None:
    return request.observed if request.HasField("observed") else None


def _completed(name: str, attempt: int, result: bytes) -> step_pb2.StepInfo:
    return step_pb2.StepInfo(name=name, status=step_pb2.STEP_STATUS_COMPLETED, attempt=attempt, result=result)


_info: Final = messages.fields(
    StepRecord,
    step_pb2.StepInfo,
    given=("effect_key",),
    revision=("", lambda record: messages.revision(record.ended_position or record.begun_position)),
    status=lambda status: int(StepStatus.COMPLETED if status.is_completed else status),
    omit=(
        "effect_origin",
        "begun_position",
        "ended_position",
        "result",
        "error",
        "refused_change",
        "preview",
        "details",
        "input_digest",
        "cause",
    ),
)
