"""`RunHandle`: wait for a run, read its output, cancel and retry it. Also the other writes, which runs record."""

from __future__ import annotations

import asyncio
import functools
import logging
from collections.abc import AsyncGenerator, Iterable
from contextlib import AsyncExitStack, aclosing, suppress
from copy import replace
from os import PathLike
from typing import Any, Final, Literal, cast

from tallystick._common.call_limits import UNSERVED_S
from tallystick._connection.for_run import for_run
from tallystick._model.json import JSON, Key, check_text, key_text
from tallystick._model.question_names import is_hold
from tallystick._model.serialize import check_no_masked_secret, sent_json
from tallystick._model.shaped import with_shape, without_shape
from tallystick._util.must_await import must_await
from tallystick._warnings import WarningCode, warn, with_code
from tallystick.errors import Compacted, Conflict, Denied, Invalid, Reason, Refused, TallystickError
from tallystick.runs.call_identity.former_calls import Values
from tallystick.runs.call_identity.identity import RESULT
from tallystick.runs.current import FRAMEWORK_LOOPS
from tallystick.runs.pitfalls import warn_once
from tallystick.runs.refusals import refuse
from tallystick.runs.run import recorded
from tallystick.runs.scope import CURRENT
from tallystick.runs.serialization.arguments_and_results import Types, sent_shape
from tallystick.runs.serialization.large_results import payload_reference
from tallystick.v1 import common_pb2, permit_pb2, workflow_pb2
from tallystick.workflows.arguments import Arguments
from tallystick.workflows.budgets import budget_warnings
from tallystick.workflows.decorator import Workflow
from tallystick.workflows.execution import Execution, check_no_budget, current_execution
from tallystick.workflows.hold_question import HoldQuestion
from tallystick.workflows.run_calls import RunCall, call_to_repeat, read_calls
from tallystick.workflows.store import WorkflowStore, milliseconds
from tallystick.workflows.suspension import Wait
from tallystick.workflows.tagging import tagging_of
from tallystick.workflows.values import (
    STATUSES,
    TRIAL,
    OutputEvent,
    RunCancelled,
    RunInfo,
    RunName,
    RunStatus,
    ScheduleInfo,
    is_unserved,
    schedule_info,
    steps_name,
    why_cancelled,
    why_unserved,
)

_AWAITED_READS: Final = 10
"""Number of awaited runs that `RunHandle.info` reads to find one that is held."""

logger = logging.getLogger(__name__)


class RunHandle[ResultT]:
    """One stored run. `Agent.start` and `Agent.get_run` return it, and any client can have one for the same run.

    Every method raises `NotFound` (`RUN_NOT_FOUND`) if the run doesn't exist, or has been removed.
    """

    def __init__(self, store: WorkflowStore, agent: str, run_id: str, types: Types | None = None) -> None:
        check_text(id=run_id)
        self._store = store
        self._agent = agent
        self._id = run_id
        self._types = types
        self.source = store, types  # `Agent.results` reads and converts the results of many handles together.

    def __repr__(self) -> str:
        return f"RunHandle({self._agent!r}, {self._id!r})"

    @property
    def agent(self) -> str:
        """The name of the run's agent."""
        return self._agent

    @property
    def id(self) -> str:
        """The id of the run, which is unique for its agent."""
        return self._id

    @must_await
    async def result(self, *, timeout_s: float | None = None) -> ResultT:
        """Wait until the run has ended, and return its result or raise its error.

        A workflow that waits here gives up its worker meanwhile, and remembers the outcome.

        Args:
            timeout_s: how long to wait. The run continues afterwards.

        Raises:
            RunCancelled: the run was cancelled.
            WorkersLost: the run has lost more workers than its `max_recoveries`.
            TimeoutError: it has not ended in time.
            Conflict: `RUN_CIRCLE`, the calling workflow would wait for itself.
        """
        return cast("ResultT", converted_result(self, await self._stored_result(timeout_s)))

    async def _stored_result(self, timeout_s: float | None = None) -> JSON:
        if timeout_s is not None:
            milliseconds("timeout_s", timeout_s)
        execution = current_execution()
        identity: JSON = [self._store.namespace, self._agent, self._id]
        if execution is not None and execution.store.is_same(self._store):
            own = RunHandle[JSON](execution.store, self._agent, self._id)  # This client may be on another event loop.
            look = functools.partial(own._awaited, execution)
            with execution.children.awaiting(self._agent, self._id):
                return await execution.waits.recorded(RESULT, identity, timeout_s, look, own._ended_unix_ms)
        return await recorded(RESULT, identity, lambda _: self._waited(timeout_s))

    @must_await
    async def status(self) -> RunStatus:
        """Return the status of the run: queued, running, waiting, done, failed or cancelled."""

        async def read(_key: str) -> JSON:
            return STATUSES[(await self._store.get(self._agent, self._id, is_brief=True)).run.status].value

        return RunStatus(cast("str", await recorded("run.status", [self._agent, self._id], read)))

    async def info(self) -> RunInfo:
        """Return all that the store knows of the run: its times, what it waits for, its usage, result and error."""
        found = await self._store.get(self._agent, self._id)
        run, info = found.run, await self._store.info(found.run, found.now_unix_ms, is_paused=found.is_paused)
        unreported = [with_code(each, WarningCode.BUDGET_UNREPORTED) for each in budget_warnings(run)]
        info = replace(info, warnings=(*await self._store.warnings(run), *unreported))
        info = replace(info, versions=await self._store.versions(run))
        if info.status is RunStatus.WAITING and (held := await self._first_held(run)):
            info = replace(info, detail=f"{info.detail}; run {held.id} of agent {held.agent} is held")
        return await self._store.with_values(info, run)

    async def calls(self) -> list[RunCall]:
        """Return the calls that the run has made so far, in order. The calls inside a step follow that step.

        A model call has its request. Other calls have none, since their arguments may be credentials. The list is empty
        once retention has removed the run's steps.

        Example:
            for call in await run.calls():
                print("  " * call.depth + call.name, call.request, call.result)
        """
        run = (await self._store.get(self._agent, self._id, is_brief=True)).run
        if not run.workflow.startswith(TRIAL):
            return await read_calls(self._store, run)
        from tallystick.workflows.trials.reading import case_of_fork

        return case.run_calls() if (case := await case_of_fork(self._store, run)) else []

    async def fork(
        self,
        *,
        agent: str,
        at: RunCall | int | str | None = None,
        result: object = ...,
        live: Iterable[object] = (),
    ) -> RunHandle[ResultT]:
        """Start a trial, in which a worker runs the present code on this run's history without any real effect.

        The trial has this run's calls before `at`. From there on, it asks models again and runs what `live` lists. Any
        other call gets the outcome of an equal call of this run, and sleeps are skipped. If this run has no such
        call, the trial fails with `TrialStopped`. So it does at any write but those to its copy of the state and of
        the conversation. This run may be open or may have ended, and stays as it is.

        The trial has this run's id. Its calls, output and state are stored when it ends, and a retry is a new trial.

        Example:
            calls = await run.calls()
            trial = await run.fork(at=calls[3], agent="trial/1")
            print(await trial.result())

        Args:
            agent: A new agent, which gets the trial. Its code still sees this run's agent as `agent.name`.
            at: A call from `calls`, its index or its id. The default is the run's beginning.
            result: Takes the place of that call's result. For a framework, pass what the tool should have returned or
                the text that the model should have answered.
            live: The steps and tools that really run, as functions or by their names. Whatever their own code does
                outside the store does happen.

        Raises:
            AlreadyExists: `AGENT_EXISTS`.
            Invalid: `at` is no call of this run, or is inside a step or a graph's node that isn't live. Or `result` is
                for a call inside the turn of a graph. With `TOO_LARGE`, the run's history has more than 48 MiB.
        """
        from tallystick.workflows.trials.forks import fork

        await fork(self._store, RunName(self._agent, self._id), agent, at, () if result is ... else [result], live)
        return RunHandle(self._store, agent, self._id, self._types)

    async def export(self, path: str | PathLike[str]) -> None:
        """Write the run to a JSON file, on which `tallystick.testing.replay_run` makes trials without a store.

        The file has the run's arguments, the outcomes of its calls, and its agent's state and conversation. It has
        references in place of secrets, but isn't encrypted, and no erasure reaches it. Only its owner may read a
        new file. An existing one is replaced, and keeps its permissions.

        Example:
            await run.export("tests/cases/refund.json")

        Raises:
            Conflict: `RUN_CONFLICT`, it is a trial that hasn't ended.
            Invalid: `TOO_LARGE`, the file would have more than 48 MiB.
            OSError: the file can't be written.
        """
        from tallystick.workflows.trials.case import write_file
        from tallystick.workflows.trials.reading import read_case

        await asyncio.to_thread(write_file, path, await read_case(self._store, self._agent, self._id))

    async def _first_held(self, run: workflow_pb2.RunInfo) -> workflow_pb2.RunName | None:
        readable = [each for each in run.awaited if each.id]
        for each in readable[:_AWAITED_READS]:
            with suppress(Refused):  # It may just have been deleted.
                if any(map(is_hold, (await self._store.get(each.agent, each.id, is_brief=True)).run.questions)):
                    return each
        return None

    async def send(self, message: object, *, key: Key | None = None) -> None:
        """Send a message that only this run can take with `Agent.receive`, such as the reply that it waits for.

        The run gets these messages and those of `Agent.send` in the order in which they were sent. One that it hasn't
        taken by its end is dropped, and never reaches another run. A failed run keeps them for its retry.

        Example:
            await client.agent("users/ann").get_run("booking-7").send("yes", key=event_id)

        Args:
            message: JSON of at most 512 KiB, or a value that Pydantic converts to JSON. It can't be None.
            key: An idempotency key, which is a text, a number or a UUID. Another message to this run with the same key
                is dropped without an error, also after the run has ended.

        Raises:
            Conflict: `RUN_CONFLICT`, the run has ended.
            QuotaExceeded: 1,000 messages are already waiting for the run.
            Undecided: The message may have been stored. Repeat the call with `key=error.metadata["idempotency_key"]`.
        """
        if not self._id:
            raise Invalid("the id of a run can't be empty", reason=Reason.INVALID_NAME, metadata={"field": "id"})
        await send(self._store, self._store.ref(self._agent), message, key_text(key), self._id)

    async def cancel(self, *, force: bool = False, descendants: bool = False) -> None:
        """Cancel the run and its children, without waiting for their ends. A run that has ended stays as it is.

        A queued run ends at once and without cleanup, also if it is queued for a retry. Otherwise its code gets
        `asyncio.CancelledError`, or `tallystick.Cancelled` if it is blocking, and the steps that it calls afterwards
        still run. The cancel also reaches the runs behind a child that has ended, unless they are planned for a later
        time.

        The run ends once the tasks that got the cancel have ended, such as those of an `asyncio.gather`. If they
        outlast its function, it keeps its worker for up to ten minutes, and then ends with a warning. Their errors
        become warnings. Use `asyncio.TaskGroup` if a cleanup may take longer, or must be able to fail the run.

        Outside steps, a write to the agent, an edit of a context, a message, a change of a schedule or a cancel that
        the code has already called is finished first, and then raises the cancel.

        The cancel can also arrive within a `finally` block, and then skips the rest of it. The worker logs a warning
        if the code was handling an error, or if the interrupted step has an `effect_key`, so give your cleanup steps
        one. To finish such a block in any case, catch the cancel around it and call its steps again. Those calls get
        new keys, so they must be safe to repeat.

        The code gets the cancel only once it has repeated the run's history. If it can't, the run is held, and `force`
        still ends it.

        Args:
            force: end the runs at once, without their workers. Nothing is cleaned up, and their permits are free at
                once. A step that is still at work can then exceed a limit. If a descendant has chosen the id of a
                question, that question stays open unless the run waits for it or is held.
            descendants: cancel all open descendants, including planned ones, even if this run has ended. This stops a
                loop in which each run starts its successor. Runs that a cleanup starts are spared without `force`.
        """
        store = self._store
        request = workflow_pb2.CancelRunRequest(
            agent=store.ref(self._agent), id=self._id, is_forced=force, actor=store.actor, descendants=descendants
        )

        async def write(_key: str) -> None:
            answer = await store.write(lambda stub: stub.CancelRun, request)
            if force and answer.run.started_unix_ms and answer.run.status == workflow_pb2.RUN_STATUS_CANCELLED:
                with suppress(Denied):  # The node knows the ids of the code's choice only while the run waits for them.
                    await store.questions.withdraw(self._agent, run=steps_name(answer.run.token))
            if answer.run.status == workflow_pb2.RUN_STATUS_FAILED and not (descendants or CURRENT.get()):
                warn(
                    logger,
                    "run %s of agent %s has already failed, so the cancel hasn't stopped any run that it has started. "
                    "To stop those, cancel it with descendants=True or --descendants",
                    self._id,
                    self._agent,
                    code=WarningCode.CHILD_UNREACHED,
                )

        await recorded("run.cancel", [self._agent, self._id, force, *(["descendants"] if descendants else [])], write)

    async def retry(self, *, from_call: RunCall | int | str | None = None) -> None:
        """Queue a failed run again. It keeps its results, and forgets only the error that ended it.

        A held run is replayed at once, and is held again if the code still differs. One that is held inside a step
        needs this after a deploy, since no timer wakes it.

        If a run has failed with the error of a child, the worker that continues the run retries the child too.
        Steps that the run has undone still count as done, so this logs a warning if an effect followed that error.
        A step that has finished in a `finally` or `except` block keeps its result too, so the same call isn't made
        again when the retry leaves that block. If setup and cleanup must both happen again, start a new run.

        If the error came from a call in `except` or `finally`, and that block has finished a step, begun an effect or
        got an answer or a message, the retry continues in that block. It may be a fallback, so neither the call that
        had led to it nor those that had failed beside that call are made again. The same holds if the
        block's own code raises a new error. If that error only reports the first one, write `raise ... from error`, so
        that the retry repeats the failed call. An error also stays if a replay has failed before the calls that had
        followed it, as may happen after a bad deploy.

        If the run has read its state, a context or a run's status after the error, the retry reads that again. It keeps
        such a read, and warns, if a call outside `except` and `finally` has followed it.

        Other errors stay if any call has followed them, since that call may depend on them. If several items of a batch
        can fail, collect their errors and raise an `ExceptionGroup` of them, so that one retry repeats all those items.
        Pass the item to each of its calls, and give its effects `identified_by` or `once_per`. Otherwise they look like
        those of the later items, so the run is held until you answer `repeat`.

        With unchanged code, a retry fails in the same way again if the run has raised `GiveUp`, has cancelled a child
        that it needs, or has raised its own error because of a stored result. Use `from_call` or start a new run then.

        Example:
            await run.retry(from_call=(await run.calls())[3])

        Args:
            from_call: A call of a failed run to make again, because its stored result was valid but bad. Pass an item
                of `calls`, its index or its id. The steps around it run again too, and nothing is undone. Later steps
                keep their outcomes if they are equal, and later questions are asked again. So is a model, if its
                request differs or belongs to the same turn of a framework. The run is held before any other step that
                it has already made with other arguments.

        Raises:
            Conflict: `RUN_CONFLICT`, the run has neither failed nor is held. With `from_call`, it must have failed.
            Invalid: `from_call` is no call of the run, or can't be made again. That applies to a wait, to a write, to a
                step with `effect_key` or `once_per`, to a graph, and to the calls inside those.
            Compacted: retention has removed a state that the run had read.
        """
        store = self._store

        async def read(_key: str) -> JSON:
            return (await store.get(self._agent, self._id, is_brief=True)).run.retries

        async def write(_key: str) -> None:
            run = (await store.get(self._agent, self._id, is_brief=True)).run
            if from_call is None:
                await store.retry_or_wake(run, retries)
            elif run.retries <= retries:
                await store.retry(self._agent, self._id, retries, from_call=await call_to_repeat(store, run, from_call))

        retries = cast("int", await recorded("run.retries", [self._agent, self._id], read))
        chosen = [] if from_call is None else [from_call.id if isinstance(from_call, RunCall) else from_call]
        await recorded("run.retry", [self._agent, self._id, *chosen], write)

    async def end_step(self, call: RunCall | int | str | None = None) -> str:
        """End a hung step, so that the run gets `StepEnded` from it. Return the step's id, without waiting for that.

        The step gets no further attempt, and its effect may have happened. The error is stored like any other, so each
        replay gets it too. If the run doesn't catch it, the run fails, and `retry` makes the step again. For a step
        with `once_per` and no `effect_key`, it first asks whether the effect has happened. If the worker is lost before
        it has stored the error, the step is made again as after any crash.

        An async step is cancelled, as by `timeout_s`. Nothing can stop a plain function, so its thread stays, and may
        still have its effect after the run has gone on. Its result is dropped, and it can make no further call. The
        run's other steps get a minute to finish, and then a worker replays the run on a new thread.

        Example:
            await client.agent("imports").get_run("may").end_step()

        Args:
            call: A call from `calls`, its index or its id. The default is the innermost step that is in progress.

        Raises:
            Conflict: `RUN_CONFLICT`, no worker is executing that step now, or the worker is of 0.4.0 or before.
            Invalid: The run is in several steps at once, so you have to choose one.
        """
        from tallystick.workflows.hung_steps import end_step

        identity: JSON = [self._agent, self._id, call.id if isinstance(call, RunCall) else call]
        ended = await recorded("run.end_step", identity, lambda _: end_step(self._store, self._agent, self._id, call))
        return cast("str", ended)

    async def resolve(
        self, decision: Literal["keep", "repeat"], *, call: str | None = None, hold: str | None = None
    ) -> None:
        """Let a held run pass the difference between the code and its history that `RunInfo.divergence` describes.

        A decision counts for this run alone. To let all runs continue, deploy the divergence's `remedy` instead.
        Neither decision withdraws text that the run has emitted, so its output may keep both the earlier and the new.

        Example:
            async for held in client.runs(status="held"):
                if held.divergence and held.divergence.arguments == ("prompt",):
                    await client.agent(held.agent).get_run(held.id).resolve("keep", hold=held.hold)

        Args:
            decision: With "keep", the arguments that differ no longer count for that step, so each of its calls gets
                the stored result. A stored call that never finished is made again with its effect key. With "repeat",
                the code passes this one difference: it makes the new call, with a new effect key, or leaves out the
                stored call that it no longer makes. So "repeat" can make an effect happen a second time.
            call: The stored call that the new one replaces, as `tallystick run show` lists it. "keep" then applies to
                that one call, and needs this if several fit whose single arguments aren't stored. If parallel
                tasks have made them, a wrong choice swaps their results.
            hold: The `RunInfo.hold` that your decision is about. It is required once the run has had a decision, so
                that a decision which arrives twice can't also apply to the run's next hold.

        Raises:
            Conflict: `RUN_CONFLICT`, the run isn't held, or `hold` doesn't name its present hold.
            Invalid: The hold doesn't offer this decision, or `call` doesn't name one of the stored calls that fit.
                `RunInfo.resolve_commands` shows what it offers.
        """
        check_text(call=call, hold=hold)
        if (verb := str(decision).strip().lower()) not in ("keep", "repeat"):
            raise Invalid(f"the decision is 'keep' or 'repeat', not {verb[:50]!r}", metadata={"field": "decision"})

        async def write(_key: str) -> None:
            run, questions = (await self._store.get(self._agent, self._id, is_brief=True)).run, self._store.questions
            if (held := next(filter(is_hold, run.questions), None)) is None:
                text = f"run {self._id!r} is {STATUSES[run.status]} and not held, so there is nothing to decide"
                if not STATUSES[run.status].has_ended and run.status != workflow_pb2.RUN_STATUS_WAITING:
                    text += (
                        " now. A held run is replayed from time to time, and after a decision, a retry or a cancel. "
                        "Wait until `tallystick run show` says that it is held, and then decide. That needs a worker"
                    )
                raise Conflict(text, reason=Reason.RUN_CONFLICT, metadata={"run": self._id})
            question = HoldQuestion(await questions.get(self._agent, held), self._store.namespace, self._id)
            await questions.answer(held, question.answer(verb, call, hold), self._agent, None)

        await recorded("run.resolve", [self._agent, self._id, verb, call, *filter(None, [hold])], write)

    async def output(self, *, after: int | str | None = None) -> AsyncGenerator[OutputEvent]:
        """Yield what the run emits, each event once and in order, until an event of the kind "end".

        Readers connect to the cluster's leader, so adding nodes doesn't spread their load.

        Example:
            async for event in run.output(after=last_event_id):
                if event.kind == "value":
                    print(event.value, end="")

        Args:
            after: the `seq` of the last event that the reader has. It may be text, as from a `Last-Event-ID` header.

        Raises:
            Compacted: the run ended so long ago that its output has been removed, or a long chain of
                `Agent.continue_as` no longer has the events behind `after`.
        """
        text = str(after or 0).strip()
        if not (text.isascii() and text.isdigit() and len(text) < 19):
            raise Invalid(f"after must be the seq of an event, not {text[:50]!r}", metadata={"field": "after"})
        request = workflow_pb2.FollowRunRequest(
            agent=self._store.ref(self._agent), id=self._id, wants_output=True, after_seq=int(text)
        )
        async with AsyncExitStack() as stack:
            if (execution := current_execution()) is not None and execution.run.loop is asyncio.get_running_loop():
                stack.enter_context(execution.suspension.reading_output())
            async for response in await stack.enter_async_context(aclosing(self._follow(request))):
                run = response.run
                if run.outputs > request.after_seq and not run.output_bytes and STATUSES[run.status].has_ended:
                    raise Compacted(f"the output of run {self._id!r} has been removed", advice="Use the run's result.")
                for event in response.output:
                    request.after_seq, step = event.seq, event.step if event.attempt else ""
                    if event.kind == workflow_pb2.OUTPUT_KIND_VALUE:
                        value = await self._store.values.restored(event.value)
                        yield OutputEvent(event.seq, "value", value, step, event.attempt)
                    elif event.kind == workflow_pb2.OUTPUT_KIND_RESET:
                        yield OutputEvent(event.seq, "reset", None, step, event.attempt)
                await self._has_yielded(run, request.after_seq if response.output else run.outputs)
                if response.is_last:
                    yield OutputEvent(run.outputs, "end", STATUSES[run.status].value)
                    return

    def _follow(self, request: workflow_pb2.FollowRunRequest) -> AsyncGenerator[workflow_pb2.FollowRunResponse]:
        return self._store.follow(lambda stub: stub.FollowRun, request, workflow_pb2.FollowRunResponse)

    async def _ended(self) -> workflow_pb2.RunInfo:
        return await self._store.ended(self._agent, self._id)

    async def _has_yielded(self, _run: workflow_pb2.RunInfo, _seq: int, /) -> None:
        """Take note that `output` has yielded all events up to a seq. It is also called when the status changes."""

    async def _waited(self, timeout_s: float | None) -> JSON:
        calls = self._store.calls
        looking: list[asyncio.Task[None]] = []

        async def look() -> None:
            async with calls.looking_for_workers:
                await self._warn_if_unserved()

        def start_looking() -> None:
            looking.append(asyncio.create_task(look()))

        calls.use_loop()
        (long_waits := calls.long_waits).call_later(2 * UNSERVED_S, start_looking)
        try:
            run = await (self._ended() if timeout_s is None else self._ended_within(timeout_s))
        finally:
            long_waits.cancel(start_looking)
            for each in looking:
                each.cancel()
        return await self._outcome(run)

    async def _ended_within(self, timeout_s: float) -> workflow_pb2.RunInfo:
        """Return the run when it has ended, or as it is after the timeout."""
        try:
            async with asyncio.timeout(timeout_s):
                return await self._ended()
        except TimeoutError:
            return await self._store.get_with_others(self._agent, self._id)

    async def _holder_ahead(self, run: workflow_pb2.RunInfo) -> permit_pb2.ListedPermit | None:
        """Return a run that has the permit for which this one waits. A block keeps its permit after a crash."""
        from tallystick.runs.limits.permits import first_holder_ahead

        has_begun = run.status in (workflow_pb2.RUN_STATUS_RUNNING, workflow_pb2.RUN_STATUS_WAITING)
        with suppress(TallystickError):
            return await first_holder_ahead(self._store.calls, self._store.ref(run.agent)) if has_begun else None
        return None

    async def _warn_if_unserved(self) -> None:
        """Look whether the run or the first one that holds it up lacks a worker."""
        with suppress(TallystickError):
            found = await self._store.get(self._agent, self._id, is_brief=True)
            for awaited in found.run.awaited[:1]:
                found = await self._store.get(awaited.agent, awaited.id, is_brief=True)
            if holder := await self._holder_ahead(found.run):
                found = await self._store.get(holder.agent, holder.run, is_brief=True)
            if found.run.behind:
                found = await self._store.get(found.run.agent, found.run.behind, is_brief=True)
            if is_unserved(found.run, found.now_unix_ms) and not found.is_paused:
                why = why_unserved(found.run.workflow, found.run.takers)
                warn_once(
                    f"a run of workflow {found.run.workflow} is waited for, but {why}. Start a worker with "
                    "client.worker or `tallystick work`",
                    code=WarningCode.NO_WORKER,
                )

    async def _ended_unix_ms(self) -> int:
        run = (await self._store.get(self._agent, self._id, is_brief=True)).run
        return run.ended_unix_ms if STATUSES[run.status].has_ended else 0

    async def _awaited(self, execution: Execution, wait: Wait) -> JSON:
        await execution.children.retry_if_left(self._agent, self._id)
        run = await self._store.get_with_others(self._agent, self._id)
        if not STATUSES[run.status].has_ended:
            execution.check_other_agent(self._agent)
            ended = await execution.waits.waiting(replace(wait, runs=(run.number,)), self._ended)
            run = ended or await self._store.get_with_others(self._agent, self._id)
        if await execution.waits.is_late(wait, run.ended_unix_ms):
            raise TimeoutError(f"run {self._id!r} of agent {self._agent!r} has ended only after the timeout")
        return await self._outcome(run)

    async def _outcome(self, run: workflow_pb2.RunInfo) -> JSON:
        match STATUSES[run.status]:
            case RunStatus.DONE:
                return await self._store.load_shaped(run.result)
            case RunStatus.FAILED:
                raise await self._store.error(run)
            case RunStatus.CANCELLED:
                raise RunCancelled(f"run {self._id!r} of agent {self._agent!r} has no result: {why_cancelled(run)}")
            case status:
                raise TimeoutError(f"run {self._id!r} of agent {self._agent!r} is still {status}")


async def start(store: WorkflowStore, request: workflow_pb2.StartRunRequest, arguments: Arguments) -> tuple[str, str]:
    """Store a run and return its agent and id. A calling run starts it once, and a workflow becomes its parent."""
    execution, caller, given_id = current_execution(), CURRENT.get(), request.id
    if execution is not None and execution.store.is_same(store):
        request.parent.agent, request.parent.id = execution.agent[1], execution.id
    else:
        check_no_budget(request.workflow)
    if execution is not None and not request.HasField("parent"):
        warn_once(
            f"a workflow starts {request.workflow} in another namespace or store ({store.namespace}), so that run is "
            "not its child: no cancel or retry reaches it, and its usage isn't added",
            code=WarningCode.CHILD_UNREACHED,
        )

    async def write(key: str) -> JSON:
        request.id = given_id or key[-20:] or store.calls.runtime.new_key()[-20:]
        # The run's cancel may be stored already. It then covers this child, unless the code is cleaning up after it.
        is_before_cancel = execution is not None and not execution.cancellation.is_delivered
        request.inherits_cancel = is_before_cancel and request.HasField("parent")
        try:
            started = await store.start(request, arguments)
        except Invalid as error:
            if caller is not None and error.metadata.get("field") == "options":
                await refuse(caller, error)
            raise
        return started.run.id

    identity: list[JSON] = [store.namespace, request.agent.agent, request.workflow, given_id, arguments.identity]
    run_id = cast("str", await recorded("agent.start", identity, write, target=identity[:3], values=arguments.values))
    agent = request.agent.agent
    if execution is not None and request.HasField("parent"):
        execution.children.was_started(agent, run_id)
        if FRAMEWORK_LOOPS.get() and (scope := CURRENT.get()):
            execution.tool_children.was_started(scope, agent, run_id)
    return agent, run_id


async def send(
    store: WorkflowStore, ref: common_pb2.AgentRef, message: object, given_key: str | None, run: str = ""
) -> None:
    """Add a message to an inbox, for any run or for the one with this id. A run that calls this sends it once."""
    if message is None:
        raise Invalid(
            "a message cannot be None, which `receive` returns if there is none", metadata={"field": "message"}
        )
    value, shape = sent_json(message), sent_shape(message)
    if payload_reference(value) is not None:  # A later execution would get the payload's content in its place.
        raise Invalid("a message cannot have just the keys $result and names", metadata={"field": "message"})

    async def write(key: str) -> None:
        check_no_masked_secret(message, value)
        shaped = with_shape(identity[2], shape)
        try:
            await store.send(ref, shaped, store.calls.key(given_key or key), run)
        except Invalid as error:  # Earlier releases sent such a message without the classes of its objects.
            if caller is not None and error.reason is Reason.TOO_LARGE and without_shape(shaped) is not shaped:
                await refuse(caller, error)
            raise

    caller, to_run = CURRENT.get(), [run] if run else []
    identity: list[JSON] = [store.namespace, ref.agent, value, given_key, *to_run]
    values = Values([store.namespace, ref.agent, message, given_key, *to_run], identity)
    await recorded("agent.send", identity, write, target=[*identity[:2], *to_run], values=values)


async def schedule(
    store: WorkflowStore,
    ref: common_pb2.AgentRef,
    name: str,
    workflow: str,
    arguments: Arguments,
    cron: str,
    timezone: str,
    named: Workflow[Any] | str,
) -> ScheduleInfo:
    """Set a schedule. A run that calls this sets it once, so it doesn't undo later changes."""
    if not for_run(store.calls, store.namespace):  # Otherwise the node checks this.
        check_no_budget(workflow)

    async def write(_key: str) -> JSON:
        text = await store.values.store(arguments.to_store(), None)
        request = workflow_pb2.SetScheduleRequest(
            agent=ref, name=name, workflow=workflow, arguments=text, cron=cron, timezone=timezone, actor=store.actor
        )
        # A declared budget comes with each claim, so a deploy can change it.
        if not isinstance(named, str) and named.has_own_budget:
            request.budget = named.budget_text
        if tagging := tagging_of(named):
            tagging.add_to(request)
        request.key = store.calls.runtime.new_key()
        if trace := store.calls.trace_of_start():
            request.trace = store.values.text(trace)
        overdue = await store.overdue_schedule(ref.agent, name)
        if overdue and overdue.cron.lower().split() == cron.lower().split():
            request.cron = overdue.cron  # The nodes would take another spelling for other times.
        info = (await store.write(lambda stub: stub.SetSchedule, request)).schedule
        if overdue and (overdue.cron, overdue.timezone) != (info.cron, info.timezone):
            warn_once(
                f"schedule {name!r} of agent {ref.agent} has got other times while it was overdue, so the run that "
                f"was due at {overdue.due.isoformat()} may not have been started. If you need it, start it yourself",
                code=WarningCode.RUN_NOT_STARTED,
            )
        return info.SerializeToString()

    stored = await recorded(
        "agent.schedule",
        [ref.agent, name, workflow, arguments.identity, cron, timezone],
        write,
        target="schedules",  # A changed step may choose another name for the same schedule.
        values=arguments.values,
    )
    return schedule_info(workflow_pb2.ScheduleInfo.FromString(cast("bytes", stored)))


async def unschedule(store: WorkflowStore, ref: common_pb2.AgentRef, name: str) -> None:
    """Delete a schedule. A run that calls this deletes it once."""
    check_text(name=name)

    async def write(_key: str) -> None:
        request = workflow_pb2.DeleteScheduleRequest(agent=ref, name=name, key=store.calls.runtime.new_key())
        await store.write(lambda stub: stub.DeleteSchedule, request)

    await recorded("agent.unschedule", [ref.agent, name], write, target="schedules")


async def change_schedule(
    store: WorkflowStore, ref: common_pb2.AgentRef, name: str, change: Literal["pause", "resume", "trigger"]
) -> ScheduleInfo:
    """Pause, resume or trigger a schedule. A run that calls this does so once."""
    check_text(name=name)
    if change != "pause":
        check_no_budget(f"the run of schedule {name!r}")

    async def write(key: str) -> JSON:
        number = workflow_pb2.ScheduleChange.Value(f"SCHEDULE_CHANGE_{change.upper()}")
        request = workflow_pb2.ChangeScheduleRequest(agent=ref, name=name, change=number, actor=store.actor)
        request.key = key or store.calls.runtime.new_key()
        return (await store.write(lambda stub: stub.ChangeSchedule, request)).schedule.SerializeToString()

    stored = await recorded(f"agent.{change}_schedule", [ref.agent, name], write, target="schedules")
    return schedule_info(workflow_pb2.ScheduleInfo.FromString(cast("bytes", stored)))


def converted_result(run: RunHandle[Any], stored: JSON) -> object:
    """Return a run's result as it is annotated."""
    types = run.source[1]
    return without_shape(stored) if types is None else typed_result(types, stored, [run.agent, run.id], counts=False)


def typed_result(types: Types, stored: JSON, run: JSON, *, counts: bool) -> object:
    """Do the same without a handle. Each replay gets the same values for new fields; see `Scope.first_defaults`."""
    if (scope := CURRENT.get()) is None or scope.run.has_ended:
        return types.convert("return", stored)
    stored = types.with_first_defaults(stored, functools.partial(scope.first_defaults, run, counts=counts))
    return types.convert("return", stored)
