"""What the tasks and threads of a workflow do between their calls.

A run is suspended only while none of them is at work. They don't say so themselves, so this module looks at their
stacks. A task counts as at work unless it is in a call, or surely waits for other tasks of the run. A mistake in that
direction only keeps a run on its worker, while one in the other direction would stall it.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextvars
import functools
import gc
import inspect
import types
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any, Final, cast

from tallystick._inspection.closures import captured
from tallystick._inspection.stacks import innermost_frames, is_of_client, module_of, outward

type _Task = asyncio.Task[Any]
type _Future = asyncio.Future[Any]

_TIMERS: Final = frozenset({asyncio.sleep.__code__, asyncio.to_thread.__code__})
_TIMED: Final = frozenset({asyncio.wait.__code__, asyncio.wait_for.__code__})
_LOCKS: Final = (asyncio.Lock, asyncio.Semaphore)
_PRIMITIVES: Final = (*_LOCKS, asyncio.Queue, asyncio.Event, asyncio.Condition)


@dataclass
class Survey:
    """What the tasks and threads of a workflow wait for at one moment.

    Attributes:
        main, coroutine: the task of an async workflow's function, and the coroutine that it runs.
        calls: for each task that has made calls, the number that it is in.
        threads: the ids of the workflow's threads.
        started: the tasks that were created in the workflow or its steps.
        is_own: says whether a task with this context belongs to the workflow.
        awaits_call: says whether a task with this context is known to wait for a call that another task makes.
    """

    main: _Task | None
    coroutine: object
    calls: Mapping[_Task, int]
    threads: list[int]
    started: Iterable[_Task]
    is_own: Callable[[contextvars.Context], bool]
    awaits_call: Callable[[contextvars.Context], bool] = lambda _: False

    @functools.cached_property
    def between_calls(self) -> dict[_Task, None]:
        """The tasks that are in no call. They are sorted, since a simulation must repeat itself."""
        return dict.fromkeys(sorted((task for task in self._own if not self._is_in_call(task)), key=_number))

    def is_any_at_work(self) -> bool:
        """Return whether a task or thread is between two calls, and may continue by itself."""
        return any(map(_is_thread_at_work, self._thread_frames())) or any(map(self.is_at_work, self.between_calls))

    def count_at_work(self) -> int:
        """Return how many are."""
        return sum(map(_is_thread_at_work, self._thread_frames())) + sum(map(self.is_at_work, self.between_calls))

    def waits_for_lock(self) -> bool:
        """Return whether a task waits for a lock or a semaphore."""
        return any(isinstance(self._primitive(task), _LOCKS) for task in self.between_calls)

    def is_main_at_work(self) -> bool:
        """Return whether the function's own task is between two calls, and at work."""
        return self.main is not None and not self._is_in_call(self.main) and self.is_at_work(self.main)

    def is_at_work(self, task: _Task) -> bool:
        """Return whether a task is ready to run, or waits for something other than the run's tasks."""
        if _waiter(task) is None:
            return True
        if (awaited := self._awaited(task)) is not None:
            return any(map(self._is_foreign, awaited))
        return id(self._primitive(task)) not in self._served

    def left_to_chance(self) -> list[_Task]:
        """Return the tasks that wait for a timer, a thread or the network, so their next call comes at any time."""
        waiting = (task for task in self.between_calls if _waiter(task) is not None)
        return [task for task in waiting if not isinstance(self._primitive(task), _LOCKS) and self.is_at_work(task)]

    def has_timer(self) -> bool:
        """Return whether a task is in `asyncio.sleep` or `asyncio.to_thread`."""
        return any(frame.f_code in _TIMERS for task in self._own for frame in self._frames(task))

    def has_time_limit(self, *, in_calls: bool = True) -> bool:
        """Return whether a task or a thread waits under a time limit that would not outlast a suspension.

        Args:
            in_calls: also look at the tasks that are in calls.
        """
        tasks = self._own if in_calls else self.between_calls
        return any(map(_waits_with_timeout, self._thread_frames())) or any(map(self.is_timed, tasks))

    def is_timed(self, task: _Task | None) -> bool:
        """Do the same for one task."""
        return task in self._own and any(map(_has_time_limit, self._coroutines(task)))

    def wake_ups(self) -> list[_Future]:
        """Return the futures that the tasks between calls wait for."""
        return [waiter for task in self.between_calls if (waiter := _waiter(task)) is not None]

    def stuck_on(self, task: _Task) -> _Future | None:
        """Return the future that a task waits for, unless the errors of other tasks surely end that wait."""
        waiter = _waiter(task)
        if waiter is None or isinstance(waiter, asyncio.Task) or self._group(task) is not None:
            return None
        return waiter if _in_callback(waiter, "shield.", "inner") is None else None

    def place(self, task: _Task) -> str:
        """Return the lines at which a task waits, in a form that other processes and versions of Python share."""
        frames = (frame for frame in self._frames(task) if not module_of(frame).startswith("asyncio."))
        return " ".join(f"{each.f_code.co_qualname}+{each.f_lineno - each.f_code.co_firstlineno}" for each in frames)

    def places(self) -> list[str]:
        """Return the places of the function's task and of those that it awaits, unless they are in calls."""
        left: list[object] = [self.main]
        places: dict[_Task, str] = {}
        while left:
            task = left.pop()
            if isinstance(task, asyncio.Task) and task in self.between_calls and task not in places:
                places[task] = self.place(task)
                left += self._awaited(task) or ()
        return list(places.values())

    @functools.cached_property
    def _own(self) -> set[_Task]:
        """The tasks of an async workflow, but for those that the client has started for itself."""
        tasks = (
            () if self.main is None else [each for each in {self.main, *self.calls, *self.started} if not each.done()]
        )
        # A task that is in a call has no scope meanwhile, and its own frames may still have a time limit.
        return {task for task in tasks if task is self.main or task in self.calls or self._is_started_by_code(task)}

    def _is_in_call(self, task: _Task) -> bool:
        if self.calls.get(task):
            return True
        return _waiter(task) is not None and self.awaits_call(task.get_context())

    def _is_started_by_code(self, task: _Task) -> bool:
        frames = self._frames(task) if self.is_own(task.get_context()) else []
        return bool(frames) and not module_of(frames[0]).startswith("grpc.")

    def _thread_frames(self) -> list[types.FrameType | None]:
        return list(map(innermost_frames().get, self.threads)) if self.threads else []

    def _coroutines(self, task: _Task) -> Iterator[types.CoroutineType[Any, Any, Any]]:
        """Yield the coroutines of a waiting task from the outside in, until it enters the client."""
        each: object = self.coroutine if task is self.main else task.get_coro()
        each = getattr(each, "__wrapped__", each)  # `workflows/loop_hooks.py` has wrapped it.
        while isinstance(each, types.CoroutineType) and each.cr_frame is not None and not is_of_client(each.cr_frame):
            yield each
            each = each.cr_await

    def _awaited(self, task: _Task) -> list[_Future] | None:
        """Return the tasks and futures that a task awaits, directly or through asyncio; None if it awaits no tasks."""
        if (group := self._group(task)) is not None:
            return list(_private(group, "_tasks"))
        for frame in self._frames(task):
            if module_of(frame) == "asyncio.tasks":
                match frame.f_code.co_name:
                    case "_wait":
                        return [part for each in frame.f_locals["fs"] for part in _parts(each)]
                    case "_wait_for_one":  # `as_completed`
                        return []
        if (waiter := _waiter(task)) is None:
            return None
        parts = _parts(waiter)
        return parts if isinstance(waiter, asyncio.Task) or parts != [waiter] else None

    def _group(self, task: _Task) -> object:
        """Return the `TaskGroup` at whose end a task waits, or None."""
        return self._waits_in(task, ("asyncio.taskgroups",))

    def _primitive(self, task: _Task) -> object:
        """Return the lock, queue or event that a task waits for, or None."""
        return self._waits_in(task, ("asyncio.locks", "asyncio.queues"))

    def _waits_in(self, task: _Task, modules: tuple[str, ...]) -> object:
        return next((frame.f_locals.get("self") for frame in self._frames(task) if module_of(frame) in modules), None)

    def _frames(self, task: _Task) -> list[types.FrameType]:
        return [each.cr_frame for each in self._coroutines(task) if each.cr_frame is not None]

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
            frames = [frame for frame in self._frames(task) if not module_of(frame).startswith("asyncio.")]
            modules.update((id(frame.f_globals), frame.f_globals) for frame in frames)
            wanted = self._primitive(task)
            kinds = _PRIMITIVES if wanted is not None or self.calls.get(task) else _LOCKS
            values = (each for frame in frames for each in frame.f_locals.values())
            served.update(id(each) for each in values if issubclass(type(each), kinds) and each is not wanted)
        return served - {id(each) for names in modules.values() for each in list(names.values())}


def gather_around(task: _Task) -> _Future | None:
    """Return the future of the `gather` that waits for a task, or None."""
    return _in_callback(task, "gather.", "outer")


def _is_thread_at_work(frame: types.FrameType | None) -> bool:
    """Return False for the innermost frame of a thread that waits for a call, or for the futures of a pool."""
    if module_of(frame) != "threading":
        return frame is not None and module_of(frame) != "tallystick._util.caller_thread"
    caller = next((each for each in outward(frame) if module_of(each) != "threading"), None)
    return module_of(caller) != concurrent.futures.Future.__module__


def _waits_with_timeout(frame: types.FrameType | None) -> bool:
    """Return whether the innermost frame of a thread waits for the futures of a pool, for a limited time."""
    if frame is None or module_of(frame) != "threading" or _is_thread_at_work(frame):
        return False
    return frame.f_locals.get("timeout") is not None


def _number(task: _Task) -> tuple[int, str]:
    return len(task.get_name()), task.get_name()


def _private(owner: object, name: str) -> Any:
    """Return a private field of an object of asyncio. Only a future or task of another library may lack it."""
    is_expected = hasattr(owner, name) or type(owner).__module__.startswith(("asyncio.", "_asyncio"))
    return getattr(owner, name) if is_expected else None


def _waiter(task: _Task) -> _Future | None:
    """Return the future that a task waits for, or None if the task is ready to run."""
    waiter: _Future | None = _private(task, "_fut_waiter")
    return None if waiter is None or waiter.done() else waiter


def _parts(future: _Future) -> list[_Future]:
    """Return the futures behind one that `gather` or `shield` has made, or else that one itself."""
    if type(future).__name__ == "_GatheringFuture":
        return [part for child in _private(future, "_children") for part in _parts(child)]
    inner = None if isinstance(future, asyncio.Task) else _in_callback(future, "shield.", "inner")
    return [future] if inner is None or inner is future else _parts(inner)


def _in_callback(future: _Future, function: str, variable: str) -> _Future | None:
    """Return a variable of the function of asyncio that has added a callback to a future, or None."""
    for callback, _ in _private(future, "_callbacks") or ():
        is_of_asyncio = inspect.isfunction(callback) and callback.__module__ == "asyncio.tasks"
        if is_of_asyncio and callback.__qualname__.startswith(function) and variable in (found := captured(callback)):
            return cast("_Future | None", found[variable])
    return None


def _has_time_limit(coroutine: types.CoroutineType[Any, Any, Any]) -> bool:
    if coroutine.cr_code in _TIMED and coroutine.cr_frame is not None:
        return coroutine.cr_frame.f_locals.get("timeout") is not None
    # Inside `async with asyncio.timeout(...)`, the coroutine refers to that object or to its `__aexit__`.
    held = (each.__self__ if type(each) is types.MethodType else each for each in gc.get_referents(coroutine))
    return any(type(each) is asyncio.Timeout and each.when() is not None and "[active]" in repr(each) for each in held)
