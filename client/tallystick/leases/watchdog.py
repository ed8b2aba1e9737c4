"""Renew leases on another thread while a step blocks the event loop.

Without that, the lease would run out, and a second worker would run the step at the same time. A plain function is
known to block, so `BlockedRenewal` renews the lease for as long as it runs. An async step may block too, as a call of a
blocking SDK does, and the watchdog notices that.

- A client has one watchdog thread, which exists only while steps run. It sends nothing while the loop responds.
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
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Final

import grpc

from tallystick._model.step_names import readable_name
from tallystick._rpc.calls import Calls
from tallystick._warnings import WarningCode, warn
from tallystick.v1 import lease_pb2, lease_pb2_grpc

CHECK_S: Final = 0.1
"""The interval at which the thread checks the event loop."""

WORKFLOW: Final = ""

_LATE_PERIODS: Final = 1.25
"""The thread renews a lease after this many of its periods. The event loop does so after at most 1.1."""

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class BlockedRenewal:
    """Renews one lease from another thread.

    Attributes:
        pause_s: time between two renewals.
        is_held: returns whether the lease is still held.
        confirmed_s: returns the time at which the last successful renewal was sent.
        confirm: called with the time at which a successful renewal was sent.
    """

    calls: Calls
    request: lease_pb2.RenewLeaseRequest
    pause_s: float
    is_held: Callable[[], bool]
    confirmed_s: Callable[[], float]
    confirm: Callable[[float], None]

    @contextmanager
    def running(self) -> Iterator[None]:
        """Renew the lease within the block, which may block the event loop."""
        ended = threading.Event()
        thread = threading.Thread(target=self._renew_until, args=(ended,), name="tallystick lease", daemon=True)
        thread.start()
        try:
            yield
        finally:
            ended.set()
            thread.join()

    def is_due(self, pauses: float) -> bool:
        """Return whether the lease is held, and was last renewed more than this many times `pause_s` ago."""
        return self.is_held() and self.calls.runtime.clock() - self.confirmed_s() > pauses * self.pause_s

    def renew(self, ended: threading.Event | None = None) -> None:
        """Renew the lease at the first node that answers, unless `ended` is set before."""
        for endpoint in self.calls.endpoints.all():
            if (ended is not None and ended.is_set()) or self._renew(endpoint.target, endpoint.credentials):
                return

    def _renew_until(self, ended: threading.Event) -> None:
        while not ended.wait(self.pause_s) and self.is_held():
            self.renew(ended)

    def _renew(self, address: str, credentials: grpc.ChannelCredentials | None, *, may_repeat: bool = True) -> bool:
        """Renew the lease at one node, over a connection of its own. Return whether the node answered."""
        token = self.calls.token
        if token is not None and token.is_due():
            token.read()
        with grpc.secure_channel(address, credentials) if credentials else grpc.insecure_channel(address) as channel:
            sent_s = self.calls.runtime.clock()
            try:
                lease_pb2_grpc.LeaseServiceStub(channel).RenewLease(
                    self.request, timeout=self.pause_s, metadata=() if token is None else token.metadata
                )
            except grpc.RpcError as error:
                if token is not None and error.code() is grpc.StatusCode.UNAUTHENTICATED and may_repeat:
                    return token.refused({}) and self._renew(address, credentials, may_repeat=False)
                return error.code() not in (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.DEADLINE_EXCEEDED)
            self.confirm(sent_s)
            return True


@dataclass(eq=False, slots=True)
class _RunningStep:
    name: str
    renewal: BlockedRenewal
    task: asyncio.Task[object] | None
    deadline_s: float = math.inf
    is_reported: bool = False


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
def expected_to_block() -> Iterator[None]:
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
    """Watches the event loop of one client while its steps run."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._steps: dict[_RunningStep, None] = {}
        """The running steps, in the order in which they began."""
        self._has_thread = False

    @contextmanager
    def step(self, name: str, renewal: BlockedRenewal) -> Iterator[None]:
        """Renew a lease whenever the event loop is blocked within the block, in which a step runs."""
        step = _RunningStep(name, renewal, asyncio.current_task())
        with self._lock:
            if not self._has_thread:
                loop = asyncio.get_running_loop()
                threading.Thread(target=self._watch, args=(loop,), name="tallystick watchdog", daemon=True).start()
                self._has_thread = True
            self._steps[step] = None
        outer = _current.get()
        _current.set(step)
        try:
            yield
        finally:
            _current.set(outer)  # a token would be refused if the garbage collector closes the coroutine
            self._steps.pop(step)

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
            self._has_thread = bool(self._steps) and not loop.is_closed()
            return self._has_thread

    def _renew(self, blocking: asyncio.Task[object] | None) -> None:
        """Renew the leases that the event loop is late for, while this task blocks it."""
        steps, now_s = list(self._steps), time.monotonic()
        suspects = [step for step in steps if step.task is blocking]
        if any(step.deadline_s <= now_s for step in suspects):
            return
        in_steps = [step.renewal.request for step in steps if step.name != WORKFLOW]
        for step in steps:
            if step.name == WORKFLOW and step.renewal.request in in_steps:
                continue  # The time limits of its steps decide.
            if now_s < step.deadline_s and step.renewal.is_due(_LATE_PERIODS):
                _report(suspects[-1] if suspects else step, is_blocking=bool(suspects))
                step.renewal.renew()


def _report(step: _RunningStep, *, is_blocking: bool) -> None:
    if not step.is_reported:
        step.is_reported = True
        warn(
            log,
            "the event loop is blocked %s %s of agent %s, so a thread renews the lease. "
            "Move blocking calls into `await asyncio.to_thread(...)`",
            "by" if is_blocking else "during",
            "a workflow" if step.name == WORKFLOW else f"step {readable_name(step.name)}",
            step.renewal.request.agent.agent,
            code=WarningCode.LOOP_BLOCKED,
        )
