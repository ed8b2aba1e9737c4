"""Run a workflow for `tallystick.testing.run`: with real workers, on a temporary node whose clock skips the waits."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterable, Mapping, Sequence
from contextlib import AsyncExitStack
from functools import partial
from typing import Any, Final

from tallystick import ops
from tallystick._client import Client
from tallystick._client_state.calls import calls_of
from tallystick.sync import SyncClient
from tallystick.testing.local_cluster import LocalCluster
from tallystick.testing.sync_cluster import SyncLocalCluster
from tallystick.workflows.decorator import Workflow, with_neighbours
from tallystick.workflows.execution import UNDER_TEST, UnderTest
from tallystick.workflows.handle import RunHandle
from tallystick.workflows.store import WorkflowStore
from tallystick.workflows.value_waits import compare
from tallystick.workflows.values import RunInfo, RunStatus

SKIPPED_WAITS: Final = 1000
"""How often `tallystick.testing.run` moves the clock for one workflow before it gives up."""

_NAME: Final = "test"
_LOOK_S: Final = 0.02
_JUMP_S: Final = 60.0
"""How long the node may take to notice that its clock was moved."""
_TTL_S: Final = 3600.0
"""A debugger may stop all threads."""
_UNENDED: Final = (RunStatus.QUEUED, RunStatus.RUNNING, RunStatus.WAITING)


async def run_workflow(
    workflow: Workflow[Any],
    args: Sequence[object],
    kwargs: Mapping[str, Any],
    test: UnderTest,
    state: dict[str, Any],
    inbox: Iterable[object],
) -> Any:
    """Return the result of a run or raise its error, and leave the agent's final state in `state`."""
    executed = asyncio.Event()
    test = test._replace(on_executed=partial(asyncio.get_running_loop().call_soon_threadsafe, executed.set))
    async with AsyncExitStack() as stack:
        stack.callback(UNDER_TEST.reset, UNDER_TEST.set(test))
        local = LocalCluster(nodes=1)
        cluster = stack.enter_context(local.sync())  # It has its own thread, since the workflow may block this one.
        client = await stack.enter_async_context(local.connect(_NAME))
        agent = client.agent(_NAME)
        await agent.append(ops.replace(state))
        for message in inbox:
            await agent.send(message)
        run = await agent.start(workflow, *args, id=_NAME, **kwargs)
        await _Driver(cluster, client, stack.enter_context(cluster.connect(_NAME)), workflow, run).finish(executed)
        final = await agent.get_state()
        state.clear()
        state.update(final if isinstance(final, dict) else {})
        if error := test.errors.get((run.agent, run.id)):
            raise error
        return test.results.get((run.agent, run.id), await run.result())


class _Driver:
    """Lets workers run until nothing is left to do, moves the clock, and does so again until one run has ended."""

    def __init__(
        self,
        cluster: SyncLocalCluster,
        client: Client,
        blocking: SyncClient,
        workflow: Workflow[Any],
        run: RunHandle[Any],
    ) -> None:
        self._cluster, self._client, self._blocking, self._run = cluster, client, blocking, run
        self._workflows = with_neighbours(workflow.declared)
        self._ahead_s = self._looked_s = 0.0

    async def finish(self, executed: asyncio.Event) -> None:
        for _ in range(SKIPPED_WAITS):
            if not (waiting := await self._work(executed)):
                return
            times = [each.due.timestamp() for each in waiting if each.due and each.due.timestamp() > self._looked_s]
            if not times:
                reasons = "; ".join(f"{each.workflow}: {each.detail or each.status}" for each in waiting[:5])
                raise LookupError(
                    f"the workflow waits for something that cannot come ({reasons}). Pass its messages as "
                    "inbox=[...], and import the workflows of its children in its module"
                )
            await self._skip_to(min(times))
        raise TimeoutError(f"the workflow hasn't ended after {SKIPPED_WAITS} waits: test it on a SimCluster")

    async def _skip_to(self, unix_s: float) -> None:
        self._ahead_s = max(self._ahead_s, unix_s - time.time())
        self._cluster.jump_clock("a", self._ahead_s)
        store = WorkflowStore(calls_of(self._client), _NAME, "")
        async with asyncio.timeout(_JUMP_S):
            while (await store.get(_NAME, _NAME, is_brief=True)).now_unix_ms < unix_s * 1000:  # noqa: ASYNC110
                await asyncio.sleep(_LOOK_S)

    async def _work(self, executed: asyncio.Event) -> list[RunInfo]:
        """Return the runs once all of them wait, or none if the run has ended. New workers see the new time at once."""
        async with AsyncExitStack() as stack:
            if plain := [each for each in self._workflows.values() if not each.is_async]:
                stack.enter_context(self._blocking.worker(*plain, ttl_s=_TTL_S, grace_s=0))
            if others := [each for each in self._workflows.values() if each.is_async]:
                await stack.enter_async_context(self._client.worker(*others, ttl_s=_TTL_S, grace_s=0))
            while True:
                executed.clear()
                self._looked_s = time.time() + self._ahead_s
                runs = [each async for each in self._client.runs(status=_UNENDED)]
                if await self._run.status() not in _UNENDED:
                    return []
                if any(map(self._is_busy, runs)) or await self._will_wake():
                    await executed.wait()
                elif runs == [each async for each in self._client.runs(status=_UNENDED)] and not executed.is_set():
                    return runs

    async def _will_wake(self) -> bool:
        """Return whether the node is about to wake a run whose awaited value has come."""
        store = WorkflowStore(calls_of(self._client), _NAME, "")
        waiting = [run async for page in store.pages("", "", "", [RunStatus.WAITING]) for run in page.runs]
        found = [(each, await compare(store, each)) for run in waiting for each in run.conditions]
        return any(now.value or now.exists != condition.has_existed for condition, now in found)

    def _is_busy(self, run: RunInfo) -> bool:
        if run.workflow not in self._workflows or run.behind:
            return False
        if run.due is None:
            return run.status is not RunStatus.WAITING
        return run.due.timestamp() <= time.time() + self._ahead_s
