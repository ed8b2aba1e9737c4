"""Send the writes of steps and turns, with agent, idempotency key and lease epoch."""

from __future__ import annotations

from collections.abc import Awaitable, Iterable
from typing import Protocol, TypeVar

from tallystick._model import convert
from tallystick._model.log import MAIN
from tallystick._rpc.calls import Answer, Calls, Method
from tallystick.leases.write_epoch import WriteEpoch
from tallystick.steps.kept_state import KeptState
from tallystick.v1 import common_pb2, state_pb2, step_pb2


class Written(Answer, Protocol):
    """The response to a write of a step or turn."""

    @property
    def replayed(self) -> bool:
        """Whether an earlier attempt of the request was committed, and this is its answer."""


AnswerT = TypeVar("AnswerT", bound=Written)
RequestT = TypeVar(
    "RequestT",
    step_pb2.BeginStepRequest,
    step_pb2.EndStepRequest,
    step_pb2.CompleteStepRequest,
    step_pb2.BeginTurnRequest,
    step_pb2.EndTurnRequest,
)


class StepRequests:
    """Sends the writes of one agent's steps and turns."""

    def __init__(self, calls: Calls, ref: common_pb2.AgentRef, fence: WriteEpoch, actor: str) -> None:
        self.calls = calls
        self.ref = ref
        self.actor = actor
        self.kept_state = KeptState()
        self._fence = fence

    async def write(
        self,
        method: Method[RequestT, AnswerT],
        request: RequestT,
        timeout_s: float | None,
        idempotency_key: str | None = None,
    ) -> AnswerT:
        """Complete a request with agent, key, epoch and actor, and send it. All attempts use the same key.

        The end of a step or turn is sent even if the caller is cancelled, since its work is done.

        Raises:
            StaleOwner: the lease was lost, and is marked so.
        """
        request.agent.CopyFrom(self.ref)
        request.idempotency_key = self.calls.key(idempotency_key)
        request.epoch, request.actor = self._fence.epoch, self.actor
        observing, log = self.calls.observing, (self.ref.agent, self.ref.branch or MAIN)
        news = observing.news(*log)
        if news is not None:
            request.observed.CopyFrom(news.message)
        key = request.idempotency_key
        begins = isinstance(request, step_pb2.BeginStepRequest | step_pb2.BeginTurnRequest)

        def send() -> Awaitable[AnswerT]:
            sending = self.calls.write(method, request, key=key, timeout_s=timeout_s)
            return sending if begins else self.calls.background.complete(sending, self.ref.agent)

        kept_seq = self.kept_state.seq
        answer = await self._fence.send(request, send)
        seq = _written_seq(answer)
        if isinstance(answer, step_pb2.BeginStepResponse) and answer.granted:  # also if the first answer was lost
            self.kept_state.saw_begin(answer.step.begun_seq, kept_seq)
        elif seq:
            changes: Iterable[state_pb2.Operation]
            changes = request.operations if isinstance(request, step_pb2.CompleteStepRequest) else []
            self.kept_state.saw_entry(seq, [convert.operation(each) for each in changes])
        if seq:
            observing.record_carried(*log, news)
            observing.record_write(*log, seq, seq, b"")
        return answer


def _written_seq(answer: Written) -> int:
    """Return the seq of the written mutation; 0 if a retry or another client's step made the write unnecessary."""
    match answer:
        case step_pb2.BeginStepResponse(granted=True, replayed=False):
            return answer.step.begun_seq
        case step_pb2.EndStepResponse(replayed=False):
            return answer.step.ended_seq
        case step_pb2.TurnResponse(replayed=False):
            return answer.seq
        case _:
            return 0
