"""Reads a run from the store as the `Case` of a trial."""

from __future__ import annotations

import bisect
import math
from collections.abc import Container, Sequence
from contextlib import aclosing, suppress
from typing import Any, Final, cast

from msgspec import Raw

from tallystick._model.json import decode, encode, to_unix_ms
from tallystick._model.log import Snapshot
from tallystick._model.names import NAME_CHARS, quote
from tallystick.errors import Compacted, Conflict, Denied, NotFound, Reason
from tallystick.runs.call_identity.identity import ONCE, stored_label
from tallystick.runs.call_identity.origin import Origin
from tallystick.runs.notes import CUT
from tallystick.v1 import workflow_pb2
from tallystick.workflows.run_calls import CallReader, RunCall
from tallystick.workflows.store import WorkflowStore
from tallystick.workflows.trials.case import Case, Change, Record, State, check_size, parse, split_result, value_of
from tallystick.workflows.values import STATUSES, TRIAL, RunStatus, steps_name

TRIAL_STEP: Final = "tallystick-trial"
"""The step in which a fork makes its trial. Its result has that trial as a case."""

EARLIER_STEPS: Final = 1000
"""A trial knows this many of the steps with `once_per` that other runs of its original's agent have made."""

_CONVERSATIONS: Final = "pydantic-ai/conversations/"


async def read_case(store: WorkflowStore, agent: str, run_id: str) -> Case:
    """Return a run as it is now. For a fork, return its trial.

    Raises:
        Conflict: it is a fork that hasn't ended.
        Invalid: it is too large.
    """
    run = (await store.get(agent, run_id)).run
    if not run.workflow.startswith(TRIAL):
        return await _read_run(store, run)
    if (case := await case_of_fork(store, run)) is None:
        text = f"run {run_id!r} of agent {agent!r} is a trial that hasn't ended"
        raise Conflict(text, reason=Reason.RUN_CONFLICT, metadata={"run": run_id}, advice="Wait for its result.")
    return case


async def case_of_fork(store: WorkflowStore, run: workflow_pb2.RunInfo) -> Case | None:
    """Return the last trial of a fork, or None if none has ended."""
    steps, prefix = store.calls.client.agent(run.agent).steps, f"{steps_name(run.token)}:{stored_label(TRIAL_STEP)}:"
    ended = [each async for each in steps.list(prefix=prefix, results=True) if each.result_json]
    if not ended:
        return None
    stored = cast("dict[str, str]", await store.load(max(ended, key=lambda each: each.ended_seq).result_json))
    return parse(stored["case"].encode(), f"the trial of run {run.id!r}")


async def _read_run(store: WorkflowStore, run: workflow_pb2.RunInfo) -> Case:
    reader, status, records, size_bytes = CallReader(store, run), STATUSES[run.status], list[Record](), 0
    calls = await reader.calls()
    cuts = {each.value.get("call"): each.value["after_s"] for each in reader.notes if each.kind == CUT}
    for call in calls:
        records.append(record := await _record(store, reader, call))
        record.cut_s, size_bytes = cuts.get(call.id, 0), size_bytes + len(record.result)
        check_size(size_bytes, f"the history of run {run.id!r}")
    states = await _conversations(store, calls)
    with suppress(Compacted):  # A trial needs the state only if its code uses it.
        states[run.agent] = await _state_and_changes(store, run, records)
    result, shape = split_result(await store.values.load(run.result, None) if status is RunStatus.DONE else b"")
    return Case(
        namespace=store.namespace,
        agent=run.agent,
        id=run.id,
        workflow=run.workflow,
        token=run.token,
        schedule=run.schedule,
        status=status.value,
        arguments=Raw(await store.values.load(run.arguments, None)),
        result=result,
        shape=shape,
        error=await store.error_text(run) if status is RunStatus.FAILED else "",
        usage=cast("dict[str, float]", decode(run.usage or b"{}")),
        states=states,
        calls=records,
        earlier=await _earlier_steps(store, run, {each.id for each in records}),
    )


async def _earlier_steps(store: WorkflowStore, run: workflow_pb2.RunInfo, own: Container[str]) -> list[Record]:
    """A run stores nothing when it gets the result of such a step."""
    found, count, size_bytes = list[Record](), 0, 0
    with suppress(NotFound):
        async with aclosing(store.calls.client.agent(run.agent).steps.list(prefix=ONCE, results=True)) as steps:
            async for step in steps:
                if (count := count + 1) > EARLIER_STEPS:
                    break
                if step.result_json and step.name not in own and step.ended_unix_ms <= (run.ended_unix_ms or math.inf):
                    found.append(record := Record(step.name, step.name.removeprefix(ONCE), "step", "done"))
                    record.set_result(await store.values.load(step.result_json, None))
                    check_size(size_bytes := size_bytes + len(record.result), f"the history of run {run.id!r}")
    return found


async def _record(store: WorkflowStore, reader: CallReader, call: RunCall) -> Record:
    record = Record(call.id, call.name, call.kind, call.status, call.parent, error=call.error, usage=call.usage)
    record.begun_unix_ms, record.ended_unix_ms = to_unix_ms(call.begun), to_unix_ms(call.ended) if call.ended else 0
    record.begun_seq, record.ended_seq = call.begun_seq, call.ended_seq
    record.origin = reader.origins[call.id].cause
    if call.status == "done":
        step = reader.steps.get(call.id)
        record.set_result(await store.values.load(step.result, None) if step else encode(call.result))
    elif failure := reader.failures.get(call.id):
        record.failure = Raw(store.values.text(failure.value["error"]))
    return record


async def _state_and_changes(store: WorkflowStore, run: workflow_pb2.RunInfo, records: Sequence[Record]) -> State:
    """Return the state before the first call, and give each later change to the first call that ended after it."""
    agent, size_bytes = store.calls.client.agent(run.agent), 0
    first_seq = min((each.begun_seq for each in records if each.begun_seq), default=0)
    point: dict[str, Any] = {"seq": first_seq - 1} if first_seq else {}
    try:
        state = _state(await agent.read(**point))
    except NotFound:
        return State(Raw(b"{}"))
    ended = sorted((each for each in records if each.ended_seq), key=lambda each: each.ended_seq)
    lasting = {each.ended_seq: each for each in ended if each.id.startswith(ONCE)}
    if ended and (count := ended[-1].ended_seq - state.seq) > 0:
        async with aclosing(agent.log(after_seq=state.seq, limit=count)) as entries:
            async for entry in entries:
                made = [(each.kind, each.path, each.value_json.decode()) for each in entry.mutation.operations]
                if record := lasting.get(entry.seq):  # Only this cause has the digest of its other arguments.
                    record.origin = Origin.of(entry.mutation.cause).cause
                if made:
                    owner = ended[bisect.bisect_left(ended, entry.seq, key=lambda each: each.ended_seq)]
                    owner.changes.append(Change(entry.seq, made, entry.mutation.schema_version))
                    size_bytes += sum(len(path) + len(value) for _, path, value in made)
                    check_size(size_bytes, f"the history of run {run.id!r}")
    return state


async def _conversations(store: WorkflowStore, calls: Sequence[RunCall]) -> dict[str, State]:
    """Return the conversations of Pydantic AI as the run has first read them. The run stores only their last ids."""
    states: dict[str, State] = {}
    for call in calls:
        if call.name == "conversation/read" and isinstance(call.result, str):
            record = cast("dict[str, str]", value_of(Raw(call.result.encode())))
            name = _CONVERSATIONS + quote(record["conversation_id"], max_chars=NAME_CHARS - len(_CONVERSATIONS))
            with suppress(NotFound, Compacted, Denied):  # The trial then reads it from the code's own store.
                if name not in states and record["head_id"]:
                    state = _state(await store.calls.client.agent(name).read(time=call.ended))
                    if record["head_id"].encode() in bytes(state.value):  # Otherwise the code has another prefix.
                        states[name] = state
    return states


def _state(snapshot: Snapshot) -> State:
    return State(Raw(encode(snapshot.state)), snapshot.seq, snapshot.state_version)
