"""Records the calls of one client, and of the agents, leases and other objects that it returns.

Each such object is given a subclass of its class, whose methods record. So other clients run no code for it. Recording
creates no task, timer or random number and keeps no result or error, so that a simulation takes the same steps.
"""

from __future__ import annotations

import functools
import inspect
import re
from collections.abc import AsyncGenerator, Awaitable, Callable, Mapping, Sequence
from contextvars import ContextVar
from dataclasses import dataclass
from itertools import takewhile
from typing import Any, Final, cast

from tallystick._inspection.stacks import callers
from tallystick._model.log import MAIN, Appended, Snapshot
from tallystick._util.must_await import MustAwaitMethod
from tallystick.agents.agent import Agent
from tallystick.testing.call_log import OK, CallLog, LoggedCall, outcome_of, printable
from tallystick.testing.history_recorder import HistoryRecorder
from tallystick.workflows.decorator import Workflow

_PREFIXES: Final = {
    "Client": "",
    "FlakyClient": "",
    "Agent": "",
    "Access": "access.",
    "AppendStream": "stream.",
    "BoardView": "board.",
    "Claim": "claim.",
    "Context": "context.",
    "History": "history.",
    "Lease": "lease.",
    "Members": "members.",
    "Outbox": "outbox.",
    "Pause": "pause.",
    "Payloads": "payloads.",
    "PendingAppend": "stream.",
    "Presence": "presence.",
    "Retention": "retention.",
    "RunHandle": "run.",
    "Schemas": "schemas.",
    "Steps": "steps.",
    "StoredContext": "context.",
    "Team": "team.",
    "TeamTransaction": "transaction.",
    "Turn": "turn.",
    "Worker": "worker.",
}
"""The classes whose calls are recorded, with the prefixes of their methods in a report."""
_BLOCKS: Final = {"__aenter__": "enter", "__aexit__": "exit"}
_NOT_RECORDED: Final = {(kind, name) for kind in ("Client", "FlakyClient") for name in (*_BLOCKS, "close")}
_NAMED: Final = {"step", "checkpoint", "fork", "steps.begin", "board.claim"}
"""Methods whose first argument is a name."""
_STEP_OF_RUN: Final = re.compile(r"run:.*:([^:]+):[0-9a-f]{16}:\d+")
"""The name of such a step has digests around that of its function."""
_ORIGIN: Final = "_recorded_by"

_OUTER_CALLS_BACK: Final[ContextVar[bool | None]] = ContextVar("outer_calls_back", default=None)
"""Whether the recorded call around this code was given a function of the program; None outside of calls."""


@dataclass(frozen=True, slots=True)
class Recorder:
    """Where the calls of a client's object go.

    Attributes:
        subject: the agent or context that the object belongs to, for reports.
        log: the name and the branch of that agent.
    """

    calls: CallLog
    client: str
    operations: HistoryRecorder | None
    subject: str = ""
    log: tuple[str, str] | None = None

    def attach[T](self, value: T) -> T:
        """Record the calls of a value from now on, if it is one of the client's objects. Return it."""
        kind: type = type(value)
        if kind.__name__ not in _PREFIXES or not kind.__module__.startswith("tallystick.") or _ORIGIN in vars(value):
            return value
        subject, log = self.subject, self.log
        if isinstance(value, Agent):
            log = value.name, value.branch
            subject = printable(value.name if value.branch == MAIN else f"{value.name}@{value.branch}")
        elif kind.__name__ in ("Context", "StoredContext"):
            subject = printable(getattr(value, "name", ""))
        vars(value)[_ORIGIN] = Recorder(self.calls, self.client, self.operations, subject, log)
        value.__class__ = _recording_class(kind)
        return value

    def begin(self, method: str, name: str = "") -> LoggedCall | None:
        """Record the start of a call, unless the client makes it as a part of another one."""
        calls_back = _OUTER_CALLS_BACK.get()
        if calls_back is False or (calls_back and _is_called_by_recorded_method()):
            return None
        if calls_back and method.startswith("steps."):  # a step calls them from tasks of its own
            return None
        return self.calls.begin(self.client, method, f"{self.subject} ({name})" if name else self.subject)


def record_copy(copy: object, *, other_writers: bool) -> None:
    """Record the calls of a client that has the attributes of another one, if those of the other are recorded.

    Args:
        other_writers: the copy causes writes that are not its own calls.
    """
    recorder: Recorder | None = vars(copy).pop(_ORIGIN, None)
    if recorder is not None:
        recorder.attach(copy)
        if other_writers and recorder.operations is not None:
            recorder.operations.expect_other_writers()


@functools.cache
def _recording_class(kind: type) -> type:
    members: dict[str, object] = {"__module__": kind.__module__, "__doc__": kind.__doc__, "__slots__": ()}
    for name, member in inspect.getmembers_static(kind):
        if (name.startswith("_") and name not in _BLOCKS) or (kind.__name__, name) in _NOT_RECORDED:
            continue
        method = _PREFIXES[kind.__name__] + _BLOCKS.get(name, name)
        if inspect.iscoroutinefunction(member):
            members[name] = functools.wraps(member)(_recording_coroutine(kind, name, method))
            if isinstance(member, MustAwaitMethod):
                members[name] = MustAwaitMethod(cast("Any", members[name]))
        elif inspect.isfunction(member) and _returns(member, "AsyncGenerator", *_PREFIXES):
            members[name] = functools.wraps(member)(_recording_function(kind, name, method))
        elif isinstance(member, property | functools.cached_property):
            getter = member.fget if isinstance(member, property) else member.func
            if _returns(getter, *_PREFIXES):
                members[name] = _recording_property(member)
    return type(kind.__name__, (kind,), members)


def _returns(function: object, *names: str) -> bool:
    annotation = str(getattr(function, "__annotations__", {}).get("return"))
    return re.split(r"[\[ ]", annotation)[0] in names


def _recording_property(member: property | functools.cached_property[object]) -> property:
    return property(lambda self: vars(self)[_ORIGIN].attach(member.__get__(self, type(self))), doc=member.__doc__)


def _recording_function(kind: type, name: str, method: str) -> Callable[..., object]:
    def function(self: object, /, *args: object, **kwargs: object) -> object:
        __tracebackhide__ = True
        recorder: Recorder = vars(self)[_ORIGIN]
        result = getattr(kind, name)(self, *args, **kwargs)
        if not isinstance(result, AsyncGenerator):
            return recorder.attach(result)
        return result if _OUTER_CALLS_BACK.get() is False else _RecordedItems(result, recorder, method)

    return function


def _recording_coroutine(kind: type, name: str, method: str) -> Callable[..., Awaitable[object]]:
    async def recorded(self: object, /, *args: object, **kwargs: object) -> object:
        __tracebackhide__ = True
        recorder: Recorder = vars(self)[_ORIGIN]
        # Looked up for each call, since a test may patch the class.
        work: Awaitable[object] = getattr(kind, name)(self, *args, **kwargs)
        if recorder.operations is not None:
            work = recorder.operations.recording(work, method, self, recorder.log, args, kwargs)
            if method == "worker.enter" or (method == "run" and args and isinstance(args[0], Workflow)):
                recorder.operations.expect_other_writers()  # The writes of a workflow are not calls of this client.
        call = recorder.begin(method, _name_in(method, args))
        if call is None:
            return recorder.attach(await work)
        outer = _OUTER_CALLS_BACK.get()
        _OUTER_CALLS_BACK.set(_has_function(name, args, kwargs))
        try:
            result = await work
        except BaseException as error:
            recorder.calls.end(call, outcome_of(error))
            if not isinstance(error, GeneratorExit):  # the garbage collector raises that in any context
                _OUTER_CALLS_BACK.set(outer)
            raise
        _OUTER_CALLS_BACK.set(outer)
        if isinstance(result, Appended | Snapshot):
            call.detail = f"seq {result.seq}"
        recorder.calls.end(call, OK)
        return recorder.attach(result)

    return recorded


def _name_in(method: str, args: Sequence[object]) -> str:
    first = next(iter(args), None)
    if method in ("run", "start"):
        return printable(first if isinstance(first, str) else getattr(first, "__name__", ""))
    if method not in _NAMED or not isinstance(first, str):
        return ""
    of_run = _STEP_OF_RUN.fullmatch(first)
    return printable(of_run[1] if of_run else first)


def _has_function(name: str, args: Sequence[object], kwargs: Mapping[str, object]) -> bool:
    return name not in _BLOCKS and any(map(callable, (*args, *kwargs.values())))


def _is_called_by_recorded_method() -> bool:
    """Return whether only code of this package is between the running recorded method and another one."""
    within = takewhile(lambda each: each[0].startswith(("tallystick.", "contextlib")), callers(3))  # above `recorded`
    return (__name__, "recorded") in within


class _RecordedItems[T](AsyncGenerator[T]):
    """Records each wait for an item as a call. It is no generator itself, which the event loop would have to close."""

    def __init__(self, inner: AsyncGenerator[T], recorder: Recorder, method: str) -> None:
        self._inner = inner
        self._recorder = recorder
        self._method = method
        self._count = 0

    async def asend(self, value: None) -> T:
        __tracebackhide__ = True
        call = self._recorder.begin(self._method)
        if call is None:
            return await self._inner.asend(value)
        outcome = OK
        try:
            item = await self._inner.asend(value)
            self._count += 1
            call.detail = f"item {self._count}"
        except StopAsyncIteration:
            call.detail = "no more items"
            raise
        except BaseException as error:
            outcome = outcome_of(error)
            raise
        finally:
            self._recorder.calls.end(call, outcome)
        return item

    async def athrow(self, *args: Any) -> T:
        return await self._inner.athrow(*args)

    async def aclose(self) -> None:
        await self._inner.aclose()
