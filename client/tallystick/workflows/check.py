"""`Client.check_runs`: replay the open runs with new code, before that code is deployed.

A check is an execution without a lease, in which a call that has no stored outcome never returns. The journal decides
about it as it does for a worker. Once the code can get no further, it is unwound as for a suspension, so its `finally`
blocks make no call either.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Sequence
from contextlib import aclosing, suppress
from copy import replace
from typing import Any, Final, NoReturn, cast

from msgspec import Struct

from tallystick._connection.calls import REFUSE_WRITE
from tallystick._model.divergence import Divergence
from tallystick._model.json import decode
from tallystick.errors import Denied, Invalid, NotFound, Reason
from tallystick.leases.worker_lease import ClaimedLease
from tallystick.runs.call import Call
from tallystick.runs.call_identity.identity import CHILD, LIMIT, ONCE
from tallystick.runs.divergence import Difference
from tallystick.runs.errors.tracebacks import described
from tallystick.runs.log import AgentLog, StoredStep
from tallystick.runs.rest import UNSEEN_S
from tallystick.runs.scope import Scope, outside_runs
from tallystick.v1 import workflow_pb2
from tallystick.workflows.chains import continued_by
from tallystick.workflows.code import suspended
from tallystick.workflows.control import WorkflowControl
from tallystick.workflows.decorator import Workflow
from tallystick.workflows.execution import Blocking, Execution
from tallystick.workflows.output import OutputWriter
from tallystick.workflows.store import WorkflowStore
from tallystick.workflows.values import STATUSES, RunCheck, RunStatus
from tallystick.workflows.worker import check_workflows

CHECK_LIMIT_S: Final = 10.0
"""Default time that the check of a run waits for code that makes no call."""
CHECKED_AT_ONCE: Final = 20
"""Number of runs that a check replays at the same time."""

_ATTEMPTS: Final = 3
_LOOK_AGAIN_S: Final = 0.02
_QUIET_LOOKS: Final = 5
_UNWIND_S: Final = 1.0


class Checker(Struct, frozen=True):
    """Checks the open runs of a namespace. `Client.check_runs` explains the options."""

    store: WorkflowStore
    open_log: Callable[[WorkflowStore, str], AgentLog]
    workflows: Sequence[Workflow[Any]]
    blocking: Blocking | None
    prefix: str
    ignore: Collection[str]
    limit_s: float
    progress: Callable[[int, int], object] | None

    async def check_all(self) -> list[RunCheck]:
        """Return a result for each run that is still open, the newest first."""
        check_workflows(self.workflows, is_blocking=self.blocking is not None)
        if not self.limit_s > 0:
            raise Invalid("limit_s must be greater than 0", metadata={"field": "limit_s"})
        ignored = {self.ignore} if isinstance(self.ignore, str) else set(self.ignore)
        statuses = [each for each in RunStatus if not each.has_ended]
        async with aclosing(self.store.pages(self.prefix, "", "", statuses)) as pages:
            names = [(run.agent, run.id) async for page in pages for run in page.runs if run.workflow not in ignored]
        left, results = iter(names), dict[tuple[str, str], RunCheck | None]()

        async def work() -> None:
            for name in left:
                results[name] = await self._check(*name)
                if self.progress is not None:
                    self.progress(len(results), len(names))

        with outside_runs():
            tasks = [asyncio.create_task(work()) for _ in range(CHECKED_AT_ONCE)]
            try:
                await asyncio.gather(*tasks)
            finally:
                for task in tasks:
                    task.cancel()
                await asyncio.wait(tasks)
        return [result for name in names if (result := results[name]) is not None]

    async def _check(self, agent: str, run_id: str) -> RunCheck | None:
        """Workers continue meanwhile. So a run that seems changed is read again, unless it has stood still."""
        result, seen = None, None
        for _ in range(_ATTEMPTS):
            try:
                found = await self.store.get(agent, run_id)
            except NotFound as error:
                if error.reason is not Reason.RUN_NOT_FOUND:
                    raise
                return None
            run, status = found.run, STATUSES[found.run.status]
            if status.has_ended:
                return None
            if seen == (run.epoch, run.cancel, status) and status is not RunStatus.RUNNING:
                break
            seen = run.epoch, run.cancel, status
            if (workflow := next((each for each in self.workflows if each.name == run.workflow), None)) is None:
                return RunCheck(agent, run_id, run.workflow, problem="the code has no workflow of that name")
            # A task of its own, since the refusal of writes stays in its context.
            result = await asyncio.create_task(_DryExecution(self, found, workflow).check())
            if result.is_unchanged:
                break
        return result


def _figures(text: bytes) -> Collection[str]:
    """Return the names in the JSON text of a budget or of a run's usage."""
    return cast("dict[str, float]", decode(text or b"{}"))


class _NoLease:
    is_held = False

    def lose(self) -> None:
        pass


class _DryControl(WorkflowControl):
    """Stops each call that has no stored outcome. `Agent.limit` needs none."""

    makes_calls = False

    def __init__(self, *parts: Any) -> None:
        super().__init__(*parts)
        self.stopped: Final[list[Call]] = []

    async def admit(self, call: Call) -> None:
        await super().admit(call)
        if call.label == LIMIT and not call.has_outcome:
            call.found = StoredStep(is_completed=True)
        elif not call.has_outcome:
            self.stopped.append(call)
            try:
                await asyncio.wait([self._suspension.over])
            finally:
                if not self._suspension.over.done():  # It has lost a race.
                    self.stopped.remove(call)
            await self._suspension.check_not_over()


class _DryExecution(Execution):
    """The check of one run. Its output goes to a writer that is never started."""

    control_class = _DryControl

    def __init__(self, checker: Checker, found: workflow_pb2.RunResponse, workflow: Workflow[Any]) -> None:
        run, store, lease = found.run, checker.store, cast("ClaimedLease", _NoLease())
        run.has_run_before = bool(run.started_unix_ms)
        log, writer = checker.open_log(store, run.agent), OutputWriter(store)
        super().__init__(run, workflow, log, lease, writer, checker.blocking, lambda: None)
        self._dry = cast("_DryControl", self.control)
        self._replay.journal.hold = self._note_hold
        self._divergence: Divergence | None = None
        self._limit_s, self._has_tried_write = checker.limit_s, False
        self._with_dollars = {each.name for each in checker.workflows if "dollars" in _figures(each.budget_text)}
        awaits = (
            run.wants_message or run.questions or run.awaited or run.conditions or run.due_unix_ms > found.now_unix_ms
        )
        self._was_waiting = run.status == workflow_pb2.RUN_STATUS_WAITING and bool(awaits) and not run.cancel

    async def check(self) -> RunCheck:
        REFUSE_WRITE.set(self._refuse_write)
        run = self._stored
        result, arguments = RunCheck(run.agent, run.id, run.workflow), await self.store.load(run.arguments)
        agent = self._agent if self._blocking is None else self._blocking.agent(self._agent)
        self.run.given_agent = agent
        try:
            self._workflow.with_arguments(agent, arguments)
        except (TypeError, Invalid) as error:
            return replace(result, problem=f"its arguments don't fit ({error})")
        if not run.has_run_before:
            return result
        await self._load()
        fill = self._scope.first_defaults
        function = self._workflow.with_arguments(agent, arguments, fill=fill)
        with self._scope.entered():
            code = self._code.start(function)
        try:
            self.cancellation.start()
            problem = await self._until_stopped(code)
        finally:
            self.cancellation.close()
            self.suspension.mark_over(unwinds=True)
            await asyncio.wait([code], timeout=_UNWIND_S)
            code.cancel()
        if found := self._divergence:
            result = replace(result, new_call=found.new_call, may_repeat=(*filter(None, [found.stored_call]),))
            return replace(result, problem=f"it would be held. {found.message}", divergence=found)
        problem = problem or self._replay.class_problem or await self._missing_price()
        return replace(result, problem=problem, unchecked=self._unchecked())

    async def _note_hold(self, scope: Scope, difference: Difference) -> NoReturn:
        self._divergence = self._divergence or difference.divergence
        raise await self.suspension.hold(scope)

    def _unchecked(self) -> tuple[str, ...]:
        """Return the calls at which the check has stopped, and behind which a worker has more history to repeat."""
        stored, is_behind = self._replay.stored, self._replay.journal.is_behind(self._scope)
        stopped = [each for each in self._dry.stopped if not _is_only_question(each)]
        calls = [each for each in stopped if is_behind or stored.made_in([each.name]) or _has_own_history(each)]
        return tuple(each.name.removeprefix(ONCE).removeprefix(f"{self.run.name}:") for each in calls)

    async def _forget(self, names: Collection[str]) -> None:
        self._replay.notes.drop(self._replay.notes.named(names))

    def _refuse_write(self) -> NoReturn:
        self._has_tried_write |= not self.suspension.over.done()
        raise suspended()

    async def _until_stopped(self, code: asyncio.Future[object]) -> str:
        """Wait until the code gets no further or would be held. Return what else is wrong with it, or ""."""
        now_s, journal, scope = self.run.loop.time, self._replay.journal, self._scope
        asked, since_s, quiet_looks, ending = 0, now_s(), 0, None
        try:
            while not (self._divergence or self._has_tried_write or quiet_looks == _QUIET_LOOKS):
                await asyncio.wait([ending or code], timeout=_LOOK_AGAIN_S)
                if self.suspension.over.done():
                    return "the store did not answer during its replay"
                error = code.exception() if code.done() and not code.cancelled() else None
                if ending and ending.done():
                    has_failed = isinstance(error, Exception) and self._was_waiting
                    return f"its replay fails with {described(error)}" if error and has_failed else ""
                if code.done() and ending is None:
                    with outside_runs():
                        ending = asyncio.create_task(journal.reach(scope, error=None if continued_by(error) else error))
                if asked != len(scope.asked):
                    asked, since_s = len(scope.asked), now_s()
                elif now_s() - since_s >= self._limit_s + UNSEEN_S * 1.1 * bool(journal.cursor(scope).waiter_count):
                    is_unknown = journal.is_behind(scope) and not self._dry.stopped
                    return f"its replay has spent more than {self._limit_s:g} s outside steps" if is_unknown else ""
                is_idle = 0 < len(self._dry.stopped) == self.suspension.calls
                quiet_looks = (
                    quiet_looks + 1 if is_idle and not (journal.is_behind(scope) and self._code.may_continue()) else 0
                )
        finally:
            if ending:
                ending.cancel()
        if self._has_tried_write and not self._divergence and journal.is_behind(scope):
            return "it makes a write outside steps, behind which the check can't look"
        return ""

    async def _missing_price(self) -> str:
        """Say if a budget that the code declares can't count the run's model calls, or return ""."""
        has_model = any(label.startswith("model/") for label in self.unpriced_calls)
        if "graph.run" in self.unpriced_calls:  # Its model calls are no steps, so only their usage shows them.
            used = _figures(self._stored.usage)
            has_model |= "input_tokens" in used and "dollars" not in used
        if not (has_model and self._with_dollars and (workflow := await self._workflow_with_dollars())):
            return ""
        return (
            f"its model has no price, so the budget for dollars of workflow {workflow} would fail the run at any "
            "further model call. Pass price= to its adapter, with zeros if the model is free"
        )

    async def _workflow_with_dollars(self) -> str:
        """Return the workflow of the run, or of an open ancestor, that declares a budget for dollars; otherwise ""."""
        run = self._stored
        with suppress(NotFound, Denied):
            while run.workflow not in self._with_dollars or STATUSES[run.status].has_ended:
                parent = run.parent.id and (await self.store.get(run.parent.agent, run.parent.id, is_brief=True)).run
                if not parent or parent.number >= run.number:  # A later run has got the id of the parent.
                    return ""
                run = parent
            return run.workflow
        return ""


def _is_only_question(call: Call) -> bool:
    """Return whether no history follows a call's answer. After an interrupt, a graph's node repeats its calls."""
    return bool(call.step and call.step.step.only_asks) and call.label != "graph.interrupt"


def _has_own_history(call: Call) -> bool:
    """Return whether a call is an unfinished plain child or graph, whose calls or checkpoints are stored elsewhere."""
    return call.was_begun and (call.label.startswith(CHILD) or call.label == "graph.run")
