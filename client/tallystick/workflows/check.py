"""`Client.check_runs`: replay the open runs with new code, before that code is deployed.

A check is an execution without a lease, in which a call that has no stored outcome never returns. Once the code can get
no further, it is unwound as for a suspension, so its `finally` blocks make no call either.

Every stored call that the replay hasn't reached, and that is or may be an effect, is reported: as one that may be
repeated, or else as unchecked.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Sequence
from contextlib import aclosing, suppress
from dataclasses import dataclass, replace
from typing import Any, Final, NoReturn, cast

from tallystick._model.digests import digest_of
from tallystick._model.json import decode
from tallystick._rpc.calls import REFUSE_WRITE
from tallystick.errors import Denied, Invalid, NotFound, Reason
from tallystick.leases.lease import ClaimedLease
from tallystick.runs.call import Call
from tallystick.runs.changes.candidates import APPROVAL, is_adapters_marker, is_of_program, is_unmarked_effect
from tallystick.runs.changes.lost_questions import Asked, asked_questions
from tallystick.runs.changes.outdated_decisions import SKIPS_ANSWER
from tallystick.runs.identity import ASK, CHILD, LIMIT, NAMED_STEP, STEP, WAITS
from tallystick.runs.limits.limit_block import AROUND, entry_digest
from tallystick.runs.limits.permits import Permit
from tallystick.runs.log import AgentLog, StoredStep
from tallystick.runs.notes import ASKED, BEGUN
from tallystick.runs.scope import outside_runs
from tallystick.runs.step_function import EFFECTS
from tallystick.runs.stored_calls import StoredCall
from tallystick.runs.threads import watching_threads
from tallystick.v1 import workflow_pb2
from tallystick.workflows.cancelled_replay import DryCancelledReplay
from tallystick.workflows.code import suspended
from tallystick.workflows.control import WorkflowControl
from tallystick.workflows.decorator import Workflow
from tallystick.workflows.execution import Blocking, Execution
from tallystick.workflows.new_errors import NewErrors, described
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


@dataclass(frozen=True, slots=True)
class Checker:
    """Checks the open runs of a namespace. `Client.check_runs` explains the options."""

    store: WorkflowStore
    open_log: Callable[[WorkflowStore, str], AgentLog]
    workflows: Sequence[Workflow[Any]]
    blocking: Blocking | None
    prefix: str
    ignore: Collection[str]
    strict: bool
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

        with outside_runs(), watching_threads():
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
    """Stops each call that has no stored outcome. Once `enters_blocks` is done, `Agent.limit` needs none."""

    def __init__(self, errors: NewErrors, *parts: Any) -> None:
        super().__init__(*parts)
        self.errors: Final = errors
        self.stopped: Final[list[Call]] = []
        self.enters_blocks: Final[asyncio.Future[None]] = asyncio.get_running_loop().create_future()
        self._taken: set[Permit] = set()
        """The permits of the stored blocks in which the code makes a new call."""

    def _is_shut_out(self, call: Call) -> bool:
        """Return whether new calls have all permits for a block, so that they are made before its stored ones."""
        holders = [each for each in self._taken if not each.is_over and entry_digest(each, "") == call.digest]
        return any(len(holders) >= each.limit.concurrency for each in holders if each.limit.concurrency)

    async def admit(self, call: Call) -> None:
        if not self._cancellation.is_wanted or self._cancellation.may_first_reach(call):
            self.errors.at(call)
        await super().admit(call)
        if not call.has_outcome:
            self.stopped.append(call)
            if not (self.enters_blocks.done() or call.caller.scope.run.replay.stored.get(call.name)):
                self._taken.update(AROUND.get())
            ends = [self._suspension.over, *([self.enters_blocks] if call.label == LIMIT else [])]
            try:
                await asyncio.wait(ends, return_when=asyncio.FIRST_COMPLETED)
                if self._is_shut_out(call):
                    await asyncio.wait([self._suspension.over])
            finally:
                if not self._suspension.over.done():  # It has lost a race, or enters its block.
                    self.stopped.remove(call)
            await self._suspension.check_not_over()
            call.found = StoredStep(is_completed=True)


class _DryExecution(Execution):
    """The check of one run. Its output goes to a writer that is never started."""

    def __init__(self, checker: Checker, found: workflow_pb2.RunResponse, workflow: Workflow[Any]) -> None:
        run, store, lease = found.run, checker.store, cast("ClaimedLease", _NoLease())
        run.has_run_before = bool(run.started_unix_ms)
        log, writer = checker.open_log(store, run.agent), OutputWriter(store)
        super().__init__(run, workflow, log, lease, writer, checker.blocking, lambda: None, is_strict=checker.strict)
        parts = self._step_output, self._delays, self._code, self.suspension, self.cancellation
        errors = NewErrors(self._scope, self.cancellation.progress)
        self._replay.control = self._dry = _DryControl(errors, run, store, *parts)
        self._replay.divergence.decide = self._note_hold
        self._cancelled_replay = self._dry_cancel = DryCancelledReplay(self._scope, self.cancellation, self._hold)
        self._why_held = ""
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
            self._workflow.with_arguments(agent, arguments, is_strict=self.is_strict)
        except (TypeError, Invalid) as error:
            return replace(result, problem=f"its arguments don't fit ({error})")
        if not run.has_run_before:
            return result
        await self._load()
        fill = self._scope.first_defaults
        function = self._workflow.with_arguments(agent, arguments, is_strict=self.is_strict, fill=fill)
        with self._scope.entered():
            code = self._code.start(function)
        try:
            self.cancellation.start(self._last_kept)
            problem = await self._until_stopped(code)
        finally:
            self.cancellation.close()
            self.suspension.mark_over(unwinds=True)
            await asyncio.wait([code], timeout=_UNWIND_S)
            code.cancel()
        problem = self._why_held or problem or await self._hidden_error(code) or self._dry_cancel.problem()
        problem = problem or self._replay.class_problem or await self._missing_price()
        effects = await self._unasked_effects()
        at_risk = dict.fromkeys([*filter(self._may_repeat, effects), *await self._replaced_effects()])
        others = [each for each in effects if each not in at_risk and not self._is_left_by_retry(each)]
        others += [*await self._unreached_effects(), *self._unreached_questions(), *self._interrupted_tasks()]
        others = others or self._waiting_tools()
        repeated = tuple(each.short_name for each in at_risk)
        unchecked = tuple(dict.fromkeys(each.short_name for each in others))
        has_turn_ahead = await self._has_turn_ahead()
        new_call = await self._new_call(or_wait=bool(repeated) or has_turn_ahead)
        new_call = new_call or (ASK if self._replaces_question() else "")
        if new_call and has_turn_ahead and not (problem or repeated):
            problem = "a new call comes before a stored turn of an agent, which may get another input"
        if not (problem or repeated) and await self._replaces_step_before_question():
            problem = "a changed step comes before its question, whose answer may be about the earlier result"
        if not (problem or repeated) and await self._skips_declined_question():
            problem = f"it continues {SKIPS_ANSWER}"
        if not (problem or repeated) and self._acts_before_open_question():
            problem = "it makes a new effect without having come to its open question, which may yet get a no"
        if not problem and (made := await self._replay.outdated.made_with_newer_results(self._scope)):
            problem = f"a step gets its earlier result back, although {made[0].label} was called with the newer one"
        if not problem and self._replay.outdated.has_changed_turn:
            problem = "a limit, guardrail, validator or output type no longer ends one of its turns as it did before"
        if not problem and self._was_waiting and (label := self._dry.unrecorded_writes.suspect):
            problem = f"it may repeat a call of {label}, since a worker of 0.3.0 made such calls without storing them"
        if problem and is_adapters_marker(new_call):
            new_call = ""
        return replace(result, new_call=new_call, may_repeat=repeated, problem=problem, unchecked=unchecked)

    async def _note_hold(self, call: Call, _passed: Sequence[StoredCall], problem: str) -> None:
        if not self._replay.divergence.is_strict or self.cancellation.is_delivered:
            return
        if self.cancellation.is_wanted:
            await self._dry_cancel.hold(call)
            self._why_held = self._dry_cancel.problem()  # Unlike a worker, the check continues and may meet an error.
        else:
            self._why_held = f"it would be held, because in its replay {problem}"

    async def _forget(self, names: Collection[str]) -> None:
        self._replay.notes.drop(self._replay.notes.named(names))

    def _refuse_write(self) -> NoReturn:
        self._has_tried_write |= not self.suspension.over.done()
        raise suspended()

    async def _until_stopped(self, code: asyncio.Future[object]) -> str:
        """Wait until the code gets no further. Return what is wrong with it, or ""."""
        now_s, stopped = self.run.loop.time, self._dry.stopped
        asked, since_s, quiet_looks = 0, now_s(), 0
        while quiet_looks < _QUIET_LOOKS:
            await asyncio.wait([code], timeout=_LOOK_AGAIN_S)
            if self.suspension.over.done():
                return "the store did not answer during its replay"
            if self._has_tried_write:
                break
            if code.done():
                error = None if code.cancelled() else code.exception()
                if not (isinstance(error, Exception) and (self._was_waiting or await self._unasked())):
                    return ""
                return f"its replay fails with {described(error, explains=True)}"
            if asked != len(self._scope.asked):
                asked, since_s, quiet_looks = len(self._scope.asked), now_s(), 0
            elif now_s() - since_s >= self._limit_s:
                return "" if stopped else f"its replay has spent more than {self._limit_s:g} s outside steps"
            is_idle = 0 < len(stopped) == self.suspension.calls
            quiet_looks = (
                quiet_looks + 1 if is_idle and not (await self._unasked() and self._code.may_continue()) else 0
            )
            if quiet_looks == _QUIET_LOOKS and not self._dry.enters_blocks.done() and await self._unasked():
                self._dry.enters_blocks.set_result(None)  # The stored calls may be inside a block that was added.
                quiet_looks = 0
        return ""

    async def _hidden_error(self, code: asyncio.Future[object]) -> str:
        """Say which error the unwound code was handling at a new call, or return ""."""
        try:
            stop = code.exception() if code.done() else None
        except asyncio.CancelledError as cancel:
            stop = cancel
        if (error := self._dry.errors.behind(stop, explains=True)) and (
            self._was_waiting or self._stored.cancel or await self._unasked()
        ):
            return f"its replay raises {error}"
        return ""

    async def _has_turn_ahead(self) -> bool:
        """Return whether the replay has stopped before a stored turn of a framework's agent."""
        turns = (each for each in await self._unasked() if each.origin.turn_input and not each.origin.outer)
        return any(self._replay.has_result(each.name) and not self._is_left_by_retry(each) for each in turns)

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

    async def _new_call(self, *, or_wait: bool) -> str:
        """A run that was at work just stops at its next call. That is no change, unless it has passed over others."""
        stored = self._replay.stored.by_name
        new = [each.label for each in self._dry.stopped if each.found is None and each.name not in stored]
        if self._has_tried_write and not self._why_held:  # At a hold, the write is the check's own warning.
            new.append("a write outside steps")
        if self._dry_cancel.begins_cleanup or not (self._was_waiting or await self._unasked()):
            return ""
        return next((each for each in new if each not in WAITS), new[0] if new and or_wait else "")

    async def _unasked(self) -> list[StoredCall]:
        return await self._replay.divergence.candidates.unasked(self._scope)

    async def _unasked_effects(self) -> list[StoredCall]:
        divergence, unasked, stored = self._replay.divergence, await self._unasked(), self._replay.stored
        found = [
            each for each in filter(self._may_be_effect, unasked) if await divergence.candidates.may_have_happened(each)
        ]
        inner = await stored.inside_asked_steps(
            [each for each in found if not self._replay.reads_key(each.label)], self._scope
        )
        return [each for each in found if each not in inner]

    async def _replaced_effects(self) -> list[StoredCall]:
        """Return the stored calls that a worker would warn about at the calls that the replay has reached."""
        divergence, new = self._replay.divergence, [call for call in self._new_calls() if call.effect]
        effects, moved = filter(self._replay.is_effect, self._new_calls()), self._replay.outdated.moved_effects
        found = [each for call in new for each in await divergence.candidates.of(call)]
        return found + [each for call in effects for each in await moved(call)] + divergence.mixed_up

    async def _unreached_effects(self) -> list[StoredCall]:
        """Return the stored effects inside the unfinished calls, whose code a worker would execute again."""
        stored, divergence = self._replay.stored, self._replay.divergence
        unasked = await self._unasked()  # This also reads the origins of all calls that weren't asked for.
        begun = [each for call in self._dry.stopped if (each := stored.get(call.name))]
        outer = {digest_of(call.name) for call in self._dry.stopped}
        outer.update(digest_of(task) for tasks in divergence.interrupted.values() for task in tasks)
        unplaced = await stored.inside_steps(unasked, lambda step: step.id in outer)
        effects = [
            each
            for each in (*stored.by_name.values(), *stored.lasting.values())
            if (each in unplaced or not outer.isdisjoint(each.origin.outer_ids))
            and self._is_effect(each)
            and await divergence.candidates.may_have_happened(each)
        ]
        return effects + [each for each in begun if each.label.startswith(CHILD)]

    def _waiting_tools(self) -> list[StoredCall]:
        """Return the tools that have called a step or a subagent, and are unfinished or wait for an approval."""
        stored = self._replay.stored
        outer = {id_ for each in stored.by_name.values() for id_ in each.origin.outer_ids}
        tools = [stored.get(call.name) for call in self._dry.stopped if call.label.startswith("tool/")]
        for label in sorted({call.label for call in self._dry.stopped if call.label.startswith(APPROVAL)}):
            tools += stored.with_label(f"tool/{label.removeprefix(APPROVAL)}")  # One that has asked runs again.
        return [each for each in tools if each and each.id in outer]

    def _interrupted_tasks(self) -> list[StoredCall]:
        """Return the tasks of graphs in which the program's own code has raised an interrupt, and so runs again."""
        tasks = (each for turn in self._replay.divergence.interrupted.values() for each in turn.items())
        return [StoredCall(name, digest_of(name)) for name, is_approval in tasks if not is_approval]

    def _unreached_questions(self) -> list[StoredCall]:
        """Return the questions at which the program's own code waits inside the unfinished calls."""
        replay, outer = self._replay, {digest_of(call.name) for call in self._dry.stopped}
        in_tools = [note for note in replay.notes.of_kind(BEGUN) if note.value.get("asked_in") in outer]
        in_steps = [note for each in outer for note in replay.asked_in.get(each, ())]
        names = sorted({note.value["call"] for note in in_tools + in_steps})
        return [StoredCall(name, digest_of(name)) for name in names if not replay.has_result(name)]

    async def _replaces_step_before_question(self) -> bool:
        """Return whether the replay has stopped at a changed step, and has yet to reach a question that was asked."""
        changed = [each.label for each in self._new_calls() if each.step and is_of_program(self._scope, each.label)]
        passed = [each for label in {*changed} for each in await self._replay.replaced_steps.passed(self._scope, label)]
        asked_seq = max((note.seq for note in self._replay.notes.of_kind(ASKED)), default=0)
        return any(each.seq < asked_seq for each in passed)

    def _replaces_question(self) -> bool:
        """Return whether the replay has stopped at a new question, and has yet to reach one that was asked."""
        asked = {each.call for each in asked_questions(self._replay.notes)}
        is_new = any(each.label == ASK and each.name not in asked for each in self._new_calls())
        return is_new and bool(self._questions_ahead())

    def _acts_before_open_question(self) -> bool:
        """Return whether the replay has stopped at a new effect, and has yet to reach a question that is waited for."""
        is_open = any(each.id in self._stored.questions for each in self._questions_ahead())
        return is_open and self._was_waiting and any(map(self._replay.is_effect, self._new_calls()))

    def _questions_ahead(self) -> list[Asked]:
        notes = self._replay.notes
        due = (each for each, note in asked_questions(notes).items() if not notes.follows_retried_failure(note.seq))
        return [each for each in due if digest_of(each.outermost) not in self._scope.asked]

    async def _skips_declined_question(self) -> bool:
        outdated = self._replay.outdated
        if effect := next(filter(self._replay.is_effect, self._new_calls()), None):
            return bool(await outdated.declined_before(effect))
        # Behind a new step, the code may still come to the question.
        return self._was_waiting and not self._has_new_work() and bool(await outdated.declined_so_far(self._scope))

    def _new_calls(self) -> list[Call]:
        return [each for each in self._dry.stopped if not self._replay.stored.get(each.name)]

    def _has_new_work(self) -> bool:
        """Return whether the replay has stopped at a new call other than a wait. An open wait looks new too."""
        return self._has_tried_write or any(each.label not in WAITS for each in self._new_calls())

    def _is_effect(self, stored: StoredCall) -> bool:
        is_marked = bool(stored.origin.effect or stored.lasting)
        return is_marked or self._replay.reads_key(stored.label) or is_unmarked_effect(stored)

    def _may_be_effect(self, stored: StoredCall) -> bool:
        """0.3.0 didn't store what is an effect. So a step ahead of the replay counts if the code doesn't define it."""
        is_ahead = stored.seq > self._replay.stored.asked_seq
        is_unknown = stored.is_undefined and is_of_program(self._scope, stored.label)
        return self._is_effect(stored) or (is_ahead and is_unknown)

    def _is_left_by_retry(self, stored: StoredCall) -> bool:
        """Return whether a call has handled an error, which unchanged code doesn't meet again after a retry."""
        divergence = self._replay.divergence
        return self.retries > 0 and divergence.candidates.was_in_handler(stored) and not self._has_new_work()

    def _may_repeat(self, stored: StoredCall) -> bool:
        """Return False for an unasked effect if there is reason to expect that a worker will find it."""
        origin, label, new = stored.origin, stored.label, self._new_calls()
        is_passed = any(each.label == label for each in new)
        only_resumes = len(new) < len(self._dry.stopped) and not self._has_new_work()
        if stored.lasting:  # Unlike `once_per`, the name for `agent.step` is unknown until the code gets there.
            is_named = label == NAMED_STEP and bool(origin.outer or (origin.effect and not only_resumes))
            return stored.is_redefined or ((is_passed or is_named) and not origin.in_handler)
        if origin.identified_by and origin.effect != STEP:  # Its loop may have another name, key or outer step.
            return bool(origin.outer) or not (only_resumes or self._is_left_by_retry(stored))
        if origin.identified_by:  # The step around it, its name, that option or its values may have changed.
            option = EFFECTS.get(label)
            is_redefined = stored.is_undefined or option is None or digest_of([*option]) != origin.identified_by
            return bool(origin.outer) or is_redefined or is_passed
        return self._is_effect(stored) or self._has_new_work()
