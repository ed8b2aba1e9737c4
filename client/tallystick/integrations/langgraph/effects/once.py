"""Side effects in a node that happen once, although LangGraph runs the node again after a crash or an interrupt.

An effect is a step whose name has the ids of the node's checkpoint and task. They are the same after a crash only if
that checkpoint was stored, and with `durability="async"` the node starts earlier. So the effect waits for it.
"""

from __future__ import annotations

import asyncio
import functools
import inspect
import sys
import threading
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, fields, is_dataclass
from typing import Any, Final, cast

from langgraph.config import get_config
from langgraph.runtime import get_runtime
from langgraph.types import Send
from pydantic import BaseModel

from tallystick._client import Client
from tallystick._model.json import JSON
from tallystick._model.names import quote
from tallystick._util.caller_thread import run_with_callbacks
from tallystick._util.context_variables import setting
from tallystick._util.must_await import must_await
from tallystick.errors import Conflict, Invalid, Reason, TallystickError, Unavailable
from tallystick.integrations.langgraph.adapter.journal import ONCE_LABEL
from tallystick.integrations.langgraph.effects.calls import EffectCall, Slots, Taken, ToolCalls, has_step
from tallystick.integrations.langgraph.effects.nested import locked, repeat_error
from tallystick.integrations.langgraph.saver import reading, runs
from tallystick.integrations.langgraph.saver.history import History
from tallystick.integrations.langgraph.saver.names import Place, effects_agent
from tallystick.integrations.langgraph.saver.saver import SaverParts, TallystickSaver, parts_of
from tallystick.runs.agent_step import Effect, OnAmbiguous, OnFailed
from tallystick.runs.call_identity.identity import ONCE
from tallystick.runs.current import CURRENT, IN_ADAPTER
from tallystick.runs.outliving_steps import unwatched
from tallystick.runs.refusals import refusal

WAIT_S: Final = 30.0
"""How long an effect waits for its checkpoint to be stored."""

_FIRST_PAUSE_S: Final = 0.002
_LONGEST_PAUSE_S: Final = 0.25


def once(
    name: str, effect: Effect, *args: object, on_ambiguous: OnAmbiguous = "raise", on_failed: OnFailed = "raise"
) -> JSON:
    """Run a side effect of a node once. When the node runs again, return the recorded result.

    A name stands for one effect in each node, or in each tool call of a `ToolNode`. A second call with it raises
    `Invalid`, unless it repeats a call that has ended: it then gets that call's result. The arguments may differ when
    the node runs again. Equal tool calls in one `ToolNode` share their effect. Both of those are logged.

    The node's next turn, and a fork of the thread, run the effect again. The subgraphs and `@task` calls of a node can
    use a name only once among them, since LangGraph starts them again when it retries that node.

    Pass what identifies an effect as a JSON argument. A repetition must have the same function and equal arguments.
    `once` looks only three levels deep into closures and objects, at up to 100 parts of each, and doesn't see global
    variables or the values of secrets. A step of the graph can have about 90,000 effects, or about
    60,000 if they are in its tasks and subgraphs.

    If parallel calls share a name, and the node stops before the second one reaches `once`, that call can get the
    other's result in the next execution, with a warning. The other call then raises `Invalid`, as it can if Tallystick
    0.2.0 or 0.3.0 began an effect that two tool calls share. Nothing runs twice, but check which effect has happened.

    Example:
        def pay(state):
            return {"receipt": once("charge", charge, state["amount"])}

    Args:
        name: unique among the effects of this node or tool call. Before langgraph-prebuilt 1.2, a `ToolNode` does not
            say which tool call is running, so the name must be unique in the node.
        effect, args, on_ambiguous, on_failed: as for `Agent.step`. The result is JSON.

    Raises:
        Conflict: another run has taken the thread, and the effect did not run; or as `Agent.step`.
        Invalid: the caller is not a node of a graph with a `TallystickSaver`, or that runs with `durability="exit"`;
            or another call already uses the name.
        Unavailable: the node's checkpoint was not stored within 30 s, and the effect did not run.
    """
    task = _task(threading.get_ident(), name, effect, args)

    async def located(client: Client) -> tuple[Client, asyncio.AbstractEventLoop]:
        return client, asyncio.get_running_loop()

    client, loop = task.saver.connection.run(located)
    with _holding_old_runs(), task.call, setting(IN_ADAPTER, value=True):  # `connection.call` sets this for `aonce`.
        return run_with_callbacks(
            loop,
            lambda coroutine: asyncio.run_coroutine_threadsafe(coroutine, loop),
            lambda here: task.step(client, here(effect), here(on_ambiguous), on_failed),
        )


@must_await
async def aonce(
    name: str, effect: Effect, *args: object, on_ambiguous: OnAmbiguous = "raise", on_failed: OnFailed = "raise"
) -> JSON:
    """Do the same as `once`, in an async node. The effect may be a coroutine function."""
    task, loop = _task(None, name, effect, args), asyncio.get_running_loop()

    async def work(client: Client) -> JSON:
        return await task.step(client, _on(loop, effect), _on(loop, on_ambiguous), on_failed)

    with _holding_old_runs(), task.call:
        return await task.saver.connection.call(work)


@contextmanager
def _holding_old_runs() -> Iterator[None]:
    try:
        yield
    except Invalid as error:
        if error.reason is Reason.EFFECT_IN_DOUBT and (scope := CURRENT.get()):
            raise refusal(scope, error) from None
        raise


@dataclass(frozen=True, slots=True)
class _Task:
    """A running task, with the checkpoints of its graph and of those around it, outermost first.

    Attributes:
        thread: the thread that it blocks, if any.
        call: its call of `once`.
        taken: the calls with the same name in this execution of the task.
    """

    saver: SaverParts
    thread: int | None
    id: str
    ns: str
    checkpoints: list[tuple[Place, str]]
    errors: list[TallystickError]
    call: EffectCall
    taken: Taken

    async def step(self, client: Client, effect: Effect, on_ambiguous: OnAmbiguous, on_failed: OnFailed) -> JSON:
        for place, checkpoint_id in self.checkpoints:
            await self._wait(client, place, checkpoint_id)
        agent = client.agent(effects_agent(place.agent, checkpoint_id))
        first = f"{quote(self.id, max_chars=50)}/{quote(self.call.name, max_chars=140)}"
        stored_calls = functools.partial(_tool_calls, client, self.saver, place, checkpoint_id)
        async with locked(client, agent.name, first):
            step = await Slots(agent, first, self.taken, stored_calls).step_of(self.call)
        error = await repeat_error(client, self.checkpoints, self.ns, self.call.name)
        if error and not await has_step(agent, step):  # An earlier release may have made the effect.
            raise error
        with unwatched(step):  # The graph skips a finished task, so a replay need not ask for its effects.
            return await agent.step(step, effect, *self.call.args, on_ambiguous=on_ambiguous, on_failed=on_failed)

    async def _wait(self, client: Client, place: Place, checkpoint_id: str) -> None:
        loop = asyncio.get_running_loop()
        end, pause_s, searched = loop.time() + WAIT_S, _FIRST_PAUSE_S, ""
        read = functools.partial(reading.newest_id, client, place.agent)
        in_flight = self.saver.in_flight
        after_writes = functools.partial(in_flight.after_writes, blocked_thread=self.thread, until_quiet=False)
        while (newest := await after_writes(place.agent, read)) != checkpoint_id:
            if self.errors:
                kind = Conflict if isinstance(self.errors[0], Conflict) else Unavailable
                raise kind(f"the effect did not run, since a checkpoint was not stored: {self.errors[0].message}")
            if newest > checkpoint_id and newest != searched and await _has(client, place.agent, checkpoint_id):
                return
            if loop.time() > end:
                raise Unavailable(
                    f"the effect did not run, since checkpoint {checkpoint_id} was not stored within {WAIT_S:g} s. "
                    "A subgraph with `checkpointer=False` stores none"
                )
            await asyncio.sleep(pause_s)
            pause_s, searched = min(2 * pause_s, _LONGEST_PAUSE_S), newest


def _task(thread: int | None, name: str, effect: Effect, args: tuple[object, ...]) -> _Task:
    try:
        configurable = get_config().get("configurable", {})
    except RuntimeError:
        configurable = {}
    saver = configurable.get("__pregel_checkpointer")
    if not isinstance(saver, TallystickSaver) or "__pregel_task_id" not in configurable:
        raise Invalid("`once` and `aonce` work only in a node of a graph whose checkpointer is a `TallystickSaver`")
    if configurable.get("__pregel_durability") == "exit":
        raise Invalid(
            'with durability="exit" no checkpoint is stored until the run ends, so the effect would happen again '
            'after a crash: use durability="async" or "sync"',
            metadata={"field": "durability"},
        )
    # A function with `@task` has a namespace of its own, under the checkpoint of its caller.
    own: str = configurable["checkpoint_ns"]
    by_id: dict[str, str] = {}
    for ns, checkpoint_id in sorted(configurable["checkpoint_map"].items(), key=lambda pair: len(pair[0])):
        if not ns or own.startswith(f"{ns}|"):
            by_id.setdefault(checkpoint_id, ns)
    if (scope := CURRENT.get()) and scope.before_call:  # It is that of a task or tool under `run_graph`.
        scope.report(ONCE_LABEL, ONCE + name, uses_key=False, handling=sys.exception())
    parts = parts_of(saver)
    checkpoints = [(parts.names.place(configurable["thread_id"], ns), id_) for id_, ns in by_id.items()]
    task_id, info = configurable["__pregel_task_id"], get_runtime().execution_info
    began, attempt = (None, 1) if info is None else (info.node_first_attempt_time, info.node_attempt)
    taken = parts.running_tasks.taken(str(configurable["thread_id"]), task_id, began, attempt, name)
    return _Task(parts, thread, task_id, own, checkpoints, runs.errors_of_run(), _call(name, effect, args), taken)


def _call(name: str, effect: Effect, args: tuple[object, ...]) -> EffectCall:
    config = get_config()
    tool_call = str(config.get("metadata", {}).get("lc_tool_call_id") or "")
    caller = tool_call or getattr(config.get("callbacks"), "parent_run_id", None)
    return EffectCall(name, effect, args, tool_call, caller)


async def _tool_calls(client: Client, saver: SaverParts, place: Place, checkpoint_id: str) -> ToolCalls:
    """Return the tool calls in the values of a checkpoint, and in the results of its tasks."""
    found: ToolCalls = {}
    values = [*await saver.stored_values(client, place, checkpoint_id)]
    while values:  # What was loaded has no cycles.
        value = values.pop()
        if isinstance(value, Mapping) and isinstance(value.get("id"), str) and ("args" in value or "function" in value):
            found.setdefault(value["id"], []).append([value.get(key) for key in ("name", "args", "function")])
        values += _parts(value)
    return found


def _parts(value: object) -> list[object]:
    if isinstance(value, Send):
        return [value.arg]
    if isinstance(value, BaseModel):
        return [*vars(value).values()]
    if is_dataclass(value):
        return [getattr(value, each.name, None) for each in fields(value)]
    if isinstance(value, Mapping):
        return [*value.values()]
    return [*value] if isinstance(value, list | tuple) else []


async def _has(client: Client, agent: str, checkpoint_id: str) -> bool:
    async def attempt() -> bool:
        return await (await History.read(client, agent)).find(client, checkpoint_id) is not None

    return await reading.retry_if_changed(agent, attempt)


def _on[T](loop: asyncio.AbstractEventLoop, given: T) -> T:
    """Return a function that runs this one on the node's event loop, if the client has another one."""
    if not callable(given) or loop is asyncio.get_running_loop():
        return given
    function: Callable[..., Any] = given

    async def call(*args: object, **kwargs: object) -> object:
        result = function(*args, **kwargs)
        return await result if inspect.isawaitable(result) else result

    @functools.wraps(function)
    async def moved(*args: object, **kwargs: object) -> object:
        return await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(call(*args, **kwargs), loop))

    return cast("T", moved)
