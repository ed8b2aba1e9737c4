"""Side effects in a node that happen once, although LangGraph runs the node again after a crash or an interrupt.

An effect is a step whose name has the ids of the node's checkpoint and task. They are the same after a crash only if
that checkpoint was stored, and with `durability="async"` the node starts earlier. So the effect waits for it.
"""

from __future__ import annotations

import asyncio
import functools
import inspect
import threading
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final, TypeVar, cast

from langgraph.config import get_config

from tallystick._blocking.caller_thread import run_with_callbacks
from tallystick._client import Client
from tallystick._model.json import JSON
from tallystick._model.log import Consistency
from tallystick._model.names import quote
from tallystick.errors import Conflict, Invalid, NotFound, TallystickError, Unavailable
from tallystick.integrations._connection import Connection
from tallystick.integrations.langgraph import reading, runs
from tallystick.integrations.langgraph.history import History
from tallystick.integrations.langgraph.in_flight import InFlight
from tallystick.integrations.langgraph.names import Place, effects_agent
from tallystick.integrations.langgraph.saver import TallystickSaver
from tallystick.runs.agent_step import Effect, OnAmbiguous, OnFailed

T = TypeVar("T")

WAIT_S: Final = 30.0
"""How long an effect waits for its checkpoint to be stored."""

_FIRST_PAUSE_S: Final = 0.002
_LONGEST_PAUSE_S: Final = 0.25


def once(
    name: str, effect: Effect, *args: object, on_ambiguous: OnAmbiguous = "raise", on_failed: OnFailed = "raise"
) -> JSON:
    """Run a side effect of a node once. When the node runs again, return the recorded result.

    The node's next turn, and a fork of the thread, run the effect again.

    Example:
        def pay(state):
            return {"receipt": once("charge", charge, state["amount"])}

    Args:
        name: unique among the effects of this node.
        effect, args, on_ambiguous, on_failed: as for `Agent.step`. The result is JSON.

    Raises:
        Conflict: another run has taken the thread, and the effect did not run; or as `Agent.step`.
        Invalid: the caller is not a node of a graph with a `TallystickSaver`, or that runs with `durability="exit"`.
        Unavailable: the node's checkpoint was not stored within 30 s, and the effect did not run.
    """
    task = _task(threading.get_ident())

    async def located(client: Client) -> tuple[Client, asyncio.AbstractEventLoop]:
        return client, asyncio.get_running_loop()

    client, loop = task.connection.run(located)
    return run_with_callbacks(
        loop,
        lambda coroutine: asyncio.run_coroutine_threadsafe(coroutine, loop),
        lambda here: task.step(client, name, here(effect), args, here(on_ambiguous), on_failed),
    )


async def aonce(
    name: str, effect: Effect, *args: object, on_ambiguous: OnAmbiguous = "raise", on_failed: OnFailed = "raise"
) -> JSON:
    """Do the same as `once`, in an async node. The effect may be a coroutine function."""
    task, loop = _task(None), asyncio.get_running_loop()

    async def work(client: Client) -> JSON:
        return await task.step(client, name, _on(loop, effect), args, _on(loop, on_ambiguous), on_failed)

    return await task.connection.call(work)


@dataclass(frozen=True, slots=True)
class _Task:
    """A running task, with the checkpoints of its graph and of those around it, outermost first.

    Attributes:
        thread: the thread that it blocks, if any.
    """

    connection: Connection
    in_flight: InFlight
    thread: int | None
    id: str
    checkpoints: list[tuple[Place, str]]
    errors: list[TallystickError]

    async def step(
        self,
        client: Client,
        name: str,
        effect: Effect,
        args: tuple[object, ...],
        on_ambiguous: OnAmbiguous,
        on_failed: OnFailed,
    ) -> JSON:
        for place, checkpoint_id in self.checkpoints:
            await self._wait(client, place, checkpoint_id)
        agent = client.agent(effects_agent(place.agent, checkpoint_id))
        step = f"{quote(self.id, max_chars=50)}/{quote(name, max_chars=140)}"
        return await agent.step(step, effect, *args, on_ambiguous=on_ambiguous, on_failed=on_failed)

    async def _wait(self, client: Client, place: Place, checkpoint_id: str) -> None:
        loop = asyncio.get_running_loop()
        end, pause_s, searched = loop.time() + WAIT_S, _FIRST_PAUSE_S, ""
        read = functools.partial(_newest_id, client, place.agent)
        after_writes = functools.partial(self.in_flight.after_writes, blocked_thread=self.thread, until_quiet=False)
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


def _task(thread: int | None) -> _Task:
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
    names, connection, in_flight = saver._names, saver._connection, saver._in_flight  # noqa: SLF001 - one integration
    checkpoints = [(names.place(configurable["thread_id"], ns), id_) for id_, ns in by_id.items()]
    return _Task(connection, in_flight, thread, configurable["__pregel_task_id"], checkpoints, runs.errors_of_run())


async def _newest_id(client: Client, agent: str) -> str:
    try:
        snapshot = await client.agent(agent).read(path="/checkpoint/id", consistency=Consistency.LINEARIZABLE)
    except NotFound:
        return ""
    return str(snapshot.state)


async def _has(client: Client, agent: str, checkpoint_id: str) -> bool:
    async def attempt() -> bool:
        return await (await History.read(client, agent)).find(client, checkpoint_id) is not None

    return await reading.retry_if_changed(agent, attempt)


def _on(loop: asyncio.AbstractEventLoop, given: T) -> T:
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
