"""The protections of workflows. Each check of `tests/seeds/workflows/` notices that one of them is missing."""

from __future__ import annotations

from tallystick.runs.limits.permits import Permits
from tallystick.v1 import workflow_pb2
from tallystick.workflows import suspension
from tallystick.workflows.cancellation import Cancellation
from tallystick.workflows.delays import Delays
from tallystick.workflows.execution import Execution
from tallystick.workflows.output import Output
from tallystick.workflows.waits import Waits
from tallystick_node.core import leases
from tallystick_node.core.types import Target
from tallystick_node.core.workflows import permits, runs, suspects
from tallystick_node.core.workflows.records import RunStatus, WaitKind
from tallystick_node.storage.state import workflows as stored
from tallystick_node.storage.state.permits import SqlPermitTables
from tests.mutants.guard import Guard, replaced, run_plan
from tests.programs.histories import run_seed
from tests.programs.program import Statement
from tests.seeds.seed import Plan

_run = run_plan(lambda seed: Plan(seed, nodes=1, seconds=8.0, kinds=(), basic=True, workflows=True))
_Rows = stored.SqlWorkflowTables
_save_run, _save_message, _add, _wake = _Rows.save_run, _Rows.save_message, Output.add, runs.wake
_save_schedule = _Rows.save_schedule


def _run_cancelled(seed: int) -> str | None:
    program = tuple(Statement(number, "keyed") for number in range(1, 9))
    failure = run_seed(seed, ["workflow_cancelled"], program, has_node=True)
    return None if failure is None else failure.problem


def _run_deployed(seed: int) -> str | None:
    calls = enumerate(("plain", "ask_with_timeout", "plain", "receive_with_timeout") * 2, 1)
    program = tuple(Statement(10 + number, "try", ((Statement(number, kind),), ())) for number, kind in calls)
    failure = run_seed(seed, ["workflow_deployed"], program, has_node=True)
    return None if failure is None else failure.problem


def _cancel_ended_runs_too():
    cancel = runs.cancel_runs

    def careless(tables, chosen, *args, **options):
        for run in chosen:
            if run.status is RunStatus.DONE:
                tables.workflows.save_run(run._replace(status=RunStatus.QUEUED))
        return cancel(tables, [tables.workflows.run_numbered(run.number) for run in chosen], *args, **options)

    return replaced(runs, "cancel_runs", careless)


def _wake_not_for_messages(tables, namespace, wait, now):
    if wait.kind is not WaitKind.MESSAGE:
        _wake(tables, namespace, wait, now)


def _save_without_timer(rows, run):
    _save_run(rows, run._replace(ready_unix_ms=0) if run.status is RunStatus.WAITING else run)


def _save_without_delay(rows, run):
    _save_run(
        rows, run._replace(ready_unix_ms=min(1, run.ready_unix_ms)) if run.has_timer and not run.has_turn else run
    )


def _add_no_reset(output, event, *begin):
    if event.kind != workflow_pb2.OUTPUT_KIND_RESET:
        _add(output, event, *begin)


def _forget_key(rows, message):
    _save_message(rows, message._replace(key=f"{message.number}"))


def _save_schedule_as_due(rows, schedule):
    """A schedule that is set again is due at once, and so fires at each start of its program."""
    is_set_again = rows.schedule(Target(schedule.namespace, schedule.agent), schedule.name) == schedule
    _save_schedule(rows, schedule._replace(due_unix_ms=1) if is_set_again else schedule)


def _save_schedule_without_next_time(rows, schedule):
    _save_schedule(rows, schedule._replace(due_unix_ms=2**42) if schedule.last_run else schedule)


async def _at_once(*_):
    pass


GUARDS = (
    Guard("workflow-attempts", replaced(Delays, "failed_attempts", lambda *_: 0), _run_deployed, ("attempts",)),
    Guard("workflow-pause-count", replaced(Delays, "failed_attempts", lambda *_: 0), _run, ("workflow pauses",)),
    Guard("workflow-deadline", replaced(Waits, "is_late", _at_once), _run_deployed, ("deadline",)),
    Guard("workflow-vault", replaced(suspension, "is_ordinary", lambda _: False), _run_deployed, ("attempts",)),
    Guard(
        "workflow-cancel",
        replaced(Cancellation, "came_before", lambda *_: False),
        _run_cancelled,
        ("cancel", "check"),  # The check after each kill sees the other way before a worker can take it.
    ),
    Guard("workflow-ends", _cancel_ended_runs_too(), _run, ("workflow ends",)),
    Guard(
        "workflow-fence",
        replaced(leases, "check_epoch", lambda *_, **__: None),
        _run,
        ("workflow writers",),
    ),
    Guard("workflow-descendants", replaced(_Rows, "linked_descendants", lambda *_: ()), _run, ("workflow progress",)),
    Guard("workflow-suspects", replaced(suspects, "_is_suspect", lambda _: False), _run, ("workflow blame",)),
    Guard("workflow-orderly-stop", replaced(Execution, "stop", Execution.abandon), _run, ("workflow blame",)),
    Guard("workflow-message-keys", replaced(_Rows, "save_message", _forget_key), _run, ("workflow messages",)),
    Guard("workflow-wake-up", replaced(runs, "wake", _wake_not_for_messages), _run, ("workflow progress",)),
    Guard("workflow-lost-timer", replaced(_Rows, "save_run", _save_without_timer), _run, ("workflow progress",)),
    Guard("workflow-early-start", replaced(_Rows, "save_run", _save_without_delay), _run, ("workflow timers",)),
    Guard("workflow-early-sleep", replaced(Waits, "sleep_until", _at_once), _run, ("workflow timers",)),
    Guard(
        "workflow-schedule-once",
        replaced(_Rows, "save_schedule", _save_schedule_as_due),
        _run,
        ("workflow timers: workflow timers: the schedule",),
    ),
    Guard(
        "workflow-lost-schedule",
        replaced(_Rows, "save_schedule", _save_schedule_without_next_time),
        _run,
        ("workflow progress: workflow progress: the schedule",),
    ),
    Guard("permit-count", replaced(SqlPermitTables, "count_given", lambda *_: 0), _run, ("workflow permits",)),
    Guard("permit-release", replaced(Permits, "_give_up", lambda *_: None), _run, ("workflow permits",)),
    Guard("permit-wake-up", replaced(permits, "make_due", lambda *_: None), _run, ("workflow permits",)),
    Guard("workflow-reset", replaced(Output, "add", _add_no_reset), _run, ("workflow output",)),
)
