"""The methods of `tallystick.v1.WorkflowService` that describe many runs at once: workers, backlog and usage."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from contextlib import suppress
from functools import partial

from tallystick._common.call_limits import UNSERVED_S
from tallystick._model.names import JOURNAL_CLAIM
from tallystick.errors import Invalid, Unavailable
from tallystick.v1 import workflow_pb2 as pb
from tallystick_node.api import calls
from tallystick_node.api.calls import Context
from tallystick_node.api.headers import Headers
from tallystick_node.core import checks, limits
from tallystick_node.peers.workers import LiveWorkers, serves
from tallystick_node.services.replicated_log import ReplicatedLog
from tallystick_node.storage.state.queries import StateQueries


class FleetMethods(calls.StoreServicer):
    """The base of `WorkflowServicer`."""

    def __init__(self, log: ReplicatedLog, reads: StateQueries, headers: Headers, workers: LiveWorkers) -> None:
        super().__init__(log, reads, headers)
        self._workers, self._figures = workers, reads.run_figures

    @calls.unary
    async def ListWorkers(self, request: pb.ListWorkersRequest, context: Context) -> pb.ListWorkersResponse:
        checks.check_name("namespace", request.namespace)
        await self._log.catch_up(calls.timeout_s(context))
        workers = await self._workers.of_cluster(request.namespace)
        for each in workers:
            each.running = self._log.read_or_stop(partial(self._figures.load_of, request.namespace, each.work.holder))
        return pb.ListWorkersResponse(header=self._headers.make(), workers=workers)

    @calls.unary
    async def GetBacklog(self, request: pb.GetBacklogRequest, context: Context) -> pb.GetBacklogResponse:
        checks.check_name("namespace", request.namespace)
        await self._log.catch_up(calls.timeout_s(context))
        scope = request.namespace, request.prefix, request.agent
        held = await self._log.read_in_steps(self._figures.held(*scope))
        found = await self._log.read_in_steps(self._figures.backlogs(self._log.unix_ms(), *scope))
        workers = await self._known_workers(request.namespace) if any(each.ready for each in found.values()) else None
        backlogs = [
            pb.Backlog(workflow=name, ready=each.ready, age_ms=each.age_ms, takers=_takers(workers, name, each.agent))
            for (_, name), each in found.items()
            if each.ready
        ]
        is_paused = self._reads.workflows.is_paused
        return pb.GetBacklogResponse(header=self._headers.make(), backlogs=backlogs, held=held, is_paused=is_paused)

    @calls.unary
    async def GetUsage(self, request: pb.GetUsageRequest, context: Context) -> pb.GetUsageResponse:
        checks.check_name("namespace", request.namespace)
        if request.period_ms > limits.USAGE_KEPT_MS:
            raise Invalid("nodes keep the usage of one day; ask for a shorter period", metadata={"field": "period_ms"})
        await self._log.catch_up(calls.timeout_s(context))
        since_unix_ms = max(self._log.unix_ms() - request.period_ms, 1)
        sums, first = await self._log.read_in_steps(self._figures.usage(request.namespace, since_unix_ms))
        return pb.GetUsageResponse(header=self._headers.make(), usage=sums, first_unix_ms=first)

    async def _add_takers(self, namespace: str, runs: Iterable[pb.RunInfo], now_unix_ms: int) -> None:
        """Say of the runs that have been ready for some time whether they have workers."""
        latest = now_unix_ms - UNSERVED_S * 1000
        if unserved := [run for run in runs if 0 < (run.ready_unix_ms or run.behind_ready_unix_ms) <= latest]:
            workers = await self._known_workers(namespace)
            for run in unserved:
                stored = self._log.read_or_stop(partial(self._reads.workflows.run_numbered, run.number))
                is_journaled = stored is not None and stored.claim.startswith(JOURNAL_CLAIM)
                able = workers and [each for each in workers if each.work.has_journal or not is_journaled]
                run.takers = _takers(able, run.behind_workflow or run.workflow, run.agent)

    async def _known_workers(self, namespace: str) -> Sequence[pb.WorkerInfo] | None:
        with suppress(Unavailable):
            return await self._workers.of_cluster(namespace)
        return None


def _takers(workers: Sequence[pb.WorkerInfo] | None, workflow: str, agent: str) -> pb.Takers.ValueType:
    if workers is None:
        return pb.TAKERS_UNSPECIFIED
    exist = any(workflow in each.work.workflows and serves(each, agent) for each in workers)
    return pb.TAKERS_SOME if exist else pb.TAKERS_NONE
