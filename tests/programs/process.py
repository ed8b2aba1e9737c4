"""One process of a program: a real client in a simulated process, which can be killed at each point.

A point is the moment before a write is sent to the nodes, or before a request is sent to a service. Nothing outside
the process changes between two points. No callback of a killed process runs again, so neither does a `finally` block.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from dataclasses import dataclass
from functools import cache
from typing import Any

import tallystick
from tallystick import Agent, Conflict, Unavailable
from tallystick._model.step_names import is_bookkeeping
from tallystick.testing import SimCluster
from tallystick_node.sim.loop import State
from tests.programs.execution import FAILURES, Calls, ServiceError, caught, outcome_of
from tests.programs.world import CLEANUP, SLEEPS_S, TIMEOUT_S, World

Body = Callable[[Calls], Awaitable[str]]

RUN_ID = "generated"

_ANSWER = {"type": "string"}
_TTL_S = 1.0


class Process:
    """Calls `run` once.

    Args:
        dies_at: gets the name of each point, and returns whether the process is killed there.

    Attributes:
        has_returned: whether the function of the run has returned.
    """

    def __init__(self, cluster: SimCluster, namespace: str, world: World, dies_at: Callable[[str], bool]) -> None:
        self.world = world
        self.is_dead = False
        self.has_returned = False
        self._cluster = cluster
        self._namespace = namespace
        self._dies_at = dies_at
        self._process = cluster.loop.begin_process("program")
        self._ended: asyncio.Future[BaseException | None] = cluster.loop.create_future()

    async def run(self, agent: str, body: Body) -> BaseException | None:
        """Wait until the process has ended or was killed. Return the error of the run, if it raised one."""
        self._task = self._cluster.loop.create_task(self._main(agent, body), context=self._process.context())
        return await self._ended

    async def _main(self, agent: str, body: Body) -> None:
        async def whole(calls: Calls) -> str:
            outcome = await body(calls)
            self.has_returned = True
            return outcome

        self.client = self._cluster.connect(self._namespace, observe=False)
        self._watch_writes(self.client._calls)
        _CALL.set(_Call(self, agent, "", whole))
        error = None
        try:
            async with self.client:
                await self._execute(agent)
        except Exception as raised:  # noqa: BLE001 - the checks judge it
            error = raised
        if not self.is_dead:
            self._ended.set_result(error)

    async def _execute(self, agent: str) -> None:
        await self.client.agent(agent).run(_function, "")

    def _watch_writes(self, calls: Any) -> None:
        write = calls.write

        async def watched(method: Any, request: Any, **options: Any) -> Any:
            kind = type(request).__name__.removesuffix("Request")
            if self.is_dead:  # the simulation is ending
                raise Unavailable("the process is dead")
            if kind in ("SuspendRun", "TakeMessage"):  # each wait has points of its own
                await self.point(f"{kind} {request.agent.agent} {len(self.world.seen)}")
            elif kind == "AddOutput":
                await self.point(f"{kind} {len(self.world.seen)}")
            elif kind != "ClaimRuns" and ("Lease" not in kind or (kind == "ReleaseLease" and self.has_returned)):
                name = getattr(request, "name", "")
                if is_bookkeeping(name):  # each process gives its notes new numbers
                    name = name.rpartition(":")[0]
                await self.point(f"{kind} {request.agent.agent} {name}")
                is_alarm = ":tallystick.diverged:" in name or ":tallystick.held:" in name
                if is_alarm and not _rightly_warns_of_cleanup(request, self.world):
                    self.world.has_alarm = True
                    self.world.lines.append(f"ALARM {getattr(request, 'result', b'')[:400]}")
            return await write(method, request, **options)

        calls.write = watched

    async def point(self, name: str) -> None:
        """Go on, or never return."""
        if self._dies_at(name):
            self.world.lines.append(f"KILLED before {name}")
            self.is_dead, self._process.state = True, State.GONE
            self._ended.set_result(None)
            await self._cluster.loop.create_future()


class WorkerProcess(Process):
    """Has a worker until the agent's run `RUN_ID` has ended."""

    async def _execute(self, agent: str) -> None:
        async with self.client.worker(workflow, ttl_s=_TTL_S):
            await self.client.agent(agent).get_run(RUN_ID).result()


class CheckProcess(Process):
    """Checks the open runs, and keeps the `results`."""

    async def _execute(self, agent: str) -> None:
        self.results = await self.client.check_runs(workflow)


@dataclass(frozen=True, slots=True)
class _Call:
    """What the function of a step or run knows besides its arguments."""

    process: Process
    agent: str
    site: str
    body: Body | None = None
    calls: Calls | None = None
    follows: tuple[str, ...] = ()
    """The stalled sites that the code had cut off before it made this call."""


_CALL: ContextVar[_Call] = ContextVar("call")


async def _function(agent: Agent, _argument: str) -> str:
    call = _CALL.get()
    return await call.body(_AgentCalls(call.process, agent))


@tallystick.workflow(name="generated", max_recoveries=1000)
async def workflow(agent: Agent) -> str:
    """If it is cancelled, it cleans up with a step that gets all the outcomes that this execution has learned."""
    call = _CALL.get()
    calls = _AgentCalls(call.process, agent)
    try:
        return await call.body(calls)
    except asyncio.CancelledError:
        if not calls.is_dead:
            await caught(calls.call("keyed", CLEANUP, " ".join(sorted(calls.learned))))
        raise


async def _request(kind: str, argument: str, key: str = "") -> str:
    call = _CALL.get()
    await call.process.point(f"effect {call.site}")
    effect, takes_s = call.process.world.request(call.site, call.agent, kind, argument, key)
    call.process.world.given_up.update(call.follows)
    await asyncio.sleep(takes_s)
    if effect.has_failed:
        raise ServiceError(effect.outcome)
    return effect.outcome


@tallystick.step(name="generated-plain", attempts=1)
async def _plain(argument):
    return await _request("plain", argument)


@tallystick.step(name="generated-retried", attempts=2)
async def _retried(argument):
    return await _request("retried", argument)


@tallystick.step(name="generated-keyed", attempts=1)
async def _keyed(argument, *, effect_key):
    return await _request("keyed", argument, effect_key)


async def _once(item, argument, *, effect_key):
    return await _request("once", argument, effect_key)


async def _once_unkeyed(item, argument):
    await _request("once_unkeyed", argument)  # a person who says that it happened can't give a result


@tallystick.step(name="generated-state", attempts=1)
async def _state(argument, state):
    written = state.setdefault("written", [])
    written.append("unfinished")
    written[-1] = await _request("state", argument)
    return written[-1]


@tallystick.step(name="generated-nested", attempts=1)
async def _nested(_argument):
    call = _CALL.get()
    return await call.body(call.calls)


_STEPS = {"plain": _plain, "retried": _retried, "keyed": _keyed, "stalled": _keyed, "state": _state}
_ONCE = {"once": _once, "once_unkeyed": _once_unkeyed}


@cache
def _in_version(step: Any, version: int) -> Any:
    """Return a step as a version of the source has it."""

    async def plain(argument, tone="kind"):
        return await _request("plain", argument)

    async def keyed(argument, currency="EUR", *, effect_key):
        return await _request("keyed", argument, effect_key)

    async def nested(_argument, depth=1):
        return await _nested.__wrapped__(_argument)

    newer = {_plain: plain, _keyed: keyed, _nested: nested}.get(step)
    if not (newer and version):
        return step
    newer.__qualname__ = step.__qualname__
    return tallystick.step(name=f"generated-{newer.__name__}", attempts=1)(newer)


@cache
def _once_step(kind: str, loops: int) -> Any:
    """Return a step that happens once. Nested loops have different ones, as for customers and for their orders."""
    return tallystick.step(name=f"generated-{kind}-{loops}", once_per="item", attempts=1)(_ONCE[kind])


@cache
def _function_at(statement: str, comments: int) -> Callable[[Awaitable[Any]], Awaitable[Any]]:
    """Return a function that makes the calls of one statement, since a run notes where in the code a call is made."""
    source = f"async def {statement}(calling):\n" + "    # a comment\n" * comments + "    return await calling"
    names: dict[str, Any] = {"__name__": __name__}
    exec(compile(source, __file__, "exec"), names)  # noqa: S102 - the source is above
    return names[statement]


class _AgentCalls:
    """The calls of a program in the run of an agent."""

    def __init__(self, process: Process, agent: Agent, around: tuple[str, ...] = ()) -> None:
        self._process = process
        self._world = process.world
        self._agent, self._around = agent, around
        self._cut: list[str] = []
        self.learned: list[str] = []
        """The sites whose outcomes it has got, without those inside steps."""

    @property
    def is_dead(self) -> bool:
        return self._process.is_dead

    async def call(self, kind: str, site: str, argument: str) -> str | None:
        self._world.kinds[site] = kind
        if kind in _STEPS:
            calling = _in_version(_STEPS[kind], min(1, self._world.version))(argument)
        elif kind in _ONCE:
            calling = _once_step(kind, site.count("."))(site, argument)
        elif kind in SLEEPS_S:
            calling = self._sleep(site, SLEEPS_S[kind])
        elif kind.startswith("receive"):
            self._world.expect_message(site)
            calling = self._agent.receive(timeout_s=TIMEOUT_S if kind == "receive_with_timeout" else None)
        else:
            timeout_s = TIMEOUT_S if kind == "ask_with_timeout" else None
            calling = self._agent.ask(argument, response_schema=_ANSWER, timeout_s=timeout_s)
        return await self._recorded(
            _Call(self._process, self._agent.name, site, follows=(*self._cut,)), argument, calling
        )

    async def _sleep(self, site: str, seconds: float) -> str | None:
        now_s = asyncio.get_running_loop().time
        due_s = self._world.due_s.setdefault(site, now_s() + seconds)
        await self._agent.sleep(seconds)
        return "early" if now_s() < due_s - 0.002 else None

    async def enter(self, kind: str, site: str, argument: str, body: Body) -> str:
        inner, self._world.kinds[site] = _AgentCalls(self._process, self._agent, (*self._around, site)), kind
        if kind == "nested":
            calling = _in_version(_nested, min(1, self._world.version))(argument)
        else:
            child = f"{self._agent.name}-child{argument.partition('/')[0]}"
            calling = self._process.client.agent(child).run(_function, argument)
        return await self._recorded(_Call(self._process, self._agent.name, site, body, inner), argument, calling)

    async def _recorded(self, call: _Call, argument: str, calling: Awaitable[Any]) -> Any:
        self._world.calls[call.site].add(argument)
        self._world.around[call.site] = self._around
        _CALL.set(call)
        if sys.exception():
            self._world.in_handlers.add(call.site)
        cleans_up = isinstance(sys.exception(), asyncio.CancelledError) and "CANCEL" in self._world.lines
        try:
            result = await _function_at(call.site.partition(".")[0], self._world.version)(calling)
        except FAILURES as error:
            self._world.has_replaced_cancel |= cleans_up
            self._world.see(call.site, outcome_of(error))
            self.learned.append(call.site)
            raise
        except asyncio.CancelledError:
            self._world.cancelled.add(call.site)
            self._cut += [call.site] * (self._world.kinds[call.site] == "stalled")
            raise
        except Conflict:
            self._world.has_alarm = True
            raise
        self._world.see(call.site, result or "")
        self.learned.append(call.site)
        return result

    async def is_done(self, kind: str, site: str) -> bool:
        return await _once_step(kind, site.count(".")).done(site)

    async def is_patched(self, site: str) -> bool:
        is_patched = await self._agent.patched(site)
        self._world.lines.append(f"  patched {site}: {is_patched}")
        return is_patched

    async def work(self) -> None:
        for _ in range(self._world.thread_jobs()):
            await asyncio.to_thread(int)

    def winner(self, site: str, first: str) -> str:
        self._world.see(site, first)
        return first


def _rightly_warns_of_cleanup(request, world: World) -> bool:
    """A run has to say if a cleanup has failed, or if a cancel couldn't run that inside a killed step."""
    text = request.SerializeToString()
    if world.has_replaced_cancel and b"after a cancel, so a cleanup may be incomplete" in text:
        return True
    is_due = "CANCEL" in world.lines and any(line.startswith("KILL") for line in world.lines)
    return is_due and b"cleanup inside that call may not have run" in text
