"""What programs learn about runs, their output and schedules, and the exceptions of workflows."""

from __future__ import annotations

import enum
from collections import Counter
from dataclasses import dataclass, field
from datetime import datetime
from typing import Final, Literal, NamedTuple, cast

from tallystick._common.call_limits import UNSERVED_S
from tallystick._model.divergence import Divergence
from tallystick._model.json import JSON, decode, to_time
from tallystick._model.question_names import is_hold
from tallystick._model.tags import tags_of
from tallystick.v1 import workflow_pb2

TRIAL: Final = "tallystick.trial/"
"""Precedes the name of the workflow of a fork, so that only workers which know trials claim it."""

_LATEST_UNIX_MS: Final = 253_402_214_400_000
"""The last day of the year 9999. Later times don't fit into a `datetime` in every time zone."""


class Cancelled(BaseException):
    """Raised once in each thread of a cancelled workflow, at its next call. Async code gets `asyncio.CancelledError`.

    Steps that the code calls afterwards still run, so it can clean up in `finally`. But if the cancel comes during the
    last step of the `try` block, the next call is that of the cleanup, which then isn't made. The run gets a
    warning that names this call. To avoid that, end the `try` block with a call such as `agent.now()`.

    If `Agent.first` or a `TaskGroup` cancels the wait for a thread, the step that the thread is calling begins no
    further attempt, and raises this error instead. The waits of a durable agent's plain `def` tool also raise it once
    that call has been cut off, as by a deadline.
    """


class Suspended(BaseException):
    """Unwinds a workflow whose run has given up this worker. The run continues later, so don't catch it."""


class RunCancelled(Exception):
    """Raised by `RunHandle.result` for a run that was cancelled, also by a later run, its `timeout` or a budget."""


class WorkersLost(Exception):
    """Raised by `RunHandle.result` for a run that failed because it lost more workers than `max_recoveries`."""


class StepEnded(TimeoutError):
    """Raised by a step that an operator has ended with `RunHandle.end_step`. Its effect may have happened."""


class TrialStopped(Exception):
    """The error of a trial that has come to a call which it may neither make nor take from its original.

    Attributes:
        call: the name of that call; "" if the trial was stopped at a write that is no call of the run.
        arguments: what the call was given, as JSON and without secrets.
    """

    def __init__(self, message: str, call: str = "", arguments: JSON = None) -> None:
        super().__init__(message)
        self.call, self.arguments = call, arguments


class RunStatus(enum.StrEnum):
    """The status of a run. Each one equals its name in lower case."""

    QUEUED = "queued"
    RUNNING = "running"
    WAITING = "waiting"
    DONE = "done"
    FAILED = "failed"
    CANCELLED = "cancelled"

    @property
    def has_ended(self) -> bool:
        """Whether the run is done, has failed or was cancelled."""
        return self in (RunStatus.DONE, RunStatus.FAILED, RunStatus.CANCELLED)


class RunName(NamedTuple):
    """The agent of a run, and the run's id."""

    agent: str
    id: str


@dataclass(frozen=True, slots=True)
class RunInfo:
    """A run as the store knows it.

    Attributes:
        detail: says why the run is not running, at which limit it waits, or why it was cancelled; otherwise "".
            `RunHandle.info` also says here if one of the first ten runs that it waits for is held.
        parent: the run that started it, or None.
        schedule: the name of the schedule that started it, or "".
        due: when a queued run is due, or when a waiting one wakes at the latest; otherwise None.
        behind: the id of the run that a queued run waits behind, or "".
        wants_message: whether a waiting run waits for a message.
        questions: the ids of the questions that a waiting run waits for.
        awaited: the runs that a waiting run waits for.
        worker: the worker that executes it, or did so last.
        recoveries: how often it has lost a worker.
        continuations: how often it has called `Agent.continue_as`. `workflow`, `started`, `steps_prefix`, `arguments`,
            `versions` and `warnings` are those of the newest link.
        versions: the labels of the workers that have executed it, in order. `Client.runs` leaves them out.
        usage: the sums of `tallystick.usage`, with those of its children.
        steps_prefix: the prefix of its steps, for `Steps.list`.
        arguments: `{"args": [...], "kwargs": {...}}`. `Client.runs` has the arguments, the result and the error only
            with `values=True`.
        result: the result of a run that is done.
        error: the class and message of the error of a run that has failed.
        warnings: say where a cleanup may have been skipped, why a long wait has kept its worker, or which figures of
            its budget the run has never reported, for example. Each ends with its code, as in `[WORKER_KEPT]`,
            unless a release before 0.5.0 has stored it. `Client.runs` leaves them out.
        origin, origin_call: for a trial of `RunHandle.fork`, its original and the id of the chosen call; otherwise
            None and "". `Client.runs` leaves them out.
        tags, priority: those that it was started with or has inherited; see `Workflow.with_options`.
        divergence: how the code differs from the history of a run that is held; otherwise None.
        resolve_commands: the command lines that decide about that hold, one for each decision that it offers.
    """

    agent: str
    id: str
    workflow: str
    status: RunStatus
    detail: str
    parent: RunName | None
    schedule: str
    actor: str
    created: datetime
    due: datetime | None
    started: datetime | None
    ended: datetime | None
    behind: str
    wants_message: bool
    questions: tuple[str, ...]
    awaited: tuple[RunName, ...]
    worker: str
    recoveries: int
    retries: int
    usage: dict[str, float]
    steps_prefix: str
    arguments: JSON = None
    result: JSON = None
    error: str = ""
    warnings: tuple[str, ...] = ()
    divergence: Divergence | None = None
    resolve_commands: tuple[str, ...] = ()
    versions: tuple[str, ...] = ()
    origin: RunName | None = None
    origin_call: str = ""
    tags: dict[str, str] = field(default_factory=dict)
    priority: int = 0
    continuations: int = 0

    @property
    def is_held(self) -> bool:
        """Whether the code differs from the run's history, so that it waits for other code or `RunHandle.resolve`."""
        return bool(self.hold)

    @property
    def hold(self) -> str:
        """The id of the run's present hold, which `RunHandle.resolve` takes; "" if the run isn't held."""
        return next(filter(is_hold, self.questions), "")


@dataclass(frozen=True, slots=True)
class RunCheck:
    """What `Client.check_runs` has found for one open run. `str()` gives it as a sentence.

    Attributes:
        new_call: the call at which a worker would hold the run, such as "shop.think"; or "".
        may_repeat: the stored call that the code would not repeat there.
        problem: says why the run cannot continue with the new code; otherwise "".
        unchecked: the unfinished steps, tools, graphs and plain children that have made calls of their own, and the
            calls that a person has allowed. The check makes none of those, so a worker may still hold the run there.
        divergence: the hold that a worker would give the run, or None.
    """

    agent: str
    id: str
    workflow: str
    new_call: str = ""
    may_repeat: tuple[str, ...] = ()
    problem: str = ""
    unchecked: tuple[str, ...] = ()
    divergence: Divergence | None = None

    @property
    def is_safe(self) -> bool:
        """Whether the run would continue, apart from what is `unchecked`."""
        return not self.problem

    @property
    def is_unchanged(self) -> bool:
        """The same as `is_safe`, since a run with an undeclared change is held."""
        return self.is_safe

    def __str__(self) -> str:
        unchecked = _counted(self.unchecked) + " could not be checked" * bool(self.unchecked)
        found = "; ".join(filter(None, (self.problem, unchecked)))
        return f"run {self.id} of agent {self.agent} ({self.workflow}): {found or 'unchanged'}"


def _counted(calls: tuple[str, ...]) -> str:
    labels = Counter(each.partition(":")[0] for each in calls)
    return ", ".join(label if count == 1 else f"{label} ({count} calls)" for label, count in labels.items())


@dataclass(frozen=True, slots=True)
class OutputEvent:
    """One event of a run's output.

    Attributes:
        seq: its number. Pass it as `after` to continue behind it.
        kind: "value" has something that the run emitted. "reset" means that the earlier values of `step` no longer
            count, as after a failed attempt. "end" is the last event, and its value is the status of the run.
        step, attempt: the step that emitted it, and the number of the attempt; "" and 0 outside a step.
    """

    seq: int
    kind: Literal["value", "reset", "end"]
    value: JSON = None
    step: str = ""
    attempt: int = 0


@dataclass(frozen=True, slots=True)
class ScheduleInfo:
    """A schedule.

    Attributes:
        due: its next time, which is in the year 9999 while it is paused.
        last_run: the id of the newest run that it has started, or "".
    """

    agent: str
    name: str
    workflow: str
    cron: str
    timezone: str
    due: datetime
    last_run: str
    is_paused: bool = False
    tags: dict[str, str] = field(default_factory=dict)
    priority: int = 0


@dataclass(frozen=True, slots=True)
class WorkerInfo:
    """A live worker.

    Attributes:
        name: its name in `RunInfo.worker`, which includes its host and its process id.
        agents: the agents whose runs it takes, as a prefix and `*`, or as a name.
        running: the number of runs that it executes.
        concurrency: how many it executes at most; None for a worker of 0.3.0.
        connected: when it connected to its present node.
    """

    name: str
    workflows: tuple[str, ...]
    agents: str
    running: int
    concurrency: int | None
    connected: datetime


STATUSES: Final = {workflow_pb2.RunStatus.Value(f"RUN_STATUS_{each.name}"): each for each in RunStatus}
"""The status for each number of the wire format."""

_CANCELS: Final = {
    workflow_pb2.RUN_CANCEL_REQUESTED: "it was cancelled",
    workflow_pb2.RUN_CANCEL_TIMEOUT: "it took longer than its timeout",
    workflow_pb2.RUN_CANCEL_INTERRUPTED: "a later run interrupted it",
}


def steps_name(token: str) -> str:
    """Return the first part of the names of a run's steps. Plain runs count down, and never reach this number."""
    return f"run::{token}:00000000"


def why_cancelled(run: workflow_pb2.RunInfo) -> str:
    """Return why a run is to be cancelled, or ""."""
    return run.cancel_detail or _CANCELS.get(run.cancel, "")


def is_unserved(run: workflow_pb2.RunInfo, now_unix_ms: int) -> bool:
    """Return whether a run has been ready for some time, and no worker has taken it."""
    return 0 < run.ready_unix_ms <= now_unix_ms - UNSERVED_S * 1000


def why_unserved(workflow: str, takers: workflow_pb2.Takers.ValueType) -> str:
    """Return why such a run has not been taken. The node may not know which of the two reasons applies."""
    if takers == workflow_pb2.TAKERS_SOME:
        return f"all workers for the workflow {workflow} are busy"
    missing = f"no worker takes it: none runs the workflow {workflow} for this agent"
    return missing if takers == workflow_pb2.TAKERS_NONE else f"{missing}, or all are busy"


def run_info(run: workflow_pb2.RunInfo, now_unix_ms: int, *, is_paused: bool) -> RunInfo:
    """Convert a run, without its arguments and result."""
    status = STATUSES[run.status]
    return RunInfo(
        agent=run.agent,
        id=run.id,
        workflow=run.workflow,
        status=status,
        detail=_detail(run, now_unix_ms, is_paused=is_paused),
        parent=RunName(run.parent.agent, run.parent.id) if run.HasField("parent") else None,
        schedule=run.schedule,
        actor=run.actor,
        created=to_time(run.created_unix_ms),
        due=None if status.has_ended else _time(run.due_unix_ms),
        started=_time(run.started_unix_ms),
        ended=_time(run.ended_unix_ms),
        behind=run.behind,
        wants_message=run.wants_message,
        questions=tuple(run.questions),
        awaited=tuple(RunName(each.agent, each.id) for each in run.awaited),
        worker=run.holder,
        recoveries=run.recoveries,
        retries=run.retries,
        continuations=run.link.number,
        usage=cast("dict[str, float]", decode(run.usage)),
        steps_prefix=f"{steps_name(run.token)}:",
        tags=tags_of(run.tags),
        priority=run.priority,
    )


def schedule_info(schedule: workflow_pb2.ScheduleInfo) -> ScheduleInfo:
    """Convert a schedule."""
    names = schedule.agent, schedule.name, schedule.workflow
    times = schedule.cron, schedule.timezone, to_time(schedule.due_unix_ms)
    return ScheduleInfo(
        *names, *times, schedule.last_run, schedule.is_paused, tags_of(schedule.tags), schedule.priority
    )


def worker_info(worker: workflow_pb2.WorkerInfo) -> WorkerInfo:
    """Convert a worker."""
    work, connected = worker.work, to_time(worker.connected_unix_ms)
    agents = work.agent or f"{work.prefix}*"
    workflows = tuple(each for each in work.workflows if not each.startswith(TRIAL))
    return WorkerInfo(work.holder, workflows, agents, worker.running, worker.concurrency or None, connected)


def _time(unix_ms: int) -> datetime | None:
    return to_time(min(unix_ms, _LATEST_UNIX_MS)) if unix_ms else None


def _detail(run: workflow_pb2.RunInfo, now_unix_ms: int, *, is_paused: bool) -> str:
    status = STATUSES[run.status]
    if status.has_ended or status is RunStatus.RUNNING:
        at_limit = run.awaited_limit and f"one of its calls waits for a permit of limit {run.awaited_limit}"
        return why_cancelled(run) or at_limit
    if is_paused:
        return "the store was restored, and starts nothing until `tallystick run resume`"
    if 0 < run.behind_ready_unix_ms <= now_unix_ms - UNSERVED_S * 1000:
        return f"it is behind run {run.behind}, which is ready, but {why_unserved(run.behind_workflow, run.takers)}"
    if run.behind:
        return f"it is behind run {run.behind}"
    if is_unserved(run, now_unix_ms):
        return why_unserved(run.workflow, run.takers)
    awaited = [
        *(["a message"] if run.wants_message else []),
        *([f"a permit of limit {run.awaited_limit}"] if run.awaited_limit else []),
        *(
            f"a value at {each.path!r} of {'agent' if each.branch else 'context'} {each.name}"
            if each.name
            else "a value that you may not read"
            for each in run.conditions[:1]
        ),
        *(f"the answer to question {each}" for each in run.questions[:1]),
        *(
            (f"run {each.id} of agent {each.agent}" if each.id else "a run that you may not read")
            + (f" and {len(run.awaited) - 1} more" if len(run.awaited) > 1 else "")
            for each in run.awaited[:1]
        ),
        *([f"{_time(run.due_unix_ms):%Y-%m-%d %H:%M:%S} UTC"] if run.due_unix_ms > now_unix_ms else []),
    ]
    if awaited:
        return "it waits for " + " or ".join(awaited)
    return "" if run.ready_unix_ms else "another client holds the lease of its agent"
