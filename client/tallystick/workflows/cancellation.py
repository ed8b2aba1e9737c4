"""Gives the code a run's cancel: once in an execution, and at the same place in every execution.

The first execution that delivers it notes where the code was: the calls in progress, the number that had returned, and
the lines at which its tasks waited outside calls. It also notes which of those calls the cancel ended, and which
continued, as a step does that catches it. A later execution holds back those calls and all later ones, whatever is
stored for them, until the code is at that place again. It then cancels the code in the same way.

Code that waits for something outside steps may miss that place, and gets the cancel at its next call. The journal then
holds the run unless it repeats the calls of its cleanup.

A first cancel waits until the code has repeated the run's history, so that it can't skip a `try` block.

Threads can't be interrupted, so each gets the cancel in one of its calls. `ThreadCancels` says which threads do.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections import Counter
from concurrent.futures import Future
from contextlib import suppress
from typing import Any, Final
from weakref import WeakKeyDictionary

from tallystick._model.digests import digest_of
from tallystick._util.lazy import lazy
from tallystick._warnings import WarningCode, warn
from tallystick.runs.call import Call
from tallystick.runs.call_identity.identity import CHILD, EDIT_CONTEXT
from tallystick.runs.notes import CANCELLED, Note
from tallystick.runs.races.loose_ends import warn_of_skipped_cleanup
from tallystick.runs.retries.failures import cancels_of_task
from tallystick.runs.scope import Scope, outside_runs
from tallystick.runs.threads import POOL_TASK, PoolTask, end_of
from tallystick.v1 import workflow_pb2
from tallystick.workflows.code import Code, suspended
from tallystick.workflows.suspension import Suspension
from tallystick.workflows.values import Cancelled, Suspended

THREAD_STEPS_S: Final = 600.0
"""How long a cleanup, a further attempt and the end of a run wait for a step that still works on a thread."""

SLOW_REPLAY_S: Final = 60.0
"""How long a cancel waits for the next call of a replay that has not yet come as far as the run had."""

WRITES: Final = frozenset({
    "agent.append", "agent.append_many", "agent.checkpoint", "agent.record", "agent.save", "agent.update",
    "agent.send", "agent.schedule", "agent.unschedule", "run.cancel", EDIT_CONTEXT,
    "agent.pause_schedule", "agent.resume_schedule", "agent.trigger_schedule",
})  # fmt: skip
"""The labels of the calls that are finished before they get a first cancel. They are short, and may be a cleanup."""

_WRITE_ROUNDS: Final = 100
"""How often a cancel waits for newly called writes. Code that keeps starting them in new tasks must get it too."""

_QUIET_S: Final = 2.0
"""A replay that makes no call gets the cancel after this long, if nothing suggests that it will make one."""
_LOOK_AGAIN_S: Final = 0.1
_PLACE, _ENDED, _CONTINUED, _OWN = "place", "ended", "continued", "own"

logger = logging.getLogger(__name__)


class Cancellation:
    """The cancel of one execution.

    Args:
        scope: that of the workflow's own code.

    Attributes:
        open: by their keys, the calls in progress outside steps.
        has_reached_function: it was delivered before the workflow's function had ended.
        has_threads: a thread has made a call, or an async step has given work to one.
    """

    def __init__(self, stored: workflow_pb2.RunInfo, scope: Scope, code: Code, suspension: Suspension) -> None:
        self.is_wanted = bool(stored.cancel)
        self.is_delivered = self.has_reached_function = self.has_threads = False
        self.open: Final[dict[str, Call]] = {}
        self._making: dict[str, Call] = {}
        """The calls in progress outside steps that had no stored outcome, and are being made."""
        self.own_errors: Final[dict[str, BaseException]] = {}
        """The last `CancelledError` that each step has raised by itself, by its label, with the newest at the end."""
        self._is_replaying = stored.has_run_before
        """The code has made no new call yet, so it may have kept results before it."""
        self._stored, self._scope, self._code, self._suspension = stored, scope, code, suspension
        self._notes, self._journal = scope.run.replay.notes, scope.run.replay.journal
        self._loop = asyncio.get_running_loop()
        self._earlier: Note | None = None
        self._outermost: dict[str, str] = {}
        """For the name of each call in progress, the key of the call outside steps that it belongs to."""
        self._tasks: dict[str, PoolTask | None] = {}
        """For the name of each call in progress on a thread, the task that makes it."""
        self._given_up: set[PoolTask] = set()
        """The threads of an async function whose cleanup has taken longer than `THREAD_STEPS_S`."""
        self._at_work: dict[Call, bool] = {}
        """The calls that threads are making, each with whether it began before the cancel."""
        self._jobs: dict[str, dict[Future[object], bool]] = {}
        """The same for what async steps have given to executors, by the names of their calls."""
        self._jobs_left: asyncio.Future[None] = self._loop.create_future()
        """It is done, and is replaced, whenever the run stops waiting for the jobs of a step."""
        self._threads = scope.run.cancels
        self._threads.on_passed = self._interrupt_waits_soon
        self._retries = stored.retries
        """How often the run had been retried when its code first got the cancel."""
        self._open: dict[str, int] = {}
        """For each call in progress outside steps, the cancels that its task had before. A `TaskGroup` leaves one."""
        self._returned = 0
        self._returned_s = self._looked_s = self._requested_s = 0.0
        self._to_reach: set[str] = set()
        """The keys of the calls that were in progress when an earlier execution got the cancel."""
        self._reached: set[str] = set()
        """The same for this execution."""
        self._held: dict[str, asyncio.Future[None]] = {}
        self._called_writes: set[str] = set()
        """The keys of the writes that are finished before they get the cancel."""
        self._news: asyncio.Future[None] | None = None
        self._delivering: asyncio.Task[None] | None = None

    @lazy
    def _last_call_s(self) -> WeakKeyDictionary[PoolTask, float]:
        """For the threads of an async function, when their last call outside steps ended."""
        return WeakKeyDictionary()

    def start(self) -> None:
        """Call this when the code has started."""
        self._returned_s = self._loop.time()
        if self.is_wanted:
            counts = range(self._retries, -1, -1)
            noted = (each for each in counts if self._notes.get(CANCELLED, digest_of([_PLACE, "", each])))
            self._retries = next(noted, self._retries)
            self._earlier = self._note(_PLACE)
            if self._earlier is not None:
                self._to_reach = set(self._earlier.value["open"])
                self._code.stop_at = self._earlier.value["position"]
            self.request()

    def close(self) -> None:
        """Call this when the execution is over."""
        for name in list(self._jobs):
            self._leave_jobs(name)
        if self._delivering is not None:
            self._delivering.cancel()
        for released in self._held.values():
            if not released.done():
                released.set_result(None)

    def request(self) -> None:
        """Give the code the cancel that is stored: now, or once it has got its kept results."""
        self.is_wanted = True
        if self._code.is_blocking:
            self.interrupt_waits()
        elif self._code.future is not None and self._delivering is None and not self._suspension.over.done():
            self._looked_s = self._requested_s = self._loop.time()
            with outside_runs():
                self._delivering = asyncio.create_task(self._deliver_when_due())

    def was_missed(self) -> bool:
        """Return whether the function has not got a cancel that ended an earlier execution or one of its threads."""
        is_missed = self._earlier is not None and not self.is_delivered
        if is_missed:
            self._notes.warn(
                f"a cancelled run of workflow {self._stored.workflow} was executed again and did not come back to the "
                "place where it had been, so check whether a part of its cleanup was skipped. Either its code has "
                "changed, or it waits for something outside steps: put slow work into steps, and use agent.sleep for "
                "timers",
                code=WarningCode.REPLAY_STRAYED,
            )
        return is_missed or self._threads.is_due(None)

    def warn_if_outrun(self) -> None:
        """Call this when the function has returned. Its cancel may have waited for a call that never came."""
        if self.is_pending and self._delivering and self._loop.time() - self._requested_s > _QUIET_S:
            self._notes.warn(
                f"a run of workflow {self._stored.workflow} was cancelled or timed out during its replay, but has "
                "returned before it got that cancel, so no cleanup has run. Check what it has left. A replay gets the "
                "cancel at its next call, so use agent.sleep for timers, and put slow work into steps",
                code=WarningCode.CLEANUP_SKIPPED,
            )

    # The calls of the code

    def call_begins(self, call: Call) -> None:
        """Record a call that has got its key."""
        inside = call.caller.scope.inside
        self._outermost[call.name] = self._outermost.get(inside, call.key)
        if self._code.is_blocking or call.caller.is_thread:
            self._tasks[call.name] = POOL_TASK.get()
        if not inside:
            self.open[call.key], self._open[call.key] = call, cancels_of_task()
            self._code.call_begins()

    def call_ends(self, call: Call, error: BaseException | None) -> None:
        """Record that the code gets the outcome of a call."""
        self.open.pop(call.key, None)
        self._making.pop(call.key, None)
        self._called_writes.discard(call.key)
        self._outermost.pop(call.name, None)
        if (task := self._tasks.pop(call.name, None)) and not (self._code.is_blocking or call.caller.scope.inside):
            self._last_call_s[task] = self._loop.time()
        self._at_work.pop(call, None)
        if call.name in self._jobs:
            is_awaited = is_cancel(error) or self.is_delivered or (error is not None and call.runs_program)
            if not is_awaited:
                self._leave_jobs(call.name, is_meant=error is None and (call.runs_program or call.attempts <= 1))
        if call.key in self._open:
            del self._open[call.key]
            self._returned, self._returned_s = self._returned + 1, self._loop.time()
            if self._news:
                self._tell_news()

    def stored_seq(self, call: Call) -> int:
        """Return where an earlier execution has stored a cancel that the code has yet to get again, or 0."""
        if self._stored.has_run_before and (own := self._notes.get(CANCELLED, _own_key(call))):
            return own.seq
        is_ahead = self._earlier is not None and (self._code.is_blocking or not self.is_delivered)
        may_get_it = is_ahead and (not call.has_outcome or self.came_before(call))
        return self._earlier.seq if self._earlier and may_get_it else 0

    async def replay(self, call: Call) -> None:
        """Raise the cancel in a call, unless the code got its stored outcome before the cancel or in spite of it."""
        if own := self._notes.get(CANCELLED, _own_key(call)):
            await self._scope.order.wait(own.seq)
            raise self._raised_by(call, asyncio.CancelledError(), own)
        await self._raise_if_due(call)

    async def admit(self, call: Call) -> None:
        """Take a call that has had its turn and is to be made, and raise the cancel if that is due."""
        if self.is_wanted:
            is_first = self.is_pending and self._earlier is None
            if is_first and self._code.is_blocking and self._is_replaying and _is_write(call) and not self._is_early():
                self._called_writes.add(call.key)  # as in `_finish_writes`
            await self._raise_if_due(call)
        self._is_replaying = self._is_replaying and self._journal.is_behind(self._scope)
        if not call.caller.scope.inside:
            self._making[call.key] = call
        if self.is_delivered and not call.caller.scope.inside:
            await self.wait_for_threads(is_cleanup=True)
        if call.caller.is_thread:
            self._at_work[call] = not self.is_delivered

    async def _raise_if_due(self, call: Call) -> None:
        may_have_cleanup = self.is_wanted and self._was_interrupted(call)
        try:
            await self.hold(call)
        except asyncio.CancelledError, Cancelled:
            if may_have_cleanup and self.is_delivered:
                warn_of_skipped_cleanup(call, f"run {self._stored.id}")
            if not (call.has_outcome and self._has_continued(call)):
                raise

    def _is_early(self) -> bool:
        """Return whether the code has yet to repeat a call that came before the cancel. Any thread may ask."""
        return not self.is_delivered and self._journal.is_behind(self._scope, self._place_seq)

    @property
    def _place_seq(self) -> float:
        return math.inf if self._earlier is None else self._earlier.seq

    def is_cut(self, call: Call) -> bool:
        """Return whether the code has caused a call's `CancelledError`, and neither the run's cancel nor a step."""
        is_reached = self._outermost.get(call.name, call.key) in self._reached
        return not (is_reached or self._notes.get(CANCELLED, _own_key(call)))

    def _was_interrupted(self, call: Call) -> bool:
        """Return whether an earlier execution may have ended within the code of a step or a plain child."""
        if call.has_outcome or call.attempts or self._note(_ENDED, call.key) or self._journal.is_cut(call.name):
            return False
        if call.label.startswith(CHILD):
            return self._is_replaying  # 0.3.0 didn't store that a child begins.
        return self._scope.run.replay.was_interrupted(call)

    def rests(self, call: Call) -> None:
        """Record that a call has no effect until it is admitted again."""
        self._at_work.pop(call, None)

    def add_job(self, name: str, job: Future[object]) -> None:
        """Record that the async step with this name has given work to a thread, which no cancel interrupts."""
        if name in self._outermost:
            self.has_threads = True
            jobs = self._jobs.setdefault(name, {})
            jobs[job] = not self.is_delivered or self._outermost[name] in self._reached
            job.add_done_callback(jobs.pop)
            if permits := self._scope.run.replay.permits:
                permits.keep_blocks_for(name, job)

    def open_job(self, name: str) -> Future[object] | None:
        """Return unfinished work that the step with this name has given to a thread, if there is any."""
        return next((job for job in self._jobs.get(name, {}).copy() if not job.done()), None)

    async def wait_for_jobs(self, name: str) -> None:
        """Wait until that step has no such work, for at most `THREAD_STEPS_S`."""
        with suppress(TimeoutError):
            async with asyncio.timeout(THREAD_STEPS_S):
                while (job := self.open_job(name)) and not self._suspension.over.done():
                    news: list[asyncio.Future[Any]] = [end_of(job), self._jobs_left, self._suspension.over]
                    await asyncio.wait(news, return_when=asyncio.FIRST_COMPLETED)

    def _leave_jobs(self, name: str, *, is_meant: bool = False) -> None:
        self._jobs_left.set_result(None)
        self._jobs_left = self._loop.create_future()
        # Unless a run is handed back, it is suspended only when its threads wait too, and those then unwind.
        only_waited = self._suspension.suspending is not None and not self._suspension.is_handed_back
        if self._jobs.pop(name) and not (is_meant or only_waited):
            warn(
                logger,
                "run %s no longer waits for a thread that step %s has started",
                self._stored.id,
                name,
                code=WarningCode.WORK_OUTLASTED,
            )

    async def wait_for_threads(self, *, is_cleanup: bool = False, since_s: float = 0) -> None:
        """Wait for the steps that work on threads.

        Args:
            is_cleanup: wait only for those that began before the cancel, but also for their threads' own cleanups.
            since_s: the loop's time from which `THREAD_STEPS_S` counts; by default now.
        """
        until_s = (since_s or self._loop.time()) + THREAD_STEPS_S
        while (self._at_work or self._jobs or is_cleanup) and not self._suspension.over.done():
            waiting = self.waiting_calls()
            calls = [call for call, is_earlier in self._at_work.items() if is_earlier or not is_cleanup]
            calls = [call for call in calls if self._outermost.get(call.name, "") not in waiting]
            names = [name for name, jobs in self._jobs.items() if (any(jobs.copy().values()) if is_cleanup else jobs)]
            unwinding = self._unwinding_threads() if is_cleanup else set()
            if not (calls or names or unwinding):
                return
            if self._loop.time() >= until_s:
                self._given_up.update(unwinding)
                for name in names:
                    self._leave_jobs(name, is_meant=True)
                for call in calls:
                    self.rests(call)
                self._notes.warn(
                    f"workflow {self._stored.workflow} has stopped waiting for a thread after {THREAD_STEPS_S:g} "
                    "seconds, so its cleanup or the agent's next run may have overtaken that thread. Check in which "
                    "order their effects have happened",
                    code=WarningCode.WORK_OUTLASTED,
                )
            await asyncio.wait([self._suspension.over], timeout=_LOOK_AGAIN_S)

    def waiting_calls(self) -> set[str]:
        """Return the keys of the calls outside steps that wait, or in which another call waits."""
        return {self._outermost[wait.call] for wait in self._suspension.waits if wait.call in self._outermost}

    def _unwinding_threads(self) -> set[PoolTask]:
        """Return the threads of a cancelled async function that are on their way to the cancel or are cleaning up.

        A thread that only waits, or makes no further call for a while, doesn't count.
        """
        if self._code.is_blocking or ((own := POOL_TASK.get()) and self._threads.has_reached(own)):
            return set()  # Two such threads would wait for each other.
        waiting = {self._tasks.get(wait.call) for wait in self._suspension.waits}
        recent = (task for task, at_s in self._last_call_s.items() if self._loop.time() - at_s < _QUIET_S)
        in_calls = (task for name, task in self._tasks.items() if task and self._outermost.get(name) in self._open)
        tasks = (task for task in (*recent, *in_calls) if task not in waiting and task not in self._given_up)
        return {task for task in tasks if task.thread.is_running and self._threads.has_reached(task)}

    @property
    def is_replaying(self) -> bool:
        """Whether the code may not have come as far as an earlier execution."""
        return self._is_replaying

    @property
    def has_begun_cleanup(self) -> bool:
        """Whether an earlier execution has got the cancel."""
        return self._earlier is not None

    def came_before(self, call: Call) -> bool:
        """Return whether an earlier execution got the cancel before the stored outcome of this call."""
        if self._code.is_blocking:
            return self._was_reached(call.key)
        if self._earlier is None or self.is_delivered:
            return False
        return call.key in self._to_reach or call.outcome_seq > self._earlier.seq or bool(self._note(_ENDED, call.key))

    async def hold(self, call: Call) -> None:
        """Raise the cancel in a call that has no outcome yet, if it is due. Return if it belongs to other calls."""
        if call.key in self._called_writes:
            return
        if self.is_pending and not (self._code.is_blocking or self._is_early()):
            self._held[call.key] = self._loop.create_future()
            try:
                self._tell_news()
                await self._held[call.key]
            except asyncio.CancelledError:
                if not (call.caller.is_thread and self.is_delivered):
                    raise
                self._threads.take(POOL_TASK.get(), Cancelled)
                raise Cancelled from None
            finally:
                del self._held[call.key]
            if self._suspension.over.done():
                raise suspended()
        if self._code.is_blocking or not call.has_outcome:
            self.raise_in_thread(call.name)

    def _has_continued(self, call: Call) -> bool:
        """Return whether this call had an outcome in an earlier execution, although the cancel had reached it."""
        return self.is_delivered and bool(self._note(_CONTINUED, call.key)) and not self._note(_ENDED, call.key)

    async def note_outcome(self, call: Call) -> None:
        """Remember a call that has a result or a failure after the cancel, as a step does that has caught it."""
        if call.key in self._called_writes:  # At the next call, the cancel might hit the cleanup that follows.
            self._called_writes.remove(call.key)
            await self.hold(call)
        if call.key in self._reached:
            await self._scope.order.wait(math.inf)  # A `TaskGroup` takes some iterations to pass the cancel on.
            self._add_note(_CONTINUED, call.key)

    def note_cancel(self, call: Call) -> None:
        """Remember a call that the cancel has ended. Its result may be stored all the same, and must not count."""
        if call.key in self._open and self.is_delivered:
            self._add_note(_ENDED, call.key)

    def note_if_own(self, call: Call, error: BaseException) -> None:
        """Remember a `CancelledError` of a step that nobody has cancelled. A replay must not put the cancel there."""
        is_cancelled = cancels_of_task() > self._open.get(call.key, 0)
        is_over = call.key in self._reached or self._suspension.over.done()
        if not (is_cancelled or is_over or call.has_lost or call.caller.scope.inside):
            self._raised_by(call, error, self._notes.add(CANCELLED, _own_key(call), {}))

    def as_raised(self, error: BaseException) -> BaseException:
        """Return the error that has ended the code as its step raised it, since tasks replace a `CancelledError`."""
        return next(reversed(self.own_errors.values()), error) if is_cancel(error) else error

    def _raised_by(self, call: Call, error: BaseException, note: Note) -> BaseException:
        self._scope.failures.add(error, [note], is_waiting=False)
        self.own_errors.pop(call.label, None)
        return self.own_errors.setdefault(call.label, error)

    # Threads, which get the cancel only in calls

    def raise_in_thread(self, name: str) -> None:
        """Raise the cancel in the call with this name, if it is due there. Any thread may call this."""
        key, task = self._outermost.get(name, ""), POOL_TASK.get()
        if name in self._tasks and (self._was_reached(key) or self._is_due_in(task)):
            self._take_in_threads({name: task})
            raise Cancelled

    def interrupt_waits(self) -> None:
        """Raise the cancel in the waits of threads, where it is due."""
        names = [wait.call for wait in self._suspension.waits if wait.call in self._tasks] if self.is_wanted else []
        if due := {name: self._tasks[name] for name in names if self._is_due_in(self._tasks[name])}:
            self._take_in_threads(due)
            self._suspension.interrupt(Cancelled(), lambda wait: wait.call in due)

    def _interrupt_waits_soon(self) -> None:
        with suppress(RuntimeError):  # The client has been closed.
            self._loop.call_soon_threadsafe(self.interrupt_waits)

    def _was_reached(self, key: str) -> bool:
        """Return whether blocking code got the cancel in this call in an earlier execution, and not yet in this one."""
        if not self._code.is_blocking or self._earlier is None or key in self._reached:
            return False
        return key in self._to_reach or bool(self._note(_ENDED, key) or self._note(_CONTINUED, key))

    def _is_due_in(self, task: PoolTask | None) -> bool:
        if not self._code.is_blocking:
            return self.is_delivered and self._threads.is_due(task)
        # If an earlier execution got it in a call that has not come yet, another thread may still make that call.
        is_first = self.is_pending and (self._earlier is None or len(self._scope.run.threads) <= 1)
        if self._is_early():
            return False
        return is_first or (self.is_wanted and self._threads.is_due(task))

    def _take_in_threads(self, tasks: dict[str, PoolTask | None]) -> None:
        keys = [self._outermost.get(name, "") for name in tasks]
        for task in tasks.values():
            self._threads.take(task, Cancelled)
        self._mark_delivered()
        self._to_reach.difference_update(keys)
        self._reached.update(keys)
        self._loop.call_soon_threadsafe(self._note_place, keys)

    # Async code

    async def _deliver_when_due(self) -> None:
        """Results that the code has not seen yet come first, and later ones wait behind the cancel."""
        try:
            await self._journal.reach(self._scope, self._place_seq)
        except Suspended:
            return
        is_same_place = await self._until_due()
        written = await self._finish_writes() if self._earlier is None else set()
        self._deliver()
        held = dict(self._held)
        await self._scope.order.wait(math.inf)  # By then it has reached the calls that the function's task awaits.
        for key, released in held.items():
            if self._note(_ENDED, key) or not (is_same_place or key in self._to_reach or key in written):
                released.cancel()
            elif not released.done():  # It was shielded, or ran in the background.
                released.set_result(None)

    async def _finish_writes(self) -> set[str]:
        """Let the open writes be stored, and return their keys. In a replay, a lost worker may have called them.

        The code continues meanwhile wherever it isn't held, and may call further writes, so this repeats.
        """
        is_unbegun = self._stored.cancel and not self._stored.has_run_before
        calls = self._making if is_unbegun else self.open
        finished: set[Call] = set()
        for _ in range(_WRITE_ROUNDS):
            keys = {key for key, call in calls.items() if _is_write(call) and call not in finished}
            if not keys:
                break
            finished.update(calls[key] for key in keys)
            self._called_writes.update(keys)
            for key in keys & self._held.keys():
                if not self._held[key].done():
                    self._held[key].set_result(None)
            while self._called_writes:
                self._news = self._loop.create_future()
                await self._news
            await self._scope.order.wait(math.inf)
        return {call.key for call in finished}

    async def _until_due(self) -> bool:
        """Wait until the cancel is due, and return whether the code is where an earlier execution got it."""
        while True:
            await self._scope.order.wait(math.inf)
            now_s = self._loop.time()
            blocked_s, self._looked_s = max(0, now_s - self._looked_s - _LOOK_AGAIN_S), now_s
            self._returned_s = min(now_s, self._returned_s + blocked_s)  # The code could not continue meanwhile.
            if (is_same_place := self._is_at_earlier_place()) or self._is_due_elsewhere():
                return is_same_place
            self._news = self._loop.create_future()
            news = [self._news, *self._code.survey().wake_ups()]
            await asyncio.wait(news, timeout=_LOOK_AGAIN_S, return_when=asyncio.FIRST_COMPLETED)

    def _deliver(self) -> None:
        if self._earlier is None:
            self._note_place(list(self._open))
            self._suspension.expect_cancel()  # Only the first time, or a shielded wait could wake the run for ever.
        self._mark_delivered()
        self._reached, self._code.stop_at = set(self._open), ""
        self._threads.take(None, Cancelled)
        self.interrupt_waits()
        self._code.cancel()

    def _is_at_earlier_place(self) -> bool:
        if self._earlier is None:
            return False
        place = self._earlier.value
        if self._returned < place["returned"] or not self._to_reach <= self._held.keys():
            return False
        if place["position"]:
            return self._code.is_at_stop
        return Counter(place["places"]) <= Counter(self._code.places())

    def _is_due_elsewhere(self) -> bool:
        """Return whether to wait no longer for kept results, or for the place of an earlier execution."""
        code, quiet_s = self._code, self._loop.time() - self._returned_s
        if not self._is_replaying or quiet_s >= SLOW_REPLAY_S:
            return True
        if self._suspension.calls > len(self._held):
            return False
        if self._earlier is None:  # A run that has never lost a worker has given up its last one in a call.
            is_on_its_way = not (self._held or self._stored.recoveries)
        else:
            may_come = (not self._held or code.has_hidden_tasks) and self._held.keys() < self._to_reach
            is_on_its_way = code.may_continue() or (may_come and not code.is_at_stop)
        if is_on_its_way:
            return False
        return bool(self._held) or code.is_at_stop or (quiet_s >= _QUIET_S and not code.survey().has_timer())

    def _tell_news(self) -> None:
        if self._news is not None and not self._news.done():
            self._news.set_result(None)

    # Both

    @property
    def is_pending(self) -> bool:
        """Whether the run is cancelled, and its code has yet to get that cancel."""
        return self.is_wanted and not self.is_delivered

    def ends_chain(self) -> bool:
        """Return whether a function that has called `continue_as` ends its run, or else leaves any cancel to the next.

        A link that began after the cancel has had its chance, or a chain that awaits nothing would never end.
        """
        return self.has_reached_function or bool(self._stored.cancel and not self._stored.has_run_before)

    def _mark_delivered(self) -> None:
        self.is_delivered = self._suspension.knows_cancel = True
        self.has_reached_function |= not self._code.has_ended

    def _note_place(self, keys: list[str]) -> None:
        if self._note(_PLACE) is not None:
            return
        self._journal.note_open(self.open.values())
        position = self._code.position if self._code.survey().is_main_at_work() else ""
        self._add_note(_PLACE, open=keys, returned=self._returned, position=position, places=self._code.places())

    def _note(self, what: str, key: str = "") -> Note | None:
        return self._notes.get(CANCELLED, self._note_key(what, key))

    def _add_note(self, what: str, key: str = "", **value: object) -> None:
        """The note is stored before anything that the code does afterwards."""
        if self._note(what, key) is None:
            self._notes.add(CANCELLED, self._note_key(what, key), value)

    def _note_key(self, what: str, key: str) -> str:
        return digest_of([what, key, self._retries])


def _is_write(call: Call) -> bool:
    return call.label in WRITES and not (call.step or call.caller.scope.inside)


def _own_key(call: Call) -> str:
    return digest_of([_OWN, call.key])


def is_cancel(error: BaseException | None) -> bool:
    """Return whether an error is a cancel, or a group of nothing else."""
    if isinstance(error, BaseExceptionGroup):
        return all(map(is_cancel, error.exceptions))
    return isinstance(error, asyncio.CancelledError | Cancelled)
