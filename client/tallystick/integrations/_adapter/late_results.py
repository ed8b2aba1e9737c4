"""Keep the results and answers that come too late for a turn.

If a blocking tool finishes after the run's cancel or its turn's error, its result is stored, as that of a blocking step
is. After a deadline, the code has continued without it, and a replay has to do the same. So the run gets a warning.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from contextvars import Context
from typing import Any, Final, NamedTuple

from tallystick._common.shield import shield
from tallystick._model.digests import digest_of
from tallystick._model.json import JSON
from tallystick._warnings import WarningCode
from tallystick.errors import NotFound
from tallystick.integrations._adapter.ends import LoopEnd
from tallystick.runs.call_identity.origin import Origin
from tallystick.runs.log import returning
from tallystick.runs.notes import BEGUN
from tallystick.runs.pitfalls import warn_once
from tallystick.runs.previews import preview_of
from tallystick.runs.scope import Scope, outside_runs, write_notes_beside
from tallystick.workflows.execution import execution_of

_STILL_WORKING: Final = (
    "a tool was cut off while it worked on a thread, and hasn't finished. If its worker has ended since, its cleanup "
    "may not have run, so check what it has left"
)


class OpenCall(NamedTuple):
    """A step whose outcome the code has yet to get."""

    on_outcome: Callable[[Any], None]
    only_asks: bool


async def collect_outcomes(scope: Scope, calls: Mapping[str, OpenCall]) -> None:
    """Pass on the stored results and answers of the steps with these names, which a cancel has kept from the code."""
    if not calls or (execution := execution_of(scope)) is None:
        return
    replay, suspension = scope.run.replay, execution.suspension
    noted = [each.value for each in replay.notes.of_kind(BEGUN) if "awaits" in each.value]
    questions = {each["steps"][-1]: each["awaits"] for each in noted}
    with suspension.calling(scope), suspension.reaching_store(), scope.order.looking(), outside_runs():
        for name, call in [*calls.items()]:
            if replay.has_result(name) and (found := await replay.log.find(name)):
                call.on_outcome(found.result)
            elif call.only_asks and (question_id := questions.get(digest_of(name))):
                with suppress(NotFound, TimeoutError):  # Nobody has answered.
                    call.on_outcome(await execution.store.questions.wait(scope.run.agent[1], question_id, 0))


async def call_blocking(
    scope: Scope,
    label: str,
    body: Callable[[], Awaitable[Any]],
    *,
    on_late: Callable[[Any], None],
    cut: asyncio.Event,
    end: LoopEnd,
) -> Any:
    """Make one attempt at a tool. The caller gets a cancel at once, and the run's cleanup waits for the late result.

    Args:
        cut: is set if the whole call is cancelled, and not if only this attempt exceeds its `timeout_s`.
    """
    if (execution := execution_of(scope)) is None or execution.cancellation.is_delivered:
        return await body()
    cancellation, replay, task = execution.cancellation, scope.run.replay, asyncio.ensure_future(body())

    async def store() -> JSON:
        result = await task
        await execution.suspension.check_not_over()
        await replay.notes.write()  # They tell a replay that the code hasn't got this result.
        cause = Origin(outer=",".join(each.id for each in scope.chain[1:-1])).cause
        return await replay.log.step(scope.inside, returning(result), repeats=True, cause=cause)

    async def after_cancel() -> None:
        on_late(await store())

    async def after_cut() -> None:
        result = await task
        if cut.is_set():
            if is_kept := await end.is_cut_by_error(scope.inside):
                await store()
            await warn_of_late_end(scope, label, result, is_kept=is_kept)

    try:
        return await shield(task)
    except asyncio.CancelledError:
        thread = cancellation.open_job(scope.inside)
        if not execution.suspension.over.done() and (task.done() or (thread and thread.running())):
            with outside_runs():
                as_job(scope, after_cancel() if cancellation.is_delivered else after_cut())
            keep_worker(scope)
        else:
            task.cancel()
            task.add_done_callback(lambda _: task.cancelled() or task.exception())
        raise


class ToolThreads(ThreadPoolExecutor):
    """The executor for one call of a tool that isn't known to block, so that its late result can't be stored."""

    _last: Future[Any] | None = None

    def submit(self, fn: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Future[Any]:
        self._last = super().submit(fn, *args, **kwargs)
        return self._last

    def warn_at_end(self, scope: Scope, label: str) -> None:
        """If a thread is still at work, give the run a warning when it returns."""

        async def warn(job: Future[Any]) -> None:
            await asyncio.wrap_future(job)
            await warn_of_late_end(scope, label)

        if self._last and self._last.running():
            with outside_runs():
                as_job(scope, warn(self._last))
            keep_worker(scope)


def keep_worker(scope: Scope) -> None:
    """Don't suspend the run while a thread of this step is at work, since its outcome could no longer be stored."""
    if (execution := execution_of(scope)) is None or execution.cancellation.is_delivered:
        return

    async def wait() -> None:
        with execution.suspension.calling(scope.chain[0]):
            await execution.cancellation.wait_for_jobs(scope.inside)
        if not execution.cancellation.open_job(scope.inside):
            notes.withdraw_warning(key)

    notes, key = scope.run.replay.notes, digest_of(["cut thread", scope.id])
    if execution.cancellation.open_job(scope.inside) and not execution.suspension.over.done():
        notes.add_warning(key, _STILL_WORKING, code=WarningCode.WORK_OUTLASTED)  # It stays if the worker is killed.
        write_notes_beside(scope.run)
    scope.run.loop.create_task(wait(), context=Context())


async def warn_of_late_end(scope: Scope, label: str, outcome: JSON = None, *, is_kept: bool = False) -> None:
    """Warn that a tool has finished after its call was cut off. Only the stored warning shows the outcome."""
    replay, execution = scope.run.replay, execution_of(scope)
    text = f"the tool {label.removeprefix('tool/')!r} has finished after its turn was cut off, so "
    if is_kept:
        text += "only a retry of that turn gets its result. In any other turn, the model may ask for it again"
    else:
        text += "the model lacks its result and may ask for it again. A retry may repeat it too, so check its effect"
    warn_once(text, code=WarningCode.WORK_OUTLASTED)
    if execution and not execution.suspension.over.done():
        shown = "" if outcome is None else f" ({preview_of({'outcome': outcome}, replay.guard)})"
        replay.notes.add_warning(digest_of(["late end", scope.id]), text + shown, code=WarningCode.WORK_OUTLASTED)
        with outside_runs():
            await replay.notes.write()


def as_job(scope: Scope, work: Awaitable[Any]) -> asyncio.Future[Any]:
    """Start work for which the run's cleanup waits, as it does for a thread of this step."""
    task, job = asyncio.ensure_future(work), Future[object]()
    job.set_running_or_notify_cancel()
    task.add_done_callback(lambda _: job.set_result(task.cancelled() or task.exception()))
    if execution := execution_of(scope):
        execution.cancellation.add_job(scope.inside, job)
    return task
