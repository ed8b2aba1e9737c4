"""What a workflow adds to its permits: it can be suspended and cancelled while it waits, and its blocks keep them."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator
from concurrent.futures import Future
from contextlib import aclosing, suppress
from functools import partial
from typing import Final

from tallystick._model.json import check_text, to_time
from tallystick._model.limit import Limit, PermitInfo
from tallystick._model.step_names import readable_name
from tallystick._warnings import WarningCode
from tallystick.runs.call import Call
from tallystick.runs.limits.limit_block import BLOCK
from tallystick.runs.limits.permits import Look, Permit, Permits, listed
from tallystick.runs.pitfalls import warn_once
from tallystick.runs.scope import Scope
from tallystick.v1 import permit_pb2 as pb
from tallystick.workflows.cancellation import Cancellation
from tallystick.workflows.ending import Ending
from tallystick.workflows.store import WorkflowStore
from tallystick.workflows.suspension import Suspension, Wait, only_waits
from tallystick.workflows.values import Suspended
from tallystick.workflows.waits import Waits

_PATIENCE_PER_CALL_S: Final = 0.005
"""A run waits on its worker this long for each call that it would have to replay, so a long loop stays linear."""
_FEW_WAITS: Final = 8
"""On a full worker, a run with so few waits for permits is suspended, though it may be replayed for each of them."""
_IDLE_TOOL_S: Final = 2.0
"""A tool with several waits frees its permit once it has done nothing else for this long."""


class WorkflowPermits(Permits):
    """The permits of one execution of a workflow. `scope` is that of its own code."""

    def __init__(
        self,
        scope: Scope,
        waits: Waits,
        suspension: Suspension,
        cancellation: Cancellation,
        ending: Ending,
        *,
        has_run_before: bool,
    ) -> None:
        super().__init__(scope.run)
        self._ending = ending
        self._scope, self._waits, self._suspension, self._cancellation = scope, waits, suspension, cancellation
        self._kept: dict[str, int] | None = None if has_run_before else {}
        self._loading = asyncio.Lock()
        self._steps = set[Wait]()
        self._wakeable: set[Wait] = set()
        """The waits for which the node would wake the run in time."""
        self._outlasted: dict[Permit, asyncio.Event] = {}
        """The blocks for whose end a task that they have started is waiting."""
        self._lending: asyncio.TimerHandle | None = None
        suspension.patience_at_limits, suspension.end_futile_waits = self._patience_s, self._end_futile_waits
        if scope.run.replay.has_blocks:
            suspension.after_replay = partial(self._in_background, None, self._release_unclaimed)

    async def find_kept(self, permit: Permit) -> None:
        if self._kept is None:
            with self._suspension.calling(self._scope), self._scope.order.looking():  # Later results wait.
                async with self._loading:
                    self._kept = await self._load_kept()
        if number := self._kept.pop(permit.name, 0):
            permit.number, permit.is_held = number, True
        if not self._kept:
            self._suspension.after_replay = None

    async def take_for_blocks(self, call: Call) -> None:
        try:
            await super().take_for_blocks(call)
        except Suspended:
            await self._ending.hold(call)
            raise

    async def take(self, permit: Permit, call: Call) -> None:
        await super().take(permit, call)
        if permit.name in self._lent:  # The tool's other waits may continue.
            self._lend_later()

    def lend(self, call: Call) -> None:
        super().lend(call)
        self._lend_later()

    def _lend_later(self) -> None:
        if self._taken and not self._lending:
            self._lending = self._run.loop.call_later(_IDLE_TOOL_S / 2, self._lend_from_idle_tools)

    def _lend_from_idle_tools(self) -> None:
        """A suspension would free their permits too, but other calls can keep the run on its worker."""
        self._lending = None
        waits_in: dict[Scope, list[Wait]] = {}
        for wait in self._suspension.waits:
            for scope in wait.inner_call.caller.scope.chain if wait.inner_call and not wait.is_inside else ():
                if scope.inside in self._taken:
                    waits_in.setdefault(scope, []).append(wait)
        for scope, waits in reversed(waits_in.items()):  # A subagent's tool first returns what it has borrowed.
            if self._run.loop.time() - scope.last_call_s >= _IDLE_TOOL_S and only_waits(scope, waits):
                self._lend_from(scope)
        if waits_in:
            self._lend_later()

    def release(self, permit: Permit) -> None:
        """A cancelled step keeps its permit while a thread that it has started is still at work."""
        if permit.is_held and (job := self._open_job(permit)):
            job.add_done_callback(lambda _: self._release_from_thread(permit))
        else:
            super().release(permit)
            if not permit.workers and (ended := self._outlasted.pop(permit, None)):
                ended.set()

    def _open_job(self, permit: Permit) -> Future[object] | None:
        of_borrower = self._open_job(permit.borrower) if permit.borrower else None
        return self._cancellation.open_job(permit.name) or of_borrower

    async def _let_blocks_end(self, permit: Permit, call: Call, /) -> bool:
        if call.caller.scope.inside or call in self.state_turns:
            return False
        if call.caller.is_thread and self._run.is_async_workflow:  # Nothing shows whether the block awaits that thread.
            return False
        blocks = [each for each in permit.around if each.owner is self and each.task is not asyncio.current_task()]
        for block in reversed([each for each in blocks if each.queue == permit.queue] or blocks):
            if block.is_held:
                warn_once(
                    f"a call can't get a permit of limit {permit.limit.name!r} before the block around it has ended. "
                    "If it runs in the background, start it after the block",
                    code=WarningCode.PERMIT_DELAYED,
                )
                ended = self._outlasted.setdefault(block, asyncio.Event())
                self._cancellation.rests(call)
                await self._waits.waiting(Wait(call.name, None, is_inside=False, around=()), ended.wait)
                await self._continue(call)
        return bool(blocks)

    def _stuck_blocks(self) -> list[Permit]:
        """Return the blocks that wait for nothing but their own tasks, provided that all of the code waits."""
        return [each for each in self._outlasted if not any(each in wait.around for wait in self._suspension.waits)]

    def _end_futile_waits(self) -> bool:
        for block in (stuck := self._stuck_blocks()):
            self._outlasted.pop(block).set()
        return bool(stuck)

    def _release_from_thread(self, permit: Permit) -> None:
        with suppress(RuntimeError):  # The client has been closed.
            self._run.loop.call_soon_threadsafe(self.release, permit)

    async def _release_unclaimed(self) -> None:
        """Release the permits of blocks that the replay hasn't entered, since the code has changed."""
        if self._cancellation.is_wanted and not self._cancellation.is_delivered:  # The cleanup is yet to be replayed.
            return
        async with self._loading:
            self._kept = await self._load_kept()
        while self._kept:
            request = pb.ReleasePermitRequest(number=self._kept.popitem()[1])
            await self._deliver(lambda node: node.permits.ReleasePermit, request)

    async def _load_kept(self) -> dict[str, int]:
        if self._kept is not None:
            return self._kept
        blocks = [each for each in await self._own_rows() if each.call.endswith(BLOCK)]
        return {each.call: each.number for each in blocks if each.state == pb.PERMIT_STATE_HELD}

    async def _wait(self, permit: Permit, call: Call, look: Look, place: pb.PermitResponse | None, /) -> None:
        self._ending.check(call)
        is_inside, is_behind_block = bool(call.caller.scope.inside), bool(place and place.is_behind_block)
        wait = Wait(
            call.name,
            None,
            is_inside,
            is_at_limit=True,
            is_behind_block=is_behind_block,
            can_move=permit.can_move,
            inner_call=call if is_inside else None,
        )
        if not permit.outlasts_lease:
            self._steps.add(wait)
        if place and not (place.should_stay or self._parents_place):  # Only a child that is awake can lend that place.
            self._wakeable.add(wait)
        try:
            self._cancellation.rests(call)
            await self._waits.waiting(wait, partial(self._look_if_awake, look) if place else look)
        finally:
            self._steps.discard(wait)
            self._wakeable.discard(wait)
        await self._continue(call)

    async def _delay(self, call: Call, delay_s: float, /) -> None:
        self._cancellation.rests(call)
        await super()._delay(call, delay_s)
        await self._continue(call)

    async def _look_if_awake(self, look: Look) -> None:
        """Open no stream for a run that is suspended at once, as each run of a backlog is."""
        with suppress(Suspended):
            await self._suspension.check_stays_awake()
            await look()

    async def _continue(self, call: Call) -> None:
        self._ending.check(call)
        await self._suspension.before_making(call.caller.scope)
        if call.caller.is_thread:
            await self._cancellation.admit(call)

    def _patience_s(self, usual_s: float) -> float | None:
        """Return how long the run keeps its worker while it only waits, or None if it is not to be suspended."""
        if not self._lines or self._stuck_blocks():
            return usual_s
        count, most = self._suspension.waits_at_limits, _FEW_WAITS if self._suspension.is_pressed else 1
        has_other_waits = len(self._suspension.waits) > count
        if len(self._wakeable) < len(self._lines) or self.state_turns.is_ending_wait:
            return None
        if self._needed_again:  # Each replay could spend its turn on a waiting tool, and never get to the next call.
            return None
        if self._run.replay.skips_pauses or (has_other_waits and len(self._steps) <= 1) or not count:
            return usual_s
        replay_s = _PATIENCE_PER_CALL_S * (len(self._scope.asked) - 1)
        if count <= most:
            return replay_s
        # One of the other waits may be inside the block that has the permit, and can take days.
        return usual_s + replay_s if has_other_waits and all(each.is_behind_block for each in self._wakeable) else None

    async def _send_after(self, earlier: asyncio.Task[None] | None, send: Look) -> None:
        with suppress(Suspended), self._suspension.calling(self._scope):  # The run is not suspended before it is sent.
            await super()._send_after(earlier, send)


async def list_permits(store: WorkflowStore, limit: Limit | str, prefix: str) -> AsyncGenerator[PermitInfo]:
    """Yield holders and waiters. See `Client.permits`."""
    name = limit.name if isinstance(limit, Limit) else limit
    check_text(limit=name, prefix=prefix)
    request = pb.ListPermitsRequest(namespace=store.namespace, prefix=prefix, limit=name)
    async with aclosing(listed(store.calls, request)) as rows:
        async for row in rows:
            is_held, since = row.state == pb.PERMIT_STATE_HELD, to_time(row.since_unix_ms)
            yield PermitInfo(row.limit, row.key, is_held, row.agent, row.run, _step_of(row.call), since)


def _step_of(call: str) -> str:
    return "" if call.endswith(BLOCK) else readable_name(call)
