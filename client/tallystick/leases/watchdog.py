"""Renew leases on another thread while a step blocks the event loop.

Without that, the lease would run out, and a second worker would run the step at the same time. A plain function is
known to block, so a thread of its own renews the lease while it runs. An async step may block too, as a call of a
blocking SDK does, and the watchdog notices that.

- A client has one watchdog thread, which exists only while steps run. It sends nothing while the loop responds.
- It sends all late leases together, so that a starved loop gets no more work with each run that it has.
- A lease is renewed only while one of its steps runs, because a program that hangs elsewhere must lose its lease.
- The execution of a workflow counts as a step, named `WORKFLOW`, so that its code can stop at a breakpoint.
- A step that is past its time limit does not count. If it is the one that blocks the loop, no other step counts either.
"""

from __future__ import annotations

import asyncio
import logging
import math
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from contextvars import ContextVar
from itertools import batched
from typing import Any, Final, NamedTuple, Protocol

import grpc

from tallystick._common.call_limits import REQUEST_LEASES
from tallystick._connection.calls import Calls
from tallystick._connection.environment import SystemEnvironment
from tallystick._model.step_names import readable_name
from tallystick._warnings import WarningCode, warn
from tallystick.v1 import lease_pb2, lease_pb2_grpc

RENEWALS: Final = 3
"""Number of renewals within `ttl_s`."""

CHECK_S: Final = 0.1
"""The interval at which the thread checks the event loop."""

WORKFLOW: Final = ""

_LATE_PERIODS: Final = 1.25
"""The thread renews a lease after this many of its periods. The event loop does so after at most 1.1."""

_JOINING_PERIODS: Final = 0.1
"""Other leases are renewed with a late one after this many periods, so that they become due together."""

log = logging.getLogger(__name__)


class BlockedRenewal(NamedTuple):
    """A renewal that a thread sends.

    Attributes:
        confirm: gets the time at which it was sent if it succeeds, and the numbers of the runs that it didn't renew.
    """

    request: lease_pb2.RenewLeaseRequest
    timeout_s: float
    confirm: Callable[[float, Sequence[int]], None]


class Renewer(Protocol):
    """What renews one lease, or those of one worker."""

    def blocked_renewals(self, leases: Sequence[Any], /) -> Sequence[BlockedRenewal]:
        """Return what a thread sends for these of its leases."""


class WatchedLease(Protocol):
    """A lease that any thread may look at."""

    @property
    def agent(self) -> str:
        """The name of its agent."""

    @property
    def renewer(self) -> Renewer:
        """What renews it."""

    def is_due(self, periods: float) -> bool:
        """Return whether it is held, and was last renewed more than this many periods ago."""


class _RunningStep:
    """The block of a step."""

    __slots__ = ("_outer", "_watchdog", "deadline_s", "is_reported", "lease", "name", "task")

    def __init__(self, watchdog: Watchdog, name: str, lease: WatchedLease) -> None:
        self._watchdog, self.name, self.lease = watchdog, name, lease
        self.deadline_s, self.is_reported = math.inf, False

    def __enter__(self) -> None:
        self.task, self._outer = asyncio.current_task(), _current.get()
        self._watchdog.add(self)
        _current.set(self)

    def __exit__(self, *_: object) -> None:
        _current.set(self._outer)  # a token would be refused if the garbage collector closes the coroutine
        del self._watchdog.steps[self]
        self.task = None  # A task that was started in the step keeps it in its context.


_current: Final[ContextVar[_RunningStep | None]] = ContextVar("tallystick_running_step", default=None)


@contextmanager
def renewed_for(timeout_s: float | None) -> Iterator[None]:
    """Limit how long the step that runs this block keeps its lease while the event loop is blocked.

    Args:
        timeout_s: the time limit of the step, counted from now; None: it has none.
    """
    step = _current.get()
    if step is None or timeout_s is None:
        yield
        return
    before_s, step.deadline_s = step.deadline_s, time.monotonic() + timeout_s
    try:
        yield
    finally:
        step.deadline_s = before_s


def deadline_mover(limit: asyncio.Timeout) -> Callable[[float | None], None]:
    """Return a function that sets the seconds that the current step has left, in `limit` and for its lease."""
    step, loop = _current.get(), asyncio.get_running_loop()

    def set_left(left_s: float | None) -> None:
        with suppress(RuntimeError):  # The step has ended, or its time is up.
            limit.reschedule(None if left_s is None else loop.time() + left_s)
            if step is not None:
                step.deadline_s = math.inf if left_s is None else time.monotonic() + left_s

    return set_left


@contextmanager
def _expected_to_block() -> Iterator[None]:
    """Do not warn about the current step within this block, in which a plain function blocks the loop by design."""
    step = _current.get()
    if step is None:
        yield
        return
    was_reported, step.is_reported = step.is_reported, True
    try:
        yield
    finally:
        step.is_reported = was_reported


class Watchdog:
    """Watches the event loop of one client while its steps run. In a simulation, code takes no time and needs none.

    Attributes:
        steps: the running steps, in the order in which they began.
    """

    def __init__(self, calls: Calls) -> None:
        self.steps: Final[dict[_RunningStep, None]] = {}
        self._calls = calls
        self._is_real = isinstance(calls.runtime, SystemEnvironment)
        self._lock = threading.Lock()
        self._has_thread = False

    def step(self, name: str, lease: WatchedLease) -> AbstractContextManager[None]:
        """Return the block of a step, within which a lease is renewed whenever the event loop is blocked."""
        return _RunningStep(self, name, lease) if self._is_real else nullcontext()

    def add(self, step: _RunningStep) -> None:
        """Watch a step that begins."""
        with self._lock:
            if not self._has_thread:
                loop = asyncio.get_running_loop()
                threading.Thread(target=self._watch, args=(loop,), name="tallystick watchdog", daemon=True).start()
                self._has_thread = True
            self.steps[step] = None

    @contextmanager
    def blocked(self, lease: WatchedLease, period_s: float) -> Iterator[None]:
        """Renew a lease within the block, which may block the event loop."""
        if not self._is_real:
            yield
            return
        ended = threading.Event()
        arguments = (lease, period_s, ended)
        thread = threading.Thread(target=self._renew_until, args=arguments, name="tallystick lease", daemon=True)
        thread.start()
        try:
            with _expected_to_block():
                yield
        finally:
            ended.set()
            thread.join()

    def _renew_until(self, lease: WatchedLease, period_s: float, ended: threading.Event) -> None:
        while not ended.wait(period_s):
            if lease.is_due(0):
                self._send(lease.renewer.blocked_renewals([lease]), ended)

    def _watch(self, loop: asyncio.AbstractEventLoop) -> None:
        has_responded = threading.Event()
        has_responded.set()
        while self._is_needed(loop):
            if has_responded.is_set():
                has_responded.clear()
                try:
                    loop.call_soon_threadsafe(has_responded.set)
                except RuntimeError:  # the loop was closed just now
                    continue
            time.sleep(CHECK_S)
            if not has_responded.is_set() and loop.is_running():
                self._renew(asyncio.current_task(loop))

    def _is_needed(self, loop: asyncio.AbstractEventLoop) -> bool:
        with self._lock:
            self._has_thread = bool(self.steps) and not loop.is_closed()
            return self._has_thread

    def _renew(self, blocking: asyncio.Task[object] | None) -> None:
        """Renew the leases that the event loop is late for, while this task blocks it."""
        steps, now_s = list(self.steps), time.monotonic()
        suspects = [step for step in steps if blocking is not None and step.task is blocking]
        if any(step.deadline_s <= now_s for step in suspects):
            return
        in_steps = {step.lease for step in steps if step.name != WORKFLOW}  # The time limits of these steps decide.
        counting = [each for each in steps if now_s < each.deadline_s and not _has_steps(each, in_steps)]
        if (late := next((step for step in counting if step.lease.is_due(_LATE_PERIODS)), None)) is None:
            return
        _report(suspects[-1] if suspects else late, is_blocking=bool(suspects))
        due: dict[Renewer, list[WatchedLease]] = {}
        for lease in dict.fromkeys(step.lease for step in counting if step.lease.is_due(_JOINING_PERIODS)):
            due.setdefault(lease.renewer, []).append(lease)
        renewals = [each for renewer, leases in due.items() for each in renewer.blocked_renewals(leases)]
        for batch in batched(renewals, REQUEST_LEASES, strict=False):
            self._send(batch)

    def _send(self, renewals: Sequence[BlockedRenewal], ended: threading.Event | None = None) -> None:
        """Send renewals to the first node that answers, over a connection of their own, unless `ended` is set."""
        for endpoint in self._calls.endpoints.all():
            if ended is not None and ended.is_set():
                return
            target, credentials = endpoint.target, endpoint.credentials
            with grpc.secure_channel(target, credentials) if credentials else grpc.insecure_channel(target) as channel:
                if self._send_to(channel, renewals):
                    return

    def _send_to(self, channel: grpc.Channel, renewals: Sequence[BlockedRenewal], *, may_repeat: bool = True) -> bool:
        """Return whether the node has answered."""
        token = self._calls.token
        if token is not None and token.is_due():
            token.read()
        sent_s = self._calls.runtime.clock()
        try:
            answer = lease_pb2_grpc.LeaseServiceStub(channel).RenewLeases(
                lease_pb2.RenewLeasesRequest(leases=[each.request for each in renewals]),
                timeout=min(each.timeout_s for each in renewals),
                metadata=() if token is None else token.metadata,
            )
        except grpc.RpcError as error:
            if token is not None and error.code() is grpc.StatusCode.UNAUTHENTICATED and may_repeat:
                return token.refused({}) and self._send_to(channel, renewals, may_repeat=False)
            if error.code() is grpc.StatusCode.PERMISSION_DENIED and len(renewals) > 1:  # It may concern only one.
                return all(self._send_to(channel, [each]) for each in renewals)
            return error.code() not in (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.DEADLINE_EXCEEDED)
        for renewal, result in zip(renewals, answer.renewals, strict=True):
            if not result.reason:
                renewal.confirm(sent_s, result.lost)
        return True


def _has_steps(step: _RunningStep, in_steps: set[WatchedLease]) -> bool:
    return step.name == WORKFLOW and step.lease in in_steps


def _report(step: _RunningStep, *, is_blocking: bool) -> None:
    if not step.is_reported:
        step.is_reported = True
        warn(
            log,
            "the event loop is blocked %s %s of agent %s, so a thread renews the lease. "
            "Move blocking calls into `await asyncio.to_thread(...)`",
            "by" if is_blocking else "during",
            "a workflow" if step.name == WORKFLOW else f"step {readable_name(step.name)}",
            step.lease.agent,
            code=WarningCode.LOOP_BLOCKED,
        )
