"""Takes and releases the permits of one execution of a run.

A run has one place in the queue of a limit, so its calls line up here, and only the first one asks the node. Calls
under other permits have a line of their own, which lets the node see deadlocks. Permits are released in the background.
The code therefore continues in the same order as in a replay, which releases nothing.
"""

from __future__ import annotations

import asyncio
import math
from collections import Counter, OrderedDict
from collections.abc import AsyncGenerator, Callable, Coroutine, Iterator, Sequence
from concurrent.futures import Future
from contextlib import ExitStack, aclosing, asynccontextmanager, contextmanager, nullcontext, suppress
from contextvars import ContextVar
from functools import partial
from itertools import islice
from typing import TYPE_CHECKING, Any, Final, cast

from msgspec import Struct, field

from tallystick._client_state.calls import ClientCalls
from tallystick._common.keyed_locks import KeyedLocks
from tallystick._common.shield import shield
from tallystick._connection.endpoint import Endpoint
from tallystick._connection.watch import follow
from tallystick._model.limit import LIMIT_CONCURRENCY, PERMIT_THREAD_S, RATE_GRANT_MS, Limit, circle_at
from tallystick._model.log import Consistency
from tallystick._warnings import WarningCode
from tallystick.errors import Conflict, Invalid, Reason, Refused, TallystickError, Unavailable, Undecided
from tallystick.runs.current import note_own_count
from tallystick.runs.limits import lost_mutex
from tallystick.runs.limits.limit_block import AROUND, BLOCK
from tallystick.runs.limits.parents_place import ParentsPlace
from tallystick.runs.limits.spare_threads import spare_threads
from tallystick.runs.limits.state_turns import MustGiveWayError, StateTurns
from tallystick.runs.log import AgentLog
from tallystick.runs.pitfalls import warn_once
from tallystick.runs.scope import INLINE_CALL, Scope, outside_runs
from tallystick.runs.threads import end_of
from tallystick.v1 import permit_pb2 as pb
from tallystick.v1.common_pb2 import AgentRef

if TYPE_CHECKING:
    from tallystick.runs.call import Call
    from tallystick.runs.run import Run

type _Line = tuple[object, tuple[int, ...]]
"""A queue, and the numbers of the permits under which calls wait in it."""
type Look = Callable[[], Coroutine[object, None, object]]

STREAMS: Final[ContextVar[Callable[[], tuple[Permit, ...]]]] = ContextVar("tallystick_streams", default=tuple)
"""Returns the permits of the model calls whose streams the running code has open. An adapter sets it."""

_CLOSING_STREAM_S: Final = 3.0
"""A stream that the code has left gets this long to close before it can count as part of a deadlock."""
_SEND_AGAIN_S: Final = 1.0
_AWAITED_RUNS: Final = 10_000
_OPEN_REQUESTS: Final = 32
"""A run asks for this many permits at a time, however many keys it uses."""


class Permit(Struct, eq=False):
    """The permit that one attempt or one block needs.

    Attributes:
        name: the node releases it when a step of this name ends.
        streams: those of the streams that its caller has open, which can't end while it waits.
        number: that of its row, while it has one.
        is_over: its attempt or block has ended.
        asking: its last request, which continues if the caller is cancelled.
        awaited: the runs that the code waits for under it.
        task: the one that has entered its block, if that belongs to a workflow's own code.
        can_move: says whether its wait in a task of a graph may continue on another worker.
        jobs: what threads of the default pool are doing under it.
        is_shared: it is for a call of an adapter. Such calls and steps directly inside it use it too, one at a time.
        borrower: the permit that is using its row.
        returned: is set when that permit is given up.
        workers: for a block, the attempts that have begun in it and their threads, as long as they are at work.
        deadline: frees the permit of a block that was left, if its workers take too long.
        is_new: an earlier permit for the same code may have been given up. It is False only for a workflow's block
            that has never lost its permit.
        outcomes: the label of each call that has ended under it, by the call's name. `lost_mutex.py` keeps them.
        outdated: the label of such a call whose outcome was stored, until the block's next call has been checked.
    """

    owner: Permits
    limit: Limit
    key: str
    units: int
    name: str = ""
    outlasts_lease: bool = False
    around: tuple[Permit, ...] = field(default_factory=AROUND.get)
    streams: tuple[Permit, ...] = field(default_factory=lambda: STREAMS.get()())
    number: int = 0
    is_held: bool = False
    is_over: bool = False
    asking: asyncio.Task[pb.PermitResponse] | None = None
    awaited: Counter[int] = field(default_factory=Counter)
    has_unsent_waits: bool = False
    task: object = None
    can_move: Callable[[], bool] | None = None
    jobs: set[Future[object]] = field(default_factory=set)
    is_shared: bool = False
    borrower: Permit | None = None
    returned: asyncio.Event | None = None
    workers: set[object] = field(default_factory=set)
    deadline: asyncio.TimerHandle | None = None
    is_new: bool = True
    outcomes: dict[str, str] = field(default_factory=dict)
    outdated: str = ""

    @property
    def queue(self) -> tuple[str, str, str]:
        return self.owner.ref.namespace, self.limit.name, self.key

    @property
    def is_inner_block(self) -> bool:
        """Whether a block inside a step or a tool keeps others out with it."""
        return bool(self.is_held and self.limit.concurrency and self.name.endswith(BLOCK) and not self.outlasts_lease)

    @property
    def lender(self) -> Permit | None:
        """The permit that it may borrow. With another one between them, the node would miss a deadlock."""
        return self.around[-1] if self.around and self.limit.concurrency and self.shares(self.around[-1]) else None

    def shares(self, outer: Permit) -> bool:
        """Return whether it is for a step or a subagent's call, and `outer` is for a tool around it with that limit."""
        is_same = outer.owner is self.owner and outer.queue == self.queue
        return is_same and outer.is_shared and not self.name.endswith(BLOCK)

    def held_around(self, streams: Sequence[Permit] = ()) -> list[Permit]:
        """Return the permits of the same queue that the steps and blocks around it hold, or these streams."""
        outer = dict.fromkeys([*self.around, *streams])
        return [each for each in outer if each.is_held and not each.borrower and each.queue == self.queue]


class Permits:
    """The permits of a plain run, which waits in place. `workflows/permits.py` adds what a workflow needs."""

    def __init__(self, run: Run) -> None:
        self._run, self._writer = run, cast("AgentLog", run.replay.log).writer
        self._calls, self.ref = self._writer.calls, self._writer.ref
        self._lines: dict[_Line, OrderedDict[Call, asyncio.Event]] = {}
        self._taken: dict[str, Permit] = {}
        self._lent: dict[str, Permit] = {}
        """The permits that open tools have freed for a wait, whether or not they have them again."""
        self._needed_again: set[Permit] = set()
        """The permits of the attempts in progress, which a replay would ask for once more."""
        self._workers: dict[str, dict[object, list[Permit]]] = {}
        """By the name of a step, its attempts and threads, each with the blocks that keep their permits for it."""
        self._spare_threads = spare_threads(run.loop)
        self.state_turns: Final = StateTurns()
        self._attempts, self._requests = KeyedLocks(), asyncio.Semaphore(_OPEN_REQUESTS)
        self._sending: dict[object, asyncio.Task[None]] = {}
        """The last request that was begun in the background, for each queue."""
        self._parents_place: ParentsPlace | None = None
        if (call := INLINE_CALL.get() or run.payer) and call.run.execution and call.run.loop is run.loop:
            suspension = cast("Any", call.run.execution).suspension
            self._parents_place = call.parents_place = call.parents_place or ParentsPlace(suspension)

    @asynccontextmanager
    async def attempt(self, permit: Permit, call: Call) -> AsyncGenerator[None]:
        """Hold a permit for an attempt at a step. The commit that ends the step also releases the permit."""
        # Parallel calls of a step with `once_per` share their name. Those with the state already take turns.
        async with nullcontext() if call in self.state_turns else self._attempts.hold(call.name):
            try:
                while not permit.is_held:
                    with suppress(MustGiveWayError):
                        await self.take(permit, call)
                    if not permit.is_held:
                        await self.state_turns.give_way(permit, call)
                AROUND.set((*permit.around, permit))
                before = call.attempts
                yield
                if call.attempts > before:  # Otherwise the step had ended before.
                    permit.number, permit.is_held = 0, False
            finally:
                AROUND.set(permit.around)
                self.release(permit)

    @contextmanager
    def keeping_blocks(self, call: Call) -> Iterator[None]:
        """Let the blocks around an attempt keep their permits until it has ended, even if the code leaves them."""
        self._add_worker(call.name, call)
        try:
            yield
            for job in list(self._workers.get(call.name, ())):  # A step that returns means to leave its threads.
                self._remove_worker(call.name, job)
        finally:
            self._remove_worker(call.name, call)

    def keep_blocks_for(self, name: str, job: Future[object]) -> None:
        """Do the same for work that the step with this name has given to a thread."""

        def ended(_: object) -> None:
            with suppress(RuntimeError):  # The client has been closed.
                self._run.loop.call_soon_threadsafe(self._remove_worker, name, job)

        self._add_worker(name, job)
        job.add_done_callback(ended)

    def _add_worker(self, name: str, worker: object) -> None:
        for block in AROUND.get():
            if block.owner is self and block.name.endswith(BLOCK) and block.limit.concurrency and not block.is_over:
                block.workers.add(worker)
                self._workers.setdefault(name, {}).setdefault(worker, []).append(block)

    def _remove_worker(self, name: str, worker: object) -> None:
        workers = self._workers.get(name, {})
        for block in workers.pop(worker, ()):
            block.workers.discard(worker)
            if block.deadline and not block.workers:
                self.release(block)
        if not workers:
            self._workers.pop(name, None)

    def _stop_keeping(self, block: Permit) -> None:
        if not self._run.has_ended and self._writer.fence.is_held:
            self._run.replay.notes.warn(
                f"a step still works {PERMIT_THREAD_S} seconds after its block was left, so it no longer counts for "
                f"limit {block.limit.name!r}. Await the step inside the block, or start it after the block",
                code=WarningCode.LIMIT_EXCEEDED,
            )
        block.workers.clear()
        self.release(block)

    async def check_outcome(self, call: Call) -> None:
        """Check a call whose outcome the code under these permits is about to get."""
        await lost_mutex.check_outcome(call, self._mutexes_around(call))

    def _mutexes_around(self, call: Call) -> list[Permit]:
        # The permits of a graph's tools are known only by their scopes.
        around = [*AROUND.get(), *filter(None, (self._taken.get(each.inside) for each in call.caller.scope.chain))]
        return [each for each in around if each.owner is self and each.limit.concurrency == 1 and not each.is_over]

    async def take_for_blocks(self, call: Call) -> None:
        """Before a new call, take the permits of the blocks that the replay has entered without them."""
        await lost_mutex.check_new_call(call, self._mutexes_around(call))
        for permit in AROUND.get():
            if permit.owner is self:
                await self.take(permit, call)

    async def find_kept(self, permit: Permit) -> None:
        """Let a block have the permit that an earlier execution has left it. A plain run has none."""

    async def take(self, permit: Permit, call: Call) -> None:
        """Wait until a permit is held."""
        if not permit.is_shared:
            note_own_count("permit")
        if permit.is_held or permit.is_over:
            return
        if self._lent.get(permit.name) is permit:
            await lost_mutex.check_after_wait(call, permit)
        scope = call.caller.scope
        may_block_thread = call.caller.is_thread or permit.can_move is not None  # A graph's call may come from one.
        with self._spare_threads.waiting() if may_block_thread else nullcontext(), ExitStack() as clocks:
            for each in (*scope.chain, *(scope.run.payer.chain if scope.run.payer else ())):
                if each.clock:
                    clocks.enter_context(each.clock.stopped())
            try:
                await self._queue_for(permit, call)
            except Conflict as error:
                if error.reason is not Reason.RUN_CIRCLE or not await self._let_blocks_end(permit, call):
                    raise
                await self._queue_for(permit, call)
        if not (permit.outlasts_lease or permit.is_over):
            self._needed_again.add(permit)
        if permit.can_move:  # LangChain queues the job of a blocking model from the code around the call.
            self._spare_threads.holding_scopes.update(scope.chain)

    def lend(self, call: Call) -> None:
        """Free the permits of the tools that only wait in this call."""
        for scope in reversed(call.caller.scope.chain):
            if scope.open_calls > 1 or call.contestants:
                break
            self._lend_from(scope)

    def _lend_from(self, scope: Scope) -> None:
        if (permit := self._taken.get(scope.inside)) and not permit.borrower:
            self._give_up(permit)
            self._lent[permit.name] = permit

    def lent_around(self, scope: Scope) -> list[Permit]:
        """Return the permits that must be taken again before the code of a scope continues, the outermost first."""
        return [permit for each in scope.chain if (permit := self._lent.get(each.inside)) and not permit.is_held]

    async def wait_for_threads(self) -> None:
        """Delay the end of a failed attempt, which releases its permit, while its threads are still at work."""
        permit, until_s = AROUND.get()[-1], self._run.loop.time() + PERMIT_THREAD_S
        while permit.limit.concurrency and (job := self._open_job(permit)):
            await asyncio.wait([end_of(job)], timeout=until_s - self._run.loop.time())
            if not job.done():
                warn_once(
                    f"a thread of a failed step hangs, so it no longer counts for limit {permit.limit.name!r}",
                    code=WarningCode.LIMIT_EXCEEDED,
                )
                return

    def _open_job(self, permit: Permit) -> Future[object] | None:
        return next(iter(permit.jobs.copy()), self._open_job(permit.borrower) if permit.borrower else None)

    async def _let_blocks_end(self, _permit: Permit, _call: Call, /) -> bool:
        """Wait for the blocks around a background task, and return whether it did. Only a workflow can do that."""
        return False

    async def _queue_for(self, permit: Permit, call: Call) -> None:
        if (lender := permit.lender) and await self._borrow(permit, lender, call):
            return
        if permit.limit.concurrency and any(each.is_held for each in permit.streams):
            with suppress(TimeoutError):
                async with asyncio.timeout(_CLOSING_STREAM_S):
                    await self._line_up(permit, call, ())
                    return
        await self._line_up(permit, call, permit.streams)

    async def _line_up(self, permit: Permit, call: Call, streams: Sequence[Permit]) -> None:
        if len(permit.held_around(streams)) >= (permit.limit.concurrency or LIMIT_CONCURRENCY):
            raise circle_at(permit.limit.name)
        _check_outer_rates(permit)
        self.state_turns.check_can_give_way(permit, call)
        rows = [each for each in dict.fromkeys([*permit.around, *streams]) if each.is_held and each.number]
        around = tuple(each.number for each in rows if each.queue[0] == self.ref.namespace)
        if not permit.limit.concurrency:  # A wait for a rate always ends.
            around = ()
        async with self._first_in_line((permit.queue, around), permit, call):
            try:
                while not (permit.is_held or permit.is_over):
                    await self._try_to_take(permit, call, around)
            except BaseException:
                self._give_up(permit)
                raise
        if permit.is_held:
            self._taken[permit.name] = permit

    async def _borrow(self, permit: Permit, lender: Permit, call: Call) -> bool:
        """Wait for the permit of the tool around a call. Return False if that tool has ended."""
        self.state_turns.check_can_give_way(permit, call)
        async with self._first_in_line((lender, ()), permit, call):
            if lender.borrower and lender.returned and not permit.is_held:
                await self._wait(permit, call, lender.returned.wait, None)
            if permit.is_held or permit.is_over:
                return True
            if permit.limit.rate and lender.is_held:  # The node counts a call for a rate when it grants a permit.
                self._give_up(lender)
            lender.units = permit.units
            await self.take(lender, call)
            if lender.is_held and not permit.is_over:
                lender.borrower, lender.returned, permit.is_held = permit, asyncio.Event(), True
                self._taken[permit.name] = permit
        return permit.is_held or permit.is_over

    def release(self, permit: Permit) -> None:
        """End the attempt or the block of a permit. If it is borrowed, it is freed when it comes back."""
        permit.is_over = True
        if permit.workers:
            permit.deadline = permit.deadline or self._run.loop.call_later(PERMIT_THREAD_S, self._stop_keeping, permit)
            return
        if permit.deadline:
            permit.deadline.cancel()
            permit.deadline = None
        self._needed_again.discard(permit)
        if self._lent.get(permit.name) is permit:
            del self._lent[permit.name]
        if not (permit.borrower and permit.is_held):
            self._give_up(permit)

    async def leave_queues(self) -> None:
        """Give up the run's places in all queues, so that no offer of a permit wakes it."""
        for row in await self._own_rows() if self._lines else ():
            if row.state != pb.PERMIT_STATE_HELD:
                await self._deliver(lambda node: node.permits.ReleasePermit, pb.ReleasePermitRequest(number=row.number))

    async def _own_rows(self) -> list[pb.ListedPermit]:
        request = pb.ListPermitsRequest(namespace=self.ref.namespace, agent=self.ref.agent)
        return [each async for each in listed(self._calls, request)]

    @contextmanager
    def awaiting(self, runs: Sequence[int]) -> Iterator[None]:
        """Report to the node that the code waits for these runs under its permits."""
        held = [each for each in AROUND.get() if each.owner is self and each.is_held and each.limit.concurrency]
        for permit in held:
            permit.awaited.update(runs)
            self._send_waits(permit)
        has_ended = False
        try:
            yield
            has_ended = len(runs) == 1  # A run that has ended is in no circle, which saves a commit for each child.
        finally:
            for permit in held:
                permit.awaited.subtract(runs)
                if not has_ended:
                    self._send_waits(permit)

    @asynccontextmanager
    async def _first_in_line(self, which: _Line, permit: Permit, call: Call) -> AsyncGenerator[None]:
        line = self._lines.setdefault(which, OrderedDict())
        line[call] = asyncio.Event()
        try:
            if len(line) > 1:
                with self.state_turns.watching(permit, call, line[call].wait) as look:
                    await self._wait(permit, call, look, None)
            yield
        finally:
            del line[call]
            if line:
                next(iter(line.values())).set()
            else:
                del self._lines[which]

    async def _try_to_take(self, permit: Permit, call: Call, around: Sequence[int]) -> None:
        async with self._requests:
            if earlier := self._sending.get(permit.queue):  # It may give up the place that this request takes over.
                await asyncio.wait([earlier])
            self._run.check_running()
            if place := self._parents_place:
                place.record(permit, is_used=not permit.is_over)
            sent_s = self._calls.runtime.clock()
            permit.asking = asyncio.create_task(self._ask(permit, around))
            answer = await shield(permit.asking)
        permit.asking, permit.number = None, answer.number
        if answer.state == pb.PERMIT_STATE_WAITING:
            with self.state_turns.watching(permit, call, partial(self._watch, answer)) as look:
                wait = self._wait(permit, call, look, answer)
                await (place.lend_during(wait, permit, is_behind_block=answer.is_behind_block) if place else wait)
        elif answer.state == pb.PERMIT_STATE_HELD:
            if permit.limit.rate and self._calls.runtime.clock() - sent_s > RATE_GRANT_MS / 1000:
                warn_once(
                    f"a permit of limit {permit.limit.name!r} took more than a second to arrive, so its call waits for "
                    "another one. Check for a slow store, a slow network or a blocked event loop",
                    code=WarningCode.PERMIT_DELAYED,
                )
                self._give_up(permit)
                return
            if permit.limit.rate and not (permit.is_over or self._run.replay.skips_pauses):
                unit_s = permit.limit.per_s / permit.limit.rate
                if delay_s := self._calls.rate_spacing.reserve(permit.queue, permit.units, unit_s):
                    await self._delay(call, delay_s)
            permit.is_held = not permit.is_over

    async def _delay(self, _call: Call, delay_s: float, /) -> None:
        """Wait briefly with a permit that has been granted. The run keeps its worker."""
        await asyncio.sleep(delay_s)
        self._run.check_running()

    async def _ask(self, permit: Permit, around: Sequence[int]) -> pb.PermitResponse:
        limit, writer, was_sent = permit.limit, self._writer, False
        rate = None if self._run.replay.skips_pauses else limit.rate
        request = pb.AskPermitRequest(
            agent=self.ref,
            epoch=writer.fence.epoch,
            call=permit.name,
            limit=limit.name,
            key=permit.key,
            concurrency=limit.concurrency or 0,
            interval_ns=math.ceil(limit.per_s * 1e9 / rate) if rate else 0,
            units=permit.units,
            period_ms=math.ceil(limit.per_s * 1000) if rate else 0,
            period_units=int(min(rate or 0, 2**53)),
            outlasts_lease=permit.outlasts_lease,
            around=around,
            idempotency_key=self._calls.runtime.new_key(),
        )

        def method(node: Endpoint) -> Any:
            nonlocal was_sent
            request.is_repeated, was_sent = was_sent, True
            return node.permits.AskPermit

        last_seq = writer.likely_seq()
        answer = await writer.fence.send(request, partial(self._write, method, request))
        if last_seq is not None:  # A step that stores its arguments would otherwise need another commit.
            writer.saw_end_of_log(last_seq)
        return answer

    async def _watch(self, place: pb.PermitResponse) -> None:
        request = pb.WatchPermitRequest(agent=self.ref, number=place.number)
        stream = follow(self._calls, lambda node: node.permits.WatchPermit, request, pb.PermitResponse)
        async with aclosing(stream):
            while (news := await anext(stream)).state == pb.PERMIT_STATE_WAITING:
                if news.is_behind_block and not place.is_behind_block:
                    return

    async def _wait(self, _permit: Permit, _call: Call, look: Look, _place: pb.PermitResponse | None, /) -> None:
        """Wait at a place in the node's queue, or without one behind the run's other calls."""
        await look()

    def _give_up(self, permit: Permit) -> None:
        asking, request = permit.asking, pb.ReleasePermitRequest(number=permit.number)
        permit.asking, permit.number, permit.is_held = None, 0, False
        self._taken.pop(permit.name, None)
        if self._parents_place:
            self._parents_place.record(permit, is_used=False)
        if (lender := permit.lender) and lender.borrower is permit and lender.returned:
            lender.borrower = None
            lender.returned.set()
            if lender.is_over:
                self._give_up(lender)

        async def release() -> None:
            if asking:
                with suppress(TallystickError):
                    request.number = (await asking).number
            await self._deliver(lambda node: node.permits.ReleasePermit, request)

        if asking or request.number:
            self._in_background(permit.queue, release)

    def _send_waits(self, permit: Permit) -> None:
        async def send() -> None:
            permit.has_unsent_waits, permit.awaited = False, +permit.awaited
            request = pb.SetAwaitedRunsRequest(number=permit.number, runs=islice(permit.awaited, _AWAITED_RUNS))
            await self._deliver(lambda node: node.permits.SetAwaitedRuns, request)

        if not permit.has_unsent_waits:
            permit.has_unsent_waits = True
            self._in_background(permit.queue, send)

    def _in_background(self, queue: object, send: Look) -> None:
        with outside_runs():
            task = asyncio.create_task(self._send_after(self._sending.get(queue), send))
        self._sending[queue] = task
        task.add_done_callback(lambda _: self._sending.get(queue) is task and self._sending.pop(queue))

    async def _send_after(self, earlier: asyncio.Task[None] | None, send: Look) -> None:
        if earlier:
            await asyncio.wait([earlier])
        await send()

    async def _deliver(
        self, method: Callable[[Endpoint], Any], request: pb.ReleasePermitRequest | pb.SetAwaitedRunsRequest
    ) -> None:
        """Send a request for as long as this execution lasts. After that, the node or a replay cleans up."""
        request.agent.CopyFrom(self.ref)
        while request.number and self._writer.fence.is_held and not (self._run.has_ended or self._calls.closed):
            try:
                with suppress(Refused):
                    request.epoch = self._writer.fence.epoch
                    await self._calls.background.complete(self._write(method, request))
                break
            except Unavailable, Undecided:
                await asyncio.sleep(0 if self._calls.closed else _SEND_AGAIN_S)

    async def _write(self, method: Callable[[Endpoint], Any], request: Any) -> pb.PermitResponse:
        answer: pb.PermitResponse = await self._calls.queue_write(method, request)
        return answer


def _check_outer_rates(permit: Permit) -> None:
    """Calls that a rate has spaced can pile up at an inner limit, and then begin together."""
    for outer in permit.around:
        if outer.limit.rate and not (outer.is_over or permit.shares(outer)):
            place, advice = (
                "a step or block",
                "Give the rate to the inner limit, or make the two calls one after the other",
            )
            if outer.is_shared:
                place, advice = "a tool", "Move the rate from tool_calls to the steps that call the limited service"
            raise Invalid(
                f"limit {permit.limit.name!r} is used inside {place} of limit {outer.limit.name!r}, so the "
                f"calls that it delays could exceed the outer rate. {advice}",
                metadata={"field": "rate"},
            )


def permits_of(run: Run) -> Permits | None:
    """Return the permits of a run, or None if it is a test without a store."""
    if run.replay.permits is None and isinstance(run.replay.log, AgentLog):
        run.replay.permits = cast("Any", run.execution).new_permits() if run.execution else Permits(run)
    return run.replay.permits


async def listed(calls: ClientCalls, request: pb.ListPermitsRequest) -> AsyncGenerator[pb.ListedPermit]:
    """Yield holders and waiters in the order of their requests."""
    while True:
        page = await calls.read(
            lambda node: node.permits.ListPermits, request, consistency=Consistency.LINEARIZABLE, timeout_s=None
        )
        for permit in page.permits:
            request.after = permit.number
            yield permit
        if not page.more:
            return


async def first_holder_ahead(calls: ClientCalls, agent: AgentRef) -> pb.ListedPermit | None:
    """Return the oldest permit of a workflow in the first queue in which an agent waits, or None."""
    async with aclosing(listed(calls, pb.ListPermitsRequest(namespace=agent.namespace, agent=agent.agent))) as rows:
        async for place in rows:
            if place.state == pb.PERMIT_STATE_WAITING:
                break
        else:
            return None
    async with aclosing(listed(calls, pb.ListPermitsRequest(namespace=agent.namespace, limit=place.limit))) as rows:
        async for each in rows:
            if each.key == place.key and each.state == pb.PERMIT_STATE_HELD and each.run:
                return each
    return None
