"""`Agent.wait_for`: a wait for a value in a context, or in the state of another agent."""

from __future__ import annotations

import asyncio
from contextlib import aclosing
from copy import replace
from functools import partial
from typing import Any, Final, Protocol, cast

import orjson

from tallystick._client_state.calls import calls_of
from tallystick._model.digests import digest_of, value_digest
from tallystick._model.json import JSON, check_text, decode, encode
from tallystick._model.log import Consistency
from tallystick._model.serialize import to_json
from tallystick.errors import Invalid, NotFound, Reason
from tallystick.runs.call_identity.identity import WAIT_FOR
from tallystick.runs.notes import EXISTED
from tallystick.runs.races.contestants import contestants_in
from tallystick.runs.retry import mark_final
from tallystick.runs.scope import CURRENT, Scope
from tallystick.v1 import workflow_pb2 as pb
from tallystick.workflows.execution import Execution
from tallystick.workflows.store import WorkflowStore, milliseconds
from tallystick.workflows.suspension import Wait
from tallystick.workflows.used_contexts import has_used, record_use

_LOOK_AGAIN_S: Final = 0.1
"""The pause after a false alarm, such as that of a node which is behind."""
_LAST_LOOK_MS: Final = 250
"""The look of a worker that has waited until the deadline may take this long."""


class WaitTarget(Protocol):
    """An agent or a context, of either client."""

    @property
    def name(self) -> str: ...

    @property
    def client(self) -> Any: ...


async def wait_for(
    execution: Execution, target: WaitTarget, path: str, equals: object, differs_from: object, timeout_s: float | None
) -> JSON:
    """Return the value once it meets the condition. See `Agent.wait_for`."""
    check_text(path=path)
    if (equals is ...) == (differs_from is ...):
        raise Invalid("agent.wait_for needs either equals= or differs_from=")
    store, client = execution.store, getattr(target, "client", None)
    if client is None or not store.is_same(WorkflowStore(calls_of(client), client.namespace, "")):
        raise Invalid("agent.wait_for takes agent.client.context(name) or agent.client.agent(name) as its target")
    branch = getattr(target, "branch", "")
    if (target.name, branch) == execution.agent[1:]:
        raise Invalid("a run cannot wait for the state of its own agent. Send it a message, and use agent.receive")
    text = encode(to_json(differs_from if equals is ... else equals))
    try:
        digest = value_digest(orjson.loads(text) if branch else decode(text))  # Nodes see a state as it is stored.
    except TypeError:
        raise Invalid('agent.wait_for compares the JSON of a context: write bytes as {"$bytes": "<base64>"}') from None
    condition = pb.ValueCondition(name=target.name, branch=branch, path=path, digest=digest, differs=equals is ...)
    identity: JSON = [target.name, branch, path, digest.hex(), condition.differs]
    timeout_s = None if timeout_s is None else milliseconds("timeout_s", timeout_s) / 1000
    first: list[pb.CompareValueResponse] = []

    async def begin() -> None:
        if (await store.get(execution.agent[1], execution.id, is_brief=True)).can_wait_for_values:
            first.append(await compare(store, condition))
            condition.has_existed = first[0].exists
            await execution.tell_node(condition=condition)  # The nodes record when it is met, even without a worker.

    is_timed = bool(timeout_s or contestants_in(cast("Scope", CURRENT.get())))
    look, came = partial(_value, execution, condition, first, is_timed=is_timed), partial(_came, execution, condition)
    value = await execution.waits.recorded(WAIT_FOR, identity, timeout_s, look, came, begin)
    if not branch:
        execution.context_reads.forget(target.name)
    return decode(text) if value is None and not condition.differs else value  # A root without edits is empty.


async def compare(store: WorkflowStore, condition: pb.ValueCondition, run: int = 0) -> pb.CompareValueResponse:
    """Compare a condition with what a majority has. With the number of a run, also ask when the value came."""
    request = pb.ValueRequest(namespace=store.namespace, condition=condition, run=run)
    return await store.read(lambda stub: stub.CompareValue, request)


async def _came(execution: Execution, condition: pb.ValueCondition) -> int:
    own = await execution.store.get(execution.agent[1], execution.id, is_brief=True)
    if own.can_wait_for_values and (found := await compare(execution.store, condition, execution.number)).value:
        return found.came_unix_ms or own.now_unix_ms
    return 0


async def _value(
    execution: Execution,
    condition: pb.ValueCondition,
    first: list[pb.CompareValueResponse],
    wait: Wait,
    *,
    is_timed: bool,
) -> JSON:
    """Wait for the value. `first` has the comparison from before the deadline was set, if this execution set it."""
    store, notes, key = execution.store, execution.run.replay.notes, digest_of([wait.call, execution.retries])
    what = f"{'agent' if condition.branch else 'context'} {condition.name!r}"
    is_over, pause_s = wait.until_unix_ms == 0, 0.0
    while True:
        has_existed = notes.get(EXISTED, key) if condition.branch else has_used(execution, condition.name)
        is_first = bool(first)
        found = first.pop() if first else await compare(store, condition, execution.number)
        if has_existed and not found.exists:
            reason = Reason.AGENT_NOT_FOUND if condition.branch else Reason.CONTEXT_NOT_FOUND
            raise NotFound(f"{what} was deleted while run {execution.id!r} waited for it", reason=reason)
        if found.exists and not condition.branch:
            context = await store.calls.client.describe_context(condition.name, consistency=Consistency.LINEARIZABLE)
            await record_use(execution, condition.name, context.guid)
        if found.value:
            came_unix_ms = 0 if is_first else found.came_unix_ms or await execution.waits.now_unix_ms()
            if not await execution.waits.is_late(wait, came_unix_ms - (_LAST_LOOK_MS if pause_s else 0)):
                return decode(found.value)
        if is_over or found.value:
            error = TimeoutError(f"{what} did not get the awaited value at {condition.path!r} in time")
            mark_final(error)
            raise error
        if found.exists and condition.branch and not has_existed:
            notes.add(EXISTED, key, {})
        condition.has_existed = found.exists
        if is_timed and not is_first:
            await execution.tell_node(condition=condition)
        look = partial(_changed, store, condition, pause_s)
        is_over, pause_s = not await execution.waits.waiting(replace(wait, condition=condition), look), _LOOK_AGAIN_S


async def _changed(store: WorkflowStore, condition: pb.ValueCondition, pause_s: float) -> bool:
    await asyncio.sleep(pause_s)
    request = pb.ValueRequest(namespace=store.namespace, condition=condition)
    async with aclosing(store.follow(lambda stub: stub.WatchValue, request, pb.WatchValueResponse)) as news:
        while not (await anext(news)).should_compare:
            pass
    return True
