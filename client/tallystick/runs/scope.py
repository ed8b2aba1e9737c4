"""The run that the current code belongs to. Steps find it here, so it is not an argument of theirs."""

from __future__ import annotations

import asyncio
import heapq
import itertools
import math
import sys
import threading
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from contextvars import ContextVar, Token
from copy import deepcopy
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import msgspec

from tallystick._frameworks import framework_context
from tallystick._model.digests import digest_of
from tallystick._model.json import JSON
from tallystick._model.shaped import without_shape
from tallystick._util.caller_thread import CALLER_ERROR, running_loop
from tallystick._util.lazy import lazy
from tallystick.causality.read_tracker import caller_thread
from tallystick.errors import TallystickError
from tallystick.runs.call_identity.counts import Counts
from tallystick.runs.call_identity.identity import CHILD, ONCE
from tallystick.runs.call_identity.labels import ADDRESSED
from tallystick.runs.call_identity.lanes import LANE
from tallystick.runs.current import CURRENT as CURRENT
from tallystick.runs.current import FRAMEWORK_LOOPS, RUN_GUARD
from tallystick.runs.notes import DEFAULTS
from tallystick.runs.retries.failures import Failures
from tallystick.runs.serialization.shapes import made_defaults

if TYPE_CHECKING:
    from tallystick.runs.call import Call
    from tallystick.runs.history import StoredCall
    from tallystick.runs.journal import Cursor
    from tallystick.runs.limits.parents_place import ParentsPlace
    from tallystick.runs.notes import Note
    from tallystick.runs.retries.after_error import AfterError
    from tallystick.runs.run import Run
    from tallystick.runs.step_clock import StepClock
    from tallystick.secrets.guard import Guard

WAKE_ITERATIONS: Final = 12
"""Iterations of the event loop before each result. They let new tasks make their calls, and let the last
result reach whoever waits for it: each level of `gather`, `wait` or `wait_for` takes up to three."""

_HOLD_S: Final = 5.0
"""The longest hold. Its call may be waiting for a lease that one of the held calls has."""


class Action(NamedTuple):
    """A call in a scope, or the reading of that scope's key. `own_id` is as in `Call`, `handling` as in `Caller`.

    Attributes:
        takes_key: it calls a step with the parameter `effect_key`, whose begin is stored before its function runs.
    """

    scope: Scope
    label: str
    name: str
    uses_key: bool = False
    own_id: str | None = None
    handling: BaseException | None = None
    takes_key: bool = False


class Scope:
    """The code of a run itself, or of one attempt at a step.

    Attributes:
        inside: name of the step that the code belongs to; "" for the run itself.
        outer: the scopes from that of the run down to the one that has called its step.
        identity: the name from which its key and the digests of its calls follow. It differs from `inside` only if a
            finished tool is called again, by a retry or after the approval that the tool itself had asked for.
        context: the context variables as they were when its step began, if the program uses an agent framework.
        asked: the digests of the names of the calls that were made in it, at any depth.
        cursor: how far its code has come in its history; None until the journal has made it.
        after_error: None until one of its calls has failed or is replayed; see `Replay.after_error`.
        unasked, by_arguments: what the search for its calls has found so far, by label.
        calling: its calls in progress, each with its task.
        ending: the tasks that wait for its history outside a call.
        is_parallel: two of its calls have been in progress at the same time.
        last_cuts: the notes about the calls that its code has cut off, until it continues outside a handler.
        task, coroutine, thread: those of its code. Async code has no thread, and a plain function has no task.
        threads: the unfinished tasks of its pools, as in `Run.threads`.
        timeout_at_s: when the last timeout of `asyncio.as_completed` in it ends, by the clock of the event loop.
        lane: that of the code which has called its step.
        has_effect: it or a step inside it has used an effect key or `once_per`, or has acted on another agent.
        has_state: the step, or one around it, has the agent's state as a parameter.
        open_questions: the counts of the questions whose last wait timed out, by digest.
        attempt: the number of the step's attempt; 0 for the run itself.
        effect_key: the node's key for a decorated step, or "" if it follows from `Run.effect_seed`; otherwise None.
        may_suspend: a wait in it can suspend the run. That holds for the run itself and for the tools of frameworks.
        open_calls: the number of calls in progress in a step or a tool.
        last_call_s: the time on the event loop at which one of these last began or ended.
        on_key_read: is called, on any thread, when the code reads a key that follows from the seed.
        on_call: gets each call in it and in its steps, unless those have their own. It may raise a refusal.
        before_call: gets each call in it and in its steps before that call waits for its turn. It may raise too.
        asks_for_framework: it is that of a step in which an adapter asks for the approval of a tool call.
        follows_approval: it is that of a tool which runs again after the approval that it has asked for itself.
        blocking_agent: in a framework's tool, it returns the agent for a plain function, which runs on a thread.
        clock: counts the time of an attempt that has a `timeout_s`.
        parents_place: in the scope of an inline child's call, it is shared by the runs that use limits there.
    """

    has_read_key = has_effect = is_parallel = False
    cursor: Cursor | None = None
    after_error: AfterError | None = None
    task: asyncio.Task[Any] | None = None
    coroutine: object = None
    thread = 0
    timeout_at_s = 0.0
    on_call: Callable[[Action], None] | None = None
    before_call: Callable[[Call], None] | None = None
    asks_for_framework = False
    follows_approval = False
    clock: StepClock | None = None
    parents_place: ParentsPlace | None = None
    blocking_agent: Callable[[], object] | None = None

    def __init__(self, run: Run, inside: str = "", caller: Caller | None = None, *, has_state: bool = False) -> None:
        self.run: Final = run
        self.inside: Final = inside
        self.identity = inside
        self.outer: Final[tuple[Scope, ...]] = (*caller.scope.outer, caller.scope) if caller else ()
        self.context: Final = framework_context() if inside else None
        self.asked: Final[set[str]] = set()
        self.unasked: Final[dict[str, list[StoredCall]]] = {}
        self.by_arguments: Final[dict[str, dict[tuple[str, str], deque[int]]]] = {}
        self.calling: Final[dict[Call, asyncio.Task[Any] | None]] = {}
        self.ending: Final[list[asyncio.Task[Any] | None]] = []
        self.last_cuts: list[Note] = []
        self.threads: Final[dict[object, int]] = {} if inside else run.threads
        self.lane: Final = LANE.get()
        self.has_state: Final = has_state
        self.failures: Final = Failures(caller.handling if caller else None)
        self.open_questions: Final[dict[str, int]] = {}
        self.attempt = 0
        self.may_suspend = not inside
        self.open_calls = 0
        self.last_call_s = 0.0
        self.effect_key: str | None = None
        self.on_key_read: Callable[[], None] | None = None

    # Most steps make no calls, and need none of these.

    @lazy
    def id(self) -> str:
        """The digest of `inside`, or "" for the run itself."""
        return self.inside and digest_of(self.inside)

    @lazy
    def counts(self) -> Counts:
        return Counts()

    @lazy
    def order(self) -> ResultOrder:
        return ResultOrder()

    @lazy
    def receivers(self) -> dict[str, object]:
        """The object of the first call of a method, by that call's digest. The limit on a run's calls bounds it."""
        return {}

    @property
    def chain(self) -> tuple[Scope, ...]:
        """The scopes from that of the run down to this one."""
        return (*self.outer, self)

    @property
    def first_id(self) -> str:
        """The id of the finished call that it continues, or else its own."""
        return self.id if self.identity == self.inside else digest_of(self.identity)

    @property
    def has_taken_key(self) -> bool:
        """Whether its code has got its own effect key."""
        return bool(self.effect_key or self.has_read_key)

    @property
    def has_used_key(self) -> bool:
        """Whether it or a step inside it has used an effect key that another call of its function wouldn't get."""
        return bool(self.effect_key or self.has_read_key or self.failures.has_keyed_effect)

    def record_call(self, name: str) -> None:
        """Record that the code has asked for the call with this name."""
        call_id = digest_of(name)
        for scope in (*self.outer, self):
            scope.asked.add(call_id)
            if (cursor := scope.cursor) and (cursor.required or cursor.waiter_count):
                self.run.replay.journal.advance(scope)

    def call_begins(self, call: Call) -> None:
        """Count a call as in progress."""
        for each in self.chain if self.inside else ():
            if each.before_call:
                each.before_call(call)
        self.is_parallel |= bool(self.calling)
        self.calling[call] = asyncio.current_task()

    @contextmanager
    def in_call(self, call: Call | None) -> Iterator[None]:
        """Do the same within the block. Without a call, it only shows that the task isn't at work."""
        if call:
            self.call_begins(call)
        self.ending.append(task := asyncio.current_task())
        try:
            yield
        finally:
            self.ending.remove(task)
            if call:
                del self.calling[call]

    def runs(self, coroutine: object = None) -> None:
        """Record that the current task runs its code as this coroutine, or without one that the current thread does."""
        if coroutine is None:
            self.thread = threading.get_ident()
        else:
            self.task, self.coroutine = asyncio.current_task(), coroutine

    def report(
        self,
        label: str,
        name: str,
        *,
        uses_key: bool,
        own_id: str | None = None,
        handling: BaseException | None = None,
        takes_key: bool = False,
    ) -> None:
        """Pass a call to the nearest `on_call`."""
        action = Action(self, label, name, uses_key, own_id, handling, takes_key)
        if on_call := next((each.on_call for each in reversed(self.chain) if each.on_call), None):
            on_call(action)
        if uses_key or name.startswith(ONCE) or label.startswith((*ADDRESSED, CHILD)):
            self._mark_effect()

    def report_key(self) -> None:
        """Record that the code reads a key that follows from the seed. Any thread may call this."""
        action = Action(self, "effect_key", self.inside, uses_key=True)
        if self.on_call:
            self.on_call(action)
        self._mark_effect()
        if self.on_key_read:
            self.on_key_read()

    def _mark_effect(self) -> None:
        for each in self.chain:
            each.has_effect = True

    def entered(self) -> AbstractContextManager[None]:
        """Make this the scope of the code in the block."""
        return _Entered(self)

    def first_defaults(self, what: JSON, value: object, stored: Any, *, counts: bool = True) -> tuple[Any, bool]:
        """Return the JSON of `value` with the defaults that the first execution made, and whether `value` has those.

        `what` says which argument, message, answer or state it is. With `counts`, each use stands for another one.
        """
        if not any(made_defaults(value, without_shape(stored))):
            return stored, True
        notes, filled = self.run.replay.notes, deepcopy(stored)
        digest = digest_of([DEFAULTS, self.identity, what])
        note = notes.get(DEFAULTS, note_key := digest_of([digest, self.counts.next(digest) if counts else 0]))
        first, is_same = dict(note.value["fields"]) if note else {}, True
        for path, owner, key, made in made_defaults(value, without_shape(filled)):
            owner[key] = deepcopy(first.setdefault(path, made))
            is_same &= first[path] == made
        if note is None or first != note.value["fields"]:  # The type may have gained a field.
            notes.replace(DEFAULTS, note_key, {"fields": first})
        return filled, is_same

    def caller(self, *, is_thread: bool | None = None) -> Caller:
        """Describe the code that is making a call. It must be called in that code's context."""
        thread = caller_thread.get()  # The blocking client makes its calls on the event loop, for a thread that waits.
        is_thread = thread is not None if is_thread is None else is_thread
        is_relayed = is_thread and running_loop() is not None
        handling = sys.exception() or (CALLER_ERROR.get() if is_relayed else None)
        return Caller(self, is_thread, handling, bool(FRAMEWORK_LOOPS.get()))


class Caller(msgspec.Struct, frozen=True):
    """The code that makes one call.

    Attributes:
        handling: the exception for which it is in an `except` or `finally` block, or None.
        is_in_loop: it belongs to the loop of a framework's agent.
    """

    scope: Scope
    is_thread: bool
    handling: BaseException | None
    is_in_loop: bool = False


def write_notes_beside(run: Run) -> None:
    """Store the notes beside a running step, since that may never end. Any thread may call this."""

    async def write() -> None:
        with outside_runs(), suppress(TallystickError):  # The run's next write tries again.
            await run.replay.notes.write()

    if not run.has_ended:
        asyncio.run_coroutine_threadsafe(write(), run.loop)


def outside_runs() -> AbstractContextManager[None]:
    """Let the code in the block belong to no run, as the reads and writes do by which a run stores its steps."""
    return _Entered(None)


class _Entered(msgspec.Struct):
    scope: Scope | None
    outer: Token[Scope | None] | None = None
    outer_guard: Token[Guard | None] | None = None

    def __enter__(self) -> None:
        self.outer = CURRENT.set(scope := self.scope)
        if scope and (guard := scope.run.replay.guard):
            self.outer_guard = RUN_GUARD.set(guard)

    def __exit__(self, *_: object) -> None:
        if self.outer_guard:
            RUN_GUARD.reset(self.outer_guard)
        if self.outer:
            CURRENT.reset(self.outer)


INLINE_CALL: Final[ContextVar[Scope | None]] = ContextVar("tallystick_inline_call", default=None)
"""In a workflow that another one executes with `Agent.run`, the scope of the outermost such call."""


class _ReplayedRace(NamedTuple):
    ended_seq: int
    outer: frozenset[object]
    ended: asyncio.Future[None]


class ResultOrder:
    """Returns kept results in the order in which their calls completed, so that the same call wins a race again.

    It orders the calls of one scope that have been made. `journal.py` lets an outcome wait for those that haven't.

    Attributes:
        now: returns a mark for `after_kept`.
        open_races: for each race in progress, the key of the call that will end it, and the contestants around it.
    """

    def __init__(self) -> None:
        self.open_races: Final[dict[str, tuple[str, frozenset[object]]]] = {}
        self._replayed_races: dict[str, _ReplayedRace] = {}
        self.now: Final = itertools.count().__next__
        self._looking: dict[int, None] = {}
        self._waiting: list[tuple[float, int, asyncio.Future[None]]] = []
        self._holds: dict[object, asyncio.TimerHandle] = {}
        self._earlier_work: dict[str, list[asyncio.Future[None]]] = {}
        self._settling: asyncio.Future[None] | None = None
        self._iterations_left = 0
        self._is_counting = False

    @contextmanager
    def looking(self) -> Iterator[None]:
        """Hold back all results while a call finds out whether it has one, since that may be an earlier one."""
        number = self.begin_looking()
        try:
            yield
        finally:
            self.end_looking(number)

    def begin_looking(self) -> int:
        """Do the same until `end_looking`, which takes the number that this returns."""
        self._looking[number := self.now()] = None
        return number

    def end_looking(self, number: int) -> None:
        del self._looking[number]
        if self._waiting:
            self._start()

    def hold(self, holder: object) -> None:
        """Hold back all results until `release`, since the call that is next can't return at once."""
        self._holds[holder] = asyncio.get_running_loop().call_later(_HOLD_S, self.release, holder)

    def release(self, holder: object) -> None:
        """End a `hold`."""
        if (timer := self._holds.pop(holder, None)) is not None:
            timer.cancel()
            self._start()

    @contextmanager
    def ending_before(self, keys: Iterable[str]) -> Iterator[None]:
        """Hold back the outcomes of the calls with these keys until the block has ended."""
        ended = asyncio.get_running_loop().create_future()
        for key in keys:
            self._earlier_work.setdefault(key, []).append(ended)
        try:
            yield
        finally:
            ended.cancel()

    @contextmanager
    def racing(self, race: str, end_key: str, outer: frozenset[object], ended_seq: int) -> Iterator[None]:
        """Count a race as open. With the seq of its stored end, hold back the later outcomes of the code around it."""
        ended = asyncio.get_running_loop().create_future()
        self.open_races[race] = end_key, outer
        if ended_seq:
            self._replayed_races[race] = _ReplayedRace(ended_seq, outer, ended)
        try:
            yield
        finally:
            self.open_races.pop(race, None)
            self._replayed_races.pop(race, None)
            ended.cancel()

    @property
    def is_busy(self) -> bool:
        """Whether outcomes are on their way to the code."""
        return bool(self._waiting or self._looking or self._holds)

    async def wait(self, seq: float, key: str = "", contestants: tuple[object, ...] = ()) -> None:
        """Wait until the result that was stored at this seq may be returned. The other arguments describe its call."""
        while True:
            released = asyncio.get_running_loop().create_future()
            heapq.heappush(self._waiting, (seq, self.now(), released))
            self._start()
            await released
            if earlier := self._earlier_work.pop(key, None):
                await asyncio.wait(earlier, timeout=_HOLD_S)
            elif key and self._replayed_races and (races := self._races_before(seq, contestants)):
                ended, _ = await asyncio.wait(races.values(), timeout=_HOLD_S)
                for race in () if ended else races:  # After a retry or a deploy, they may have new work to do.
                    self._replayed_races.pop(race, None)
            else:
                return

    async def settled(self) -> None:
        """Wait until the code has got all outcomes that are due. Calls that wait here together continue together."""
        if self._settling is None or self._settling.done():
            self._settling = asyncio.get_running_loop().create_future()
            heapq.heappush(self._waiting, (math.inf, self.now(), self._settling))
        self._start()
        await asyncio.wait([self._settling])

    def _races_before(self, seq: float, contestants: tuple[object, ...]) -> dict[str, asyncio.Future[None]]:
        races = self._replayed_races.items()
        return {race: each.ended for race, each in races if each.ended_seq < seq and each.outer.issuperset(contestants)}

    async def after_kept(self, began: int, key: str, contestants: tuple[object, ...]) -> None:
        """Let a call that was really made return after those that were waiting for kept results when it `began`."""
        is_held = self._holds or self._replayed_races or key in self._earlier_work
        if self._waiting or is_held or next(iter(self._looking), math.inf) < began:
            await self.wait(math.inf, key, contestants)

    def _start(self) -> None:
        self._iterations_left = WAKE_ITERATIONS
        if self._waiting and not self._is_counting:
            self._is_counting = True
            asyncio.get_running_loop().call_soon(self._count_down)

    def _count_down(self) -> None:
        if self._iterations_left:
            self._iterations_left -= 1
            asyncio.get_running_loop().call_soon(self._count_down)
            return
        self._is_counting = False
        if not (self._looking or self._holds):
            _, _, released = heapq.heappop(self._waiting)
            if not released.done():
                released.set_result(None)
            self._start()
