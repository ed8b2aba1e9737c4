"""What `Agent.run` does if it finds a run with its arguments. It continues its own work, and takes no other call's.

Nothing says whether two calls are the same request. So a run is continued only where a restart would find it: its
caller is gone, or it has failed and nothing has happened since. At most one caller gets the result of a run.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Final, NoReturn

from tallystick._model.digests import digest_of
from tallystick.errors import Conflict, Reason, Unavailable
from tallystick.runs.refusals import refuse
from tallystick.runs.retries.failures import call_after
from tallystick.runs.scope import Scope
from tallystick.v1 import workflow_pb2
from tallystick.workflows.arguments import Arguments
from tallystick.workflows.retry import HAS_WORK
from tallystick.workflows.store import WorkflowStore

GONE_CALLER_S: Final = 40.0
"""How long `Agent.run` waits for the connection of an earlier caller to end, as that of a lost machine does."""

_STARTS: Final = 4
_LOOK_AGAIN_S: Final = 0.2
_OF_CALL: Final = "+"


class CallerOfRun:
    """One call of `Agent.run`.

    Args:
        scope: that of the calling run, if there is one.

    Attributes:
        mark: ends the name under which this call holds leases, so that it can't be mistaken for a worker.
    """

    def __init__(self, store: WorkflowStore, request: workflow_pb2.StartRunRequest, scope: Scope | None) -> None:
        self._store, self._request, self._scope = store, request, scope
        self.mark: Final = _OF_CALL + digest_of(request.id)[:8]
        self._found, self._seen = workflow_pb2.RunResponse(), workflow_pb2.RunInfo()
        self._renewals: int | None = None
        self._pause_s = _LOOK_AGAIN_S

    async def start(self, arguments: Arguments) -> workflow_pb2.RunResponse:
        """Begin a run, find the open one, or retry the failed one.

        Raises:
            Conflict: the retry of the failed run could give a wrong result.
        """
        store, request = self._store, self._request
        request.shows_failure = request.continues
        for _ in range(_STARTS):
            self._found = found = await store.start(request, arguments)
            self._seen = found.run
            if not found.is_left_failed:
                return found
            failure = await store.failure((await store.get(found.run.agent, found.run.id)).run)
            if not (found.has_later_writes or call_after(failure)):
                request.failed_epoch = found.run.epoch
            elif failure.get(HAS_WORK) is False:
                request.continues = False
            elif found.has_later_writes:
                await self._refuse_failed("the agent has been written to since. A retry would see the earlier state")
            else:
                await self._refuse_failed(
                    f"it has called {call_after(failure)} after its error. A retry would count undone steps as done, "
                    "so end a saga with GiveUp"
                )
        return await self._refuse_open()  # Other calls keep retrying that run.

    async def wait_for_connected_caller(self) -> None:
        """Before this call claims anything, see whether a connected caller stays. A waiting run has no lease."""
        clock, now = self._store.calls.runtime.clock, self._found
        until_s, recoveries = clock() + GONE_CALLER_S, now.run.recoveries
        while self._has_joined and now.has_caller and now.run.recoveries == recoveries and not now.run.ended_unix_ms:
            if clock() >= until_s:
                await self._refuse_open()
            now = await self._look_again()

    async def watch_lease(self) -> None:
        """Raise `Conflict` if an earlier caller renews its lease. Otherwise wait until this is cancelled."""
        while self._has_joined and self._has_first_lease(self._seen):
            with suppress(Unavailable):  # The run outlasts an outage, so its caller does too.
                await self._look_again()
        return await asyncio.Future[None]()

    async def check(self, run: workflow_pb2.RunInfo) -> None:
        """Raise `Conflict` if the run has turned out to be that of another call."""
        is_done = run.status == workflow_pb2.RUN_STATUS_DONE
        if self._is_with_other_call(run):
            if is_done or (self._has_joined and run.epoch > self._found.run.epoch):
                await self._refuse_open()
        elif is_done and not run.holder.endswith(self.mark):  # A worker has ended it, for the last call that came.
            last = (await self._store.get(run.agent, run.id, is_brief=True)).continued_by
            if last not in ("", self._request.id):
                await self._refuse_open()

    @property
    def _has_joined(self) -> bool:
        return self._found.run.id != self._request.id

    def _is_with_other_call(self, run: workflow_pb2.RunInfo) -> bool:
        return _OF_CALL in run.holder.rpartition("#")[2] and not run.holder.endswith(self.mark)

    def _has_first_lease(self, run: workflow_pb2.RunInfo) -> bool:
        is_running = run.status == workflow_pb2.RUN_STATUS_RUNNING
        return is_running and run.epoch == self._found.run.epoch and self._is_with_other_call(run)

    async def _look_again(self) -> workflow_pb2.RunResponse:
        await asyncio.sleep(self._pause_s)
        self._pause_s *= 1.1  # A lease may last for hours.
        now = await self._store.get(self._found.run.agent, self._found.run.id, is_brief=True)
        await self.check(now.run)
        if self._renewals is not None and now.renewals > self._renewals and self._has_first_lease(now.run):
            await self._refuse_open()
        self._seen, self._renewals = now.run, now.renewals
        return now

    async def _refuse_open(self) -> NoReturn:
        await self._refuse(
            Reason.RUN_SHARED,
            "belongs to another call",
            "To give each call its own run, use start, or pass an id of the request as an argument. To wait for that "
            "run, call {}.result(), and retry() if it has failed.",
        )

    async def _refuse_failed(self, why: str) -> NoReturn:
        await self._refuse(
            Reason.RUN_OUTDATED,
            f"has failed, and {why}",
            "To continue that run, call {}.retry() and then agent.run. For a new run, use start or resume=False, or "
            "pass an id of the request as an argument.",
        )

    async def _refuse(self, reason: Reason, what: str, advice: str) -> NoReturn:
        run = self._found.run
        error = Conflict(
            f"run {run.id!r} of agent {run.agent!r} has the same workflow and arguments, but {what}. "
            + advice.format(f"agent.get_run({run.id!r})").rstrip("."),
            reason=reason,
            metadata={"agent": run.agent, "run": run.id},
        )
        if self._scope is not None:
            await refuse(self._scope, error)
        raise error
