"""Implements `tallystick.v1.WorkflowService`: runs, their output, inboxes and schedules, and the calls of workers."""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Sequence
from contextlib import aclosing
from copy import replace
from functools import partial
from operator import attrgetter
from typing import Final

from tallystick._common.call_limits import CUT_OFF_S, RUNS_READ
from tallystick._model.owned_names import pause_request
from tallystick._model.step_names import prefix_of_delays
from tallystick._model.tags import check_tags
from tallystick.errors import Compacted, Conflict, Invalid, Reason, Refused, StaleOwner, Unavailable
from tallystick.v1 import common_pb2, workflow_pb2_grpc
from tallystick.v1 import workflow_pb2 as pb
from tallystick_node.api import calls, messages, value_waits
from tallystick_node.api.calls import Context
from tallystick_node.api.fleet import FleetMethods
from tallystick_node.api.headers import Headers
from tallystick_node.consensus.limits import CLOCKS_AGREE_S
from tallystick_node.core import checks, limits
from tallystick_node.core.types import MAIN, Target
from tallystick_node.core.workflows import budgets, chains, hung_steps, inbox, lineage, output, records, runs, schedules
from tallystick_node.core.workflows.records import RunRecord, RunStatus, Schedule, Text, WaitKind, Work
from tallystick_node.core.workflows.runs import RunsResult
from tallystick_node.encoding.steps import completed_mutation, step_begun_mutation
from tallystick_node.peers.workers import LiveWorkers
from tallystick_node.services.cron import next_time_unix_ms
from tallystick_node.services.pushed_work import PushedWork, Seat
from tallystick_node.services.replicated_log import ReplicatedLog, page_items
from tallystick_node.services.value_changes import ValueChanges
from tallystick_node.services.workflow_changes import PROGRESS_S, WorkflowChanges, own_subject, subjects_of
from tallystick_node.storage.sqlite import MAX_INTEGER
from tallystick_node.storage.state.queries import StateQueries
from tallystick_node.storage.state.run_listings import RunFilter
from tallystick_node.versions import Since

log = logging.getLogger(__name__)

_OUTPUT_EVENTS: Final = 1000
_REPLY_BYTES: Final = 1024 * 1024
_SHARED_OUTPUT_BYTES: Final = 64 * 1024
"""Each of thousands of slow readers keeps a message of this size on the node, and one in its client."""
_AWAITED_SHOWN: Final = 100
_HOLDERS: Final = 1000
_FIRED_AT_ONCE: Final = 100
_REPEAT_WORK_S: Final = 0.05
"""The first pause before a worker is reminded of work that it has not claimed. Another node's clock may be behind."""
_UNKNOWN_TIME_S: Final = 0.5
"""How often a stream with a timer looks whether the node knows cluster time again."""
_BETWEEN_NEWS_S: Final = 0.002
_BROKEN_SCHEDULE_MS: Final = 3_600_000
_CLAIM_DELAY_MS: Final = round(CLOCKS_AGREE_S * 1000)
"""The leader refuses a command that is older than this."""

type _RunWrite = calls.Write[RunsResult, pb.RunResponse]


class WorkflowServicer(FleetMethods, workflow_pb2_grpc.WorkflowServiceServicer):
    """Implements `tallystick.v1.WorkflowService`."""

    add_to = workflow_pb2_grpc.add_WorkflowServiceServicer_to_server

    def __init__(
        self,
        log: ReplicatedLog,
        reads: StateQueries,
        headers: Headers,
        changes: WorkflowChanges,
        values: ValueChanges,
        workers: LiveWorkers,
    ) -> None:
        super().__init__(log, reads, headers, workers)
        self._rows = reads.workflows
        self._changes = changes
        self._values = values
        self._pushes = PushedWork(log)
        changes.is_cut_off = lambda: headers.make().age_ms >= CUT_OFF_S * 1000
        self._callers = Counter[int]()
        """The open streams of callers of `Agent.run`, by the numbers of their runs."""

    def writes(self) -> dict[str, calls.Prepare]:
        return {
            "/tallystick.v1.WorkflowService/StartRun": self._plain_start,
            "/tallystick.v1.WorkflowService/EndRun": self._end,
        }

    # Runs

    @calls.unary
    async def StartRun(self, request: pb.StartRunRequest, context: Context) -> pb.RunResponse:
        target, parent = _target(request.agent), 0
        if request.HasField("parent"):
            await self._log.catch_up(calls.timeout_s(context))
            parent = self._find(Target(target.namespace, request.parent.agent), request.parent.id).number
        is_delayed = request.at_unix_ms or request.delay_ms
        if request.timeout_ms and not is_delayed:  # A delayed claim counts the time limit from this command.
            await self._log.confirm_time(calls.timeout_s(context))
        now = await self._known_unix_ms(context) if is_delayed else self._log.unix_ms()
        await self._log.wait_version(Since.ALWAYS, "writing", calls.timeout_s(context))
        return await self._commit(self._start(request, context, now, parent), context)

    def _plain_start(self, request: pb.StartRunRequest, context: Context) -> _RunWrite | None:
        """Return the write of a start that needs neither a read nor a confirmed time."""
        has_timer = request.at_unix_ms or request.delay_ms or request.timeout_ms
        if has_timer or request.HasField("parent") or self._log.version < Since.ALWAYS:
            return None
        return self._start(request, context, self._log.unix_ms(), 0)

    def _start(self, request: pb.StartRunRequest, context: Context, now: int, parent: int) -> _RunWrite:
        is_checked, tagged = self._log.version >= Since.CHECKED_STARTS, request.tagged
        workflow = request.workflow or tagged.workflow
        command = runs.StartRun(
            now,
            _target(request.agent),
            request.id,
            workflow,
            request.detailed_arguments or request.arguments,
            at_unix_ms=request.at_unix_ms or (request.delay_ms and now + request.delay_ms),
            timeout_ms=request.timeout_ms,
            if_busy=_member(runs.IfBusy, request.if_busy),
            parent=parent,
            continues=request.continues,
            actor=calls.actor(context, request.actor),
            inherits_cancel=request.inherits_cancel,
            fingerprint=runs.fingerprint_of(workflow, request.arguments) if request.detailed_arguments else b"",
            has_marks=True,
            reserves=request.reserves,
            budget=request.budget,
            for_run=request.for_run,
            shows_failure=is_checked and request.shows_failure,
            failed_epoch=request.failed_epoch if is_checked else 0,
            options=request.options if is_checked else 0,
            tags=tuple(tagged.tags) if tagged.workflow else (),
            priority=tagged.priority,
            has_priority=tagged.HasField("priority"),
        )
        write: _RunWrite = calls.Write(command, RunsResult, self._respond_to_start)
        is_plain = not (command.at_unix_ms or command.timeout_ms or command.reserves)
        if is_plain and self._pushes.has_places(command.target.namespace) and self._can_begin(command.target):
            write.settled = self._pushes.offer(command)  # If the start is not proposed, that claim only finds nothing.
        return write

    def _can_begin(self, target: Target) -> bool:
        return not (self._rows.is_paused or self._read(partial(self._is_held, target)))

    def _respond_to_start(self, done: RunsResult, header: common_pb2.ResponseHeader) -> pb.RunResponse:
        response = self._respond(done, header)
        if response.replayed:
            number = response.run.number
            response.at_unix_ms = max(self._read(lambda: self._rows.mark(number, records.Mark.AT)), default=0)
            response.has_caller = number in self._callers
        return response

    @calls.unary
    async def GetRun(self, request: pb.RunRequest, context: Context) -> pb.RunResponse:
        target = _target(request.agent)
        # Workers count their timers from the time in a brief answer.
        await (self._log.confirm_time if request.is_brief else self._log.catch_up)(calls.timeout_s(context))
        run = self._find(target, request.id)
        response = self._response(run, self._headers.make(), () if request.is_brief else tuple(Text))
        response.has_caller, response.continued_by = run.number in self._callers, run.continued_by
        if run.status is RunStatus.RUNNING and (lease := self._read(lambda: self._reads.leases.lease(target))):
            response.renewals = lease.mark
        await self._add_takers(target.namespace, [response.run], response.now_unix_ms)
        return response

    @calls.unary
    async def GetRuns(self, request: pb.GetRunsRequest, context: Context) -> pb.GetRunsResponse:
        checks.check_count("runs", len(request.runs), RUNS_READ)
        await self._log.catch_up(calls.timeout_s(context))
        response, left_bytes = pb.GetRunsResponse(header=self._headers.make()), _REPLY_BYTES
        for name in request.runs:
            records.check_agent(target := Target(request.namespace, name.agent))
            run = self._read(partial(self._rows.run, target, name.id))
            response.runs.append(pb.RunInfo() if run is None else self._info(run, (Text.RESULT,)))
            if (left_bytes := left_bytes - response.runs[-1].ByteSize()) < 0:
                break
        return response

    @calls.unary
    async def ListRuns(self, request: pb.ListRunsRequest, context: Context) -> pb.ListRunsResponse:
        checks.check_name("namespace", request.namespace)
        statuses = [_member(RunStatus, each) for each in request.statuses]
        times = min(request.since_unix_ms, MAX_INTEGER), min(request.until_unix_ms, MAX_INTEGER)
        check_tags(tags := tuple(request.tags))
        wanted = RunFilter(request.namespace, request.prefix, request.agent, request.workflow, statuses, *times, tags)
        limit, below = page_items("limit", request.limit), min(request.below, MAX_INTEGER)
        await self._log.catch_up(calls.timeout_s(context))
        found, next_below = self._read(lambda: self._rows.listed(wanted, below, limit))
        infos, left_bytes = list[pb.RunInfo](), _REPLY_BYTES
        for run in found:
            if left_bytes < 0:
                next_below = infos[-1].number
                break
            infos.append(self._info(run, tuple(Text) if request.with_values else ()))
            left_bytes -= infos[-1].ByteSize()
        response = pb.ListRunsResponse(
            header=self._headers.make(),
            runs=infos,
            next_below=next_below,
            now_unix_ms=self._log.unix_ms(),
            is_paused=self._rows.is_paused,
        )
        await self._add_takers(request.namespace, response.runs, response.now_unix_ms)
        return response

    @calls.streaming
    async def FollowRun(self, request: pb.FollowRunRequest, context: Context) -> AsyncIterator[pb.FollowRunResponse]:
        target, after_seq = _target(request.agent), min(request.after_seq, MAX_INTEGER)
        await self._log.catch_up(calls.timeout_s(context))
        is_shared, run = calls.is_shared(context), self._find(target, request.id)
        number, sent, is_quiet = run.number, None, False
        size_bytes = _SHARED_OUTPUT_BYTES if is_shared else _REPLY_BYTES
        while run.number == number:
            events = self._output(run, after_seq, size_bytes) if request.wants_output else []
            after_seq = events[-1].seq if events else after_seq
            is_last = run.status.has_ended and not events
            if events or is_last or is_quiet or not (request.skips_statuses or (run.status, run.claims) == sent):
                sent, is_quiet = (run.status, run.claims), False
                info = self._info(run, (Text.RESULT,) if is_last and not request.wants_output else ())
                yield pb.FollowRunResponse(header=self._headers.make(), run=info, output=events, is_last=is_last)
                if is_last:
                    return
            else:  # Only now, since the run may have changed while the message was sent.
                is_quiet = await self._changes.wait(target[:2], is_silent=is_shared and sent is not None)
            run = self._find(target, request.id)
        raise runs.run_not_found(target, request.id)  # Its agent was deleted, and has a new run with that id.

    @calls.unary
    async def CancelRun(self, request: pb.CancelRunRequest, context: Context) -> pb.RunResponse:
        target, actor = _target(request.agent), calls.actor(context, request.actor)
        command = runs.CancelRun(
            self._log.unix_ms(), target, request.id, request.is_forced, actor, request.descendants, has_marks=True
        )
        return await self._submit(command, context)

    @calls.unary
    async def RetryRun(self, request: pb.RetryRunRequest, context: Context) -> pb.RunResponse:
        await self._log.confirm_time(calls.timeout_s(context))  # As for a start with a time limit.
        target, run_id = _target(request.agent), request.from_call_of if request.from_call else request.id
        command = runs.RetryRun(self._log.unix_ms(), target, run_id, request.retries, request.key, request.from_call)
        return await self._submit(command, context)

    @calls.unary
    async def EndHungStep(self, request: pb.EndHungStepRequest, context: Context) -> pb.RunResponse:
        target, now = _target(request.agent), self._log.unix_ms()
        return await self._submit(
            hung_steps.EndHungStep(now, target, request.id, request.step, request.attempt), context
        )

    @calls.unary
    async def ResumeRuns(self, _request: pb.ResumeRunsRequest, context: Context) -> pb.ResumeRunsResponse:
        done = await self._log.submit(runs.ResumeRuns(self._log.unix_ms()), calls.timeout_s(context), RunsResult)
        return pb.ResumeRunsResponse(header=self._headers.make(), was_paused=not done.replayed)

    @calls.unary
    async def CheckRunOptions(
        self, _request: pb.CheckRunOptionsRequest, _context: Context
    ) -> pb.CheckRunOptionsResponse:
        """Clients of 0.4.0 ask this before they use a budget or `IF_BUSY_REPLACE`."""
        return pb.CheckRunOptionsResponse(header=self._headers.make())

    # Messages and schedules

    @calls.unary
    async def SendMessage(self, request: pb.SendMessageRequest, context: Context) -> pb.SendMessageResponse:
        target, actor = _target(request.agent), calls.actor(context, request.actor)
        key = request.run_key if request.run else request.key
        command = inbox.SendMessage(
            self._log.unix_ms(), target, key, request.value, actor, request.for_run, request.run
        )
        try:
            done = await self._log.submit(command, calls.timeout_s(context), inbox.MessageResult)
        except Invalid as error:  # The white space behind a message is its shape, which older clients don't send.
            known = error.reason is Reason.KEY_REUSED and self._read(lambda: self._rows.message(target, request.key))
            if not known or known.value.rstrip() != request.value.rstrip():
                raise
            done = inbox.MessageResult(known, replayed=True)
        return pb.SendMessageResponse(header=self._headers.make(), replayed=done.replayed)

    @calls.unary
    async def SetSchedule(self, request: pb.SetScheduleRequest, context: Context) -> pb.ScheduleResponse:
        checks.check_bytes("cron", request.cron.encode(), limits.CRON_BYTES)
        now, cron, timezone = await self._known_unix_ms(context), request.cron, request.timezone
        command = schedules.SetSchedule(
            now,
            _target(request.agent),
            request.name,
            request.workflow or request.tagged.workflow,
            schedules.with_trace(request.arguments, request.trace),
            cron,
            timezone,
            next_time_unix_ms(cron, timezone, now),
            calls.actor(context, request.actor),
            request.key,
            request.for_run,
            budget=request.budget,
            tags=tuple(request.tagged.tags),
            priority=request.tagged.priority,
        )
        return await self._submit_schedule(command, context)

    @calls.unary
    async def DeleteSchedule(self, request: pb.DeleteScheduleRequest, context: Context) -> pb.ScheduleResponse:
        command = schedules.DeleteSchedule(self._log.unix_ms(), _target(request.agent), request.name, request.key)
        return await self._submit_schedule(command, context)

    @calls.unary
    async def ChangeSchedule(self, request: pb.ChangeScheduleRequest, context: Context) -> pb.ScheduleResponse:
        target, change = _target(request.agent), _member(schedules.Change, request.change)
        is_resumed = change is schedules.Change.RESUME
        now = await self._known_unix_ms(context) if is_resumed else self._log.unix_ms()
        actor = calls.actor(context, request.actor)
        command = schedules.ChangeSchedule(now, target, request.name, change, request.key, actor)
        command.check()
        if is_resumed and (found := self._read(lambda: self._rows.schedule(target, request.name))):
            due_unix_ms = next_time_unix_ms(found.cron, found.timezone, now)
            command = replace(command, cron=found.cron, timezone=found.timezone, due_unix_ms=due_unix_ms)
        return await self._submit_schedule(command, context)

    @calls.unary
    async def ListSchedules(self, request: pb.ListSchedulesRequest, context: Context) -> pb.ListSchedulesResponse:
        checks.check_name("namespace", request.namespace)
        limit, after = page_items("limit", request.limit), (request.after_agent, request.after_name)
        await self._log.catch_up(calls.timeout_s(context))
        found = self._read(lambda: self._rows.schedules(request.namespace, request.prefix, after, limit + 1))
        listed = [self._schedule(each) for each in found[:limit]]
        return pb.ListSchedulesResponse(header=self._headers.make(), schedules=listed, more=len(found) > limit)

    # Workers

    @calls.streaming
    async def WatchWork(self, request: pb.WatchWorkRequest, _context: Context) -> AsyncIterator[pb.WatchWorkResponse]:
        worker = pb.WorkerInfo(
            work=request.work, concurrency=request.concurrency, connected_unix_ms=self._log.unix_ms()
        )
        work, caller = _work(request.work, self._log.version), Counter([request.work.run])
        seat = Seat(work.namespace, partial(self._changes.wake, own_subject(work, request.work.holder)))
        self._callers.update(caller)
        try:
            with self._workers.connected(worker), self._pushes.seated(request.work.SerializeToString(), seat):
                async with aclosing(self._watch_work(request, seat)) as news:
                    async for each in news:
                        yield each
        finally:
            self._callers -= caller

    async def _watch_work(self, request: pb.WatchWorkRequest, seat: Seat) -> AsyncGenerator[pb.WatchWorkResponse]:
        holder, version = request.work.holder, self._log.version
        work = _work(request.work, version)
        subjects, news = subjects_of(work, holder), pb.WatchWorkResponse()
        sent, repeat_s, repeat_unix_ms = None, _REPEAT_WORK_S, 0
        clock, sent_s = asyncio.get_running_loop().time, 0.0
        changes, asked = (-1, -1), pb.WatchWorkResponse()
        while True:
            if seat.has_news and sent is not None:  # Before any look, so that its answer overlaps with the commit.
                yield self._to_send(news, seat)
            if version != self._log.version:
                work = _work(request.work, version := self._log.version)
            # A later claim says itself whether a pause is asked for, and has no hung steps yet.
            if changes != (changes := (self._changes.pause_changes, self._rows.hung_step_changes)):
                asked = self._read(partial(self._asked_of_worker, work, holder))
            now = self._log.unix_ms()
            until_unix_ms = now if self._log.knows_time else 0
            first, news = self._read(partial(self._look_for_work, request, work, until_unix_ms, now))
            has_work = seat.has_work = news.has_work
            news.MergeFrom(asked)
            state = (news.SerializeToString(), first if has_work else None, changes if asked.asked_to_pause else None)
            if state != sent or clock() - sent_s >= PROGRESS_S / 2 or (has_work and now >= repeat_unix_ms):
                repeat_s = _REPEAT_WORK_S if state != sent else min(2 * repeat_s, 3600)
                sent, repeat_unix_ms = state, now + round(repeat_s * 1000)
                yield self._to_send(news, seat)
                sent_s = clock()
            elif not seat.has_news:
                due_in_s = None if first is None else ((repeat_unix_ms if has_work else first[0]) - now + 1) / 1000
                if first is not None and not has_work and not until_unix_ms:
                    due_in_s = _UNKNOWN_TIME_S
                await self._changes.wait(subjects, due_in_s)
                if has_work:  # The worker knows of work, so many changes can share one look.
                    await asyncio.sleep(_BETWEEN_NEWS_S)

    def _to_send(self, news: pb.WatchWorkResponse, seat: Seat) -> pb.WatchWorkResponse:
        seat.has_news, news.has_pushed = False, seat.push is not None
        news.header.CopyFrom(self._headers.make())
        return news

    def _look_for_work(
        self, request: pb.WatchWorkRequest, work: Work, until_unix_ms: int, now: int
    ) -> tuple[tuple[int, int] | None, pb.WatchWorkResponse]:
        """Return what `first_due` does, and the news for a worker."""
        rows, holder = self._rows, request.work.holder
        first = None if rows.is_paused else rows.first_due(work, until_unix_ms, now)
        holders = rows.holders(work.namespace, _HOLDERS) if request.wants_holders else ()
        return first, pb.WatchWorkResponse(
            has_work=first is not None and first[0] <= until_unix_ms,
            cancelled=[run.number for run in rows.cancelled_of(work, holder)],
            holders=[each for each in holders if each != holder],
            is_paused=rows.is_paused,
            tells_pauses=True,
        )

    def _asked_of_worker(self, work: Work, holder: str) -> pb.WatchWorkResponse:
        running = [run for run in self._rows.running_of(holder) if work.covers(run)]
        return pb.WatchWorkResponse(
            asked_to_pause=[run.number for run in running if self._has_pause(run)],
            hung_steps=[
                pb.HungStep(run=run.number, **each._asdict())
                for run in running
                for each in hung_steps.hung_steps_of(self._rows, run.number)
            ],
        )

    def _has_pause(self, run: RunRecord) -> bool:
        return self._is_held(Target(run.namespace, pause_request(run.agent, MAIN)))

    @calls.unary
    async def ClaimRuns(self, request: pb.ClaimRunsRequest, context: Context) -> pb.ClaimRunsResponse:
        claim = partial(self._claim_command, request, calls.actor(context, request.actor))
        worker = request.work.SerializeToString()
        claim(request.claim, request.limit).check()
        if request.next_claim:
            records.check_label("next_claim", request.next_claim)
        # A repeated claim is always a command, since that shows other nodes that the worker has the runs.
        pushed = await self._pushes.collect(worker, "" if request.is_repeated else request.claim, request.limit)
        claimed = self._read(partial(self._still_running, pushed.runs))
        if not claimed:
            is_repeated = request.is_repeated or pushed.is_undecided
            own = partial(claim, request.claim, request.limit, is_repeated=is_repeated)
            claimed = await self._claim(request, own, calls.timeout_s(context))
        if request.next_claim and len(claimed) < request.limit and self._log.version >= Since.PUSHED_WORK:
            self._pushes.announce(worker, partial(claim, request.next_claim, request.limit - len(claimed)))
        return pb.ClaimRunsResponse(
            header=self._headers.make(),
            runs=self._claimed_infos(claimed),
            renews_together=self._log.version >= Since.WORKER_LEASES,
            age_ms=pushed.age_ms,
        )

    def _still_running(self, claimed: Sequence[RunRecord]) -> Sequence[RunRecord]:
        found = [(self._rows.run_numbered(run.number), run.epoch) for run in claimed]
        return [run for run, epoch in found if run and (run.status, run.epoch) == (RunStatus.RUNNING, epoch)]

    async def _claim(
        self, request: pb.ClaimRunsRequest, claim: Callable[[], runs.ClaimRuns], timeout_s: float
    ) -> Sequence[RunRecord]:
        await self._log.catch_up(timeout_s)
        work = _work(request.work, self._log.version)  # A node that was behind may only now know the version.
        if request.limit and not work.run and self._log.knows_time and not self._rows.is_paused:
            await self._fire_schedules(work, timeout_s)
        command = claim()
        asked = work, command.until_unix_ms, request.limit, command.time_unix_ms
        ready = self._read(partial(self._rows.ready, *asked))
        if len(ready) == request.limit:  # The claim may prefer other runs.
            ready = [*ready, *self._read(partial(self._rows.urgent, *asked))]
        if any(run.timeout_ms and not run.deadline_unix_ms for run in ready):
            await self._log.confirm_time(timeout_s)
            command = claim()
        # All idle workers learn of a run, and those that come too late need no entry in the log. A repeated claim
        # does, since its receipt stops the earlier attempts.
        known = partial(self._rows.claimed, work, command.holder, command.claim)
        if request.limit and (command.is_repeated or ready or self._read(known)):
            return (await self._log.submit(command, timeout_s, RunsResult)).runs
        return ()

    def _claim_command(
        self, request: pb.ClaimRunsRequest, actor: str, key: str, limit: int, *, is_repeated: bool = False
    ) -> runs.ClaimRuns:
        work, version = request.work, self._log.version
        return runs.ClaimRuns(
            self._log.unix_ms(),
            work.namespace,
            tuple(work.workflows),
            tuple(request.max_recoveries),
            work.prefix,
            work.agent,
            work.holder,
            key,
            request.ttl_ms,
            limit,
            actor,
            ignores_time=not self._log.knows_time,
            is_repeated=is_repeated,
            max_delay_ms=_CLAIM_DELAY_MS,
            run=work.run,
            isolates=True,
            budgets=tuple(request.budgets),
            begun_first=True,
            lacks_journal=_lacks_journal(work, version),
            keeps_writes=not self._reads.erasures.keeps_writes and version >= Since.STATE_FORMAT_7,
        )

    @calls.unary
    async def AddOutput(self, request: pb.AddOutputRequest, context: Context) -> pb.AddOutputResponse:
        checks.check_count("batches", len(request.batches), limits.OUTPUT_BATCHES)
        now = self._log.unix_ms()
        commands = [
            (
                output.AddOutput(
                    now,
                    _target(each.agent),
                    each.number,
                    each.epoch,
                    each.batch,
                    _events(each.events),
                    each.read_seq,
                    each.deadline_unix_ms,
                    value_waits.condition_of(each.condition).text if each.condition.name else "",
                    dates_usage=True,
                    collects=tuple(each.collects),
                    collects_until=each.collects_until,
                ),
                "",
            )
            for each in request.batches
        ]
        outcomes = await self._log.submit_all(commands, calls.timeout_s(context), RunsResult)
        refused = {at: each for at, each in enumerate(outcomes) if isinstance(each, Refused)}
        for error in refused.values():
            if not isinstance(error, StaleOwner):
                raise error
        over_budget = [
            at for at, each in enumerate(request.batches) if at not in refused and self._is_over_budget(each)
        ]
        return pb.AddOutputResponse(header=self._headers.make(), refused=refused, over_budget=over_budget)

    def _is_over_budget(self, batch: pb.OutputBatch) -> bool:
        run = self._read(lambda: self._rows.run_numbered(batch.number)) if self._rows.may_have_budgets else None
        return run is not None and run.cancel is records.Cancel.BUDGET

    @calls.streaming
    async def WatchInbox(self, request: pb.WatchInboxRequest, context: Context) -> AsyncIterator[pb.WatchInboxResponse]:
        target = _target(request.agent)
        async for is_true in self._until(target, lambda: self._rows.first_message(target) is not None, context):
            message = self._read(lambda: self._rows.first_message(target)) if is_true else None
            sent_unix_ms = message.sent_unix_ms if message else 0
            yield pb.WatchInboxResponse(header=self._headers.make(), has_message=is_true, sent_unix_ms=sent_unix_ms)

    @calls.streaming
    async def WatchPause(self, request: pb.WatchPauseRequest, context: Context) -> AsyncIterator[pb.WatchPauseResponse]:
        checks.check_target(target := messages.target(request.agent))
        async for is_true in self._until(target, partial(self._is_held, target), context):
            yield pb.WatchPauseResponse(header=self._headers.make(), is_asked=is_true)

    @calls.unary
    async def CompareValue(self, request: pb.ValueRequest, context: Context) -> pb.CompareValueResponse:
        response = await value_waits.compare(self._values, request, calls.timeout_s(context))
        run = self._read(lambda: self._rows.run_numbered(min(request.run, MAX_INTEGER))) if response.value else None
        if run is not None and run.namespace == request.namespace:
            text = value_waits.condition_of(request.condition).text
            response.came_unix_ms = self._read(lambda: self._rows.met_unix_ms(run.number, text))
        response.header.CopyFrom(self._headers.make())
        return response

    @calls.streaming
    async def WatchValue(self, request: pb.ValueRequest, context: Context) -> AsyncIterator[pb.WatchValueResponse]:
        await self._log.catch_up(calls.timeout_s(context))
        async with aclosing(value_waits.watch(self._values, self._changes, request)) as news:
            async for is_true in news:
                yield pb.WatchValueResponse(header=self._headers.make(), should_compare=is_true)

    @calls.unary
    async def FindOpenRuns(self, request: pb.FindOpenRunsRequest, context: Context) -> pb.FindOpenRunsResponse:
        checks.check_count("numbers", len(request.numbers), RUNS_READ)
        await self._log.catch_up(calls.timeout_s(context))
        found = self._read(lambda: [self._rows.run_numbered(min(each, MAX_INTEGER)) for each in request.numbers])
        unended = [run for run in found if run and run.namespace == request.namespace and not run.status.has_ended]
        tenures = self._read(
            lambda: {run.number: run.retries + records.link_of(self._rows, run).number for run in unended}
        )
        return pb.FindOpenRunsResponse(header=self._headers.make(), retries=tenures)

    async def _until(self, target: Target, condition: Callable[[], bool], context: Context) -> AsyncIterator[bool]:
        """Yield False whenever the client needs a sign of life, and finally True."""
        await self._log.catch_up(calls.timeout_s(context))
        is_quiet = True
        while not self._read(condition):
            if is_quiet:
                is_quiet = False
                yield False
            else:
                is_quiet = await self._changes.wait(target[:2], is_silent=calls.is_shared(context))
        yield True

    def _is_held(self, target: Target) -> bool:
        return (lease := self._reads.leases.lease(target)) is not None and lease.is_held

    @calls.unary
    async def TakeMessage(self, request: pb.TakeMessageRequest, context: Context) -> pb.TakeMessageResponse:
        target, step, timeout_s = _target(request.agent), request.step, calls.timeout_s(context)
        checks.check_name("step", step)
        await self._log.catch_up(timeout_s)
        attempts = 0
        for _ in range(limits.INBOX_MESSAGES):
            message = self._read(lambda: self._rows.taken_by(target, step) or self._rows.first_message(target))
            if message is None or message.taker == step:
                return pb.TakeMessageResponse(header=self._headers.make(), value=message.value if message else b"")
            if self._log.knows_time and 0 < request.until_unix_ms < min(message.sent_unix_ms, self._log.unix_ms()):
                return pb.TakeMessageResponse(header=self._headers.make(), is_late=True)
            begun = step_begun_mutation(step, attempts + 1, b"", "")
            ended = completed_mutation(step, attempts + 1, message.value, "")
            actor = calls.actor(context, request.actor)
            command = inbox.TakeMessage(
                self._log.unix_ms(), target, request.epoch, message.number, step, begun, ended, actor, attempts
            )
            if (done := await self._log.submit(command, timeout_s, inbox.MessageResult)).message is not None:
                return pb.TakeMessageResponse(header=self._headers.make(), value=done.message.value)
            attempts = done.attempts
        raise Conflict("other steps keep taking the messages of this inbox", reason=Reason.RUN_CONFLICT)

    @calls.unary
    async def SuspendRun(self, request: pb.SuspendRunRequest, context: Context) -> pb.RunResponse:
        command = runs.SuspendRun(
            self._log.unix_ms(),
            _target(request.agent),
            request.number,
            request.epoch,
            self._wake_unix_ms(request),
            request.wants_message,
            tuple(request.questions),
            tuple(request.runs),
            request.knows_cancel,
            calls.actor(context, request.actor),
            conditions=tuple(value_waits.condition_of(each).text for each in request.conditions),
            ends=request.ends,
            wakes_on_failure=request.wakes_on_failure,
            keeps_conditions=request.keeps_conditions,
        )
        return await self._submit(command, context)

    @calls.unary
    async def EndRun(self, request: pb.EndRunRequest, context: Context) -> pb.RunResponse:
        return await self._commit(self._end(request, context), context)

    def _end(self, request: pb.EndRunRequest, context: Context) -> _RunWrite:
        run = self._log.unix_ms(), _target(request.agent), request.number, request.epoch
        unseen, actor = tuple(request.unseen), calls.actor(context, request.actor)
        command: chains.ContinueRun | runs.EndRun
        if request.successor:
            command = chains.ContinueRun(*run, request.successor, request.result, unseen, actor)
        else:
            status = _member(RunStatus, request.status)
            command = runs.EndRun(*run, status, request.result, request.read_seq, unseen, actor, request.has_given_up)
        return calls.Write(command, RunsResult, self._respond)

    async def _submit(
        self, command: runs.CancelRun | runs.RetryRun | runs.SuspendRun | hung_steps.EndHungStep, context: Context
    ) -> pb.RunResponse:
        return await self._commit(calls.Write(command, RunsResult, self._respond), context)

    def _respond(self, done: RunsResult, header: common_pb2.ResponseHeader) -> pb.RunResponse:
        response = self._response(done.runs[0], header, replayed=done.replayed)
        response.has_later_writes, response.is_left_failed = done.has_later_writes, done.is_left_failed
        return response

    async def _submit_schedule(
        self, command: schedules.SetSchedule | schedules.DeleteSchedule | schedules.ChangeSchedule, context: Context
    ) -> pb.ScheduleResponse:
        schedule = (await self._log.submit(command, calls.timeout_s(context), schedules.ScheduleResult)).schedule
        return pb.ScheduleResponse(header=self._headers.make(), schedule=schedule and self._schedule(schedule))

    async def _fire_schedules(self, work: Work, timeout_s: float) -> None:
        now = self._log.unix_ms()
        due = self._read(lambda: self._rows.due_schedules(work, now, _FIRED_AT_ONCE))
        commands = [
            (
                schedules.FireSchedule(
                    now,
                    Target(each.namespace, each.agent),
                    each.name,
                    each.due_unix_ms,
                    _next(each, now),
                    has_trace=True,
                ),
                "",
            )
            for each in due
        ]
        results = await self._log.submit_all(commands, timeout_s, schedules.ScheduleResult)
        for before, result in zip(due, results, strict=True):
            after = result.schedule if isinstance(result, schedules.ScheduleResult) else None
            if after and after.last_run == before.last_run and after.due_unix_ms != before.due_unix_ms:
                log.warning(
                    "a schedule has skipped a time, because its last run hasn't ended or its agent's queue is full",
                    extra={"event": "schedule_skipped", "agent": before.agent, "schedule": before.name},
                )

    async def _known_unix_ms(self, context: Context) -> int:
        """Return the time from which a timer is counted. A wrong wall clock would make it fire early or late."""
        await self._log.confirm_time(calls.timeout_s(context))
        if not self._log.knows_time:
            raise Unavailable(
                "no timer can be set, since the clocks of the nodes disagree; correct them, or start the other nodes"
            )
        return self._log.unix_ms()

    def _wake_unix_ms(self, request: pb.SuspendRunRequest) -> int:
        """A claim begins no time limit while the clocks disagree. Such a run is woken for another claim that does."""
        run = self._read(lambda: self._rows.run_numbered(min(request.number, MAX_INTEGER)))
        if run is None or run.epoch != request.epoch or not run.timeout_ms or run.deadline_unix_ms or run.cancel:
            return request.wake_unix_ms
        soon_unix_ms = self._log.unix_ms() + round(_UNKNOWN_TIME_S * 1000)
        return min(request.wake_unix_ms or soon_unix_ms, soon_unix_ms)

    def _read[T](self, look: Callable[[], T]) -> T:
        return self._log.read_or_stop(look)

    def _find(self, target: Target, run_id: str) -> RunRecord:
        if (run := self._read(lambda: self._rows.run(target, run_id))) is None:
            raise runs.run_not_found(target, run_id[:200])
        return run

    def _output(self, run: RunRecord, after_seq: int, size_bytes: int) -> list[pb.OutputEvent]:
        if after_seq >= run.outputs:
            return []
        if after_seq and after_seq < self._read(partial(records.link_of, self._rows, run)).removed_seq:
            advice = "Read it without `after`, which begins with the oldest event that is left."
            raise Compacted(f"the older output of run {run.id!r} has been removed", advice=advice)
        found = self._read(lambda: self._rows.output(run.number, after_seq, _OUTPUT_EVENTS, size_bytes))
        return [pb.OutputEvent(seq=seq, **event._asdict()) for seq, event in found]

    def _response(
        self, run: RunRecord, header: common_pb2.ResponseHeader, texts: Sequence[Text] = (), *, replayed: bool = False
    ) -> pb.RunResponse:
        return pb.RunResponse(
            header=header,
            run=self._info(run, texts),
            now_unix_ms=self._log.unix_ms(),
            is_paused=self._rows.is_paused,
            replayed=replayed,
            is_time_unknown=not self._log.knows_time,
            can_wait_for_values=True,
            can_cancel_descendants=True,
        )

    def _claimed_infos(self, claimed: Sequence[RunRecord]) -> list[pb.RunInfo]:
        """Return runs with their texts, as far as one reply holds them. The worker reads the others by itself."""
        infos, left_bytes = [], _REPLY_BYTES
        for run in sorted(claimed, key=attrgetter("priority"), reverse=True):  # The worker begins them in this order.
            infos.append(self._info(run, tuple(Text) if left_bytes > 0 else ()))
            infos[-1].is_free_of_pause = not self._read(partial(self._has_pause, run))
            infos[-1].budgeted.extend(self._read(partial(budgets.figures, self._rows, run)))
            if infos[-1].has_run_before:
                infos[-1].has_no_lasting_steps = not self._read(partial(self._reads.steps.has_lasting, run.target))
            left_bytes -= infos[-1].ByteSize()
        return infos

    def _info(self, run: RunRecord, texts: Sequence[Text] = ()) -> pb.RunInfo:
        info = pb.RunInfo(has_run_before=run.claims > 1, **{name: getattr(run, name) for name in _COPIED})
        if run.status is RunStatus.QUEUED and not run.has_timer:  # The clock that has made it due may have been ahead.
            now = self._log.unix_ms()
            info.due_unix_ms, info.ready_unix_ms = min(run.due_unix_ms, now), min(run.ready_unix_ms, now)
        self._read(lambda: self._add_related(info, run, texts))
        return info

    def _add_related(self, info: pb.RunInfo, run: RunRecord, texts: Sequence[Text]) -> None:
        rows = self._rows
        info.usage = lineage.usage_of(rows, run)
        if (link := records.link_of(rows, run)).number:
            info.link.MergeFrom(pb.RunLink(**{name: getattr(link, name) for name in _OF_LINK}))
            info.has_run_before = run.claims > link.claims + 1
        if run.status in (RunStatus.RUNNING, RunStatus.WAITING):
            info.awaited_limit = rows.permits.awaited_limit(run.target)
        info.unreported.extend(budgets.unreported(rows, run))
        if run.cancel is records.Cancel.BUDGET:  # Older clients know neither of these two reasons.
            info.cancel = pb.RUN_CANCEL_REQUESTED
            info.cancel_detail = budgets.why_stopped(rows, run) or "an ancestor was deleted, or its budget ran out"
        elif run.cancel is records.Cancel.REPLACED:
            info.cancel, info.cancel_detail = pb.RUN_CANCEL_INTERRUPTED, "a later run replaced it"
        for which in texts:
            setattr(info, which.name.lower(), rows.text(run.number, which))
        if (parent := rows.run_numbered(run.parent)) is not None:
            info.parent.agent, info.parent.id = parent.agent, parent.id
        if run.status is RunStatus.QUEUED and not run.ready_unix_ms:
            first = [each for each in rows.unended(run.target, 1) if each.number != run.number]
            if first and info.due_unix_ms <= self._log.unix_ms():
                info.behind, info.behind_workflow = first[0].id, first[0].workflow
                info.behind_ready_unix_ms = first[0].ready_unix_ms
        if run.status is RunStatus.WAITING and run.due_unix_ms:
            prefix = prefix_of_delays(run.token)
            following = self._reads.steps.steps(run.target, prefix, 1, with_ends=False).items
            info.has_no_delays = not any(step.name.startswith(prefix) for step, _ in following)
        for kind, name in rows.waits(run.number)[:_AWAITED_SHOWN] if run.status is RunStatus.WAITING else ():
            if kind is WaitKind.MESSAGE:
                info.wants_message = True
            elif kind is WaitKind.VALUE:
                info.conditions.append(value_waits.message_of(name))
            elif kind is WaitKind.QUESTION:
                info.questions.append(name.split("/", 2)[2])
            elif (awaited := rows.run_numbered(int(name))) is not None:
                info.awaited.add(agent=awaited.agent, id=awaited.id)

    def _schedule(self, schedule: Schedule) -> pb.ScheduleInfo:
        last = self._read(lambda: self._rows.run_numbered(schedule.last_run))
        return pb.ScheduleInfo(
            agent=schedule.agent,
            name=schedule.name,
            workflow=schedule.workflow,
            cron=schedule.cron,
            timezone=schedule.timezone,
            due_unix_ms=schedule.due_unix_ms,
            last_run=last.id if last else "",
            is_paused=schedule.due_unix_ms == schedules.PAUSED_UNIX_MS,
            tags=schedule.tags,
            priority=schedule.priority,
        )


_COPIED: Final = [
    name for name in RunRecord._fields if name in pb.RunInfo.DESCRIPTOR.fields_by_name and name != "parent"
]
"""The fields that a run's message has as its record does."""
_OF_LINK: Final = list(pb.RunLink.DESCRIPTOR.fields_by_name)


def _target(ref: common_pb2.AgentRef) -> Target:
    target = messages.target(ref)
    records.check_agent(target)
    return target


def _work(work: pb.Work, version: int) -> Work:
    checks.check_name("namespace", work.namespace)
    checks.check_count("workflows", len(work.workflows), limits.WORKFLOWS)
    records.check_numbers(run=work.run)
    lacks_journal = _lacks_journal(work, version)
    return Work(work.namespace, list(work.workflows), work.prefix, work.agent, work.run, lacks_journal)


def _lacks_journal(work: pb.Work, version: int) -> bool:
    return not work.has_journal and version >= Since.JOURNALED_RUNS


def _member[E: (runs.IfBusy, RunStatus, records.OutputKind, schedules.Change)](kind: type[E], number: int) -> E:
    try:
        return kind(number)
    except ValueError:
        raise Invalid(f"{number} is not a known {kind.__name__}") from None


def _events(events: Sequence[pb.OutputEvent]) -> tuple[records.OutputEvent, ...]:
    return tuple(
        records.OutputEvent(_member(records.OutputKind, each.kind), each.step, each.attempt, each.value)
        for each in events
    )


def _next(schedule: Schedule, now: int) -> int:
    """Return the next time of a schedule. Counting from now makes all missed times fire once."""
    try:
        return next_time_unix_ms(schedule.cron, schedule.timezone, now)
    except Invalid as error:  # This node lacks a time zone that another one had.
        log.warning(
            "cannot compute the next time of a schedule", extra={"event": "schedule_unreadable", "why": error.message}
        )
        return now + _BROKEN_SCHEDULE_MS
