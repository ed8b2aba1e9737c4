"""Keep agents running, each in one process at a time: `tallystick.supervise(client, {"migrator": migrate, ...})`.

Supervisors on several machines may list the same agents. An agent runs where its lease is held; when that process dies,
freezes or is disconnected, another one takes over.

    waiting for the lease ──> running ──> done
          ^                      │ failed: retried after a growing pause
          └── lease lost ────────┘ cancelled here, running elsewhere

- A program runs only while its lease is held, and is cancelled when the lease is lost. Its later writes are refused.
- Stopping cancels the programs, which may flush and checkpoint in `finally`, still under their leases. Then the leases
  are released, so that other supervisors need not wait until they expire.
- A program that returns is done, also for the supervisors that wait for its lease. One that starts later runs it again.
- A failing agent does not affect the others.
- A program that was ended by the failure of a step may start this step again, once each time that it starts.
"""

from __future__ import annotations

import asyncio
import contextlib
import enum
import logging
import signal
from collections.abc import Awaitable, Callable, Iterator, Mapping
from dataclasses import dataclass
from types import TracebackType
from typing import TYPE_CHECKING, Final, Self, cast

from tallystick._os.system import on_signals
from tallystick._rpc.environment import Environment
from tallystick._shared.calls import calls_of
from tallystick._util.signatures import signature
from tallystick.errors import Conflict, Invalid, Reason, StaleOwner, TallystickError
from tallystick.leases.lease import DEFAULT_TTL_S, Lease

if TYPE_CHECKING:
    from tallystick._client import Client
    from tallystick.agents.agent import Agent

MAX_AGENTS: Final = 1000
"""Maximum number of agents of one supervisor: each is a task and, while it runs, a lease to renew."""

DEFAULT_GRACE_S: Final = 10.0
"""How long a cancelled program may take to end."""

FIRST_PAUSE_S: Final = 0.1
LONGEST_PAUSE_S: Final = 30.0
"""Bounds of the pause between a failure and the next attempt. It doubles each time, with full jitter."""

STABLE_S: Final = 60.0
"""After a run of this length, the pauses start at the shortest again."""

_LEASE_WAIT_S: Final = 3600.0

log = logging.getLogger(__name__)

type Program = Callable[[Agent, Lease], Awaitable[None]] | Callable[[Agent], Awaitable[None]]
"""The program of an agent. It runs from the start or continues from the agent's state."""


class AgentState(enum.StrEnum):
    """State of an agent in its supervisor."""

    WAITING = "waiting"
    """Another process holds its lease, or no majority answers."""
    RUNNING = "running"
    PAUSED = "paused"
    """Its program failed and will be retried."""
    DONE = "done"
    STOPPED = "stopped"
    FAILED = "failed"
    """Its program failed `max_failures` times in a row."""


@dataclass(frozen=True, slots=True)
class SupervisedAgent:
    """An agent of a supervisor.

    Attributes:
        starts: number of times that this supervisor started its program.
        failures: number of failures in a row, without a completed step in between.
        error: the last failure in one line; "" if there was none.
        epoch: epoch of the lease that it runs under; 0 if it does not run.
    """

    name: str
    standing: AgentState = AgentState.WAITING
    starts: int = 0
    failures: int = 0
    error: str = ""
    epoch: int = 0

    @property
    def state(self) -> AgentState:
        """What the agent does now. Its field keeps the older name `standing`, which `dataclasses.asdict` gives out."""
        return self.standing


class Supervisor:
    """Runs agents while it holds their leases. Created by `supervise`; use it with `async with`."""

    def __init__(
        self,
        client: Client,
        programs: Mapping[str, Program],
        runtime: Environment,
        *,
        ttl_s: float,
        grace_s: float,
        max_failures: int | None = None,
    ) -> None:
        if len(programs) > MAX_AGENTS:
            raise Invalid(
                f"too many agents for one supervisor; the maximum is {MAX_AGENTS}", metadata={"limit": str(MAX_AGENTS)}
            )
        self._client = client
        self._programs = dict(programs)
        self._runtime = runtime
        self._ttl_s = ttl_s
        self._grace_s = grace_s
        self._max_failures = max_failures
        self._stopping = asyncio.Event()
        self._seen = {name: SupervisedAgent(name) for name in self._programs}
        self._tasks: dict[str, asyncio.Task[None]] = {}
        self._epochs: dict[str, int] = {}
        """For each agent, an epoch of its lease during which it waited or ran here."""
        self._advanced: set[str] = set()
        """Agents whose program completed a step before it failed."""
        self._retries: dict[str, set[str]] = {}
        """For each agent, the steps whose failure ended its program."""

    async def __aenter__(self) -> Self:
        for name in self._programs:
            self._tasks[name] = asyncio.create_task(self._run_while_leased(name), name=f"supervise {name}")
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.stop()

    @property
    def agents(self) -> Mapping[str, SupervisedAgent]:
        """The state of each agent, by name."""
        return dict(self._seen)

    def stop_soon(self) -> None:
        """Cancel all programs and return at once. Safe to call from a signal handler."""
        self._stopping.set()

    async def stop(self) -> None:
        """Cancel the programs, wait for them to end (at most `grace_s`), and release their leases.

        If the caller is cancelled, that continues in the background.
        """
        self._stopping.set()
        await calls_of(self._client).background.complete(self.wait())  # so that closing the client waits

    async def wait(self) -> None:
        """Wait until every agent is done, stopped or failed."""
        if self._tasks:
            await asyncio.wait(self._tasks.values())

    async def run_until_signalled(self, *signals: signal.Signals) -> None:
        """Wait until all agents are done, or stop them at a signal (default: SIGTERM or SIGINT)."""
        with on_signals(asyncio.get_running_loop(), signals or (signal.SIGTERM, signal.SIGINT), self.stop_soon):
            await self.wait()

    async def _run_while_leased(self, name: str) -> None:
        """Run one agent here whenever its lease is free, until it is done."""
        failures = 0
        while not self._stopping.is_set():
            self._see(name, AgentState.WAITING, failures=failures)
            began_s = self._runtime.clock()
            try:
                if await self._run_once(name):
                    self._see(name, AgentState.DONE)
                    return
                failures = 0
            except Exception as error:  # noqa: BLE001 - whatever a program raises: it is told of, and tried again
                has_worked = name in self._advanced or self._runtime.clock() - began_s > STABLE_S
                failures = 1 if has_worked else failures + 1
                self._log_failure(name, error, failures)
                if failures == self._max_failures:
                    return
                await self._pause(failures)
        self._see(name, AgentState.STOPPED)

    async def _run_once(self, name: str) -> bool:
        """Wait for the lease and run the program under it. Return whether it is done, here or elsewhere meanwhile."""
        agent = self._client.agent(name)
        self._advanced.discard(name)
        agent.steps.retries |= self._retries.pop(name, set())
        lease = agent.lease(ttl_s=self._ttl_s, wait_s=_LEASE_WAIT_S)
        lease.seen_epoch = self._epochs.get(name, 0)
        try:
            if not await self._acquire_or_stop(lease):
                return False
        except Conflict as refused:
            if refused.reason is not Reason.LEASE_DONE:
                raise
            return True
        finally:
            self._epochs[name] = lease.seen_epoch
        self._epochs[name] = lease.epoch
        async with contextlib.AsyncExitStack() as held:
            held.push_async_exit(lease)
            seen = self._seen[name]
            self._see(name, AgentState.RUNNING, starts=seen.starts + 1, failures=seen.failures, epoch=lease.epoch)
            log.info("agent started", extra={"event": "agent_started", "agent": name, "epoch": lease.epoch})
            program = asyncio.ensure_future(_start(self._programs[name], agent, lease))
            try:
                is_done = await self._run_until_lost(name, program, lease)
            except Exception as error:
                causes = {id(cause) for cause in _causes(error)}
                self._retries[name] = {step for step, each in agent.steps.failures.items() if id(each) in causes}
                if agent.steps.completions:
                    self._advanced.add(name)
                raise
            if is_done:
                with contextlib.suppress(TallystickError):  # then it expires, and the agent runs once more elsewhere
                    await lease.release(is_done=True)
            return is_done

    async def _acquire_or_stop(self, lease: Lease) -> bool:
        """Return whether the lease was acquired before the supervisor was stopped."""
        entering = asyncio.create_task(lease.__aenter__())
        stopping = asyncio.create_task(self._stopping.wait())
        is_entered = False
        try:
            await asyncio.wait((entering, stopping), return_when=asyncio.FIRST_COMPLETED)
            if entering.cancelled():
                raise RuntimeError("waiting for the lease was cancelled, but not by the supervisor")
            if entering.done():
                entering.result()
                is_entered = True
            return is_entered
        finally:
            await _cancel_and_wait(stopping)
            if not is_entered:
                await _cancel_and_wait(entering)
                if not entering.cancelled() and entering.exception() is None:  # acquired at the last moment
                    await lease.__aexit__(None, None, None)

    async def _run_until_lost(self, name: str, program: asyncio.Future[None], lease: Lease) -> bool:
        lost = asyncio.create_task(lease.wait_lost())
        stopping = asyncio.create_task(self._stopping.wait())
        try:
            await asyncio.wait((program, lost, stopping), return_when=asyncio.FIRST_COMPLETED)
            if program.done() and not program.cancelled():
                error = program.exception()
                if lease.is_lost and isinstance(error, StaleOwner):
                    return False
                if error is not None and not isinstance(error, Exception):
                    raise RuntimeError(f"it ended with {_line(error)}") from error
                program.result()
                return True
            if program.cancelled() and not (lease.is_lost or self._stopping.is_set()):
                raise RuntimeError("it was cancelled, but not by its supervisor")
            log.info(
                "asked the agent to stop", extra={"event": "agent_ending", "agent": name, "is_lost": lease.is_lost}
            )
            return False
        finally:
            await _cancel_and_wait(lost)
            await _cancel_and_wait(stopping)
            await self._end(name, program)

    async def _end(self, name: str, program: asyncio.Future[None]) -> None:
        """Cancel the program and wait for its end. A program that takes too long loses its lease while it runs."""
        if program.done():
            return
        program.cancel()
        await asyncio.wait((program,), timeout=self._grace_s)
        if not program.done():
            log.warning("the agent does not stop", extra={"event": "agent_overdue", "agent": name})
            await self._wait_overdue(program)
        if program.done() and not program.cancelled() and program.exception() is not None:
            self._see(name, self._seen[name].state, error=_line(program.exception()))

    async def _wait_overdue(self, program: asyncio.Future[None]) -> None:
        """Wait for a program that does not end, so that it never runs twice here."""
        stopping = asyncio.create_task(self._stopping.wait())
        try:
            await asyncio.wait((program, stopping), return_when=asyncio.FIRST_COMPLETED)
        finally:
            await _cancel_and_wait(stopping)

    async def _pause(self, failures: int) -> None:
        longest_s = min(LONGEST_PAUSE_S, FIRST_PAUSE_S * 2 ** min(failures, 20))
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(self._runtime.rng.uniform(0.0, longest_s)):
                await self._stopping.wait()

    def _log_failure(self, name: str, error: Exception, failures: int) -> None:
        extra = {"event": "agent_failed", "agent": name, "failures": failures, "why": type(error).__name__}
        log.warning(
            "agent %s failed, %d in a row: %s",
            name,
            failures,
            _line(error) if isinstance(error, TallystickError) else type(error).__name__,
            extra=extra,
            exc_info=None if isinstance(error, TallystickError) else error,
        )
        state = AgentState.FAILED if failures == self._max_failures else AgentState.PAUSED
        self._see(name, state, failures=failures, error=_line(error))

    def _see(
        self,
        name: str,
        state: AgentState,
        *,
        starts: int | None = None,
        failures: int = 0,
        error: str = "",
        epoch: int = 0,
    ) -> None:
        before = self._seen[name]
        self._seen[name] = SupervisedAgent(
            name, state, before.starts if starts is None else starts, failures, error or before.error, epoch
        )


def supervise(
    client: Client,
    programs: Mapping[str, Program],
    *,
    ttl_s: float = DEFAULT_TTL_S,
    grace_s: float = DEFAULT_GRACE_S,
    max_failures: int | None = None,
) -> Supervisor:
    """Run these agents here whenever their leases are free: `async with tallystick.supervise(...) as supervisor`.

    If a program raises an exception, it is started again after a pause that grows from 0.1 s to 30 s, and the named
    step that failed gets another attempt. If the lease is lost, the supervisor cancels the program and waits for the
    lease again. A program that returns is done, but a supervisor that starts later runs it again.

    A supervisor runs up to 1,000 agents on one event loop. Move long computations to a thread or a process, or the
    leases won't be renewed in time.

    Example:
        async def migrate(agent, lease):
            snap = await agent.rehydrate()
            ...

        async with tallystick.supervise(client, {"migrator": migrate}) as supervisor:
            await supervisor.run_until_signalled()

    Args:
        programs: the program of each agent, by name; called with the `Agent`, and with its `Lease` if it has a second
            parameter.
        ttl_s: duration of the leases: how long an agent whose process died is down before it runs elsewhere.
        grace_s: how long a cancelled program may take to end.
        max_failures: number of failures in a row after which an agent is given up; None for no limit. A failure after
            a completed step begins a new row.

    Raises:
        Invalid: too many agents, or `max_failures` is below 1.
    """
    if max_failures is not None and max_failures < 1:
        raise Invalid("max_failures must be at least 1", metadata={"field": "max_failures"})
    return Supervisor(client, programs, client.runtime, ttl_s=ttl_s, grace_s=grace_s, max_failures=max_failures)


def _start(program: Program, agent: Agent, lease: Lease) -> Awaitable[None]:
    try:
        signature(program).bind(agent, lease)
    except TypeError:
        return cast("Callable[[Agent], Awaitable[None]]", program)(agent)
    except ValueError:  # a builtin without a signature
        pass
    return cast("Callable[[Agent, Lease], Awaitable[None]]", program)(agent, lease)


def _causes(error: BaseException) -> Iterator[BaseException]:
    """Yield an exception and all that led to it, each once."""
    left, seen = [error], set[int]()
    while left:
        each = left.pop()
        if id(each) not in seen:
            seen.add(id(each))
            yield each
            left += [cause for cause in (each.__cause__, each.__context__) if cause is not None]
            left += each.exceptions if isinstance(each, BaseExceptionGroup) else ()


async def _cancel_and_wait(task: asyncio.Task[Lease] | asyncio.Task[bool]) -> None:
    task.cancel()
    await asyncio.wait((task,))
    if not task.cancelled():
        task.exception()  # marks it as retrieved; it is reported elsewhere


def _line(error: BaseException | None) -> str:
    return " ".join(f"{type(error).__name__}: {error}".split())[:200]
