"""What a trial has in place of the store: copies of states, its steps and its output, all in memory."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Any, Final, NoReturn, cast

import orjson
from msgspec import Raw

from tallystick._model import convert
from tallystick._model.json import JSON, decode, encode
from tallystick._model.log import MAIN, Operation
from tallystick._model.selection import Selection
from tallystick.errors import Conflict, Invalid, Reason
from tallystick.history.diff import digest
from tallystick.outbox.apply_operations import apply_operation
from tallystick.runs.log import AgentLog, Change, Effect, StoredStep
from tallystick.v1 import reads_pb2, state_pb2, workflow_pb2
from tallystick.workflows.output import EVENT_OVERHEAD_BYTES, RUN_OUTPUT_BYTES
from tallystick.workflows.store import WorkflowStore
from tallystick.workflows.trials import case
from tallystick.workflows.trials.case import Case, State

_ON_STATE: Final = (
    state_pb2.ReadRequest,
    reads_pb2.ReadStatesRequest,
    state_pb2.AppendRequest,
    state_pb2.CheckpointRequest,
)


class OwnState:
    """The copy of the run's own state.

    Attributes:
        newest: None if retention has removed the original's.
        changes: those since the last call ended.
    """

    def __init__(self, first: State | None) -> None:
        self.newest, self.changes = first, list[case.Change]()

    def change(self, operations: Sequence[Operation], version: int = 0) -> None:
        """Apply operations. Raises `Invalid` if they don't fit."""
        if state := self.newest:
            value = case.value_of(state.value)
            for each in operations:
                value = apply_operation(value, each)
            self.newest = State(Raw(encode(value)), state.seq + 1, version or state.version)
            made = [(each.kind, each.path, each.value_json.decode()) for each in operations]
            self.changes.append(case.Change(state.seq + 1, made, version))

    def repeat(self, changes: Iterable[case.Change]) -> None:
        """Make changes of the original. After the trial has gone another way, some may no longer fit."""
        for each in sorted(changes, key=lambda each: each.seq):
            with suppress(Invalid):
                self.change(each.to_apply(), each.version)


class Copies:
    """The `Sandbox` of a trial. It answers requests about the states of its case, from whichever client they come."""

    def __init__(self, original: Case, stop: Callable[[str], NoReturn]) -> None:
        self.conversations: Final[dict[str, Any]] = {}
        self.own: Final = OwnState(original.states.get(original.agent))
        self._case, self._stop = original, stop

    def answer(self, request: Any) -> Any:
        """Return the answer to a request, or None if it isn't about a copy."""
        if not isinstance(request, _ON_STATE) or request.agent.namespace != self._case.namespace:
            return None
        name, is_own = request.agent.agent, request.agent.agent == self._case.agent
        if request.agent.branch not in ("", MAIN) or not (is_own or name in self._case.states):
            return None
        if (state := self.own.newest if is_own else self._case.states[name]) is None:
            self._stop("it uses the state, but retention has removed the one that the original had")
        if isinstance(request, state_pb2.ReadRequest):
            return self._read(state, request) if self._is_newest(name, state, request) else None
        if isinstance(request, reads_pb2.ReadStatesRequest):
            return (
                _parts(state, request) if all(self._is_newest(name, state, each) for each in request.points) else None
            )
        if not is_own:
            return None
        if request.HasField("expected_seq") and request.expected_seq != state.seq:
            raise Conflict("the log has moved", reason=Reason.SEQ_CONFLICT, metadata={"head_seq": str(state.seq)})
        if isinstance(request, state_pb2.CheckpointRequest):
            return state_pb2.CheckpointResponse(checkpoint=state_pb2.CheckpointInfo(name=request.name, seq=state.seq))
        return self._append(state, request)

    def _is_newest(self, name: str, state: State, point: state_pb2.ReadRequest | reads_pb2.ReadPoint) -> bool:
        """Earlier states are those of the store. The copy has only its newest one."""
        if point.WhichOneof("at") == "seq" and self._case.states[name].seq < point.seq < state.seq:
            self._stop("it reads an earlier version of its own changes, which a trial doesn't keep")
        return point.WhichOneof("at") is None or (point.HasField("seq") and point.seq >= state.seq)

    def _read(self, state: State, request: state_pb2.ReadRequest) -> state_pb2.ReadResponse:
        answer = state_pb2.ReadResponse(seq=state.seq, state_version=state.version)
        if request.digest_only:
            answer.state_digest = digest(case.value_of(state.value))
        else:
            answer.state = bytes(state.value)
        return answer

    def _append(self, before: State, request: state_pb2.AppendRequest) -> state_pb2.AppendResponse:
        mutations = list(map(convert.mutation, request.mutations))
        version = max((each.schema_version for each in mutations if each.operations), default=0)
        self.own.change([operation for each in mutations for operation in each.operations], version)
        answer = state_pb2.AppendResponse(first_seq=before.seq + 1, last_seq=before.seq + 1)
        if request.HasField("checkpoint"):
            answer.checkpoint.name, answer.checkpoint.seq = request.checkpoint.name, answer.last_seq
        return answer


def _parts(state: State, request: reads_pb2.ReadStatesRequest) -> reads_pb2.ReadStatesResponse:
    parts = Selection(request.selection).parts_of(orjson.loads(bytes(state.value)))
    selected = reads_pb2.SelectedState(parts=parts, seq=state.seq, state_version=state.version)
    return reads_pb2.ReadStatesResponse(states=[selected for _ in request.points])


class TrialLog:
    """The `RunLog` of a trial. It is no `AgentLog`, so the run takes no permits either.

    Attributes:
        results: by the names of the steps, their text as a store would have it.
    """

    def __init__(self, log: AgentLog, store: WorkflowStore, copies: Copies) -> None:
        self.agent, self.results = log.agent, dict[str, bytes]()
        self._store, self._copies, self._seqs = store, copies, dict[str, int]()

    async def step(self, name: str, effect: Effect, *, change: Change | None = None, **_options: object) -> JSON:
        if name not in self.results:
            # With the original's key, a service would take a live step for the original's, also before that is made.
            text = self._store.values.text(await effect(self._store.calls.runtime.new_key()))
            if operations := change and change():
                self._copies.own.change(operations)
            self.results[name], self._seqs[name] = text, len(self._seqs) + 1
        return await self._store.values.restored(self.results[name])

    async def find(self, name: str) -> StoredStep | None:
        if (text := self.results.get(name)) is None:
            return None
        return StoredStep(is_completed=True, result=await self._store.values.restored(text), ended_seq=self._seqs[name])

    def ended_seq(self, name: str) -> int:
        return self._seqs.get(name, 0)

    async def state(self) -> JSON:
        return cast("JSON", (await self.agent._aside().rehydrate(tail=0)).state)  # noqa: SLF001

    async def store_begin(self, name: str) -> None:
        """Begins are not stored."""

    def deferred_begin(self, _name: str) -> None:
        """None is deferred."""

    async def causes(self, _seqs: Sequence[int]) -> dict[int, str]:
        return {}

    async def used_prefixes(self, _prefixes: Sequence[str]) -> list[str]:
        return []

    async def first_mark(self, _prefix: str) -> bytes:
        return b""


class TrialOutput:
    """Takes the place of `Output`.

    Attributes:
        values: the events that the code has emitted, without those that were withdrawn.
    """

    is_over_budget = False

    def __init__(self, on_usage: Callable[[str, Mapping[str, float]], None], stop: Callable[[str], NoReturn]) -> None:
        self.values: list[workflow_pb2.OutputEvent] = []
        self._on_usage, self._stop, self._size_bytes = on_usage, stop, 0

    def add(self, event: workflow_pb2.OutputEvent, _begin: object = None) -> None:
        if event.kind == workflow_pb2.OUTPUT_KIND_USAGE:
            self._on_usage(event.step, orjson.loads(event.value))
        elif event.kind == workflow_pb2.OUTPUT_KIND_RESET:
            self.values = [each for each in self.values if each.step != event.step]
        else:
            self._size_bytes += len(event.value) + EVENT_OVERHEAD_BYTES
            if self._size_bytes > RUN_OUTPUT_BYTES:
                self._stop("its output has reached the limit of a run")
            self.values.append(event)

    def decoded(self) -> list[JSON]:
        return [decode(each.value) for each in self.values]

    async def flush(self) -> None:
        """Nothing is sent."""

    def raise_if_refused(self, _step: str) -> None:
        """Nothing is refused."""
