"""`Agent.results`: wait for many runs, and wake the waiting workflow only once.

One recorded call waits, and stores the small results together. It only names the runs with an error or a large result,
and those that wait for the caller. `RunHandle.result` then fetches those, so their errors are remembered, forgotten and
retried like any other.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from copy import replace
from functools import partial
from typing import Any, Final, cast

from tallystick._model.digests import digest_of
from tallystick._model.json import JSON
from tallystick._model.shaped import Shaped, without_shape
from tallystick.errors import Conflict, Invalid, Reason, Refused
from tallystick.runs.call_identity.identity import NOTE, RESULT, RESULTS, call_digest
from tallystick.runs.notes import COLLECTED, FAILURE
from tallystick.runs.run import on_loop
from tallystick.runs.scope import CURRENT, Scope
from tallystick.runs.serialization.large_results import looks_like_reference
from tallystick.v1.workflow_pb2 import RUN_STATUS_DONE, RunInfo, RunName
from tallystick.workflows.code import retrieve
from tallystick.workflows.control import RUN_CALLS
from tallystick.workflows.execution import Execution, current_execution
from tallystick.workflows.handle import RunHandle, converted_result
from tallystick.workflows.store import WorkflowStore
from tallystick.workflows.suspension import Wait
from tallystick.workflows.values import STATUSES

_TOGETHER_BYTES: Final = 8 * 1024 * 1024
"""The size of the results that one call stores. Each further result takes a call of its own."""


async def results(runs: Sequence[RunHandle[Any]], *, return_exceptions: bool) -> list[Any]:
    """Return the results of runs in their order. See `Agent.results`."""
    if not all(isinstance(run, RunHandle) for run in runs):
        raise Invalid("agent.results takes the runs that `start` has returned", metadata={"field": "children"})
    if (scope := CURRENT.get()) is None:
        tasks = [asyncio.ensure_future(run.result()) for run in runs]
        try:
            return await asyncio.gather(*tasks, return_exceptions=return_exceptions)
        finally:
            for task in tasks:
                task.cancel()
    outcomes = await _in_run(scope, runs, return_exceptions)
    scope.failures.returned_together(outcomes)
    return outcomes


async def _in_run(scope: Scope, runs: Sequence[RunHandle[Any]], return_exceptions: bool) -> list[Any]:
    execution = current_execution()
    if execution is None or not all(execution.store.is_same(run.source[0]) for run in runs):
        return [await _outcome(run, (), return_exceptions) for run in runs]
    if len(runs) > RUN_CALLS:
        raise Invalid(f"a workflow can wait for {RUN_CALLS} runs at once, not {len(runs)}", reason=Reason.TOO_LARGE)
    outcomes: dict[int, Any] = {}
    async with AsyncExitStack() as stack:
        until = await stack.enter_async_context(_collecting(execution, scope, runs))
        for run in () if return_exceptions else runs:  # So a retry reaches every child that has failed.
            stack.enter_context(execution.children.awaiting(run.agent, run.id))
        while left := {at: (run.agent, run.id) for at, run in enumerate(runs) if at not in outcomes}:
            identity: JSON = [[[at, *name] for at, name in left.items()], return_exceptions]
            look = partial(_ends, execution, scope, left, "" if outcomes else until, not return_exceptions)
            came = partial(_over_unix_ms, execution.store, list(left.values()), not return_exceptions)
            ends: Any = await execution.waits.recorded(RESULTS, identity, None, look, came)
            shapes = ends.shape if isinstance(ends, Shaped) else {}
            for at, *kept in without_shape(ends):
                shaped = [Shaped(kept[0], shapes[str(at)])] if str(at) in shapes else kept
                outcomes[at] = await _outcome(runs[at], shaped, return_exceptions)
    return [outcomes[at] for at in range(len(runs))]


@asynccontextmanager
async def _collecting(execution: Execution, scope: Scope, runs: Sequence[RunHandle[Any]]) -> AsyncGenerator[str]:
    """Store a note after the block, and yield how its name begins. The nodes keep the children until it exists."""
    digest = digest_of([COLLECTED, scope.inside, [[*name] for name in sorted({(run.agent, run.id) for run in runs})]])
    notes, key = scope.run.replay.notes, digest_of([digest, scope.counts.next(digest), execution.retries])

    async def store() -> None:
        scope.order.hold(key)  # A replay doesn't wait here, so no later result may overtake this one.
        try:
            async with execution.control.calling(scope):
                notes.add(COLLECTED, key, {})
                await notes.write()
        finally:
            scope.order.release(key)

    try:
        yield f"{scope.run.name}:{NOTE}{COLLECTED}:{key}:"
    finally:
        if runs and not (notes.get(COLLECTED, key) or scope.run.has_ended or execution.suspension.over.done()):
            await on_loop(scope.run.loop, store)


async def _outcome(run: RunHandle[Any], kept: Sequence[Any], returns_error: bool) -> Any:
    try:
        return converted_result(run, kept[0]) if kept else await run.result()
    except Exception as error:
        if returns_error:
            return error
        raise


async def _ends(
    execution: Execution, scope: Scope, names: dict[int, tuple[str, str]], until: str, fails_early: bool, wait: Wait
) -> JSON:
    """Wait, and return the ended runs in the order of their ends, each as `[index]` or as `[index, result]`."""
    store, own = execution.store, RunName(agent=execution.agent[1], id=execution.id)
    while True:
        found = [run or RunInfo() async for run in store.get_many(list(names.values()))]
        if until and (children := [run.number for run in found if run.parent == own]):
            await execution.tell_node(collects=children, collects_until=until)
            until = ""
        # An error that earlier code has handled must come again. `result` has it, as it has that of a missing run.
        found = [RunInfo() if run.retries and _has_unseen_error(scope, store, run) else run for run in found]
        unended = {run.number: run for run in found if run.number and not STATUSES[run.status].has_ended}
        ended = {at: run for at, run in zip(names, found, strict=True) if run.number not in unended}
        # Only children are kept for as long as their parent is open, so the end of another run is stored at once.
        if not unended or any(run.parent != own or (fails_early and _has_failed(run)) for run in ended.values()):
            return await _to_store(store, ended)
        count = len(unended) if all(run.parent == own for run in unended.values()) else 1
        wait = replace(wait, runs=tuple(unended), ends=count, wakes_on_failure=fails_early)
        try:
            for run in unended.values():
                execution.check_other_agent(run.agent)
            await execution.waits.waiting(wait, partial(_until_over, store, list(unended.values()), wait))
        except Conflict as error:
            if fails_early or error.reason is not Reason.RUN_CIRCLE:
                raise
            awaited = error.metadata.get("awaited")
            runs = zip(names, found, strict=True)
            circle = {at: run for at, run in runs if run.agent == own.agent or str(run.number) == awaited}
            return await _to_store(store, ended | circle)


def _has_unseen_error(scope: Scope, store: WorkflowStore, run: RunInfo) -> bool:
    """Return whether the next call of a run's `result` would raise an error that an earlier execution has stored."""
    digest = call_digest(RESULT, scope.identity, [store.namespace, run.agent, run.id])
    key = digest_of([digest, scope.counts.lowest_free(digest), 1])  # This is the `Call.key` that it would get.
    return scope.run.replay.notes.get(FAILURE, key) is not None


async def _over_unix_ms(store: WorkflowStore, names: list[tuple[str, str]], fails_early: bool) -> int:
    """Return the time of the end that settles the outcome, or 0 if that hasn't come. It decides races."""
    found = [run async for run in store.get_many(names) if run]
    ended = [run for run in found if STATUSES[run.status].has_ended]
    if fails_early and (failures := [run.ended_unix_ms for run in ended if _has_failed(run)]):
        return min(failures)
    return max((run.ended_unix_ms for run in ended), default=0) if len(ended) == len(found) else 0


async def _until_over(store: WorkflowStore, runs: Sequence[RunInfo], wait: Wait) -> None:
    tasks = [asyncio.create_task(store.ended(run.agent, run.id)) for run in runs]
    try:
        with suppress(Refused):  # The next look finds out which run is gone.
            for count, ended in enumerate(asyncio.as_completed(tasks), 1):
                if (_has_failed(await ended) and wait.wakes_on_failure) or count == wait.ends:
                    return
    finally:
        for task in tasks:
            task.cancel()
            task.add_done_callback(retrieve)


def _has_failed(run: RunInfo) -> bool:
    return run.status != RUN_STATUS_DONE


async def _to_store(store: WorkflowStore, ended: dict[int, RunInfo]) -> JSON:
    ends, shapes, left_bytes = [], {}, _TOGETHER_BYTES
    for at, run in sorted(ended.items(), key=lambda item: item[1].ended_unix_ms):
        ends.append([at])
        if not (_has_failed(run) or looks_like_reference(run.result)) and len(run.result) <= left_bytes:
            left_bytes -= len(run.result)
            result: Any = await store.load_shaped(run.result)
            ends[-1].append(without_shape(result))
            if isinstance(result, Shaped):
                shapes[str(at)] = result.shape
    return cast("JSON", Shaped(ends, shapes) if shapes else ends)
