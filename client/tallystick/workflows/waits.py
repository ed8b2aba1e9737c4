"""The calls of a workflow that wait: for a time, a message, an answer or another run."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import aclosing, nullcontext, suppress
from copy import replace
from datetime import datetime
from functools import partial
from typing import Any, Final, cast
from weakref import WeakKeyDictionary

from tallystick._model.digests import digest_of
from tallystick._model.json import JSON
from tallystick._model.question_names import asked_key
from tallystick._warnings import WarningCode
from tallystick.errors import NotFound
from tallystick.leases.worker_lease import ClaimedLease
from tallystick.runs.call import Call
from tallystick.runs.call_identity.identity import NOTE, RECEIVE, SLEEP, call_name
from tallystick.runs.limits.limit_block import AROUND
from tallystick.runs.notes import ASKED, UNSEEN, WAIT
from tallystick.runs.questions import CheckType, Question, Questions, id_in_use, why_unfit
from tallystick.runs.races.contestants import Received, record_received, take_turn
from tallystick.runs.retry import mark_final
from tallystick.runs.run import Run
from tallystick.runs.scope import CURRENT, Scope
from tallystick.v1 import workflow_pb2
from tallystick.workflows.cancellation import Cancellation
from tallystick.workflows.code import Code, retrieve, suspended
from tallystick.workflows.cut_waits import CutWaits
from tallystick.workflows.store import LONGEST_S, Duration, WorkflowStore, milliseconds, unix_ms_of
from tallystick.workflows.suspension import Suspension, Wait
from tallystick.workflows.values import Cancelled, RunCancelled, steps_name

type _Came = Callable[[], Awaitable[int]] | None
"""Returns the cluster time of what a wait waits for, or 0 if that hasn't come. It decides races."""

_LONGEST_NAP_S: Final = 60.0
"""A sleep looks at cluster time again after this long, since the worker's clock may drift."""
_UNKNOWN_TIME_S: Final = 0.5
_OVER: Final = 0
"""The end of a wait that only looks."""


class Waits:
    """The waits of one execution. Their deadlines are stored, so they count across executions."""

    def __init__(
        self,
        run: Run,
        stored: workflow_pb2.RunInfo,
        store: WorkflowStore,
        people: Questions,
        lease: ClaimedLease,
        code: Code,
        suspension: Suspension,
        cancellation: Cancellation,
        cuts: CutWaits,
    ) -> None:
        self.cuts: Final = cuts
        self._unseen: dict[str, None] = {}
        self._run, self._replay, self._stored, self._store, self._people = run, run.replay, stored, store, people
        self._lease, self._code, self._suspension, self._cancellation = lease, code, suspension, cancellation
        self._spare_receives: WeakKeyDictionary[Scope, list[int]] = WeakKeyDictionary()

    def unseen(self) -> list[str]:
        """Return the names of the calls of `receive` that may have taken a message and have not returned it."""
        return list(self._unseen | dict.fromkeys(note.value["call"] for note in self._replay.notes.of_kind(UNSEEN)))

    async def now_unix_ms(self) -> int:
        """Return cluster time."""
        while (found := await self._own_run()).is_time_unknown:  # noqa: ASYNC110 - until the clocks agree
            await asyncio.sleep(_UNKNOWN_TIME_S)
        return found.now_unix_ms

    async def sleep_until(self, unix_ms: int) -> None:
        """Return at a cluster time. Nothing is stored."""
        while unix_ms != _OVER and (left_ms := unix_ms - await self.now_unix_ms()) > 0:  # noqa: ASYNC110 - a timer
            await asyncio.sleep(min(left_ms / 1000, _LONGEST_NAP_S))

    async def is_late(self, wait: Wait, unix_ms: int) -> bool:
        """Return whether something that was stored at this time has missed the deadline of a wait."""
        # The node that has stored it may have had a wrong clock, which must end no wait early.
        return 0 < (until_unix_ms := wait.until_unix_ms or 0) < unix_ms and until_unix_ms < await self.now_unix_ms()

    async def recorded(
        self,
        label: str,
        identity: JSON,
        timeout_s: float | None,
        look: Callable[[Wait], Awaitable[JSON]],
        came: _Came = None,
        begin: Callable[[], Awaitable[None]] | None = None,
    ) -> JSON:
        """Return the kept outcome of a wait, or keep that of `look`. `begin` is called before a deadline is set."""

        async def make(call: Call) -> JSON:
            if begin and timeout_s and self._replay.notes.get(WAIT, call.key) is None:
                await begin()
            try:
                outcome = await look(await self._wait_of(call, timeout_s, came))
            except RunCancelled:  # A cancel reaches the children too, and their end may be the first news of it.
                if not self._cancellation.is_delivered and (await self._own_run()).run.cancel:
                    self._cancellation.request()
                    await self._cancellation.hold(call)
                raise
            return await self._replay.keep(call, outcome)

        return await self._run.call(cast("Scope", CURRENT.get()), label, identity, make)

    async def waiting[T](self, wait: Wait, look: Callable[[], Coroutine[object, None, T]] | None = None) -> T | None:
        """Return what `look` returns, or None at the wait's time. The run may be suspended meanwhile.

        `look` must change nothing: the node decides whether the wait is over when it suspends the run.
        """
        await self._suspension.check_not_over()
        if not wait.is_at_limit:  # The cleanup of a tool may call a limited step.
            self.cuts.check_may_wait(wait.inner_call)
        tasks: list[asyncio.Task[Any]] = [] if look is None else [asyncio.create_task(look())]
        if wait.until_unix_ms is not None:
            tasks.append(asyncio.create_task(self.sleep_until(wait.until_unix_ms)))
        permits, call, is_endless = self._replay.permits, wait.inner_call, wait.until_unix_ms is None
        if permits and call and not wait.is_inside:
            permits.lend(call)
        awaiting = permits.awaiting(wait.runs) if permits and wait.runs and is_endless else nullcontext()
        try:
            with awaiting, self._suspension.waiting(wait) as interrupt:
                self._cancellation.interrupt_waits()
                done, _ = await asyncio.wait([interrupt, *tasks], return_when=asyncio.FIRST_COMPLETED)
        finally:
            for task in tasks:
                task.cancel()
                task.add_done_callback(retrieve)
        await self._suspension.check_not_over()
        if interrupt.done():
            raise interrupt.result()
        if call and not wait.is_inside:
            await self._take_permits_back(call)
        return cast("T | None", next(task for task in tasks if task in done).result())  # The other one is cancelled.

    async def _take_permits_back(self, call: Call) -> None:
        if not ((permits := self._replay.permits) and permits.lent_around(call.caller.scope)):
            return

        async def take_back() -> float:
            ended_unix_ms = await self.now_unix_ms() if call.contestants else 0
            for each in permits.lent_around(call.caller.scope):
                await permits.take(each, call)
            return ended_unix_ms

        await take_turn(call.contestants, call.key, take_back)  # A rival whose wait ends meanwhile must not win.

    def check_has_permit(self, scope: Scope, label: str) -> None:
        """Warn if a tool returns without the permit that it has freed for a wait."""
        lent = self._replay.permits.lent_around(scope) if self._replay.permits else []
        if lent and lent[-1].name == scope.inside and not self._cancellation.is_delivered:
            self._replay.notes.warn(
                f"{label} continued before its wait was over, so it had no permit of limit {lent[-1].limit.name!r}. "
                "End the wait with its timeout_s or with agent.first, and put the work beside it into a step",
                code=WarningCode.LIMIT_EXCEEDED,
            )

    async def sleep(self, until: datetime | Duration, key: str) -> None:
        """Wait for a duration or until a time. See `Agent.sleep`."""
        if isinstance(until, datetime):
            unix_ms = unix_ms_of("until", until)
            identity: JSON = {"until": unix_ms, "key": key}

            async def came() -> int:
                return unix_ms

            async def look(wait: Wait) -> None:
                await self.waiting(replace(wait, until_unix_ms=unix_ms))

            await self.recorded(SLEEP, identity, None, look, came)
        else:  # The duration is no part of its identity, so code may compute it from the clock or draw it at random.
            await self.recorded(SLEEP, key, milliseconds("until", until) / 1000, self.waiting)

    async def receive(self, timeout_s: float | None, read: Callable[..., Any]) -> JSON:
        """Take the next message, or return None after the timeout. See `Agent.receive`."""
        if timeout_s is not None:
            timeout_s = milliseconds("timeout_s", timeout_s) / 1000
        scope = cast("Scope", CURRENT.get())
        digest = digest_of([RECEIVE, scope.inside])
        spare, notes = self._spare_receives.setdefault(scope, []), self._replay.notes
        call = Call(scope.caller(), RECEIVE, digest, is_question=True)
        count = spare.pop() if spare else await self._replay.after_error(scope).own_count(call)
        count = call.count = count or scope.counts.next(digest)
        name = call_name(self._run.name, RECEIVE, digest, count)
        self._unseen[name] = None  # The end of the run puts back a message that was taken and never returned.
        record_received(scope, None)

        def put_back() -> None:
            self._unseen[name] = None
            spare[:] = sorted([*spare, count], reverse=True)
            if scope.inside and notes.get(UNSEEN, digest_of(name)) is None:  # A later execution skips the step.
                notes.add(UNSEEN, digest_of(name), {"call": name})

        try:
            message = await self._replay.call(call, lambda _: self._take_message(call, timeout_s))
        except asyncio.CancelledError, Cancelled:  # If it has taken a message, the next `receive` gets that.
            put_back()
            raise
        if self._code.future is not None and self._code.future.done():  # The function has left this task behind.
            raise suspended()
        del self._unseen[name]
        if (note := notes.get(UNSEEN, digest_of(name))) is not None:
            notes.withdraw([note])
        if message is not None:
            record_received(scope, Received(put_back))
            message = read(message, partial(scope.first_defaults, name, counts=False))
        return message

    async def answer(self, call: Call, question: Question, timeout_s: float | None, check_type: CheckType) -> JSON:
        """Ask a question unless an earlier execution has, and return its answer."""
        if timeout_s is not None and timeout_s > LONGEST_S:
            timeout_s = None
        # The uncaught `TimeoutError` of a poll would fail the run after its `finally` blocks had cleaned up. The run is
        # suspended at once instead, and `Agent.run` returns.
        if suspends := call.is_poll and not call.caller.scope.inside and not self._code.may_catch_error():
            timeout_s = None
        wait = replace(await self._wait_of(call, timeout_s, partial(self._answered, question)), question=question.id)
        if may_share_id := bool(self._run.asking.own_ids) and call.is_question and not call.has_lost:
            await self._free_id(call, question)
        async with self.cuts.asking(call, question.id, self._asked_key(question)):
            answer = await self._answer(call, wait, question, check_type, suspends=suspends)
        if may_share_id and await self._people.has_other_of_run(question):
            raise id_in_use(question)
        if wait.until_unix_ms and await self.is_late(wait, await self._people.answered_unix_ms(question)):
            raise unanswered(question.id)
        return answer

    async def _free_id(self, call: Call, question: Question) -> None:
        """End a different question of this run with the same id. A call does so once, so a replay ends no later one."""
        notes, key = self._replay.notes, asked_key(question.id, self._stored.retries, call.key)
        if notes.get(ASKED, key) is None:
            if await self._people.has_other_of_run(question):
                if asked := notes.get(ASKED, self._asked_key(question)):
                    await notes.forget([asked])
                await self._people.withdraw(question.agent, question_id=question.id)
            notes.add(ASKED, key, {"id": question.id})

    def _asked_key(self, question: Question) -> str:
        return asked_key(question.id, self._stored.retries)

    async def _answer(
        self, call: Call, wait: Wait, question: Question, check_type: CheckType, *, suspends: bool
    ) -> JSON:
        notes, key = self._replay.notes, self._asked_key(question)
        while True:  # Each further round needs another answer that doesn't fit.
            if (asked := notes.get(ASKED, key)) is None:  # Otherwise a question that is missing has been withdrawn.
                if self._run.asking.own_ids:
                    await self._people.withdraw_of_other_run(question)
                with suppress(TimeoutError):
                    return await self._people.ask(question, 0, check_type)
                call.is_noted = call.is_question
                asked = notes.add(ASKED, key, {"id": question.id, **call.record} if call.is_question else {})
            if suspends:
                self._suspension.press()
                if notes.get(ASKED, _poll_key(question.id)) is None:
                    notes.add(ASKED, _poll_key(question.id), {"id": question.id})
            await notes.write()
            await self.waiting(wait, lambda: self._people.wait(question.agent, question.id, None))
            try:
                answer = await self._people.wait(question.agent, question.id, 0)
            except TimeoutError:
                raise unanswered(question.id) from None
            if not why_unfit(question, answer, check_type):
                return answer
            await notes.forget([asked])  # The question is missing for a moment while that answer is dropped.

    async def _own_run(self) -> workflow_pb2.RunResponse:
        return await self._store.get(self._stored.agent, self._stored.id, is_brief=True)

    async def _wait_of(self, call: Call, timeout_s: float | None, came: _Came) -> Wait:
        self.cuts.check_may_wait(call)
        stored = self._replay.notes.get(WAIT, call.key)
        until_unix_ms = None if stored is None else int(stored.value["until_unix_ms"])
        if until_unix_ms is None and timeout_s is not None:
            until_unix_ms = await self.now_unix_ms() + math.ceil(timeout_s * 1000) if timeout_s > 0 else _OVER
            if until_unix_ms != _OVER:
                self._replay.add_note(WAIT, call, until_unix_ms=until_unix_ms)
        if call.contestants and not call.has_lost:
            await take_turn(call.contestants, call.key, partial(self._over_since, until_unix_ms, came))
        await self._replay.notes.write()
        scope = call.caller.scope
        # A suspension would take the permit from a block inside a tool.
        stays = not scope.may_suspend or any(each.is_inner_block for each in AROUND.get())
        return Wait(call.name, until_unix_ms, stays, inner_call=call if scope.inside else None)

    async def _over_since(self, until_unix_ms: int | None, came: _Came) -> float:
        times = (await came() if came else 0), until_unix_ms
        now_unix_ms = await self.now_unix_ms()
        past = [each for each in times if each and each <= now_unix_ms]
        return min(past, default=now_unix_ms if until_unix_ms == _OVER else math.inf)

    async def _answered(self, question: Question) -> int:
        with suppress(TimeoutError, NotFound):
            await self._people.wait(question.agent, question.id, 0)
            return await self._people.answered_unix_ms(question)
        return 0

    async def _sent(self, *, waits: bool = False) -> int:
        """Return when the first message of the inbox was sent, or 0. It is 1 if the node does not say when."""
        store = self._store
        watch = workflow_pb2.WatchInboxRequest(agent=store.ref(self._stored.agent))
        async with aclosing(store.follow(lambda stub: stub.WatchInbox, watch, workflow_pb2.WatchInboxResponse)) as news:
            while not (inbox := await anext(news)).has_message and waits:
                pass
        return inbox.sent_unix_ms or int(inbox.has_message)

    async def _take_message(self, call: Call, timeout_s: float | None) -> JSON:
        wait = await self._wait_of(call, timeout_s, self._sent)
        ref, store = self._store.ref(self._stored.agent), self._store
        request = workflow_pb2.TakeMessageRequest(
            agent=ref,
            epoch=self._stored.epoch,
            step=call.name,
            actor=store.actor,
            until_unix_ms=wait.until_unix_ms or 0,
        )
        is_over = wait.until_unix_ms == _OVER
        while True:
            self._replay.storing(call)
            taken = await self._lease.send(request, lambda: store.write(lambda stub: stub.TakeMessage, request))
            if taken.value:
                self._replay.was_stored(call)
                return await store.values.restored(taken.value)
            if is_over or taken.is_late:
                return await self._replay.keep(call, None)
            call.caller.scope.order.release(call)
            # The timer may be faster than the news of a message that came in time, so one more look follows it.
            is_over = not await self.waiting(replace(wait, wants_message=True), partial(self._sent, waits=True))


def unanswered(question_id: str) -> TimeoutError:
    """Return the error for a question that has no answer in time."""
    error = TimeoutError(f"question {question_id!r} has no answer yet; it stays open")
    mark_final(error)
    return error


def poll_prefix(run: workflow_pb2.RunInfo, question_id: str) -> str:
    """Return the first part of the name of the note which says that a run only wanted to look for this answer."""
    return f"{steps_name(run.token)}:{NOTE}{ASKED}:{_poll_key(question_id)}:"


def _poll_key(question_id: str) -> str:
    return digest_of([question_id, "poll"])
