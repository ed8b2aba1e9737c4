"""What the tasks and threads of a workflow do between their calls.

A run is suspended only while none of them is at work. They don't say so themselves, so this module looks at their
stacks. A task counts as at work unless it is in a call, or surely waits for other tasks of the run. A mistake in that
direction only keeps a run on its worker, while one in the other direction would stall it.
"""

from __future__ import annotations

import asyncio
import contextvars
import functools
import gc
import inspect
import sys
import types
from collections.abc import Iterator
from typing import Any, Final, TypeAlias
from weakref import WeakKeyDictionary

from tallystick._model.digests import digest_of
from tallystick.runs.run import Run
from tallystick.runs.scope import CURRENT
from tallystick.workflows.values import Suspended

_Task: TypeAlias = "asyncio.Task[Any]"
_Future: TypeAlias = "asyncio.Future[Any]"

_TIMERS: Final = frozenset({asyncio.sleep.__code__, asyncio.to_thread.__code__})
_TIMED: Final = frozenset({asyncio.wait.__code__, asyncio.wait_for.__code__})
_LOCKS: Final = (asyncio.Lock, asyncio.Semaphore)
_PRIMITIVES: Final = (*_LOCKS, asyncio.Queue, asyncio.Event, asyncio.Condition)


class Tasks:
    """The tasks and threads that belong to the code of a workflow, outside its steps.

    Attributes:
        main, coroutine: the task of an async workflow's function, and the coroutine that it runs.
    """

    def __init__(self, run: Run) -> None:
        self.main: _Task | None = None
        self.coroutine: object = None
        self._run = run
        self._calls: WeakKeyDictionary[_Task, int] = WeakKeyDictionary()

    def count_call(self, change: int) -> None:
        """Record that the current task begins a call (1) or ends one (-1)."""
        if (task := asyncio.current_task(self._run.loop)) is not None:
            self._calls[task] = self._calls.get(task, 0) + change

    def is_in_call(self, task: _Task | None) -> bool:
        """Return whether a task is in one of the run's calls."""
        return task is not None and self._calls.get(task, 0) > 0

    def is_at_work(self) -> bool:
        """Return whether a task or thread is between two calls, and may continue by itself."""
        if any(map(_is_thread_at_work, self._innermost_frames())):
            return True
        survey = _Survey(self)
        return any(map(survey.is_at_work, survey.between_calls))

    def left_to_chance(self) -> list[_Task]:
        """Return the tasks that wait for a timer, a thread or the network, so their next call comes at any time."""
        survey = _Survey(self)
        waiting = (task for task in survey.between_calls if _waiter(task) is not None)
        return [task for task in waiting if not isinstance(survey.primitive(task), _LOCKS) and survey.is_at_work(task)]

    def has_timer(self) -> bool:
        """Return whether a task is in `asyncio.sleep` or `asyncio.to_thread`."""
        return any(each.cr_code in _TIMERS for task in self.own() for each in self.coroutines(task))

    def has_time_limit(self) -> bool:
        """Return whether a task or a thread waits under a time limit that would not outlast a suspension."""
        of_tasks = (_has_time_limit(each) for task in self.own() for each in self.coroutines(task))
        return any(map(_waits_with_timeout, self._innermost_frames())) or any(of_tasks)

    def _innermost_frames(self) -> list[types.FrameType | None]:
        frames = sys._current_frames() if self._run.threads else {}  # noqa: SLF001 - documented, despite its name
        return [frames.get(ident) for ident in list(self._run.threads.values())]

    def wake_ups(self) -> list[_Future]:
        """Return the futures that the tasks between calls wait for."""
        return [waiter for task in _Survey(self).between_calls if (waiter := _waiter(task)) is not None]

    def is_main_at_work(self) -> bool:
        """Return whether the function's own task waits for something other than a call or the run's tasks."""
        return self.main is not None and not self.is_in_call(self.main) and _Survey(self).is_at_work(self.main)

    def place(self, task: _Task) -> str:
        """Return the lines at which a task waits, in a form that other processes and versions of Python share."""
        frames = (each.cr_frame for each in self.coroutines(task))
        return " ".join(
            f"{frame.f_code.co_qualname}+{frame.f_lineno - frame.f_code.co_firstlineno}"
            for frame in frames
            if frame is not None and not _module(frame).startswith("asyncio.")
        )

    def places(self) -> list[str]:
        """Return digests of the places of the function's task and of those that it awaits, unless they are in calls."""
        survey, places = _Survey(self), []
        left: list[object] = [self.main]
        seen = set[object]()
        while left:
            task = left.pop()
            if isinstance(task, asyncio.Task) and task in survey.between_calls and task not in seen:
                seen.add(task)
                places.append(digest_of(self.place(task)))
                left += survey.awaited(task) or ()
        return sorted(places)

    def unwind(self) -> None:
        """End the tasks that are between calls, since the execution is over. Those in calls get `Suspended` there.

        Otherwise `gather(return_exceptions=True)` would return that exception, and a wait for a queue would never end.
        """
        survey = _Survey(self)
        for task, is_at_work in [(task, survey.is_at_work(task)) for task in survey.between_calls]:
            for each in (task, _in_callback(task, "gather.", "outer")):
                if each is not None:
                    each.add_done_callback(retrieve)
            waiter = _waiter(task)
            if task.cancelling() or task is asyncio.current_task():
                continue
            if is_at_work:
                task.cancel()
            elif waiter is not None and not (_passes_errors_on(waiter) or survey.group(task) is not None):
                waiter.set_exception(Suspended())

    def own(self) -> Iterator[_Task]:
        """Yield the tasks of an async workflow, but for those that the client has started for itself."""
        for task in () if self.main is None else asyncio.all_tasks(self._run.loop):
            # A task that is in a call has no scope meanwhile, and its own frames may still have a time limit.
            if task is self.main or task in self._calls:
                yield task
            elif (context := _context_of(task)) is not None and (scope := context.get(CURRENT)) is not None:
                outermost = next(self.coroutines(task), None) if scope.run is self._run and not scope.inside else None
                if outermost is not None and not _module(outermost.cr_frame).startswith("grpc."):
                    yield task

    def coroutines(self, task: _Task) -> Iterator[types.CoroutineType[Any, Any, Any]]:
        """Yield the coroutines of a waiting task from the outside in, until it enters this package."""
        coroutine: object = self.coroutine if task is self.main else task.get_coro()
        while isinstance(coroutine, types.CoroutineType) and (frame := coroutine.cr_frame) is not None:
            if _module(frame).startswith("tallystick."):
                return
            yield coroutine
            coroutine = coroutine.cr_await


class _Survey:
    """What the tasks wait for at one moment."""

    def __init__(self, tasks: Tasks) -> None:
        self._tasks = tasks
        self._own = set(tasks.own())
        # The order of a set differs between processes, and a simulation must repeat itself.
        self.between_calls = dict.fromkeys(
            sorted((task for task in self._own if not tasks.is_in_call(task)), key=_number)
        )

    def is_at_work(self, task: _Task) -> bool:
        if _waiter(task) is None:
            return True
        if (awaited := self.awaited(task)) is not None:
            return any(map(self._is_foreign, awaited))
        return id(self.primitive(task)) not in self._served

    def awaited(self, task: _Task) -> list[_Future] | None:
        """Return the tasks and futures that a task awaits, directly or through asyncio; None if it awaits no tasks."""
        if (group := self.group(task)) is not None:
            return list(getattr(group, "_tasks", ()))
        for frame in self._frames(task):
            if _module(frame) == "asyncio.tasks":
                match frame.f_code.co_name:
                    case "_wait":
                        return [part for each in frame.f_locals["fs"] for part in _parts(each)]
                    case "wait_for" if "waiter" in frame.f_locals:  # Python 3.11
                        return _parts(frame.f_locals["fut"])
                    case "_wait_for_one":  # `as_completed`
                        return []
        if (waiter := _waiter(task)) is None:
            return None
        parts = _parts(waiter)
        return parts if isinstance(waiter, asyncio.Task) or parts != [waiter] else None

    def group(self, task: _Task) -> object:
        """Return the `TaskGroup` at whose end a task waits, or None."""
        return self._waits_in(task, ("asyncio.taskgroups",))

    def primitive(self, task: _Task) -> object:
        """Return the lock, queue or event that a task waits for, or None."""
        return self._waits_in(task, ("asyncio.locks", "asyncio.queues"))

    def _waits_in(self, task: _Task, modules: tuple[str, ...]) -> object:
        return next((frame.f_locals.get("self") for frame in self._frames(task) if _module(frame) in modules), None)

    def _frames(self, task: _Task) -> list[types.FrameType]:
        return [each.cr_frame for each in self._tasks.coroutines(task) if each.cr_frame is not None]

    def _is_foreign(self, future: _Future) -> bool:
        if isinstance(future, asyncio.Task):  # One that is about to run may be a new task of the run.
            return future not in self._own and _waiter(future) is not None
        return not future.done()

    @functools.cached_property
    def _served(self) -> set[int]:
        """The ids of the locks, queues and events that another task of the run has in a local variable, and so serves.

        Libraries wait for sockets behind events and queues too, but keep those in attributes. A task that only awaits
        other tasks may have handed its queue to a library, and anybody may serve a global.
        """
        served, modules = set[int](), dict[int, dict[str, Any]]()
        for task in self._own:
            frames = [frame for frame in self._frames(task) if not _module(frame).startswith("asyncio.")]
            modules.update((id(frame.f_globals), frame.f_globals) for frame in frames)
            wanted = self.primitive(task)
            kinds = _PRIMITIVES if wanted is not None or self._tasks.is_in_call(task) else _LOCKS
            values = (each for frame in frames for each in frame.f_locals.values())
            served.update(id(each) for each in values if issubclass(type(each), kinds) and each is not wanted)
        return served - {id(each) for names in modules.values() for each in list(names.values())}


def suspended() -> Suspended:
    """Return the exception for the current task to raise. A `gather` around that task raises it too."""
    error = Suspended("the run has given up this worker, and continues later")
    if (task := asyncio.current_task()) is not None:
        task.add_done_callback(retrieve)  # asyncio need not log it if nobody awaits the task.
        if (gathering := _in_callback(task, "gather.", "outer")) is not None and not gathering.done():
            gathering.set_exception(Suspended(*error.args))
            gathering.exception()
    return error


def retrieve(future: _Future) -> None:
    """Keep asyncio from logging the exception of a future that is done."""
    if not future.cancelled():
        future.exception()


def _module(frame: types.FrameType | None) -> str:
    return "" if frame is None else str(frame.f_globals.get("__name__"))


def _is_thread_at_work(frame: types.FrameType | None) -> bool:
    """Return False for the innermost frame of a thread that waits for a call, or for the threads of a pool."""
    if _module(frame) != "threading":
        return frame is not None and _module(frame) != "tallystick._blocking.caller_thread"
    while frame is not None and _module(frame) == "threading":
        frame = frame.f_back
    return not _module(frame).startswith("concurrent.futures.")


def _waits_with_timeout(frame: types.FrameType | None) -> bool:
    """Return whether the innermost frame of a thread waits for the futures of a pool, for a limited time."""
    if frame is None or _module(frame) != "threading" or _is_thread_at_work(frame):
        return False
    return frame.f_locals.get("timeout") is not None


def _number(task: _Task) -> tuple[int, str]:
    return len(task.get_name()), task.get_name()


def _waiter(task: _Task) -> _Future | None:
    """Return the future that a task waits for, or None if the task is ready to run."""
    waiter: _Future | None = getattr(task, "_fut_waiter", None)
    return None if waiter is None or waiter.done() else waiter


def _parts(future: _Future) -> list[_Future]:
    """Return the futures behind one that `gather` or `shield` has made, or else that one itself."""
    if (children := getattr(future, "_children", None)) is not None:
        return [part for child in children for part in _parts(child)]
    inner = None if isinstance(future, asyncio.Task) else _in_callback(future, "shield.", "inner")
    return [future] if inner is None or inner is future else _parts(inner)


def _passes_errors_on(future: _Future) -> bool:
    return isinstance(future, asyncio.Task) or _in_callback(future, "shield.", "inner") is not None


def _in_callback(future: _Future, function: str, variable: str) -> _Future | None:
    """Return a variable of the function of asyncio that has added a callback to a future, or None."""
    for callback, _ in getattr(future, "_callbacks", None) or ():
        is_of_asyncio = inspect.isfunction(callback) and callback.__module__ == "asyncio.tasks"
        if is_of_asyncio and callback.__qualname__.startswith(function) and variable in callback.__code__.co_freevars:
            found: _Future | None = callback.__closure__[callback.__code__.co_freevars.index(variable)].cell_contents
            return found
    return None


def _has_time_limit(coroutine: types.CoroutineType[Any, Any, Any]) -> bool:
    if coroutine.cr_code in _TIMED and coroutine.cr_frame is not None:
        return coroutine.cr_frame.f_locals.get("timeout") is not None
    # Inside `async with asyncio.timeout(...)`, the coroutine refers to that object or to its `__aexit__`.
    held = (each.__self__ if type(each) is types.MethodType else each for each in gc.get_referents(coroutine))
    return any(type(each) is asyncio.Timeout and each.when() is not None and "[active]" in repr(each) for each in held)


def _context_of(task: Any) -> contextvars.Context | None:
    """Return the context of a task that waits. Python 3.11 has it only beside the callback that wakes the task."""
    if sys.version_info >= (3, 12):
        return task.get_context()
    callbacks = getattr(getattr(task, "_fut_waiter", None), "_callbacks", None) or ()
    return next((context for wake, context in callbacks if getattr(wake, "__self__", None) is task), None)
