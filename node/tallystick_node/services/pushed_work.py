"""Claims a run for a waiting worker in the entry that starts it.

A claim that leaves places free announces them, with the key of the worker's next claim. At the next start, the node
makes that claim itself and notifies the worker, whose request then only collects the runs. So the node knows which runs
have never reached their worker, and returns them to the queue.

To everyone else, such a run looks as if it had begun. So a push takes only the runs of its own starts, and these are
answered only once it is settled: the worker has the runs, or they are queued again.
"""

from __future__ import annotations

import asyncio
import contextvars
import math
from collections.abc import Callable, Coroutine, Iterator, Sequence
from contextlib import contextmanager
from itertools import islice
from typing import Final, NamedTuple

from msgspec.structs import replace

from tallystick.errors import TallystickError
from tallystick_node.core.workflows.records import RunRecord
from tallystick_node.core.workflows.returns import ReturnRuns
from tallystick_node.core.workflows.runs import ClaimRuns, RunsResult, StartRun, full_id
from tallystick_node.services.replicated_log import ReplicatedLog

ANNOUNCED_S: Final = 5.0
"""Time after its last claim during which a node pushes runs to a worker."""

COLLECT_S: Final = 0.1
"""Time in which a worker must collect the runs that were pushed to it. Their starts wait meanwhile."""

_WORKERS_TRIED: Final = 32
_SUBMIT_TIMEOUT_S: Final = 5.0
_RETURN_ATTEMPTS: Final = 10
_RETURN_AGAIN_S: Final = 0.5


class Pushed(NamedTuple):
    """What a worker collects.

    Attributes:
        age_ms: the leases began at most this long ago.
        is_undecided: the node's claim may still be on its way.
    """

    runs: Sequence[RunRecord] = ()
    age_ms: int = 0
    is_undecided: bool = False


class _Push:
    """One claim in a worker's name. `runs` are those that it has got, until they are collected or returned."""

    def __init__(self, key: str, made_s: float) -> None:
        self.key, self.made_s = key, made_s
        self.starts: list[str] = []
        self.runs: Sequence[RunRecord] = ()
        self.is_undecided = False
        self.decided, self.settled = asyncio.Event(), asyncio.Event()
        self.timer: asyncio.TimerHandle | None = None


class Seat:
    """A worker that watches this node for work.

    Attributes:
        has_work: runs wait for it already, so it is about to claim by itself.
        has_news: it has yet to learn of a push.
    """

    def __init__(self, namespace: str, wake: Callable[[], None]) -> None:
        self.namespace, self.wake = namespace, wake
        self.context = contextvars.copy_context()
        """That of its stream, so that a claim in its name is checked against its rights."""
        self.has_work = self.has_news = False
        self.push: _Push | None = None


class _Places:
    """What a worker has announced. `left` counts down the starts that one push serves."""

    def __init__(self, claim: Callable[[], ClaimRuns], until_s: float) -> None:
        self.claim, self.until_s = claim, until_s
        self.first = claim()
        self.left = self.first.limit

    def fits(self, start: StartRun) -> bool:
        """If this node dies before the push is settled, the run counts a lost worker, so it must survive one."""
        claim, agent = self.first, start.target.agent
        is_own = agent == claim.agent if claim.agent else agent.startswith(claim.prefix)
        is_served = is_own and start.workflow in claim.workflows
        return is_served and claim.max_recoveries[claim.workflows.index(start.workflow)] > 0


class PushedWork:
    """The workers with free places, in the order of their announcements. The limit of streams also limits them."""

    def __init__(self, log: ReplicatedLog) -> None:
        self._log = log
        self._seats: dict[bytes, Seat] = {}
        self._free: dict[str, dict[Seat, _Places]] = {}
        self._tasks: set[asyncio.Task[None]] = set()

    @contextmanager
    def seated(self, work: bytes, seat: Seat) -> Iterator[None]:
        """Let a worker get pushes within the block. `work` is its encoded `Work`, for which its rights are checked."""
        self._seats[work] = seat
        try:
            yield
        finally:
            self._withdraw(seat)
            if self._seats.get(work) is seat:
                del self._seats[work]

    def announce(self, work: bytes, claim: Callable[[], ClaimRuns]) -> None:
        """Note how to make the next claim of a worker."""
        if (seat := self._seats.get(work)) is not None and seat.push is None:
            until_s = asyncio.get_running_loop().time() + ANNOUNCED_S
            self._free.setdefault(seat.namespace, {})[seat] = _Places(claim, until_s)

    def has_places(self, namespace: str) -> bool:
        """Return whether any worker of a namespace has announced places."""
        return namespace in self._free

    def offer(self, start: StartRun) -> asyncio.Event | None:
        """Let a claim follow a start that is proposed in this pass of the event loop, if a worker waits for it.

        Return the event for which the answer to the start must then wait.
        """
        now_s = asyncio.get_running_loop().time()
        for seat, places in list(islice(self._free.get(start.target.namespace, {}).items(), _WORKERS_TRIED)):
            if seat.push is None and places.until_s < now_s:
                self._withdraw(seat)
            elif places.left and not seat.has_work and places.fits(start):
                places.left -= 1
                if seat.push is None:
                    seat.push, seat.has_news = _Push(places.first.claim, now_s), True
                    self._start(self._claim(seat, seat.push, places), seat.context.copy())
                    seat.wake()
                seat.push.starts.append(full_id(start.target.agent, start.id))
                return seat.push.settled
        return None

    async def collect(self, work: bytes, key: str, limit: int) -> Pushed:
        """End a worker's announcement, and return up to `limit` of the runs that were claimed with this key."""
        if (seat := self._seats.get(work)) is None:
            return Pushed()
        self._withdraw(seat)
        push, seat.push, seat.has_news = seat.push, None, False
        if push is None or push.key != key:
            return Pushed()
        await push.decided.wait()
        runs, push.runs = push.runs[:limit], push.runs[limit:]
        self._end(seat, push)
        return Pushed(runs, math.ceil((asyncio.get_running_loop().time() - push.made_s) * 1000), push.is_undecided)

    async def _claim(self, seat: Seat, push: _Push, places: _Places) -> None:
        self._withdraw(seat)
        try:
            claim = replace(places.claim(), starts=tuple(push.starts))
            done = await self._log.submit(claim, _SUBMIT_TIMEOUT_S, RunsResult)
            push.runs = () if done.replayed else done.runs  # Another node may have given those to the worker.
        except TallystickError:  # The worker claims by itself, and then gets the error if it concerns its rights.
            push.is_undecided = True
        finally:
            push.decided.set()
            if not push.runs:
                push.settled.set()
        push.timer = asyncio.get_running_loop().call_later(COLLECT_S, self._end, seat, push)

    def _end(self, seat: Seat, push: _Push) -> None:
        if push.timer is not None:
            push.timer.cancel()
        if seat.push is push:
            seat.push = None
        runs, push.runs, push.timer = push.runs, (), None
        if runs:
            self._start(self._return(runs, push.settled), contextvars.Context())  # This is the node's own command.
        else:
            push.settled.set()

    async def _return(self, runs: Sequence[RunRecord], settled: asyncio.Event) -> None:
        """The starts are stored, so they wait only for the first attempt. If none succeeds, the leases run out."""
        numbers, epochs = tuple(run.number for run in runs), tuple(run.epoch for run in runs)
        for _ in range(_RETURN_ATTEMPTS):
            try:
                await self._log.submit(ReturnRuns(self._log.unix_ms(), numbers, epochs), _SUBMIT_TIMEOUT_S, RunsResult)
            except TallystickError:
                settled.set()
                await asyncio.sleep(_RETURN_AGAIN_S)
            else:
                break
        settled.set()

    def _start(self, work: Coroutine[object, None, None], context: contextvars.Context) -> None:
        task = asyncio.create_task(work, context=context)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    def _withdraw(self, seat: Seat) -> None:
        free = self._free.get(seat.namespace)
        if free is not None and free.pop(seat, None) is not None and not free:
            del self._free[seat.namespace]
