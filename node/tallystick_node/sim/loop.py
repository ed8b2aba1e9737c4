"""Event loop with virtual time: when nothing is ready, the clock jumps to the next timer.

- There is no selector, thread or real clock. Each call of `time` advances the clock by a microsecond, because some
  loops wait for time to pass while they run.
- The order of events depends only on the order of calls. Tasks and futures hash by their number instead of their memory
  address, so even sets of them iterate in the same order in every process.
- A callback belongs to the `Process` in whose context it was created. Callbacks of a paused process wait until it
  resumes; those of an ended process never run.
"""

from __future__ import annotations

import asyncio
import contextvars
import enum
import heapq
import itertools
import math
from collections import deque
from collections.abc import Callable, Collection, Coroutine, Mapping, Sequence
from concurrent.futures import Executor
from typing import Any, Final, Never, Protocol, cast

from tallystick_node.sim.real_io import LoopWithoutIO, RealIOError

START_S: Final = 1000.0
"""Time of the clock at the start."""
_LOOK_S: Final = 1e-6
_END_ROUNDS: Final = 10
_END_S: Final = 60.0
"""Time in which tasks must end after they are cancelled."""
_PRUNE_FROM: Final = 256
"""Cancelled timers are removed once there are more than this and they are over half of all."""


class Deadlock(RuntimeError):
    """Something waits, but no event is left."""


class TCPServer(Protocol):
    """Part of `asyncio.Server` that is simulated."""

    @property
    def sockets(self) -> Sequence[object]:
        """Listening sockets."""

    def close(self) -> None:
        """Stop listening."""

    async def wait_closed(self) -> None:
        """Wait until it has closed."""


class TCP(Protocol):
    """Simulated TCP: opens and accepts connections."""

    async def connect(
        self, make: Callable[[], asyncio.BaseProtocol], host: str, port: int
    ) -> tuple[asyncio.Transport, asyncio.BaseProtocol]:
        """Connect, as `asyncio.loop.create_connection`."""

    def listen(self, make: Callable[[], asyncio.BaseProtocol], host: str, port: int) -> TCPServer:
        """Listen, as `asyncio.loop.create_server`."""


class State(enum.Enum):
    """State of a process."""

    RUNS = enum.auto()
    STANDS = enum.auto()
    GONE = enum.auto()


class Process:
    """Simulated process of a node, from its start to its end. Tasks inherit it from the task that creates them."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.state = State.RUNS
        self.held: list[
            ScheduledCall
        ] = []  # kept after the process has ended: dropping them would run its `finally` blocks

    def context(self) -> contextvars.Context:
        """Return a context whose callbacks belong to this process."""
        context = contextvars.copy_context()
        context.run(_PROCESS.set, self)
        return context


_RUNS: Final = State.RUNS
_PROCESS: Final[contextvars.ContextVar[Process | None]] = contextvars.ContextVar("process", default=None)


def current_process() -> Process | None:
    """Return the process whose code is running, or None for code outside of all nodes."""
    return _PROCESS.get()


class ScheduledCall:
    """Scheduled callback: a minimal replacement for asyncio's `Handle` and `TimerHandle`, because there are many.

    Attributes:
        when_s: time of a timer; 0 for other callbacks.
    """

    __slots__ = ("args", "callback", "context", "is_cancelled", "loop", "when_s")

    def __init__(
        self,
        loop: SimLoop,
        callback: Callable[..., object],
        args: tuple[object, ...],
        context: contextvars.Context,
        when_s: float = 0.0,
    ) -> None:
        self.loop = loop
        self.callback = callback
        self.args = args
        self.context = context
        self.when_s = when_s
        self.is_cancelled = False

    @property
    def process(self) -> Process | None:
        """Process to which it belongs, or None outside of all nodes."""
        return self.context.get(_PROCESS)

    def cancel(self) -> None:
        if not self.is_cancelled:
            self.is_cancelled = True
            self.callback, self.args = _nothing, ()
            if self.when_s:
                self.loop.timer_cancelled()

    def cancelled(self) -> bool:
        return self.is_cancelled

    def when(self) -> float:
        return self.when_s


def _nothing() -> None:
    """Replace the function of a cancelled callback."""


class _Future[T](asyncio.Future[T]):
    __slots__ = ("number",)
    number: int

    def __hash__(self) -> int:
        return self.number


class _Task[T](asyncio.Task[T]):
    def __init__(
        self,
        number: int,
        coroutine: Coroutine[Any, Any, T],
        *,
        loop: asyncio.AbstractEventLoop,
        name: str | None,
        context: contextvars.Context | None,
        eager_start: bool,
    ) -> None:
        self._number = number
        self.process = _PROCESS.get() if context is None else context.get(_PROCESS)
        super().__init__(coroutine, loop=loop, name=name or f"task-{number}", context=context, eager_start=eager_start)

    def __hash__(self) -> int:
        return self._number


class SimLoop(LoopWithoutIO):
    """Event loop with virtual time and simulated processes.

    Attributes:
        thread_s: called for each job in a thread; returns its duration in seconds.
        failures: unhandled exceptions of callbacks.
        tcp: network for `create_connection` and `create_server`.
        on_idle: called when nothing is ready, and may call `skip`; returns the time until its next call in seconds.
    """

    _stopping: bool

    def __init__(self) -> None:
        super().__init__()
        self._now_s = START_S
        self._numbers = itertools.count(1)
        self._timer_numbers = itertools.count()
        self._due: deque[ScheduledCall] = deque()
        self._timers: list[tuple[float, int, ScheduledCall]] = []
        """Heap ordered by time, then by creation."""
        self._cancelled_timers = 0
        self.thread_s: Callable[[], float] = lambda: 0.001
        self.failures: list[str] = []
        self.tcp: TCP | None = None
        self.on_idle: Callable[[], float] = lambda: math.inf
        self._idle_call_s = START_S
        self._is_ending = False
        self._processes: list[Process] = []
        self.set_exception_handler(_keep_failure)

    def time(self) -> float:
        """Return the virtual time, and advance it by a microsecond."""
        self._now_s += _LOOK_S
        return self._now_s

    @property
    def now_s(self) -> float:
        """Virtual time, read without advancing it."""
        return self._now_s

    def create_future(self) -> asyncio.Future[Any]:
        future: _Future[Any] = _Future(loop=self)
        future.number = next(self._numbers)
        return future

    def create_task[T](
        self,
        coro: Coroutine[Any, Any, T],
        *,
        name: object = None,
        context: contextvars.Context | None = None,
        eager_start: bool | None = None,
    ) -> asyncio.Task[T]:
        named = None if name is None else str(name)
        return _Task(next(self._numbers), coro, loop=self, name=named, context=context, eager_start=bool(eager_start))

    def call_soon[*Ts](
        self, callback: Callable[[*Ts], object], *args: *Ts, context: contextvars.Context | None = None
    ) -> asyncio.Handle:
        due = ScheduledCall(self, callback, args, contextvars.copy_context() if context is None else context)
        self._due.append(due)
        return cast("asyncio.Handle", due)

    def call_soon_threadsafe[*Ts](
        self, callback: Callable[[*Ts], object], *args: *Ts, context: contextvars.Context | None = None
    ) -> asyncio.Handle:
        """Schedule a callback; there are no other threads."""
        return self.call_soon(callback, *args, context=context)

    def call_later[*Ts](
        self,
        delay: float,
        callback: Callable[[*Ts], object],
        *args: *Ts,
        context: contextvars.Context | None = None,
    ) -> asyncio.TimerHandle:
        return self.call_at(self.time() + delay, callback, *args, context=context)

    def call_at[*Ts](
        self,
        when: float,
        callback: Callable[[*Ts], object],
        *args: *Ts,
        context: contextvars.Context | None = None,
    ) -> asyncio.TimerHandle:
        due = ScheduledCall(self, callback, args, contextvars.copy_context() if context is None else context, when)
        heapq.heappush(self._timers, (when, next(self._timer_numbers), due))
        return cast("asyncio.TimerHandle", due)

    def timer_cancelled(self) -> None:
        """Count a cancelled timer."""
        self._cancelled_timers += 1

    def run_in_executor[*Ts, T](
        self, _executor: Executor | None, job: Callable[[*Ts], T], *args: *Ts
    ) -> asyncio.Future[T]:
        """Run a job at once, and report its result after `thread_s`."""
        future: asyncio.Future[T] = self.create_future()
        try:
            result = job(*args)
        except Exception as error:  # noqa: BLE001 - whatever it is, it is the caller's
            self.call_later(self.thread_s(), _fail, future, error)
        else:
            self.call_later(self.thread_s(), _succeed, future, result)
        return future

    async def create_connection(  # type: ignore[override]  # no more than frames need
        self, protocol_factory: Callable[[], asyncio.BaseProtocol], host: str = "", port: int = 0, **_options: object
    ) -> tuple[asyncio.Transport, asyncio.BaseProtocol]:
        return await self._network("connect to", host, port).connect(protocol_factory, host, port)

    async def create_server(  # type: ignore[override]
        self, protocol_factory: Callable[[], asyncio.BaseProtocol], host: str = "", port: int = 0, **_options: object
    ) -> TCPServer:
        return self._network("listen at", host, port).listen(protocol_factory, host, port)

    def _network(self, action: str, host: str, port: int) -> TCP:
        """Return the simulated network, which has only the addresses of nodes."""
        is_simulated = current_process() is not None or any(process.name == host for process in self._processes)
        if self.tcp is None or not host or not is_simulated:
            raise RealIOError.of(f"{action} {host}:{port}" if host else f"{action} a socket")
        return self.tcp

    def timers(self) -> list[ScheduledCall]:
        """Return the timers that are not cancelled, in no particular order."""
        return [due for _, _, due in self._timers if not due.is_cancelled]

    def tasks_outside_nodes(self) -> list[asyncio.Task[Any]]:
        """Return the unfinished tasks of the scenario and its clients, oldest first."""
        tasks = (task for task in asyncio.all_tasks(self) if not isinstance(task, _Task) or task.process is None)
        return sorted(tasks, key=hash)

    def skip(self, seconds: float, moved: Mapping[ScheduledCall, float]) -> None:
        """Advance the time without running anything, and give some timers new times."""
        self._now_s += seconds
        for due, when_s in moved.items():
            due.when_s = when_s
        self._timers[:] = [(due.when_s, number, due) for _, number, due in self._timers]
        heapq.heapify(self._timers)

    def look[T](self, question: Callable[[], T]) -> T:
        """Call a function that may read clocks, without the time that each reading takes."""
        now_s = self._now_s
        try:
            return question()
        finally:
            self._now_s = now_s

    def release(self, process: Process) -> None:
        """Resume a paused process with all callbacks that arrived meanwhile."""
        process.state = State.RUNS
        held, process.held = process.held, []
        self._due.extend(held)

    def begin_process(self, name: str) -> Process:
        """Start a process."""
        process = Process(name)
        self._processes.append(process)
        return process

    def end(self) -> None:
        """Cancel all tasks, also of paused and ended processes, run until they have ended, and close the loop.

        Exceptions that they raise meanwhile are ignored.
        """
        self.set_exception_handler(lambda _loop, _context: None)
        self._is_ending = True
        for _ in range(_END_ROUNDS):
            for task in asyncio.all_tasks(self):
                task.cancel()
            for process in self._processes:
                held, process.held = process.held, []
                self._due.extend(held)
            left = asyncio.all_tasks(self)
            if not left:
                break
            self.run_until_complete(_wait(left))
        self.run_until_complete(self.shutdown_asyncgens())
        self.close()

    # Methods that BaseEventLoop requires.

    def _run_once(self) -> None:
        ready = self._due
        if not ready:
            self._advance()
        for _ in range(len(ready)):
            due = ready.popleft()
            if due.is_cancelled:
                continue
            process = due.context.get(_PROCESS)
            if process is not None and process.state is not _RUNS and not self._is_ending:
                process.held.append(due)
                continue
            try:
                due.context.run(due.callback, *due.args)
            except SystemExit, KeyboardInterrupt:
                raise
            except BaseException as error:  # noqa: BLE001 - what an event loop does
                self.call_exception_handler({"message": f"Exception in {due.callback!r}", "exception": error})

    def _advance(self) -> None:
        """Advance the time to the next timer, and schedule all timers that are due."""
        if self._now_s >= self._idle_call_s and not self._is_ending:
            pause_s = self.on_idle()
            self._idle_call_s = self._now_s + pause_s
        timers = self._timers
        if self._cancelled_timers > _PRUNE_FROM and self._cancelled_timers * 2 > len(timers):
            timers[:] = [timer for timer in timers if not timer[2].is_cancelled]
            heapq.heapify(timers)
            self._cancelled_timers = 0
        while timers and timers[0][2].is_cancelled:
            heapq.heappop(timers)
            self._cancelled_timers -= 1
        if not timers:
            if self._stopping:
                return
            raise Deadlock("nothing is left to be done, and the simulation waits for something")
        self._now_s = max(self._now_s, timers[0][0])
        while timers and timers[0][0] <= self._now_s:
            due = heapq.heappop(timers)[2]
            due.when_s = 0.0  # no longer counted as a timer
            if due.is_cancelled:
                self._cancelled_timers -= 1
            else:
                self._due.append(due)

    def _process_events(self, _events: object) -> Never:
        raise AssertionError("there is no selector")

    def _write_to_self(self) -> None:
        """Do nothing: the loop never sleeps."""


def _succeed[T](future: asyncio.Future[T], result: T) -> None:
    if not future.done():
        future.set_result(result)


def _fail[T](future: asyncio.Future[T], error: Exception) -> None:
    if not future.done():
        future.set_exception(error)


def _keep_failure(loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
    if isinstance(loop, SimLoop) and "exception" in context:
        loop.failures.append(f"{context.get('message')}: {context['exception']!r}")


async def _wait(tasks: Collection[asyncio.Task[Any]]) -> None:
    await asyncio.wait(tasks, timeout=_END_S)
