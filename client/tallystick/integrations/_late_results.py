"""Store the result of a blocking tool that finishes after its run was cancelled, as a blocking step does."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from concurrent.futures import Future
from typing import Any

from tallystick._util.shield import shield
from tallystick.runs.equal_calls import Origin
from tallystick.runs.log import returning
from tallystick.runs.scope import Scope, outside_runs
from tallystick.workflows.execution import execution_of


async def call_blocking(scope: Scope, body: Callable[[], Awaitable[Any]], on_late: Callable[[Any], None]) -> Any:
    """Make one attempt at a tool. The caller gets a cancel at once, and the run's cleanup waits for the late result."""
    if (execution := execution_of(scope)) is None or execution.cancellation.is_delivered:
        return await body()
    cancellation, replay, task = execution.cancellation, scope.run.replay, asyncio.ensure_future(body())

    async def store() -> None:
        result = await task
        await execution.suspension.check_not_over()
        await replay.notes.write()  # They tell a replay that the code has got the cancel, and not this result.
        cause = Origin(outer=",".join(each.id for each in scope.chain[1:-1])).cause
        on_late(await replay.log.step(scope.inside, returning(result), repeats=True, cause=cause))

    try:
        return await shield(task)
    except asyncio.CancelledError:
        thread = cancellation.open_job(scope.inside)
        if cancellation.is_delivered and (task.done() or (thread and thread.running())):
            with outside_runs():
                as_job(scope, store())
        else:
            task.cancel()
            task.add_done_callback(lambda _: task.cancelled() or task.exception())
        raise


def as_job(scope: Scope, work: Awaitable[Any]) -> asyncio.Future[Any]:
    """Start work for which the run's cleanup waits, as it does for a thread of this step."""
    task, job = asyncio.ensure_future(work), Future[object]()
    job.set_running_or_notify_cancel()
    task.add_done_callback(lambda _: job.set_result(task.cancelled() or task.exception()))
    if execution := execution_of(scope):
        execution.cancellation.add_job(scope.inside, job)
    return task
