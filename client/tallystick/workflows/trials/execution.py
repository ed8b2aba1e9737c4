"""Executes a trial. `TrialReplay.begin` decides about each call, and makes only those that it knows to be allowed."""

from __future__ import annotations

import asyncio
import copy
import math
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from collections.abc import Set as AbstractSet
from contextlib import suppress
from contextvars import ContextVar
from dataclasses import dataclass
from datetime import datetime
from functools import partial
from types import SimpleNamespace
from typing import Any, Final, NoReturn, cast

import msgspec
from msgspec import Raw

from tallystick._connection.calls import REFUSE_WRITE, SANDBOX
from tallystick._connection.for_run import WRITER
from tallystick._model.json import JSON, decode
from tallystick._model.shaped import with_shape
from tallystick._util.caller_thread import running_loop
from tallystick._util.context_variables import setting
from tallystick._util.lazy import lazy
from tallystick.causality.read_tracker import ReadTracker
from tallystick.errors import Invalid
from tallystick.runs.call import Call
from tallystick.runs.call_identity.identity import ASK, CHILD, ONCE, SLEEP, stored_label
from tallystick.runs.call_identity.labels import ADDRESSED
from tallystick.runs.call_identity.origin import Origin
from tallystick.runs.current import CURRENT, FRAMEWORK_LOOPS
from tallystick.runs.details import Recorder, without_access
from tallystick.runs.divergence import Difference
from tallystick.runs.errors.stored_errors import stored_error, stored_error_text
from tallystick.runs.log import AgentLog, StoredStep
from tallystick.runs.replay import Replay
from tallystick.runs.retries.failed_calls import remembered_error
from tallystick.runs.retry import GiveUp, mark_final
from tallystick.runs.run import recorded
from tallystick.runs.scope import Scope
from tallystick.schemas.version_cache import SchemaVersionCache
from tallystick.v1 import workflow_pb2
from tallystick.workflows.chains import Continued
from tallystick.workflows.code import suspended
from tallystick.workflows.control import WorkflowControl
from tallystick.workflows.decorator import Workflow
from tallystick.workflows.execution import Blocking, Execution
from tallystick.workflows.output import OutputWriter
from tallystick.workflows.run_calls import kind_of
from tallystick.workflows.store import Duration, WorkflowStore, milliseconds
from tallystick.workflows.trials.case import Case, Record, split_result, value_of
from tallystick.workflows.trials.copies import Copies, TrialLog, TrialOutput
from tallystick.workflows.trials.original import NODE, Original, Plan, arguments_of, is_model, stays_inside, step_of
from tallystick.workflows.trials.outcome import Trial
from tallystick.workflows.trials.turns import NEW_SLEEP, UNKNOWN, Turns
from tallystick.workflows.values import Suspended, TrialStopped

TRIAL_REQUEST_BYTES: Final = 16 * 1024 * 1024
"""A trial keeps its requests to models until they have this size in all."""

_DRAWN: Final = ("agent.now", "agent.random_id")
_UNWIND_S: Final = 0.05
_SHOWN_CHARS: Final = 2000
_SLEEP_S: Final[ContextVar[float]] = ContextVar("tallystick_trial_sleep", default=math.inf)
"""How long the sleep that begins would take. A time says nothing about that, since `now` is the original's."""


class Meter:
    """Learns what a trial spends, and may stop it. This one does neither."""

    def add(self, figures: Mapping[str, float]) -> None:
        """Take figures of `tallystick.usage`. Any thread may call this."""

    def before_call(self, *, is_model: bool) -> str:  # noqa: ARG002
        """Return why a live call must not be made, or ""."""
        return ""

    def after_model(self, figures: Mapping[str, float]) -> None:
        """Take all that one call of a model has reported."""


@dataclass(frozen=True, slots=True)
class Runner:
    """Makes trials of a workflow. `store` serves the reads that no copy answers, and `open_log` is a worker's."""

    workflow: Workflow[Any]
    store: WorkflowStore
    open_log: Callable[[WorkflowStore, str], AgentLog]
    blocking: Blocking | None

    async def __call__(self, case: Case, plan: Plan, meter: Meter | None = None) -> Trial:
        async def confined() -> Trial:
            return await TrialExecution(self, case, plan, meter or Meter()).run_trial()

        return await asyncio.create_task(confined())  # The refusal of writes stays in the context of that task.


class TrialReplay(Replay):
    """The calls of a trial. Every call of a run begins here, so a kind of call that isn't known is never made."""

    trial: TrialExecution
    is_trial = True

    async def begin(self, call: Call) -> bool:
        if not await super().begin(call):
            return False
        try:
            outcome = await self.trial.outcome_of(call)
            if outcome is None:
                return True
            call.found = StoredStep(is_completed=True, result=await self.keep(call, outcome[0]))
        except BaseException as error:
            await self.end(call, error)
            raise
        await self.end(call, None)
        return False

    async def end(self, call: Call, error: BaseException | None) -> None:
        self.trial.call_ends(call, error)
        await super().end(call, error)


class _TrialControl(WorkflowControl):
    makes_calls = False

    async def pause(self, call: Call, failed: int, error: str, pause_s: float) -> None:  # noqa: ARG002
        await asyncio.wait([self._suspension.over], timeout=pause_s)
        await self._suspension.check_not_over()


class TrialExecution(Execution):
    """One trial. It has no lease, and its output goes to no writer."""

    replay_class, control_class = TrialReplay, _TrialControl

    def __init__(self, runner: Runner, case: Case, plan: Plan, meter: Meter) -> None:
        calls = copy.copy(runner.store.calls)
        # What is true of a copy must not become the cause of a real write, nor count as the real state's version.
        calls.trackers, calls.versions = ReadTracker(is_on=False), SchemaVersionCache(calls.versions.known)
        store = type(runner.store)(calls, case.namespace, runner.store.actor)
        self._case, self.plan, self.meter = case, plan, meter
        self.original, self._turns, self.copies = Original(case, plan), Turns(), Copies(case, self.refuse)
        self._stop: TrialStopped | None = None
        self._records: dict[str, Record] = {}
        self._usage, self._request_bytes, self._difference, self._seq = Counter[str](), 0, "", 0
        log = runner.open_log(store, case.agent)
        self._log = TrialLog(log, store, self.copies)
        run = workflow_pb2.RunInfo(agent=case.agent, id=case.id, token=case.token, schedule=case.schedule)
        run.arguments, run.created_unix_ms = bytes(case.arguments), calls.runtime.unix_ms()
        parts = (
            cast("Any", self._log),
            cast("Any", SimpleNamespace(is_held=False, lose=bool)),
            OutputWriter(store),
            runner.blocking,
        )
        super().__init__(run, runner.workflow, *parts, lambda: None)
        run.token = calls.runtime.new_key()  # The names are the original's, but effect keys must not be.
        cast("TrialReplay", self._replay).trial, self._replay.journal.hold = self, self._stop_at_hold
        self.suspension.on_over, self._redacted = self._turns.close, Recorder(self._replay, log.writer).text

    @lazy
    def output(self) -> Any:
        return TrialOutput(self._add_usage, self.refuse)

    async def tell_node(self, **fields: Any) -> None:
        """No node knows this run."""

    def continue_as(self, successor: Continued) -> NoReturn:
        self.refuse(f"it would have continued as {successor.name}")

    async def sleep(self, until: datetime | Duration, key: str) -> None:
        with setting(_SLEEP_S, math.inf if isinstance(until, datetime) else milliseconds("until", until) / 1000):
            await super().sleep(until, key)

    async def recorded_now(self, key: str) -> int:
        async def now(_key: str) -> JSON:
            return self._calls.runtime.unix_ms()

        return cast("int", await recorded("agent.now", key, now))

    async def run_trial(self) -> Trial:
        REFUSE_WRITE.set(lambda: self.refuse("it would have written to the store, outside its own state"))
        SANDBOX.set(self.copies)
        for variable, value in ((CURRENT, None), (WRITER, None), (FRAMEWORK_LOOPS, ())):
            cast("Any", variable).set(value)
        result, stored, error = None, cast("JSON", None), cast("Exception | None", None)
        self._replay.journal.cursor(self._scope)
        try:
            result = await self._call_function(self._scope)
            stored = self._workflow.types.result_json(result)
        except Suspended:
            error = TrialStopped("the trial has stopped, since it needs a store that it can't reach")
        except GiveUp as given_up:
            error = given_up.error
        except Exception as raised:  # noqa: BLE001 - it is the outcome
            error = raised
        except asyncio.CancelledError:
            if cast("asyncio.Task[Trial]", asyncio.current_task()).cancelling():
                raise
            error = RuntimeError(f"workflow {self._workflow.name} ended with CancelledError")
        finally:
            self.suspension.mark_over(unwinds=True)
            self.cancellation.close()
            for task in filter(None, [self._code.future, *self.run.tasks]):
                task.cancel()
        return self._trial(result, stored, self._stop or error, await self._original_result())

    async def _original_result(self) -> object:
        case = self._case
        with suppress(Exception):  # The annotation may have changed, and its validators may raise anything.
            if case.status == "done":
                stored = with_shape(await self.store.values.restored(bytes(case.result)), case.shape)
                return self._workflow.types.convert("return", stored)
        return value_of(case.result)

    # Calls

    async def outcome_of(self, call: Call) -> tuple[JSON] | None:
        """Return the result that a call gets, or raise its error. Return None if the call has to be made."""
        if self._stop:  # The code has caught the end of the trial.
            self.refuse("")
        original, record = self.original, self.original.take(call)
        self._begin_record(call)
        is_library = step_of(call) is None
        if record and original.is_corrected(record):
            original.skip(record)
            step = step_of(call)
            return (step.step.in_trial.as_stored(self.plan.correction[0]) if step else self.plan.correction[0],)
        if stays_inside(call) or (is_library and call.label in _DRAWN and not (record and record.has_outcome)):
            self.copies.own.repeat([each for each in record.changes if each.seq < record.begun_seq] if record else ())
            return None
        if self.plan.allows(call) and not (record and original.is_before(record)):
            self._admit_live(call, is_new=record is None)
            return None
        if record and record.has_outcome:
            return await self._repeat(call, record)
        if is_library and call.label == SLEEP:
            await self._wait(call, NEW_SLEEP)
            return (None,)
        await self._wait(call, UNKNOWN, record.cut_s + 1 if record and record.cut_s else 0)
        shown = self._shown(call)
        self._difference = self._difference or ("" if record else f"new: {shown}")
        why = "the original has no outcome for that call" if record else "the original has made no equal call"
        return self.refuse(f"it would have called {shown}, and {why}", call)

    def check_live(self, name: str, kind: str, arguments: object = None) -> None:
        """End the trial before code that a model has chosen and that has no stored outcome, unless `live` lists it."""
        if not self.plan.lists(label := f"tool/{name}"):
            why = f"it would have run {kind} {name}, which has no stored outcome"
            why += f". If that is safe, add {label!r} to `live`"
            self._stop_at(why, label, self._without_secrets(lambda: arguments))

    def enter_turn(self, runs: Sequence[Record], earlier_tasks: AbstractSet[str]) -> None:
        """Let an adapter run a graph's turn after some of its tasks, in place of the original's steps for it."""
        self.copies.own.repeat(change for each in self.original.open(runs, earlier_tasks) for change in each.changes)

    def _admit_live(self, call: Call, *, is_new: bool) -> None:
        if problem := self.meter.before_call(is_model=is_model(call)):
            self.refuse(problem, call)
        self._turns.working.add(call)
        if (step := step_of(call)) and is_model(call):
            with suppress(Exception):  # The serializer of a framework's object may raise anything.
                if self._calls.records_requests and self._request_bytes < TRIAL_REQUEST_BYTES:
                    self._records[call.name].request = Raw(text := self._redacted(without_access(step.request())))
                    self._request_bytes += len(text)
        elif is_new and _counts(self._records[call.name]):
            self._difference = self._difference or f"new: {self._shown(call)}"

    async def _repeat(self, call: Call, record: Record) -> tuple[JSON]:
        try:
            await self._wait(call, record.ended_seq)
        except asyncio.CancelledError:
            self.original.put_back(record)
            raise
        self.copies.own.repeat(change for each in self.original.skip(record) for change in each.changes)
        values = self.store.values
        if record.status == "done":
            return (with_shape(await values.restored(bytes(record.result)), record.shape),)
        error = remembered_error(self.run, cast("dict[str, Any]", await values.restored(bytes(record.failure))))
        mark_final(error)
        raise error

    async def _wait(self, call: Call, place: float, patience_s: float = 0) -> None:
        await self.suspension.check_not_over()
        await self._turns.wait(call, place, patience_s, _SLEEP_S.get() if call.label == SLEEP else None)
        await self.suspension.check_not_over()

    def refuse(self, why: str, call: Call | None = None) -> NoReturn:
        """End the trial, and unwind the calling code. Any thread may call this."""
        self._stop_at(why, call.label if call else "", self._arguments(call) if call else None)

    def _stop_at(self, why: str, name: str, arguments: JSON) -> NoReturn:
        if not (self._stop or self.suspension.over.done()):
            self._stop = TrialStopped(f"the trial has stopped: {why}", name, arguments)
            end = partial(self.suspension.mark_over, unwinds=True)
            if name and running_loop() is self.run.loop:
                end()
            else:  # A write may have a task of its own, from which the error first has to get to its caller.
                self.run.loop.call_soon_threadsafe(self.run.loop.call_later, _UNWIND_S, end)
        raise suspended() if running_loop() else Suspended()

    async def _stop_at_hold(self, _scope: Scope, difference: Difference) -> NoReturn:
        self.refuse(f"a run would be held here. {difference.divergence.message}")

    def _arguments(self, call: Call) -> JSON:
        return self._without_secrets(partial(arguments_of, call))

    def _without_secrets(self, value: Callable[[], object]) -> JSON:
        with suppress(Invalid, TypeError):
            return decode(self._redacted(value()))
        return None

    def _shown(self, call: Call) -> str:
        arguments = self._arguments(call)
        text = "" if arguments is None else f" with {msgspec.json.encode(arguments).decode()}"
        return f"{call.label}{text[:_SHOWN_CHARS]}{'…' * (len(text) > _SHOWN_CHARS)}"

    # What the trial has done

    def _begin_record(self, call: Call) -> None:
        is_lasting = call.once_per is not None
        name = call.name.removeprefix(ONCE) if is_lasting else stored_label(call.label)
        kind = "model" if is_model(call) else "step" if is_lasting else kind_of(name)
        origin = Origin(given=call.once_step.free_digest).cause if call.once_step else call.cause
        parent = next((each.inside for each in reversed(call.caller.scope.chain) if each.inside in self._records), "")
        record = self._records[call.name] = Record(call.name, name, cast("Any", kind), "open", parent, origin)
        record.begun_unix_ms, record.begun_seq = self._calls.runtime.unix_ms(), self._next_seq()

    def call_ends(self, call: Call, error: BaseException | None) -> None:
        record, was_live = self._records.get(call.name), call in self._turns.working
        self._turns.working.discard(call)
        if was_live:
            self._turns.note_progress()
        if record is None or not isinstance(error, Exception | None):
            return
        if was_live and is_model(call) and error is None:
            self.meter.after_model(record.usage)
        for each in self.copies.own.changes:
            each.seq = self._next_seq()
        record.changes, self.copies.own.changes = self.copies.own.changes, []
        record.ended_unix_ms, record.ended_seq = self._calls.runtime.unix_ms(), self._next_seq()
        if error is None:
            record.status = "done"
            record.set_result(self._log.results.get(call.name, b""))
        else:
            stored = stored_error(error, self._calls.guard)
            record.status, record.error = "failed", stored_error_text(stored)
            record.failure = Raw(self.store.values.text(stored))

    def _next_seq(self) -> int:
        self._seq += 1
        return self._seq

    def _add_usage(self, step: str, figures: Mapping[str, float]) -> None:
        if record := self._records.get(f"{self.run.name}:{step}") or self._records.get(step):
            record.usage = {**record.usage, **{key: record.usage.get(key, 0) + each for key, each in figures.items()}}
        self._usage.update(figures)
        self.meter.add(figures)

    def _trial(self, result: object, stored: JSON, error: Exception | None, original_result: object) -> Trial:
        left_out = [] if isinstance(error, TrialStopped) else self.original.left_out()
        missing = next((f"left out: {each.name}" for each in left_out if each.has_outcome and _counts(each)), "")
        text, shape = split_result(b"" if error else self.store.values.text(stored))
        own = msgspec.structs.replace(
            self._case,
            status="failed" if error else "done",
            result=text,
            shape=shape,
            error=stored_error_text(stored_error(error, self._calls.guard)) if error else "",
            usage=dict(self._usage),
            calls=_nested(self._records),
        )
        state = value_of(newest.value) if (newest := self.copies.own.newest) else None
        difference = self._difference or missing
        return Trial(original_result, error, difference, self.output.decoded(), state, result, own, self._case)


def _counts(record: Record) -> bool:
    """Return whether it makes a difference that only one of two runs has a call."""
    if record.name.startswith(NODE):  # Nodes stand for the model calls in them.
        return False
    return record.kind in ("step", "tool") or record.name in (ASK, *ADDRESSED) or record.name.startswith(CHILD)


def _nested(records: Mapping[str, Record]) -> list[Record]:
    """Return each call before those inside it."""
    paths: dict[str, tuple[int, ...]] = {}
    for index, each in enumerate(records.values()):
        paths[each.id] = (*paths.get(each.parent, ()), index)
    return sorted(records.values(), key=lambda each: paths[each.id])
