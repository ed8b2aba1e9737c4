"""`Agent.limit`: a block that holds a permit.

Entering it is a call of the run, so a replay enters its blocks in their first order, and without queueing. If a block
then makes a new call and no longer has its permit, as after a retry, that call waits for one. Threads don't keep that
order, so outside steps a workflow enters blocks only on the thread of its function.
"""

from __future__ import annotations

import asyncio
import threading
from contextlib import suppress
from contextvars import ContextVar
from typing import TYPE_CHECKING, Final

from tallystick._model.json import JSON
from tallystick._model.limit import Limit, checked_key, checked_units
from tallystick._util.caller_thread import run_with_callbacks, running_loop
from tallystick.errors import Invalid
from tallystick.runs.call import Call
from tallystick.runs.call_identity.identity import LIMIT, call_digest
from tallystick.runs.scope import CURRENT, Caller, outside_runs
from tallystick.runs.threads import POOL_TASK

if TYPE_CHECKING:
    from tallystick.runs.limits.permits import Permit

AROUND: Final[ContextVar[tuple[Permit, ...]]] = ContextVar("tallystick_permits", default=())
"""The permits of the steps, tools and blocks around the running code, the outermost first."""

BLOCK: Final = "/block"
"""Ends the name of a block's permit, which must outlast the step that stores its entry."""


def entry_digest(permit: Permit, inside: str) -> str:
    """Return what identifies the call that enters a block. `inside` names the step around it."""
    return call_digest(LIMIT, inside, [permit.limit.name, permit.key])


class LimitBlock:
    """Holds a permit within `async with`, or within `with` on a thread."""

    def __init__(self, limit: Limit, key: object, units: float) -> None:
        if not isinstance(limit, Limit):
            raise Invalid("agent.limit takes a tallystick.Limit", metadata={"field": "limit"})
        if (scope := CURRENT.get()) is None:
            raise Invalid("agent.limit works only in a run: use it in a workflow, or in the function of agent.run")
        self._scope, self._run = scope, scope.run
        self._wanted = limit, checked_key(limit, key), checked_units(limit, units)
        self._permit: Permit | None = None
        self._was_entered = False

    async def __aenter__(self) -> None:
        if running_loop() is not self._run.loop:
            raise RuntimeError("this run is not on the current event loop: use `with agent.limit(...)`")
        await self._enter(self._scope.caller(is_thread=False))
        self._mark_code()

    async def __aexit__(self, *_error: object) -> None:
        if permit := self._permit:
            AROUND.set(permit.around)
            permit.owner.release(permit)

    def __enter__(self) -> None:
        if running_loop() is self._run.loop:
            raise RuntimeError("`with agent.limit(...)` would block the event loop: use `async with`")
        self._check_thread()
        caller = self._scope.caller(is_thread=True)
        run_with_callbacks(self._run.loop, self._run.submit, lambda _: self._enter(caller))
        self._mark_code()

    def __exit__(self, *_error: object) -> None:
        if permit := self._permit:
            AROUND.set(permit.around)
            with suppress(RuntimeError):  # The client has been closed.
                self._run.loop.call_soon_threadsafe(permit.owner.release, permit)

    def _check_thread(self) -> None:
        """Refuse even the first thread. Once a second one shows the conflict, the first may have made its effects."""
        is_own_thread = POOL_TASK.get() is None and threading.get_ident() in list(self._run.threads.values())
        if self._run.workflow and not (self._scope.inside or is_own_thread):
            raise Invalid(
                f"workflow {self._run.workflow} uses agent.limit on another thread than its own, so a replay could "
                "give the permit to the wrong thread. Give the limit to a step with @tallystick.step(limit=...), or "
                "move the block into a step with arguments"
            )

    def _mark_code(self) -> None:
        if self._permit:
            AROUND.set((*self._permit.around, self._permit))

    async def _enter(self, caller: Caller) -> JSON:
        from tallystick.runs.limits.permits import Permit, permits_of

        self._run.check_running()
        if self._was_entered:
            raise RuntimeError("a block can be entered only once: call agent.limit for each `with`")
        self._was_entered = True
        if (permits := permits_of(self._run)) is None:
            return None
        inside, replay = self._scope.inside, self._run.replay
        permit = self._permit = Permit(permits, *self._wanted, outlasts_lease=not inside)
        permit.task = None if inside else asyncio.current_task()
        call = Call(caller, LIMIT, entry_digest(permit, inside))
        call.is_exclusive = permit.limit.concurrency is not None

        async def find() -> None:
            permit.name = call.name + BLOCK
            if not inside:
                with outside_runs():
                    await permits.find_kept(permit)

        async def take(_: Call) -> JSON:
            await find()
            await permits.take(permit, call)
            return None if inside else await replay.keep(call, None)  # Each attempt at a step really runs the block.

        try:
            await replay.call(call, take)
            if call.has_outcome:
                await find()
            permit.is_new = (call.has_outcome and not permit.is_held) or bool(inside)
        except BaseException:
            permits.release(permit)
            raise
        return None
