"""Implements `tallystick.v1.StepService`: begins, ends and reads steps and turns."""

from __future__ import annotations

from typing import Final, TypeAlias

from tallystick.errors import Invalid
from tallystick.v1 import step_pb2, step_pb2_grpc
from tallystick_node.api import calls, messages
from tallystick_node.api.calls import Context, read_options
from tallystick_node.api.causality import observed_in
from tallystick_node.api.headers import Headers
from tallystick_node.core.logs import MutationEvent
from tallystick_node.core.steps import StepRecord, StepStatus, TurnResult
from tallystick_node.core.types import Target
from tallystick_node.encoding.steps import Failure, failure_of, refused_change_of, result_of
from tallystick_node.services.logs import WriteOptions
from tallystick_node.services.steps import Completion, StepService

WriteRequest: TypeAlias = (
    step_pb2.BeginStepRequest
    | step_pb2.EndStepRequest
    | step_pb2.CompleteStepRequest
    | step_pb2.BeginTurnRequest
    | step_pb2.EndTurnRequest
)


class StepServicer(calls.Servicer, step_pb2_grpc.StepServiceServicer):
    """Implements `tallystick.v1.StepService`."""

    add_to = step_pb2_grpc.add_StepServiceServicer_to_server

    def __init__(self, steps: StepService, headers: Headers) -> None:
        self._steps = steps
        self._headers = headers

    @calls.unary
    async def BeginStep(self, request: step_pb2.BeginStepRequest, context: Context) -> step_pb2.BeginStepResponse:
        write = _write(request, context)
        done = await self._steps.begin(
            write,
            request.name,
            retry_of=request.retry_of,
            input_digest=request.input_digest,
            cause=request.cause,
            epoch=request.epoch,
            observed=observed_in(request),
        )
        step = self._step(write.target, done.record, done.end)
        return step_pb2.BeginStepResponse(
            header=self._headers.make(),
            step=step,
            granted=done.is_granted,
            replayed=done.replayed,
            may_change_state=self._steps.may_change_state,
        )

    @calls.unary
    async def EndStep(self, request: step_pb2.EndStepRequest, context: Context) -> step_pb2.EndStepResponse:
        write, end = _write(request, context), _end(request)
        done = await self._steps.end(
            write,
            request.name,
            request.attempt,
            end,
            cause=request.cause,
            epoch=request.epoch,
            observed=observed_in(request),
        )
        step = self._step(write.target, done.record, None)
        return step_pb2.EndStepResponse(header=self._headers.make(), step=step, replayed=done.replayed)

    @calls.unary
    async def CompleteStep(self, request: step_pb2.CompleteStepRequest, context: Context) -> step_pb2.EndStepResponse:
        write = _write(request, context)
        if request.HasField("expected_seq"):
            write = write._replace(expected_seq=request.expected_seq)
        done = await self._steps.complete(
            write,
            request.name,
            request.attempt,
            Completion(request.result, request.operations, request.schema_version, request.refused_change),
            cause=request.cause,
            epoch=request.epoch,
            observed=observed_in(request),
        )
        step = self._step(write.target, done.record, None)
        return step_pb2.EndStepResponse(header=self._headers.make(), step=step, replayed=done.replayed)

    @calls.unary
    async def GetStep(self, request: step_pb2.GetStepRequest, context: Context) -> step_pb2.GetStepResponse:
        named = messages.target(request.agent)
        found = await self._steps.step(named, request.name, read_options(request.options, context))
        return step_pb2.GetStepResponse(header=self._headers.make(), step=self._step(named, found.record, found.end))

    @calls.unary
    async def ListSteps(self, request: step_pb2.ListStepsRequest, context: Context) -> step_pb2.ListStepsResponse:
        named, how = messages.target(request.agent), read_options(request.options, context)
        if request.results_only:
            results = await self._steps.results(named, request.after, request.limit, how)
            if request.as_lists:
                return step_pb2.ListStepsResponse(
                    header=self._headers.make(),
                    names=[name for name, _, _ in results.items],
                    results=[result for _, _, result in results.items],
                    more=results.more,
                )
            listed, more = [_completed(*each) for each in results.items], results.more
        else:
            page = await self._steps.steps(named, request.after, request.limit, how, with_ends=request.with_results)
            listed, more = [self._step(named, record, end) for record, end in page.items], page.more
        return step_pb2.ListStepsResponse(header=self._headers.make(), steps=listed, more=more)

    @calls.unary
    async def BeginTurn(self, request: step_pb2.BeginTurnRequest, context: Context) -> step_pb2.TurnResponse:
        write = _write(request, context)
        return self._turned(
            await self._steps.begin_turn(
                write,
                abandons=request.abandons,
                note=request.note,
                cause=request.cause,
                epoch=request.epoch,
                observed=observed_in(request),
            )
        )

    @calls.unary
    async def EndTurn(self, request: step_pb2.EndTurnRequest, context: Context) -> step_pb2.TurnResponse:
        write = _write(request, context)
        return self._turned(
            await self._steps.end_turn(
                write,
                request.turn,
                note=request.note,
                cause=request.cause,
                epoch=request.epoch,
                observed=observed_in(request),
            )
        )

    def _step(self, target: Target, record: StepRecord, end: MutationEvent | None) -> step_pb2.StepInfo:
        return _step(self._steps.effect_key(target, record), record, end)

    def _turned(self, done: TurnResult) -> step_pb2.TurnResponse:
        return _turn_response(done, header=self._headers.make())


_turn_response: Final = messages.fields(TurnResult, step_pb2.TurnResponse, given=("header",))


def _write(request: WriteRequest, context: Context) -> WriteOptions:
    return WriteOptions(
        target=messages.target(request.agent),
        key=request.idempotency_key,
        expected_seq=None,
        actor=calls.actor(context, request.actor),
        timeout_s=calls.timeout_s(context),
    )


def _end(request: step_pb2.EndStepRequest) -> bytes | Failure:
    match request.WhichOneof("end"):
        case "result":
            return request.result
        case "error":
            return Failure(request.error.type, request.error.message)
        case _:
            raise Invalid("a step must end with either a result or an error", metadata={"field": "end"})


def _completed(name: str, attempt: int, result: bytes) -> step_pb2.StepInfo:
    return step_pb2.StepInfo(name=name, status=step_pb2.STEP_STATUS_COMPLETED, attempt=attempt, result=result)


_info: Final = messages.fields(
    StepRecord,
    step_pb2.StepInfo,
    given=("effect_key",),
    revision=("", lambda record: messages.revision(record.ended_position or record.begun_position)),
    status=lambda status: int(StepStatus.COMPLETED if status.is_completed else status),
    omit=("effect_origin", "begun_position", "ended_position", "result", "error", "refused_change"),
)


def _step(effect_key: str, record: StepRecord, end: MutationEvent | None) -> step_pb2.StepInfo:
    info = _info(record, effect_key=effect_key)
    if end is not None and record.status.is_completed:
        info.result, info.refused_change = result_of(end.raw, record), refused_change_of(end.raw, record)
    elif end is not None:
        info.error.type, info.error.message = failure_of(end.raw, record)
    return info
