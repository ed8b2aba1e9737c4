"""Schedules, which start runs by the clock.

Each command brings the next time with it. Nodes may have different tables of time zones, so they cannot compute it.
A client's request leaves a receipt, which outlives the schedule and its agent. So a delayed attempt undoes no later
change, and does not create a deleted or erased agent again.
"""

from __future__ import annotations

import enum
import hashlib
from contextlib import suppress
from typing import TYPE_CHECKING, Final, NamedTuple

from msgspec import Struct
from msgspec.structs import replace

from tallystick._model.tags import check_priority, check_tags
from tallystick.errors import Conflict, NotFound, QuotaExceeded, Reason, Refused
from tallystick_node.core import checks, limits, run_writes
from tallystick_node.core.idempotency import is_first_attempt, note_attempt
from tallystick_node.core.types import Applied, Target
from tallystick_node.core.workflows import budgets, references, runs
from tallystick_node.core.workflows.records import Budget, RunRecord, Schedule, check_agent, check_label, check_value

if TYPE_CHECKING:
    from tallystick_node.core.state_machine import Event, Tables

PAUSED_UNIX_MS: Final = 253_402_214_399_999
"""The next time of a paused schedule. It is in the year 9999, and no whole second, so that no cron text gives it."""

_TRACE: Final = b'\n,"trace":'
"""Precedes the trace at the end of a schedule's arguments. No string in JSON has a line break."""


class SetSchedule(Struct, frozen=True):
    """Create or replace a schedule. `due_unix_ms` is its first time, unless it had the same times before."""

    time_unix_ms: int
    target: Target
    name: str
    workflow: str
    arguments: bytes
    cron: str
    timezone: str
    due_unix_ms: int
    actor: str = ""
    key: str = ""
    for_run: str = ""
    budget: bytes = b""
    tags: tuple[str, ...] = ()
    priority: int = 0

    def check(self) -> None:
        check_tags(self.tags)
        check_priority(self.priority)
        budgets.check(self.budget)
        check_agent(self.target)
        check_label("name", self.name)
        check_label("workflow", self.workflow)
        check_value("arguments", self.arguments)
        checks.check_bytes("timezone", self.timezone.encode(), limits.CRON_BYTES)
        checks.check_actor(self.actor)
        checks.check_bytes("key", self.key.encode(), limits.RUN_LABEL_BYTES)


class DeleteSchedule(Struct, frozen=True):
    """Delete a schedule if it exists. The runs that it has started stay."""

    time_unix_ms: int
    target: Target
    name: str
    key: str = ""

    def check(self) -> None:
        check_agent(self.target)
        check_label("name", self.name)
        checks.check_bytes("key", self.key.encode(), limits.RUN_LABEL_BYTES)


class Change(enum.IntEnum):
    """What an operator can do to a schedule. The numbers are part of the log's format and of the wire format."""

    PAUSE = 1
    RESUME = 2
    TRIGGER = 3


class ChangeSchedule(Struct, frozen=True):
    """Pause, resume or trigger a schedule. To resume it, `due_unix_ms` is the next time of `cron` in `timezone`."""

    time_unix_ms: int
    target: Target
    name: str
    change: int
    key: str = ""
    actor: str = ""
    cron: str = ""
    timezone: str = ""
    due_unix_ms: int = 0

    def check(self) -> None:
        check_agent(self.target)
        check_label("name", self.name)
        check_label("key", self.key)
        checks.check_actor(self.actor)


class FireSchedule(Struct, frozen=True):
    """Start the run of a schedule and move it to `next_unix_ms`, unless it is no longer due at `due_unix_ms`.

    Attributes:
        has_trace: the arguments may end with a trace, which is no part of the run's identity.
    """

    time_unix_ms: int
    target: Target
    name: str
    due_unix_ms: int
    next_unix_ms: int
    has_trace: bool = False

    def check(self) -> None:
        """Only a node makes this command."""


class ScheduleResult(NamedTuple):
    """The schedule after it was set or fired, or before it was deleted; None if there was none."""

    schedule: Schedule | None


def set_schedule(tables: Tables, command: SetSchedule) -> Applied:
    rows, target, now = tables.workflows, command.target, command.time_unix_ms
    before, subject = rows.schedule(target, command.name), ("set schedule", *target, command.name)
    if not is_first_attempt(tables, command.key, subject):
        return Applied(ScheduleResult(_changed(before, command, number=0)))
    if before is None and rows.count_schedules(target) >= limits.SCHEDULES:
        raise QuotaExceeded(
            f"agent {target.agent!r} already has {limits.SCHEDULES} schedules, the maximum",
            reason=Reason.RUN_QUOTA,
            metadata={"limit": str(limits.SCHEDULES)},
        )
    if writer := checks.find_writer(tables, target.namespace, command.for_run):
        budgets.check_schedule(rows, writer)
    references.check_payloads(tables, target, command.arguments)
    events = runs.create_agent(tables, target, now, command.actor)
    schedule = _changed(before, command, rows.next_number() if before is None else before.number)
    rows.save_schedule(schedule)
    run_writes.note(tables, writer, target)
    rows.remove_budget(schedule.number)
    if command.budget:
        rows.save_budget(Budget(schedule.number, command.budget))
    references.refer_to_payloads(tables, target, schedule.number, now, command.arguments)
    note_attempt(tables, command.key, subject)
    return Applied(ScheduleResult(schedule), tuple(events))


def _changed(before: Schedule | None, command: SetSchedule, number: int) -> Schedule:
    # A program that sets its schedule at each start must not lose a time that passed while it was down.
    keeps_time = before is not None and (_has_times(before, command) or before.due_unix_ms == PAUSED_UNIX_MS)
    return Schedule(
        number=number,
        namespace=command.target.namespace,
        agent=command.target.agent,
        name=command.name,
        workflow=command.workflow,
        arguments=command.arguments,
        cron=command.cron,
        timezone=command.timezone,
        actor=command.actor,
        due_unix_ms=before.due_unix_ms if before is not None and keeps_time else command.due_unix_ms,
        last_run=0 if before is None else before.last_run,
        tags=tuple(sorted(command.tags)),
        priority=command.priority,
    )


def delete(tables: Tables, command: DeleteSchedule) -> Applied:
    subject = ("delete schedule", *command.target, command.name)
    if not is_first_attempt(tables, command.key, subject):
        return Applied(ScheduleResult(None))
    note_attempt(tables, command.key, subject)
    schedule = tables.workflows.schedule(command.target, command.name)
    if schedule is not None:
        references.refer_to_payloads(tables, command.target, schedule.number, command.time_unix_ms)
        tables.workflows.remove_schedule(schedule)
    return Applied(ScheduleResult(schedule))


def change(tables: Tables, command: ChangeSchedule) -> Applied:
    rows, target, subject = tables.workflows, command.target, ("change schedule", *command.target, command.name)
    if (schedule := rows.schedule(target, command.name)) is None:
        text = f"agent {target.agent!r} has no schedule {command.name!r}"
        raise NotFound(text, reason=Reason.SCHEDULE_NOT_FOUND, metadata={"agent": target.agent})
    events: tuple[Event, ...] = ()
    # `Execution.scheduled` reads the time from a run's id, and a repeated request finds its run by the end.
    end_of_id = "-" + hashlib.sha256(command.key.encode()).hexdigest()[:12]
    if not is_first_attempt(tables, command.key, subject):
        if command.change == Change.TRIGGER:
            ids = [each for each in rows.keys_of(target, limits.ERASED_RUN_KEYS) if each.endswith(end_of_id)]
            started = rows.run(target, ids[0]) if ids else None
            schedule = schedule._replace(last_run=started.number if started else 0)
        return Applied(ScheduleResult(schedule))
    if command.change == Change.TRIGGER:
        if last := _unended_run(tables, schedule):
            text = f"run {last.id!r} of schedule {schedule.name!r} hasn't ended. Wait for it, or cancel it"
            raise Conflict(text, reason=Reason.RUN_CONFLICT, metadata={"run": last.id})
        run_id = _run_id(schedule, command.time_unix_ms) + end_of_id
        schedule, events = _start(tables, schedule, run_id, command.time_unix_ms, command.actor, has_trace=True)
    elif command.change == Change.PAUSE:
        schedule = schedule._replace(due_unix_ms=PAUSED_UNIX_MS)
    elif schedule.due_unix_ms == PAUSED_UNIX_MS:
        if not _has_times(schedule, command):
            raise Conflict(
                f"schedule {schedule.name!r} has just got other times. Try again", reason=Reason.RUN_CONFLICT
            )
        schedule = schedule._replace(due_unix_ms=command.due_unix_ms)
    rows.save_schedule(schedule)
    note_attempt(tables, command.key, subject)
    return Applied(ScheduleResult(schedule), events)


def _has_times(schedule: Schedule, command: SetSchedule | ChangeSchedule) -> bool:
    return (schedule.cron, schedule.timezone) == (command.cron, command.timezone)


def with_trace(arguments: bytes, trace: bytes) -> bytes:
    """Add the trace in which a schedule was set to its arguments, unless those are so large that a payload has them."""
    if trace and arguments.startswith(b'{"args":') and arguments.endswith(b"}"):
        return arguments[:-1] + _TRACE + trace + b"}"
    return arguments


def fire(tables: Tables, command: FireSchedule) -> Applied:
    rows, now = tables.workflows, command.time_unix_ms
    schedule = rows.schedule(command.target, command.name)
    if schedule is None or schedule.due_unix_ms != command.due_unix_ms or now < command.due_unix_ms or rows.is_paused:
        return Applied(ScheduleResult(schedule))
    events: tuple[Event, ...] = ()
    if not _unended_run(tables, schedule):
        run_id = _run_id(schedule, schedule.due_unix_ms)
        if (known := rows.run(command.target, run_id)) is not None and known.schedule != schedule.name:
            run_id += f"-{now}-{tables.position}"  # A client has taken the id.
        with suppress(Refused):  # With a full queue this time is skipped, as it is while the last run lasts.
            schedule, events = _start(tables, schedule, run_id, now, schedule.actor, has_trace=command.has_trace)
    schedule = schedule._replace(due_unix_ms=command.next_unix_ms)
    rows.save_schedule(schedule)
    return Applied(ScheduleResult(schedule), events)


def _unended_run(tables: Tables, schedule: Schedule) -> RunRecord | None:
    last = tables.workflows.run_numbered(schedule.last_run)
    return None if last is None or last.status.has_ended else last


def _run_id(schedule: Schedule, unix_ms: int) -> str:
    return f"schedule-{schedule.number}-{unix_ms // 1000}"


def _start(
    tables: Tables, schedule: Schedule, run_id: str, now: int, actor: str, *, has_trace: bool
) -> tuple[Schedule, tuple[Event, ...]]:
    """Start a run of a schedule, and return the schedule with that as its last run."""
    target = Target(schedule.namespace, schedule.agent)
    budget = found.text if (found := tables.workflows.budget(schedule.number)) else b""
    starting = runs.StartRun(now, target, run_id, schedule.workflow, schedule.arguments, actor=actor, budget=budget)
    starting = replace(starting, tags=schedule.tags, priority=schedule.priority, has_priority=True)
    if has_trace and (untraced := schedule.arguments.rpartition(_TRACE)[0]):
        starting = replace(starting, fingerprint=runs.fingerprint_of(schedule.workflow, untraced + b"}"))
    events = runs.start(tables, starting, schedule=schedule.name).events
    return schedule._replace(last_run=runs.find_run(tables, target, run_id).number), events
