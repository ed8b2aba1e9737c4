"""The permits of a graph's model calls and tool calls, which are no steps."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from typing import Any, Final, NamedTuple, cast
from uuid import UUID
from weakref import WeakKeyDictionary

from langchain_core.callbacks import BaseCallbackHandler
from langchain_core.tracers.context import register_configure_hook

from tallystick._model.limit import PERMIT_THREAD_S
from tallystick._util.caller_thread import run_with_callbacks, running_loop
from tallystick._warnings import WarningCode
from tallystick.integrations.langgraph.adapter.open_streams import OpenStreams
from tallystick.integrations.langgraph.adapter.parts import Part
from tallystick.runs.call import Call
from tallystick.runs.limits.limit_block import AROUND
from tallystick.runs.limits.permits import STREAMS, Permit, Permits, permits_of
from tallystick.runs.limits.spare_threads import MODEL_JOBS
from tallystick.runs.limits.step_limit import StepLimit
from tallystick.runs.pitfalls import warn_once
from tallystick.runs.run import Run
from tallystick.runs.scope import Caller, Scope, outside_runs

_LOOK_AGAIN_S: Final = 0.05
_LIMITING: Final[ContextVar[GraphPermits | None]] = ContextVar("tallystick_graph_permits", default=None)
register_configure_hook(_LIMITING, inheritable=True)
_OPEN_STREAMS: Final[ContextVar[OpenStreams | None]] = ContextVar("tallystick_graph_streams", default=None)
register_configure_hook(_OPEN_STREAMS, inheritable=True)


class _UnwantedCallError(RuntimeError):
    """The task of a call was cancelled while the call waited for its permit."""


class _Wanted(NamedTuple):
    permit: Permit
    scope: Scope
    on_taken: Callable[[], None]
    loop: asyncio.AbstractEventLoop | None


class GraphPermits(BaseCallbackHandler):
    """Holds a call back until it has its permit. LangChain awaits these callbacks after those of `GraphTasks`."""

    raise_error = ignore_chain = True

    def __init__(self, run: Run, write_notes: Callable[[], Awaitable[None]]) -> None:
        self._run, self._write_notes = run, write_notes
        self._permits = cast("Permits", permits_of(run))
        self._wanted: dict[UUID, _Wanted] = {}
        self._of_scope: dict[Scope, Permit] = {}
        self._on_loops: WeakKeyDictionary[asyncio.AbstractEventLoop, set[UUID]] = WeakKeyDictionary()
        self._streams = OpenStreams()

    @contextmanager
    def running(self) -> Iterator[None]:
        """Get the callbacks of all calls in the block."""
        outer = STREAMS.get()
        _LIMITING.set(self)
        _OPEN_STREAMS.set(self._streams)
        STREAMS.set(self._of_streams)
        try:
            yield
        finally:
            _LIMITING.set(None)
            _OPEN_STREAMS.set(None)
            STREAMS.set(outer)

    def begin(
        self, run_id: UUID, caller: UUID | None, limit: StepLimit, part: Part, on_taken: Callable[[], None]
    ) -> None:
        """Record that a call needs a permit. A thread waits here, since LangChain would ignore a coroutine's error."""
        scope, (key, units) = part.scope, limit.key_and_units({})
        around, streams, loop = self.around(scope), self._of_streams(caller), running_loop()
        permit = Permit(self._permits, limit.limit, key, units, scope.inside, around=around, streams=streams)
        self._of_scope[scope], permit.can_move, permit.is_shared = permit, part.is_only_call, True
        # A node may have its own event loop, whose other calls couldn't end if this one blocked it.
        may_block = loop is None or not (loop is self._run.loop or self._on_loops.get(loop))
        self._wanted[run_id] = _Wanted(permit, scope, on_taken, loop)
        if loop:
            self._on_loops.setdefault(loop, set()).add(run_id)
        if may_block:
            try:
                run_with_callbacks(self._run.loop, self._run.submit, lambda _: self._take(run_id))
            except _UnwantedCallError:  # An `except Exception` in the node must not take this for a failure.
                raise part.cancel_of_thread() from None

    def watch_model(self, run_id: UUID) -> None:
        """Let a model call keep its permit while it works on a thread, as `ainvoke` of a blocking model does."""
        if wanted := self._wanted.get(run_id):
            MODEL_JOBS.set(wanted.permit.jobs)

    def around(self, scope: Scope) -> tuple[Permit, ...]:
        """Return the permits around the running code, including those of the graph's calls around its scope."""
        return tuple(dict.fromkeys([*AROUND.get(), *filter(None, map(self._of_scope.get, scope.chain))]))

    def _of_streams(self, caller: UUID | None = None) -> tuple[Permit, ...]:
        found = self._streams.among(self._wanted, caller)
        return tuple(wanted.permit for wanted in map(self._wanted.get, found) if wanted)

    def has_missed(self, run_id: UUID) -> bool:
        """Return whether a call runs without its permit, as a blocking call on the event loop does."""
        return run_id in self._wanted and not self._wanted[run_id].permit.is_held

    def is_held_by_thread(self, run_id: UUID) -> bool:
        """Return whether a call has its permit and works on a thread, which no cancel stops."""
        return (wanted := self._wanted.get(run_id)) is not None and wanted.loop is None and wanted.permit.is_held

    def end(self, run_id: UUID, *, waits_for_jobs: bool = True) -> None:
        """Release the permit of a call, if it has one, once the work that it has given to threads has ended."""

        def try_again(_job: object) -> None:
            with suppress(RuntimeError):  # The client has been closed.
                self._run.loop.call_soon_threadsafe(self.end, run_id)

        if (wanted := self._wanted.get(run_id)) and waits_for_jobs and (jobs := wanted.permit.jobs.copy()):
            jobs.pop().add_done_callback(try_again)
        elif wanted:
            del self._wanted[run_id], self._of_scope[wanted.scope]
            if wanted.loop:
                self._on_loops[wanted.loop].remove(run_id)
            self._permits.release(wanted.permit)

    async def wait_for_threads(self) -> None:
        """Hold back an error while threads have permits. The node frees those when the run fails or is suspended."""
        until_s = self._run.loop.time() + PERMIT_THREAD_S
        for permit in [each.permit for each in [*self._wanted.values()] if each.permit.limit.concurrency]:
            while permit.is_held and self._run.loop.time() < until_s:  # noqa: ASYNC110 - nothing signals a lent permit
                await asyncio.sleep(_LOOK_AGAIN_S)
            if permit.is_held:
                warn_once(
                    f"a thread of a failed call hangs, so it may no longer count for limit {permit.limit.name!r}",
                    code=WarningCode.LIMIT_EXCEEDED,
                )

    async def _take(self, run_id: UUID) -> None:
        if wanted := self._wanted.get(run_id):
            call = Call(Caller(wanted.scope, is_thread=False, handling=None), "", "", wanted.scope.inside)
            with outside_runs():
                await self._permits.take(wanted.permit, call)
                # A task's result waits for the run's notes. If calls outran those, a crash would repeat many calls.
                await self._write_notes()
            self._run.check_running()
            if wanted.permit.is_over:
                raise _UnwantedCallError("the graph no longer waits for this call")
            wanted.on_taken()

    async def on_llm_start(self, *_: Any, run_id: UUID, **_event: Any) -> None:
        wanted, loop = self._wanted.get(run_id), running_loop()
        if loop is self._run.loop:
            await self._take(run_id)
        elif wanted and wanted.loop is loop and not wanted.permit.is_held:
            await asyncio.wrap_future(self._run.submit(self._take(run_id)))

    on_chat_model_start = on_tool_start = on_llm_start

    async def on_llm_new_token(self, *_: Any, **_event: Any) -> None:
        """LangChain would give the inherited method a thread for each token."""
