"""Runs the function of a workflow: a coroutine function as a task, and a plain one on a thread."""

from __future__ import annotations

import asyncio
import contextvars
import functools
import threading
import types
from collections import ChainMap, defaultdict
from collections.abc import Callable, Coroutine, Generator
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Final
from weakref import WeakKeyDictionary, ref

from tallystick._inspection import assumptions
from tallystick._inspection.handlers import may_catch
from tallystick._inspection.tasks import Survey, gather_around
from tallystick._model.digests import digest_of
from tallystick._util.lazy import lazy
from tallystick._util.task_cancels import cancels_of
from tallystick.causality.read_tracker import caller_thread
from tallystick.runs.call_identity import lanes
from tallystick.runs.current import CURRENT, FRAMEWORK_LOOPS
from tallystick.runs.forks import EndingForks
from tallystick.runs.limits.spare_threads import spare_threads
from tallystick.runs.scope import Scope
from tallystick.runs.threads import POOL_TASK
from tallystick.workflows.loop_hooks import start_workflow
from tallystick.workflows.values import Suspended

EXECUTING: Final[set[ref[asyncio.Future[object]]]] = set()
"""The futures of the workflows' functions that this process is executing."""


@dataclass(slots=True)
class _Visits:
    """How often the function's task has waited at one line.

    Each of its calls ends a stay there, so that a loop which has polled more or less often doesn't shift later ones.
    """

    stays: int = 0
    in_stay: int = 0
    total: int = 0
    calls_before: int = -1

    def add(self, calls_before: int) -> None:
        if calls_before != self.calls_before:
            self.stays, self.in_stay, self.calls_before = self.stays + 1, 0, calls_before
        self.in_stay += 1
        self.total += 1


class Code:
    """The running function of a workflow, with the tasks and threads that it has started outside steps.

    Attributes:
        future: has its outcome; None before it has started.
        main: the task of an async function.
        stopped: is done when the function has ended, or when the execution is over before that.
        stop_at: a `position` that its task doesn't leave until it is cancelled; "" for none.
    """

    def __init__(self, scope: Scope, *, is_blocking: bool) -> None:
        self.is_blocking: Final = is_blocking
        self.future: asyncio.Future[object] | None = None
        self.main: asyncio.Task[Any] | None = None
        self.stopped: Final[asyncio.Future[None]] = scope.run.loop.create_future()
        self.stop_at = ""
        self._scope, self._run = scope, scope.run
        self._coroutine: object = None
        self._main_calls = self._main_calls_begun = 0
        self._loop_calls: dict[object, int] = {}
        self._place = ""
        self._visits: dict[str, _Visits] = defaultdict(_Visits)
        self._earlier_cancels: dict[asyncio.Task[object], int] | None = None
        """How often each task had been cancelled before the run's cancel. A `TaskGroup` can leave such a count."""

    @lazy
    def _calls(self) -> WeakKeyDictionary[asyncio.Task[Any], int]:
        """For each other task than the function's that has made calls, the number that it is in."""
        return WeakKeyDictionary()

    @property
    def has_ended(self) -> bool:
        """Whether the function has returned or raised. Its tasks may still be running."""
        return self.future is not None and self.future.done()

    @property
    def position(self) -> str:
        """A digest of the line at which its task waits outside calls, and of how often it has waited there."""
        visits = self._visits[self._place]
        return digest_of([self._place, visits.stays, visits.in_stay])

    @property
    def is_at_stop(self) -> bool:
        """Whether its task is at `stop_at`. Releases before 0.5.0 counted all waits at a line together."""
        if not self.stop_at:
            return False
        return self.stop_at in (self.position, digest_of([self._place, self._visits[self._place].total]))

    def start(self, function: Callable[[], Any]) -> asyncio.Future[object]:
        """Call the function in the current context."""
        if self.is_blocking:
            self.future = self._start_thread(function)
        else:
            spare_threads(self._run.loop)  # It has to know the jobs that queue behind a step before that step hangs.
            self.future = self.main = self._run.main_task = start_workflow(self._run.loop, self._awaited(function))
        EXECUTING.add(ref(self.future, EXECUTING.discard))  # A closed event loop calls no callbacks.
        self.future.add_done_callback(self._on_end)
        return self.future

    def stop_waiting(self) -> None:
        """Make `stopped` done."""
        if not self.stopped.done():
            self.stopped.set_result(None)

    def cancel(self) -> None:
        """Give an async function the run's cancel."""
        self._earlier_cancels = {task: cancels_of(task) for task in self._run.tasks}
        if self.future is not None:
            self.future.cancel()

    def cancelled_tasks(self) -> set[asyncio.Task[object]]:
        """Return the unfinished tasks that were cancelled within a race, or since the run's cancel."""
        tasks = {task for task in vars(self._run).get("tasks_in_races", ()) if cancels_of(task)}
        if (earlier := self._earlier_cancels) is not None:
            tasks.update(task for task in self._run.tasks if cancels_of(task) > earlier.get(task, 0))
        return {task for task in tasks if not task.done()}

    def call_begins(self) -> None:
        """Record that the current task makes a call that a replay makes too."""
        self._main_calls_begun += asyncio.current_task(self._run.loop) is self._scope.task

    def count_call(self, change: int) -> None:
        """Record that the current task begins a call (1) or ends one (-1)."""
        if (task := asyncio.current_task(self._run.loop)) is None:
            pass
        elif task is self._scope.task:  # An eager task runs before it is `main`.
            self._main_calls += change
        else:
            self._calls[task] = self._calls.get(task, 0) + change
        lanes.count_call(change)
        for loop in FRAMEWORK_LOOPS.get():
            if count := self._loop_calls.pop(loop, 0) + change:  # A loop that stayed would keep its conversation alive.
                self._loop_calls[loop] = count

    @property
    def is_main_in_call(self) -> bool:
        """Whether the function's own task is in one of the run's calls."""
        return self._main_calls > 0

    @property
    def has_hidden_tasks(self) -> bool:
        """Whether a framework's loop is in a call. Its other tasks then seem to wait, whatever they are doing."""
        return bool(self._loop_calls)

    def survey(self) -> Survey:
        """Look at what the tasks and threads wait for. If that fails with this Python, the survey has none of them."""
        main, threads = (self.main, self._surveyed_threads()) if assumptions.hold() else (None, [])
        calls = ChainMap({self.main: self._main_calls} if self.main else {}, self._calls)
        return Survey(main, self._coroutine, calls, threads, self._run.tasks, self._is_own, self._awaits_call)

    def may_continue(self) -> bool:
        """Return False if surely no task or thread continues before a call returns."""
        survey = self.survey()
        return not assumptions.hold() or survey.has_time_limit() or survey.is_any_at_work()

    def places(self) -> list[str]:
        """Return digests of the lines at which its task, and those that it awaits, wait outside calls."""
        return sorted(map(digest_of, self.survey().places()))

    def unwind(self) -> None:
        """End the tasks that are between calls, since the execution is over. Those in calls get `Suspended` there.

        Otherwise `gather(return_exceptions=True)` would return that exception, and a wait for a queue would never end.
        """
        own = [task for task in self._run.tasks if self._is_own(task.get_context())]
        for task in (*self._calls, *own):  # The next execution gives their errors to the code.
            task.add_done_callback(retrieve)
        if not (assumptions.hold() or self.main is None or self.is_main_in_call or self.main.cancelling()):
            self.main.cancel()
        survey = self.survey()
        for task, is_at_work in [(task, survey.is_at_work(task)) for task in survey.between_calls]:
            for each in filter(None, (task, gather_around(task))):
                each.add_done_callback(retrieve)
            if task.cancelling() or task is asyncio.current_task():
                continue
            if is_at_work:
                task.cancel()
            elif (waiter := survey.stuck_on(task)) is not None:
                waiter.set_exception(Suspended())

    def may_catch_error(self) -> bool:
        """Return False if an error of the call that is being made would surely leave the function."""
        if not assumptions.hold():
            return True
        if not self.is_blocking:
            return asyncio.current_task() is not self.main or may_catch(self._stepped)
        thread = caller_thread.get()
        if thread is None or thread.ident is None or thread.ident != self._run.threads.get(self):
            return True
        return may_catch(self._call, thread)

    def _on_end(self, future: asyncio.Future[object]) -> None:
        retrieve(future)
        EXECUTING.discard(ref(future))
        self.stop_waiting()

    def _surveyed_threads(self) -> list[int]:
        """Leave out the threads that wait for a pool with unfinished tasks of the run, since those tasks decide."""
        threads, awaited = self._run.threads.copy(), self._run.awaited_tasks
        return [each for each in threads.values() if awaited.get(each, set()).isdisjoint(threads)]

    def _is_own(self, context: contextvars.Context) -> bool:
        return (scope := context.get(CURRENT.variable)) is not None and scope.run is self._run and not scope.inside

    def _awaits_call(self, context: contextvars.Context) -> bool:
        """The tasks of a framework's loop wait for its calls, by whatever means."""
        return any(self._loop_calls.get(loop) for loop in context.get(FRAMEWORK_LOOPS, ())[-1:])

    async def _awaited(self, function: Callable[[], Coroutine[Any, Any, object]]) -> object:
        try:
            coroutine = self._coroutine = function()
            self._scope.runs(coroutine)
            with EndingForks():
                return await self._stepped(coroutine)
        except SystemExit as error:  # It would end the event loop, with all other runs.
            raise RuntimeError("the workflow called sys.exit") from error

    @types.coroutine
    def _stepped(self, coroutine: Coroutine[Any, Any, object]) -> Generator[Any, None, object]:
        """Await a coroutine, and keep track of its position."""
        thrown: BaseException | None = None
        while True:
            try:
                awaited = coroutine.send(None) if thrown is None else coroutine.throw(thrown)
            except StopIteration as stop:
                return stop.value
            thrown, self._place = None, ""
            if self.main is not None and not self._main_calls and assumptions.hold():
                self._place = self.survey().place(self.main)
                self._visits[self._place].add(self._main_calls_begun)
            try:
                yield awaited
                if self.is_at_stop:
                    yield from self._stopped()
            except BaseException as error:  # noqa: BLE001 - the coroutine gets it
                thrown = error

    def _stopped(self) -> Generator[Any]:
        self.count_call(1)  # It is no longer at work.
        try:
            yield from self._run.loop.create_future()
        finally:
            self.count_call(-1)

    def _start_thread(self, function: Callable[[], object]) -> asyncio.Future[object]:
        """The thread doesn't keep the program from ending."""
        future: asyncio.Future[object] = self._run.loop.create_future()
        run, args = contextvars.copy_context().run, (self._call, function, future)
        threading.Thread(target=run, args=args, name="tallystick-run", daemon=True).start()
        return future

    def _call(self, function: Callable[[], object], future: asyncio.Future[object]) -> None:
        self._run.threads[self] = threading.get_ident()
        self._scope.runs()
        POOL_TASK.set(None)  # A task of another run may have started the worker.
        try:
            with EndingForks(), lanes.own_lane():
                end = functools.partial(future.set_result, function())
        except SystemExit:
            end = functools.partial(future.set_exception, RuntimeError("the workflow called sys.exit"))
        except StopIteration as stop:  # No future takes it, so it is replaced as in a coroutine.
            replaced = RuntimeError("the workflow raised StopIteration").with_traceback(stop.__traceback__)
            end = functools.partial(future.set_exception, replaced)
        except BaseException as error:  # noqa: BLE001 - the execution gets it
            end = functools.partial(future.set_exception, error)
        del self._run.threads[self]
        with suppress(RuntimeError):  # The client has been closed.
            self._run.loop.call_soon_threadsafe(lambda: future.done() or end())


def suspended() -> Suspended:
    """Return the exception for the current task to raise. A `gather` around that task raises it too."""
    error = Suspended("the run has given up this worker, and continues later")
    if (task := asyncio.current_task()) is not None:
        task.add_done_callback(retrieve)  # asyncio need not log it if nobody awaits the task.
        if assumptions.hold() and (gathering := gather_around(task)) is not None and not gathering.done():
            gathering.set_exception(Suspended(*error.args))
            gathering.exception()
    return error


def retrieve(future: asyncio.Future[Any]) -> None:
    """Keep asyncio from logging the exception of a future that is done."""
    if not future.cancelled():
        future.exception()
