"""Decides when an execution gives up its worker: because its code only waits, or because it has lost its lease.

From then on the execution is over. Its waits and all later calls raise `Suspended`, and no error, so that the code
takes no other way because of that.
"""

from __future__ import annotations

import asyncio
import logging
import sys
from collections.abc import Awaitable, Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from typing import Any, Final

from msgspec import Struct, field

from tallystick._model.digests import digest_of
from tallystick._util.task_cancels import cancels_of
from tallystick._warnings import WarningCode, warn
from tallystick.errors import Reason, StaleOwner, TallystickError, Unavailable, Undecided
from tallystick.leases.worker_lease import ClaimedLease
from tallystick.runs.call import Call
from tallystick.runs.current import FRAMEWORK_LOOPS
from tallystick.runs.limits.limit_block import AROUND
from tallystick.runs.notes import Notes
from tallystick.runs.pitfalls import warn_once
from tallystick.runs.races.contestants import Contestant, unbeaten_contestants
from tallystick.runs.retries.failures import cancels_of_task
from tallystick.runs.retry import is_ordinary
from tallystick.runs.scope import WAKE_ITERATIONS, Scope, outside_runs
from tallystick.v1 import workflow_pb2
from tallystick.workflows.code import Code, suspended
from tallystick.workflows.values import Suspended

_PRESSED_S: Final = 0.1
"""How long a run may do nothing but wait if other runs wait for the worker."""
_LOOK_AGAIN_S: Final = 2.0
_HOLD_STEPS_S: Final = 60.0
"""How long the hold of a run waits for its other steps, before it interrupts them."""
_AWAKE_LOOKS: Final = 30
"""A run whose tasks have kept it on its worker at this many looks in a row is warned about."""

logger = logging.getLogger(__name__)


class Wait(Struct, frozen=True, eq=False):
    """One thing that the code waits for.

    Attributes:
        call: the name of the call that waits.
        until_unix_ms: the wait is over at this cluster time at the latest.
        is_inside: a step waits, so the run cannot be suspended for it.
        question, runs: the id of a question, or the numbers of runs.
        ends: so many of these runs must end. With `wakes_on_failure`, one without a result is enough.
        is_at_limit, is_behind_block: it waits for a permit, and for one whose holder may need a worker.
        around: the permits of the blocks that can continue when it is over.
        can_move: says whether a stopping worker may suspend the run in spite of `is_inside`.
        inner_call: the call itself, if a step or a tool makes it.
        contestants: those of `Agent.first` around it that had not lost when it began.
    """

    call: str
    until_unix_ms: int | None
    is_inside: bool
    wants_message: bool = False
    question: str = ""
    runs: tuple[int, ...] = ()
    ends: int = 1
    wakes_on_failure: bool = False
    is_at_limit: bool = False
    is_behind_block: bool = False
    condition: workflow_pb2.ValueCondition | None = None
    around: tuple[object, ...] = field(default_factory=AROUND.get)
    can_move: Callable[[], bool] | None = None
    inner_call: Call | None = None
    contestants: tuple[Contestant, ...] = field(default_factory=unbeaten_contestants)


def only_waits(scope: Scope, waits: list[Wait]) -> bool:
    """Return whether a scope has calls in progress, and each of them has come to one of these waits."""
    chains = [each.inner_call.caller.scope.chain for each in waits if each.inner_call]
    own = [chain[chain.index(scope) :] for chain in chains if scope in chain]
    parallel_calls = sum(max(0, each.open_calls - 1) for each in {each for chain in own for each in chain})
    return len(own) > parallel_calls


class Suspension:
    """Counts the calls and waits of an execution, and suspends its run when only waits are left.

    Args:
        patience_s: how long the code may do nothing but wait.
        store: completes the request that suspends the run, and sends it.
        on_change: called when `needs_worker` has become false, or `can_park` or `wants_place` true.

    Attributes:
        calls: the number of calls outside steps that have not returned.
        waits: each with the future that interrupts it with an error.
        knows_cancel: the code has got the run's cancel, so that is no reason to wake it.
        patience_at_limits: adjusts the patience to the waits for permits. None keeps the run on its worker.
        end_futile_waits: ends the waits for which nothing would wake the run, and returns whether there were any.
        is_ending: the function has ended, and the run stays on its worker until its last attempts have.
        parked: exists while the worker has lent its place to another run, and is done when it has a place again.
        wants_place: it is parked, and has a call to make.
        on_over: is called when the execution is over.
        after_replay: is called once, when all of the code waits and has therefore made all its stored calls.
    """

    def __init__(
        self,
        stored: workflow_pb2.RunInfo,
        code: Code,
        lease: ClaimedLease,
        notes: Notes,
        patience_s: float,
        store: Callable[[workflow_pb2.SuspendRunRequest], Awaitable[None]],
        on_change: Callable[[], None],
    ) -> None:
        self._loop = asyncio.get_running_loop()
        self.over: Final[asyncio.Future[None]] = self._loop.create_future()
        self.waits: Final[dict[Wait, asyncio.Future[BaseException]]] = {}
        self.calls = 0
        self.knows_cancel = False
        self.is_handed_back = self.is_ending = self.is_pressed = self.wants_place = False
        self.waits_at_limits = 0
        self.parked: asyncio.Future[None] | None = None
        self.end_futile_waits: Callable[[], bool] | None = None
        self.patience_at_limits: Callable[[float], float | None] | None = None
        self.after_replay: Callable[[], None] | None = None
        self.on_over: Callable[[], None] | None = None
        self.suspending: asyncio.Task[None] | None = None
        self._stored, self._code, self._lease, self._notes = stored, code, lease, notes
        self._patience_s, self.store, self._on_change = patience_s, store, on_change
        self._held = 0
        self._queued = 0
        self._parallel_inner_calls = 0
        self._readers = 0
        self._behind_blocks = 0
        self._inner_waits: set[Wait] = set()
        self._waits_at_cancel: set[Wait] = set()
        self._in_steps: dict[Scope, asyncio.Task[Any] | None] = {}
        self._async_steps: set[Scope] = set()
        self._ended_steps: dict[Scope, tuple[TimeoutError, int]] = {}
        """For each step that `end_step` has cancelled, its error and the cancels that its task had with that one."""
        self._open_loops: dict[object, int] = {}
        """The loops of frameworks, each with the number of its calls that have not returned."""
        self._on_hold: set[Scope] = set()
        """The scopes around the calls at which the run is held."""
        self._steps_changed: asyncio.Event | None = None
        self._awake_looks = 0
        self._storing_warning: asyncio.Task[None] | None = None
        self._idle_timer: asyncio.Handle | None = None
        self._decided: asyncio.Event | None = None
        """Exists while the idle timer is due at once."""

    @property
    def is_stopping(self) -> bool:
        """False as long as `before_making`, `check_not_held` and `check_not_over` let all calls pass."""
        return bool(self.is_handed_back or self.parked or self._on_hold or self.suspending or self.over.done())

    @property
    def needs_worker(self) -> bool:
        """False while it cannot be suspended though it waits for another run, which may need this place."""
        if self._readers or self.parked:
            return False
        if self._behind_blocks and (self._idle_timer is None or self._awake_looks) and self.suspending is None:
            return False
        staying = self.waits if self._awake_looks else self._inner_waits
        return not (staying and any(wait.runs or wait.condition for wait in staying))

    @property
    def can_park(self) -> bool:
        """Whether all its calls wait, some of them for permits, while it takes up a place on its worker."""
        calls = self.calls + self._parallel_inner_calls - self._queued
        return self.waits_at_limits > 0 and calls == len(self.waits) and self.needs_worker

    @property
    def rests(self) -> bool:
        """Whether all its calls wait or are held back, also those inside steps."""
        return self.calls + self._parallel_inner_calls - self._queued <= self._held + len(self.waits)

    def unpark(self) -> None:
        """Give it a place on its worker again."""
        if self.parked:
            self.parked.set_result(None)
            self.parked, self.wants_place = None, False

    def press(self) -> None:
        """Give up the worker sooner if the code only waits."""
        if not self.is_pressed:
            self.is_pressed, self._patience_s = True, min(self._patience_s, _PRESSED_S)
            self._changed()

    def hand_back(self) -> None:
        """Begin no further step, and suspend the run once those in progress have ended."""
        self.is_handed_back, self._patience_s = True, 0.0
        self._inner_waits = set(filter(self._keeps_worker, self._inner_waits))
        self.unpark()
        self._changed()

    def wind_down(self) -> None:
        """Begin no further step either, but don't suspend the run, since it is about to end."""
        self.is_ending = True
        self.hand_back()

    def expect_cancel(self) -> None:
        """Let the node wake the run if it is suspended in one of its present waits, which a cancel has yet to reach."""
        self._waits_at_cancel = set(self.waits)

    def abandon(self) -> None:
        """Stop the code, also in the middle of its steps. The run is recovered once its lease has ended."""
        if not self.over.done():
            for task in dict.fromkeys([self._code.main, *self._in_steps.values()]):
                if task is not None and task is not asyncio.current_task():
                    task.cancel()
            self.mark_over(unwinds=True)

    def mark_over(self, *, unwinds: bool = False) -> None:
        """End the execution. With `unwinds`, its tasks that are between calls end too."""
        if not self.over.done():
            self.over.set_result(None)
            if unwinds:
                self._code.unwind()
            self._code.stop_waiting()
            if self.waits:
                self.interrupt(Suspended(), lambda _: True)
            self._changed()
            if self.on_over:
                self.on_over()
            self._lease.lose()

    def interrupt(self, error: BaseException, which: Callable[[Wait], bool]) -> None:
        """Let some of the waits raise an error."""
        for wait, interrupt in self.waits.items():
            if which(wait) and not interrupt.done():
                interrupt.set_result(error)

    async def check_not_over(self) -> None:
        """Raise `Suspended` if the run was suspended. If the node is just deciding that, wait for it."""
        if self.suspending is not None and not self.over.done():
            await asyncio.wait([self.suspending, self.over], return_when=asyncio.FIRST_COMPLETED)
        if self.over.done():
            raise suspended()

    def raise_if_over(self) -> None:
        """Raise `Suspended` if the execution is over, unless the code is unwinding already. Any thread may call it."""
        if self.over.done() and not isinstance(sys.exception(), Suspended):
            raise Suspended

    async def check_stays_awake(self) -> None:
        """Do the same, but first wait for the decision if the run is about to be suspended."""
        while self._decided:
            await self._decided.wait()
        await self.check_not_over()

    async def hold(self, scope: Scope) -> Suspended:
        """Keep the code around a call from going on, and return what the call raises once the run is suspended."""
        self.hold_around(scope)
        await asyncio.wait([self.over])
        return suspended()

    def hold_around(self, scope: Scope, *inside: Scope) -> None:
        """Let the code in and around a scope make no further call. `steps_have_ended` doesn't wait for those steps."""
        self._on_hold.update(scope.chain, inside)
        if self._steps_changed:
            self._steps_changed.set()

    async def check_not_held(self, scope: Scope) -> None:
        """Let code that has got around a held call, as by a timeout, neither make another call nor end."""
        if scope in self._on_hold:
            raise await self.hold(scope)

    async def steps_have_ended(self) -> None:
        """Wait for the steps that run beside a held call, so that they aren't repeated."""
        with suppress(TimeoutError):
            async with asyncio.timeout(_HOLD_STEPS_S):
                while True:
                    self._steps_changed = changed = asyncio.Event()
                    if self._has_working_steps():
                        await changed.wait()
                    await asyncio.sleep(_PRESSED_S)  # The begin or the result of a step may be on its way.
                    if not changed.is_set() and not self._has_working_steps():
                        return

    def _has_working_steps(self) -> bool:
        """A tool that only waits doesn't count, since it can be suspended."""
        waits = [each for each in self.waits if not each.is_inside]
        return not all(only_waits(each, waits) for each in self._in_steps.keys() - self._on_hold)

    def suspend(self, **waits: Any) -> None:
        """Suspend the run with these fields of the request."""
        request = workflow_pb2.SuspendRunRequest(number=self._stored.number, epoch=self._stored.epoch, **waits)
        with outside_runs():
            self.suspending = asyncio.create_task(self._suspend(request))

    async def regain_place(self) -> None:
        """Wait until it has a place on its worker, if it is parked."""
        if self.parked:
            self.wants_place = True
            self._on_change()
            await asyncio.wait([self.parked, self.over], return_when=asyncio.FIRST_COMPLETED)

    async def before_making(self, scope: Scope) -> None:
        """Hold back a new call of a run that is parked, handed back or held."""
        if self.parked:
            await self.regain_place()
        await self.check_not_held(scope)
        if self.is_handed_back and not scope.inside:
            self._held += 1
            try:
                self._changed()
                await asyncio.wait([self.over])
            finally:
                self._held -= 1
        await self.check_not_over()

    @contextmanager
    def queueing(self) -> Iterator[None]:
        """Within the block a call only waits for another one, so it doesn't keep the run on its worker."""
        self._queued += 1
        try:
            self._changed()
            yield
        finally:
            self._queued -= 1
            self._changed()

    @contextmanager
    def in_loop(self, loop: object) -> Iterator[None]:
        """Within the block a framework's loop is open. It is at work whenever it is in none of its calls."""
        self._open_loops[loop] = 0
        try:
            yield
        finally:
            del self._open_loops[loop]

    def count_call(self, scope: Scope, change: int) -> None:
        """Record that a call begins (1) or ends (-1). The run is not suspended during a call that doesn't wait."""
        for loop in FRAMEWORK_LOOPS.get():
            if loop in self._open_loops:
                self._open_loops[loop] += change
        if not scope.inside:
            self._code.count_call(change)
            self.calls += change
            self._changed()
            return
        # A step or a tool is counted already, and its first call takes its place.
        added = max(1, scope.open_calls + change) - max(1, scope.open_calls)
        scope.open_calls += change
        scope.last_call_s = self._loop.time()
        if scope.may_suspend:
            self.calls += added
            self._changed()
        else:
            self._parallel_inner_calls += added
            self._offer_place()

    @contextmanager
    def calling(self, scope: Scope) -> Iterator[None]:
        """Count the block as a call in progress."""
        self.count_call(scope, 1)
        try:
            with self.reaching_store():
                yield
        finally:
            self.count_call(scope, -1)

    @contextmanager
    def waiting(self, wait: Wait) -> Iterator[asyncio.Future[BaseException]]:
        """Count the block as a wait, and give it the future that interrupts it."""
        self.waits[wait] = self._loop.create_future()
        self.waits_at_limits += wait.is_at_limit
        self._behind_blocks += wait.is_behind_block
        if self._keeps_worker(wait):
            self._inner_waits.add(wait)
        if self._steps_changed:
            self._steps_changed.set()
        try:
            self._changed()
            yield self.waits[wait]
        finally:
            del self.waits[wait]
            self.waits_at_limits -= wait.is_at_limit
            self._behind_blocks -= wait.is_behind_block
            self._inner_waits.discard(wait)
            self._changed()

    def waiting_in_child(self, *, is_behind_block: bool) -> AbstractContextManager[object]:
        """Count the block as the wait of an inline child for permits."""
        return self.waiting(Wait("", None, is_inside=True, is_at_limit=True, is_behind_block=is_behind_block))

    @contextmanager
    def reading_output(self) -> Iterator[None]:
        """Within the block the code follows another run, which may need this place."""
        self._readers += 1
        self._offer_place()
        try:
            yield
        finally:
            self._readers -= 1

    async def in_step[T](self, scope: Scope, work: Callable[[], Awaitable[T]], *, is_thread: bool) -> T:
        """Let `abandon` end the work of a step. A thread continues its step, but nothing waits for that any longer."""
        self._in_steps[scope] = asyncio.current_task()
        if not is_thread:
            self._async_steps.add(scope)
        try:
            return await work()
        except (Exception, asyncio.CancelledError) as cause:
            if self.over.done():
                if is_thread and isinstance(cause, asyncio.CancelledError):
                    raise suspended() from None
            elif (ended := self._ended_steps.get(scope)) and cancels_of_task() <= ended[1]:  # No other cancel has come.
                scope.failures.interruption = ended[0]
                raise ended[0] from cause
            raise
        finally:
            if scope in self._ended_steps and (task := self._in_steps[scope]):
                del self._ended_steps[scope]
                task.uncancel()
            del self._in_steps[scope]
            self._async_steps.discard(scope)
            if self._steps_changed:
                self._steps_changed.set()

    def end_step(self, scope: Scope, error: TimeoutError) -> bool:
        """Cancel the work of a step, which then raises an error instead. Return False if it is not at work."""
        task = self._in_steps.get(scope)
        if task is None or scope in self._ended_steps or self.over.done():
            return False
        task.cancel()
        self._ended_steps[scope] = error, cancels_of(task)
        return True

    @contextmanager
    def reaching_store(self) -> Iterator[None]:
        """Raise `Suspended` in place of an error which says that the lease or the cluster is lost."""
        try:
            yield
        except TallystickError as error:
            self.raise_if_lost(error)
            raise

    def raise_if_lost(self, error: BaseException | None) -> None:
        """Do the same for one error."""
        is_own = isinstance(error, StaleOwner) and not self._lease.is_held
        if is_own or (isinstance(error, Unavailable | Undecided) and not is_ordinary(error)):
            if not self.over.done():
                run = self._stored
                warn(
                    logger,
                    "run %s of agent %s is left to be recovered, unless it was ended by force: %s",
                    run.id,
                    run.agent,
                    error,
                    code=WarningCode.RUN_INTERRUPTED,
                )
            self.abandon()
            raise suspended() from None

    def _keeps_worker(self, wait: Wait) -> bool:
        return wait.is_inside and not (self.is_handed_back and wait.can_move and wait.can_move())

    def _changed(self) -> None:
        """Start the time after which the run is suspended, or stop it if the code is doing something."""
        if self._idle_timer is not None:
            self._idle_timer.cancel()
            self._mark_decided()
        self._idle_timer, self._awake_looks = None, 0
        if not (self.waits or self._held or self._readers or self.parked):
            return
        is_idle = 0 < self.calls - self._queued == self._held + len(self.waits) - len(self._inner_waits)
        if is_idle and self.suspending is None and not (self.over.done() or self._on_hold or self.is_ending):
            adjust = None if self.is_handed_back else self.patience_at_limits
            if (patience_s := adjust(self._patience_s) if adjust else self._patience_s) is not None:
                self._idle_timer = self._loop.call_later(patience_s, self._check_idle)
                self._decided = None if patience_s > 0 else asyncio.Event()
        # A run that keeps its worker may be waiting behind a block of its own former code.
        if self.after_replay and self._behind_blocks and not (self._idle_timer or self.is_handed_back):
            self._idle_timer = self._loop.call_later(self._patience_s, self._end_replay)
        self._offer_place()

    def _offer_place(self) -> None:
        if not self.needs_worker or (self.is_pressed and self.can_park):
            self._on_change()

    def _is_at_work(self) -> bool:
        # The wait for cancelled tasks after the function's end has a time limit, which a suspension would lose.
        return self._code.has_ended or 0 in self._open_loops.values() or self._code.may_continue()

    def _end_replay(self) -> None:
        if (after_replay := self.after_replay) and not (self.is_handed_back or self._is_at_work()):
            self.after_replay = None
            after_replay()
        else:
            self._changed()

    def _mark_decided(self) -> None:
        if self._decided:
            self._decided.set()
            self._decided = None

    def _check_idle(self, iterations: int = WAKE_ITERATIONS) -> None:
        """Look twice, since a task seems to wait for a moment longer when the tasks that it awaits have ended."""
        is_at_work = iterations in (WAKE_ITERATIONS, 0) and self._is_at_work()
        if iterations and not is_at_work:
            self._idle_timer = self._loop.call_soon(self._check_idle, iterations - 1)
        else:
            self._begin_suspending(is_at_work=is_at_work)

    def _begin_suspending(self, *, is_at_work: bool) -> None:
        self._mark_decided()
        if is_at_work and not self.is_handed_back:
            self._stay_awake()
            return
        if self.after_replay and not self.is_handed_back:
            self._end_replay()
            return
        if not is_at_work and self.end_futile_waits and self.end_futile_waits():
            return
        if self.patience_at_limits and self.patience_at_limits(0) is None:
            is_at_work = True  # It is handed back, and has to wait for its permits on another worker.
        # The request is made now, since a cancel or another call may come before the task begins.
        waits = list(self.waits)
        is_at_work |= any(each.is_stopped for wait in waits for each in wait.contestants)  # Its cancel is on its way.
        times = [max(1, wait.until_unix_ms) for wait in waits if wait.until_unix_ms is not None]
        self.suspend(
            wake_unix_ms=1 if self._held or is_at_work else min(times, default=0),
            wants_message=any(wait.wants_message for wait in waits),
            conditions=[wait.condition for wait in waits if wait.condition],
            questions=[wait.question for wait in waits if wait.question],
            runs=list({number: None for wait in waits for number in wait.runs}),
            ends=min((wait.ends for wait in waits if wait.runs), default=0),  # No wait can be over after fewer.
            wakes_on_failure=any(wait.wakes_on_failure for wait in waits),
            knows_cancel=self.knows_cancel and self._waits_at_cancel.isdisjoint(waits),
        )

    def _stay_awake(self) -> None:
        self._awake_looks += 1
        if self._code.survey().has_time_limit():
            warn_once(
                f"workflow {self._stored.workflow} waits under a time limit of asyncio or of a future, so it keeps "
                "its worker, and a later execution doesn't remember the timeout. Use timeout_s instead",
                code=WarningCode.WORKER_KEPT,
            )
        elif self._awake_looks == _AWAKE_LOOKS and self._code.survey().is_any_at_work():
            with outside_runs():
                self._storing_warning = self._storing_warning or asyncio.create_task(self._warn_of_long_wait())
        self._idle_timer = self._loop.call_later(_LOOK_AGAIN_S, self._check_idle)
        self._offer_place()

    async def _warn_of_long_wait(self) -> None:
        """Store the warning at once, since the run may write nothing else until its wait is over."""
        warning = (
            f"workflow {self._stored.workflow} keeps its worker during a long wait, since one of its tasks or threads "
            "is busy outside a step, waits for a lock or semaphore, or waits in an anyio task group. A lock or "
            "semaphore that the run holds meanwhile, such as Pydantic AI's max_concurrency, stalls other runs, so "
            "replace it with a tallystick.Limit. Put slow work into steps, use agent.sleep for timers, and use "
            "asyncio.TaskGroup around long waits"
        )
        self._notes.warn(warning, digest_of(["long wait"]), code=WarningCode.WORKER_KEPT)
        with suppress(TallystickError, Suspended):  # The run's next write tries again.
            await self._notes.write()

    async def _suspend(self, request: workflow_pb2.SuspendRunRequest) -> None:
        try:
            await self.store(request)
        except TallystickError as error:
            if error.reason is Reason.RUN_CIRCLE:
                self.suspending, awaited = None, int(error.metadata["awaited"])
                self.interrupt(error, lambda wait: awaited in wait.runs)
                self._changed()
                return
        if self._on_hold and not self.over.done():
            self._interrupt_steps()
        self.mark_over(unwinds=True)

    def _interrupt_steps(self) -> None:
        """Cancel the async steps that have outlasted the wait of a hold. One that is in a call ends with that call."""
        for scope, task in self._in_steps.items():
            if task and scope in self._async_steps and not (scope in self._on_hold or scope.open_calls):
                task.cancel()
