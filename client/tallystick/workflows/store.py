"""The requests for the runs, inboxes and schedules of a namespace."""

from __future__ import annotations

import asyncio
import itertools
import logging
import math
from collections.abc import AsyncGenerator, Callable, Collection, Iterable, Mapping, Sequence
from contextlib import aclosing, suppress
from copy import replace
from datetime import datetime, timedelta
from functools import partial
from typing import TYPE_CHECKING, Any, Final, Literal, TypeAlias, cast

from tallystick._client_state.calls import ClientCalls
from tallystick._common.call_limits import RUNS_READ
from tallystick._connection.calls import Answer
from tallystick._connection.for_run import for_run
from tallystick._connection.watch import follow
from tallystick._model.digests import digest_number
from tallystick._model.json import JSON, JSONLike, Key, check_text, dumps, key_text, to_time
from tallystick._model.log import Consistency
from tallystick._model.question_names import is_hold
from tallystick._model.run_errors import other_options
from tallystick._model.shaped import without_shape
from tallystick._model.step_names import prefix_of_delays
from tallystick._model.tags import tag_texts
from tallystick._warnings import WarningCode, warn, with_code
from tallystick.errors import Denied, Invalid, NotFound, Reason, Refused
from tallystick.payloads.payloads import Payloads
from tallystick.runs.call_identity.identity import NOTE
from tallystick.runs.errors.stored_errors import rebuilt_error, size_warning, stored_error_text
from tallystick.runs.notes import DIVERGED, VERSION
from tallystick.runs.questions import Questions
from tallystick.runs.refusals import refusal
from tallystick.runs.retries.failures import call_after
from tallystick.runs.retry import mark_final
from tallystick.runs.scope import CURRENT
from tallystick.runs.serialization.large_results import LargeResults
from tallystick.runs.serialization.lookalikes import replaced_marks
from tallystick.runs.step_values import Step
from tallystick.runs.unsaved_turns import turn_warnings
from tallystick.secrets.escaping import as_written, may_have_references
from tallystick.v1 import common_pb2, workflow_pb2
from tallystick.workflows.arguments import Arguments, classes_of, without_details
from tallystick.workflows.hold_question import HoldQuestion
from tallystick.workflows.tagging import send_tagged
from tallystick.workflows.values import (
    STATUSES,
    TRIAL,
    RunInfo,
    RunName,
    RunStatus,
    ScheduleInfo,
    WorkerInfo,
    WorkersLost,
    run_info,
    schedule_info,
    steps_name,
    worker_info,
)

if TYPE_CHECKING:
    from grpc.aio import UnaryStreamMultiCallable, UnaryUnaryMultiCallable

    from tallystick.v1.workflow_pb2_grpc import WorkflowServiceAsyncStub as Stub

type Duration = timedelta | float
"""A `timedelta`, or seconds."""

IfBusy: TypeAlias = Literal["queue", "reject", "interrupt", "replace"]

LONGEST_S: Final = 100 * 365 * 86400
"""Maximum length of a sleep, a delay or a timeout in a workflow."""

_IF_BUSY: Final = {
    "queue": workflow_pb2.IF_BUSY_UNSPECIFIED,
    "reject": workflow_pb2.IF_BUSY_REJECT,
    "interrupt": workflow_pb2.IF_BUSY_INTERRUPT,
    "replace": workflow_pb2.IF_BUSY_REPLACE,
}
_FOR_RUN: Final = (workflow_pb2.StartRunRequest, workflow_pb2.SendMessageRequest, workflow_pb2.SetScheduleRequest)
_HELD: Final = "held"
_LIKE_TIMESTAMP_S: Final = 1.5e9
_PAGE: Final = 200

logger = logging.getLogger(__name__)


class WorkflowStore:
    """The runs, inboxes and schedules of one namespace.

    Args:
        has_secrets: False for a store that only reads values, and leaves the references to secrets in them.
    """

    def __init__(self, calls: ClientCalls, namespace: str, actor: str, *, has_secrets: bool = True) -> None:
        self.calls: Final = calls
        self.namespace: Final = namespace
        self.actor: Final = actor
        payloads = Payloads(calls, namespace=namespace, actor=actor, consistency=Consistency.LINEARIZABLE)
        self.values: Final = LargeResults(payloads, calls.guard if has_secrets else None)

    @property
    def questions(self) -> Questions:
        return Questions(self.calls, self.namespace, self.calls.client.agent)

    def ref(self, agent: str) -> common_pb2.AgentRef:
        return common_pb2.AgentRef(namespace=self.namespace, agent=agent)

    def is_same(self, other: WorkflowStore) -> bool:
        """Return whether both reach the same namespace of the same cluster."""
        return self.namespace == other.namespace and self.calls.endpoints.overlap(other.calls.endpoints)

    async def load(self, text: bytes) -> JSON:
        """Return a stored value as the program gets it."""
        return cast("JSON", without_shape(await self.load_shaped(text)))

    async def load_shaped(self, text: bytes) -> JSON:
        """Return a stored result for `Types.convert`."""
        return await self.values.restored(await self.values.load(text, None))

    async def write[RequestT, AnswerT: Answer](
        self, method: Callable[[Stub], UnaryUnaryMultiCallable[RequestT, AnswerT]], request: RequestT, key: str = ""
    ) -> AnswerT:
        """Send a write that is safe to repeat."""
        if isinstance(request, _FOR_RUN):
            request.for_run = for_run(self.calls, self.namespace)
            if (
                not isinstance(request, workflow_pb2.SendMessageRequest)
                and request.tagged.workflow
                and request.workflow
            ):
                return await send_tagged(partial(self.write, method, key=key), request)
        answer = await self.calls.write(lambda node: method(node.workflows), request, key=key, timeout_s=None)
        self.calls.session.saw_header(answer.header)
        return answer

    async def read[RequestT, AnswerT: Answer](
        self, method: Callable[[Stub], UnaryUnaryMultiCallable[RequestT, AnswerT]], request: RequestT
    ) -> AnswerT:
        return await self.calls.read(
            lambda node: method(node.workflows), request, consistency=Consistency.LINEARIZABLE, timeout_s=None
        )

    def follow[RequestT, AnswerT: Answer](
        self,
        method: Callable[[Stub], UnaryStreamMultiCallable[RequestT, AnswerT]],
        request: RequestT,
        response_type: type[AnswerT],
    ) -> AsyncGenerator[AnswerT]:
        """Yield the messages of a stream. If its node fails, `request` is sent to another, as it is by then."""
        return follow(self.calls, lambda node: method(node.workflows), request, response_type)

    async def get(self, agent: str, run_id: str, *, is_brief: bool = False) -> workflow_pb2.RunResponse:
        request = workflow_pb2.RunRequest(agent=self.ref(agent), id=run_id, is_brief=is_brief)
        return await self.read(lambda stub: stub.GetRun, request)

    def texts_of(self, arguments: Arguments, trace: JSON = None) -> tuple[bytes, bytes]:
        """Return the JSON text that identifies a run, and that with its details if it has any."""
        arguments = arguments.in_trace(self.calls.trace_of_start(trace))
        stored = arguments.to_store()
        return self.values.text(arguments.identity), self.values.text(stored) if arguments.details else b""

    async def get_many(self, names: Sequence[tuple[str, str]]) -> AsyncGenerator[workflow_pb2.RunInfo | None]:
        """Yield the runs with these agents and ids, with their results. None stands for one that `get` refuses."""
        count = 0
        with suppress(Refused):
            while count < len(names):
                wanted = [workflow_pb2.RunName(agent=each[0], id=each[1]) for each in names[count : count + RUNS_READ]]
                request = workflow_pb2.GetRunsRequest(namespace=self.namespace, runs=wanted)
                for run in (await self.read(lambda stub: stub.GetRuns, request)).runs:
                    count += 1
                    yield run if run.number else None
        for name in names[count:]:  # The refusal may concern only one of them.
            try:
                yield (await self.get(*name)).run
            except Refused:
                yield None

    async def get_with_others(self, agent: str, run_id: str) -> workflow_pb2.RunInfo:
        """Read a run with its result. The first caller in a pass of the event loop reads for all of them."""
        own: asyncio.Future[workflow_pb2.RunInfo | None] = asyncio.get_running_loop().create_future()
        batch, found = self.calls.runs_to_read.setdefault(self.namespace, {}), []
        batch[own] = agent, run_id
        if len(batch) == 1:
            try:
                try:
                    await asyncio.sleep(0)
                finally:
                    del self.calls.runs_to_read[self.namespace]
                if len(batch) > 1:
                    found = [run async for run in self.get_many(list(batch.values()))]
            finally:  # If this caller is cancelled or fails, the others read for themselves.
                for future, run in itertools.zip_longest(batch, found):
                    if not future.done():
                        future.set_result(run)
        return await own or (await self.get(agent, run_id)).run

    async def ended(self, agent: str, run_id: str) -> workflow_pb2.RunInfo:
        """Wait for the end of a run, and return it with its result."""
        request = workflow_pb2.FollowRunRequest(agent=self.ref(agent), id=run_id, skips_statuses=True)
        async with aclosing(self.follow(lambda stub: stub.FollowRun, request, workflow_pb2.FollowRunResponse)) as news:
            while not (response := await anext(news)).is_last:
                pass
        return response.run

    async def start(self, request: workflow_pb2.StartRunRequest, arguments: Arguments) -> workflow_pb2.RunResponse:
        """Start a run. If its id is known, the classes in its arguments count beside their JSON."""
        own = "" if request.continues else classes_of(arguments.details)
        try:
            started = await self.start_with_texts(request, *self.texts_of(arguments))
        except Invalid as error:
            may_be_equal = _has_other_arguments(error) and not request.continues
            stored = await self._arguments_of(request) if may_be_equal else None
            if not (stored and (former := arguments.as_stored(stored, arguments.former_identities()))):
                raise
            started = await self.start_with_texts(request, *self.texts_of(former))
        is_first_link = started.replayed and not started.run.link.number  # A successor has replaced the arguments.
        if own and is_first_link and replaced_marks(classes_of(await self._arguments_of(request)), own):
            raise Invalid(
                f"agent {request.agent.agent!r} already has a run {request.id!r} whose arguments have the same JSON, "
                "but another class",
                reason=Reason.KEY_REUSED,
                metadata={"run": request.id},
            )
        return started

    async def _arguments_of(self, request: workflow_pb2.StartRunRequest) -> JSON:
        with suppress(Denied, NotFound):
            return await self.load((await self.get(request.agent.agent, request.id)).run.arguments)
        return {}

    async def start_with_texts(
        self, request: workflow_pb2.StartRunRequest, text: bytes, detailed: bytes
    ) -> workflow_pb2.RunResponse:
        what = f"the JSON of the arguments of workflow {request.workflow}"
        request.arguments, request.actor = await self.values.store_text(text, None, what), self.actor
        if detailed:
            request.detailed_arguments = await self.values.store_text(detailed, None, what)
        # The nodes compare the stored text of the arguments, which clients escape in different ways, or not at all.
        if request.continues and may_have_references(text) and (plain := dumps(as_written(text))) != text:
            request.arguments = await self._continued_arguments(request, plain) or request.arguments
        try:
            started = await self.write(lambda stub: stub.StartRun, request, request.id)
        except Invalid as error:
            if not _has_other_arguments(error) or (known := await self._equal_run(request, text)) is None:
                raise
            started, known.replayed = known, True
        if started.replayed and request.options and _has_other_options(started, request):
            raise other_options(started.run.agent, started.run.id)
        if started.replayed and request.if_busy == workflow_pb2.IF_BUSY_REPLACE and started.run.cancel:
            hint = "run %s of agent %s was cancelled or replaced, so a start with its id does nothing. Use another id"
            warn(logger, hint, started.run.id, started.run.agent, code=WarningCode.RUN_NOT_STARTED)
        return started

    async def _equal_run(self, request: workflow_pb2.StartRunRequest, text: bytes) -> workflow_pb2.RunResponse | None:
        """Return the run with the id of a start, if its arguments differ from `text` only in how they are escaped."""
        if may_have_references(text):
            with suppress(Denied, NotFound):
                known = await self.get(request.agent.agent, request.id)
                found = await self.values.load(known.run.arguments, None)
                forms = found, dumps(without_details(as_written(found)))
                if (
                    known.run.workflow == request.workflow
                    and not known.run.link.number
                    and dumps(as_written(text)) in forms
                ):
                    return known
        return None

    async def retry_or_wake(self, run: workflow_pb2.RunInfo, retries: int, key: str = "") -> None:
        """Retry a failed run, or have a held one replayed."""
        if hold := next(filter(is_hold, run.questions), ""):
            await self.wake(run.agent, hold)
        else:
            await self.retry(run.agent, run.id, retries, key)

    async def retry(self, agent: str, run_id: str, retries: int, key: str = "", from_call: str = "") -> None:
        cleanup = await self.cleanup_of(agent, run_id)
        await self.queue_again(agent, run_id, retries, key, from_call)
        if cleanup:
            warn(
                logger,
                "run %s of agent %s called %s after the error that ended it. The retry is right if that call belongs "
                "to another item of a batch, or to a fallback whose own error has ended the run. But if it undid "
                "earlier steps, a retry still counts them as done, so start a new run instead, and end such a saga "
                "with GiveUp",
                run_id,
                agent,
                cleanup,
                code=WarningCode.STEPS_UNDONE,
            )

    async def cleanup_of(self, agent: str, run_id: str) -> str:
        """Return the name of a step or a write that has followed the error of a failed run, or ""."""
        run = (await self.get(agent, run_id)).run
        with suppress(Refused):  # A caller may retry a run without being able to read a large error.
            return call_after(await self.failure(run))
        return ""

    async def queue_again(self, agent: str, run_id: str, retries: int, key: str = "", from_call: str = "") -> None:
        """Retry a failed run, unless it has been retried more often than this by now, or with this key."""
        request = workflow_pb2.RetryRunRequest(agent=self.ref(agent), id=run_id, retries=retries, key=key)
        if from_call:
            request.id, request.from_call, request.from_call_of = "", from_call, run_id
        await self.write(lambda stub: stub.RetryRun, request)

    async def failure(self, run: workflow_pb2.RunInfo) -> dict[str, Any]:
        """Return what a failed run has stored about its error, such as an effect that followed it. Otherwise {}."""
        return cast("dict[str, Any]", await self.load(run.result)) if STATUSES[run.status] is RunStatus.FAILED else {}

    async def _continued_arguments(self, request: workflow_pb2.StartRunRequest, plain: bytes) -> bytes | None:
        """Return the stored arguments of an unfinished run that 0.3.0 has started with this unescaped text."""
        async with aclosing(self.unfinished_arguments(request.agent.agent, request.workflow)) as texts:
            async for stored in texts:
                with suppress(NotFound):
                    if await self.values.load(stored, None) == plain:
                        return stored
        return None

    async def unfinished_arguments(self, agent: str, workflow: str) -> AsyncGenerator[bytes]:
        """Yield the stored arguments of one page of an agent's open and failed runs, the newest first."""
        unfinished = set(RunStatus) - {RunStatus.DONE, RunStatus.CANCELLED}
        async with aclosing(self.pages("", agent, workflow, unfinished)) as pages:
            for run in (await anext(pages)).runs:
                with suppress(NotFound):
                    yield (await self.get(run.agent, run.id)).run.arguments

    async def info(self, run: workflow_pb2.RunInfo, now_unix_ms: int, *, is_paused: bool) -> RunInfo:
        """Convert a run, without its arguments and result."""
        info = run_info(run, now_unix_ms, is_paused=is_paused)
        if info.is_held:
            return await self.with_hold(info, is_paused=is_paused)
        if info.status is RunStatus.WAITING and run.due_unix_ms > now_unix_ms and not (is_paused or run.has_no_delays):
            with suppress(Refused):  # The caller may have no right to read steps.
                return replace(info, detail=await self._why_delayed(run) or info.detail)
        return info

    async def with_values(self, info: RunInfo, run: workflow_pb2.RunInfo) -> RunInfo:
        """Add the arguments of a run, and its result or error."""
        if not run.arguments:  # A node of 0.4.0 has listed it.
            run = (await self.get(run.agent, run.id)).run
        info = replace(info, arguments=without_details(await self.load(run.arguments)))
        if run.workflow.startswith(TRIAL):
            given = cast("dict[str, Any]", info.arguments)["kwargs"]
            given.pop("case", None)
            info = replace(info, origin=RunName(*given.pop("origin", ("", ""))), origin_call=given.pop("call", ""))
        if info.status is RunStatus.FAILED is STATUSES[run.status]:
            return replace(info, error=await self.error_text(run))
        return replace(info, result=await self.load(run.result)) if info.status is RunStatus.DONE else info

    async def with_hold(self, info: RunInfo, *, is_paused: bool) -> RunInfo:
        """Add what the question of its hold says to a run, if it is held."""
        if info.is_held:
            with suppress(NotFound):  # The hold has just ended.
                hold = HoldQuestion(await self.questions.get(info.agent, info.hold), self.namespace, info.id)
                detail = info.detail if is_paused else hold.divergence.message
                return replace(info, detail=detail, divergence=hold.divergence, resolve_commands=hold.commands)
        return info

    async def wake(self, agent: str, hold: str) -> None:
        """Have a held run replayed, by withdrawing the question of its hold. A decision that came first is kept."""
        await self.questions.withdraw_unanswered(agent, hold)

    async def _why_delayed(self, run: workflow_pb2.RunInfo) -> str:
        """Return the reason and the end of the delay that a run waits for, or "". `delays.py` writes these notes."""
        steps = self.calls.client.agent(run.agent).steps.list(prefix=prefix_of_delays(run.token), results=True)
        notes: dict[str, Any] = {step.name: step.result async for step in steps if isinstance(step.result, dict)}
        replaced = {name for note in notes.values() for name in note.get("names", ())}
        retries = run.retries - run.link.retries
        current = [note for name, note in notes.items() if name not in replaced and note.get("retries") == retries]
        for note in current:
            until_unix_ms = note.get("until_unix_ms", 0)
            # A later pause may be that of a step which has been cancelled.
            wakes_earlier = "failed" not in note or run.due_unix_ms == run.deadline_unix_ms
            if until_unix_ms == run.due_unix_ms or (until_unix_ms > run.due_unix_ms and wakes_earlier):
                return f"{note['why']} {to_time(until_unix_ms):%Y-%m-%d %H:%M:%S} UTC"
        return ""

    async def emitted(self, run: workflow_pb2.RunInfo) -> list[workflow_pb2.OutputEvent]:
        """Return the values that the present link of a run has emitted by now."""
        ref, after_seq = self.ref(run.agent), run.link.outputs
        request = workflow_pb2.FollowRunRequest(agent=ref, id=run.id, wants_output=True, after_seq=after_seq)
        events: list[workflow_pb2.OutputEvent] = []
        async with aclosing(self.follow(lambda stub: stub.FollowRun, request, workflow_pb2.FollowRunResponse)) as pages:
            async for page in pages:
                events += page.output
                if not page.output or events[-1].seq >= page.run.outputs:
                    break
                request.after_seq = events[-1].seq
        return [event for event in events if event.kind == workflow_pb2.OUTPUT_KIND_VALUE]

    async def error(self, run: workflow_pb2.RunInfo) -> Exception:
        """Return the error of a run that has failed."""
        stored = cast("dict[str, Any]", await self.load(run.result))
        if "error" in stored:
            frames = str(stored.get("traceback", "")).rstrip()
            note = frames and f"Run {run.id} of agent {run.agent} raised it here:\n{frames}"
            error = rebuilt_error(stored["error"], note)
            mark_final(error)
            if warning := size_warning(stored["error"]):
                warn(
                    logger,
                    "run %s of agent %s has failed, and %s",
                    run.id,
                    run.agent,
                    warning,
                    code=WarningCode.ERROR_DIFFERS,
                )
            return error
        return WorkersLost(
            f"run {run.id!r} of agent {run.agent!r} has lost {stored['lost_workers']} workers without completing a "
            "step in between. Find out what ends them or cuts them off from the store, and then call retry()"
        )

    async def error_text(self, run: workflow_pb2.RunInfo) -> str:
        """Return `RunInfo.error` for a run that has failed."""
        stored = cast("dict[str, Any]", await self.load(run.result))
        return stored_error_text(stored["error"]) if "error" in stored else f"WorkersLost: {await self.error(run)}"

    async def versions(self, run: workflow_pb2.RunInfo) -> tuple[str, ...]:
        """Return the labels of the workers that have executed a run, in order."""
        notes = sorted(await self._notes(run, VERSION), key=lambda step: step.ended_seq)
        return tuple(str(cast("dict[str, JSON]", each.result)["version"]) for each in notes)

    async def _notes(self, run: workflow_pb2.RunInfo, kind: str) -> list[Step]:
        steps, prefix = self.calls.client.agent(run.agent).steps, f"{steps_name(run.token)}:{NOTE}{kind}:"
        if not (run.started_unix_ms and (await steps.first_completed(prefix))):
            return []
        return [step async for step in steps.list(prefix=prefix, results=True) if isinstance(step.result, dict)]

    async def warnings(self, run: workflow_pb2.RunInfo) -> tuple[str, ...]:
        """Return the different warnings that the replays of a run have stored."""
        notes: dict[str, Any] = {step.name: step.result for step in await self._notes(run, DIVERGED)}
        gone = {name for note in notes.values() for name in note.get("names", ())}
        values = [note for name, note in notes.items() if name not in gone]
        turns = turn_warnings(values) if STATUSES[run.status].has_ended else []
        lost = [with_code(each, WarningCode.TURN_UNSAVED) for each in turns]
        return tuple(dict.fromkeys([*(str(each["warning"]) for each in values if "warning" in each), *lost]))

    async def runs(
        self,
        prefix: str,
        agent: str,
        workflow: str,
        status: str | Iterable[str] | None,
        since: datetime | timedelta | None = None,
        until: datetime | timedelta | None = None,
        *,
        errors: bool = False,
        tags: Mapping[str, str] | None = None,
        values: bool = False,
    ) -> AsyncGenerator[RunInfo]:
        """Yield runs, the newest first. See `Client.runs`."""
        wanted = _status_names(status)
        async with aclosing(
            self.pages(prefix, agent, workflow, wanted, since, until, tags=tags, values=values)
        ) as pages:
            async for page in pages:
                texts = await self.error_texts(page.runs) if errors and not values else {}
                for run in page.runs:
                    if has_status(run, wanted):
                        info = await self.info(run, page.now_unix_ms, is_paused=page.is_paused)
                        info = await self.with_values(info, run) if values else info
                        yield replace(info, error=texts[run.number]) if run.number in texts else info

    async def error_texts(self, runs: Iterable[workflow_pb2.RunInfo]) -> dict[int, str]:
        """Return `RunInfo.error` for those of the listed runs that have failed, by their numbers."""
        texts, failed = {}, workflow_pb2.RUN_STATUS_FAILED
        async for run in self.get_many([(each.agent, each.id) for each in runs if each.status == failed]):
            if run is not None and run.status == failed:
                try:
                    texts[run.number] = await self.error_text(run)
                except Refused as denial:  # A large error is a payload, which the caller may have no right to read.
                    texts[run.number] = f"its error cannot be read: {denial}"
        return texts

    async def pages(
        self,
        prefix: str,
        agent: str,
        workflow: str,
        status: str | Iterable[str] | None,
        since: datetime | timedelta | None = None,
        until: datetime | timedelta | None = None,
        *,
        below: int = 0,
        tags: Mapping[str, str] | None = None,
        values: bool = False,
    ) -> AsyncGenerator[workflow_pb2.ListRunsResponse]:
        check_text(prefix=prefix, agent=agent, workflow=workflow)
        request = workflow_pb2.ListRunsRequest(
            namespace=self.namespace,
            prefix=prefix,
            agent=agent,
            workflow=workflow,
            statuses=status_numbers(status),
            below=below,
            limit=_PAGE,
            tags=tag_texts(tags),
            with_values=values,
        )
        while True:
            page = await self.page(request)
            if request.below == below:  # A `timedelta` counts back from cluster time, which only this answer tells.
                request.since_unix_ms = _past_unix_ms("since", since, page.now_unix_ms)
                request.until_unix_ms = _past_unix_ms("until", until, page.now_unix_ms)
            first, end = request.since_unix_ms, request.until_unix_ms or math.inf
            for index, run in reversed(list(enumerate(page.runs))):  # The first page was read without the times.
                if not first <= (run.ended_unix_ms or run.created_unix_ms) < end:
                    del page.runs[index]
            yield page
            if not page.next_below:
                return
            request.below = page.next_below

    async def page(self, request: workflow_pb2.ListRunsRequest) -> workflow_pb2.ListRunsResponse:
        page = await self.read(lambda stub: stub.ListRuns, request)
        if request.tags and page.runs and not page.runs[0].tags:  # A node of 0.4.0 ignores the filter, and has no tags.
            page.ClearField("runs")
            page.next_below = 0
        return page

    async def workers(self) -> list[WorkerInfo]:
        request = workflow_pb2.ListWorkersRequest(namespace=self.namespace)
        found = await self.read(lambda stub: stub.ListWorkers, request)
        return [worker_info(each) for each in found.workers]

    async def resume(self) -> bool:
        return (await self.write(lambda stub: stub.ResumeRuns, workflow_pb2.ResumeRunsRequest())).was_paused

    async def send(self, ref: common_pb2.AgentRef, message: JSONLike, key: str, run: str = "") -> None:
        request = workflow_pb2.SendMessageRequest(agent=ref, value=self.values.text(message), actor=self.actor, run=run)
        request.key, request.run_key = ("", key) if run else (key, "")
        try:
            await self.write(lambda stub: stub.SendMessage, request, key)
        except Invalid as error:  # Nodes before 0.4.0 compare the shape too.
            if error.reason is not Reason.KEY_REUSED or without_shape(message) is message:
                raise
            await self.send(ref, without_shape(message), key, run)

    async def overdue_schedule(self, agent: str, name: str) -> ScheduleInfo | None:
        """Return a schedule if it has missed a time and the caller may read it."""
        with suppress(Denied):
            async with aclosing(self.schedules(agent)) as schedules:
                async for each in schedules:
                    if each.agent != agent:  # Longer names come after its own.
                        break
                    if each.name == name and each.due.timestamp() * 1000 <= self.calls.runtime.unix_ms():
                        return each
        return None

    async def schedules(self, prefix: str) -> AsyncGenerator[ScheduleInfo]:
        check_text(prefix=prefix)
        request = workflow_pb2.ListSchedulesRequest(namespace=self.namespace, prefix=prefix, limit=_PAGE)
        while True:
            page = await self.read(lambda stub: stub.ListSchedules, request)
            for schedule in page.schedules:
                yield schedule_info(schedule)
            if not page.more:
                return
            request.after_agent, request.after_name = page.schedules[-1].agent, page.schedules[-1].name


def start_request(
    ref: common_pb2.AgentRef,
    workflow: str,
    run_id: Key | None,
    at: datetime | Duration | None,
    timeout: Duration | None,
    if_busy: IfBusy,
    budget: bytes = b"",
    *,
    is_own_budget: bool = False,
) -> workflow_pb2.StartRunRequest:
    """Check the options of `Agent.start`, and return its request without the arguments.

    Only a budget of the start's own counts among its options, since a deploy may change a declared one.
    """
    if if_busy not in _IF_BUSY:
        raise Invalid(
            f"if_busy is 'queue', 'reject', 'interrupt' or 'replace', not {if_busy!r}", metadata={"field": "if_busy"}
        )
    run_id = key_text(run_id)
    if run_id == "" or not isinstance(run_id, str | None):
        raise Invalid("the id of a run is a number, a UUID or a text that is not empty", metadata={"field": "id"})
    check_text(workflow=workflow, id=run_id)
    if isinstance(at, int | float) and _LIKE_TIMESTAMP_S < at <= LONGEST_S:
        error = Invalid(
            f"`at` counts seconds from now, so {workflow} would start in decades. Pass a time as a datetime, or such a "
            "delay as a timedelta",
            metadata={"field": "at"},
        )
        raise error if (scope := CURRENT.get()) is None else refusal(scope, error)
    request = workflow_pb2.StartRunRequest(
        agent=ref,
        id=run_id or "",
        workflow=workflow,
        at_unix_ms=unix_ms_of("at", at) if isinstance(at, datetime) else 0,
        delay_ms=0 if at is None or isinstance(at, datetime) else milliseconds("at", at),
        timeout_ms=0 if timeout is None else max(1, milliseconds("timeout", timeout)),
        if_busy=_IF_BUSY[if_busy],
        budget=budget,
    )
    if run_id:
        times = [request.at_unix_ms, request.delay_ms, request.timeout_ms]
        request.options = digest_number([*times, if_busy, budget.decode() if is_own_budget else ""])
    return request


def milliseconds(field: str, duration: Duration) -> int:
    """Return a duration in milliseconds, rounded up; 0 for a negative one."""
    seconds: Any = duration.total_seconds() if isinstance(duration, timedelta) else duration
    if isinstance(seconds, bool) or not isinstance(seconds, int | float) or not abs(seconds) <= LONGEST_S:
        raise Invalid(f"{field} must be a timedelta or seconds, of at most 100 years", metadata={"field": field})
    return max(0, math.ceil(seconds * 1000))


def unix_ms_of(field: str, time: datetime) -> int:
    """Return a time in milliseconds since 1970, rounded up."""
    if time.utcoffset() is None:
        raise Invalid(f"{field} needs a time zone, since workers may be in another one", metadata={"field": field})
    return max(1, math.ceil(time.timestamp() * 1000))


def _past_unix_ms(field: str, time: datetime | timedelta | None, now_unix_ms: int) -> int:
    if time is None:
        return 0
    if isinstance(time, datetime) and time.utcoffset() is not None:
        return unix_ms_of(field, time)
    if isinstance(time, timedelta) and time >= timedelta(0):
        return max(1, now_unix_ms - milliseconds(field, time))
    text = f"{field} must be a datetime with a time zone, or a positive timedelta that counts back from now"
    raise Invalid(text, metadata={"field": field})


def _has_other_arguments(error: Invalid) -> bool:
    return error.reason is Reason.KEY_REUSED and error.metadata.get("field") != "options"


def _has_other_options(known: workflow_pb2.RunResponse, request: workflow_pb2.StartRunRequest) -> bool:
    """Compare what is known of a run that has no digest of its options, as those of earlier releases have none."""
    has_other_time = request.at_unix_ms and known.at_unix_ms not in (0, request.at_unix_ms)
    return bool(has_other_time) or known.run.timeout_ms != request.timeout_ms


def _status_names(status: str | Iterable[str] | None) -> set[str]:
    wanted = {each.lower() for each in ([status] if isinstance(status, str) else status or ())}
    if unknown := sorted(wanted - {*RunStatus, _HELD}):
        raise Invalid(
            f"a status is one of {', '.join(RunStatus)} and held, not {unknown[0]!r}", metadata={"field": "status"}
        )
    return wanted


def has_status(run: workflow_pb2.RunInfo, wanted: Collection[str]) -> bool:
    """Return whether a run that a node has listed for `status_numbers` is wanted, which a waiting one may not be."""
    only_held = _HELD in wanted and RunStatus.WAITING not in wanted
    return not only_held or STATUSES[run.status] != RunStatus.WAITING or any(map(is_hold, run.questions))


def status_numbers(status: str | Iterable[str] | None) -> list[workflow_pb2.RunStatus.ValueType]:
    """Return the statuses to ask a node for. It knows a held run only as one that waits."""
    wanted = {RunStatus.WAITING if each == _HELD else each for each in _status_names(status)}
    return [number for number, each in STATUSES.items() if each in wanted]
