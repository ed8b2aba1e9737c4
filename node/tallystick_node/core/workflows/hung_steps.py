"""Asks the worker of a run to end one of its steps. The worker stores the error, so a request ends with its lease."""

from __future__ import annotations

from itertools import batched, chain
from typing import TYPE_CHECKING, NamedTuple

from msgspec import Struct

from tallystick._model.names import JOURNAL_CLAIM
from tallystick._model.step_names import number_of_step
from tallystick.errors import Conflict, Reason
from tallystick_node.core import checks, limits
from tallystick_node.core.types import Applied, Target
from tallystick_node.core.workflows.records import Mark, RunStatus, WorkflowTables, check_agent, check_label
from tallystick_node.core.workflows.runs import RunsResult, find_run

if TYPE_CHECKING:
    from tallystick_node.core.state_machine import Tables


class EndHungStep(Struct, frozen=True):
    """Ask for the end of an attempt that is in progress. Asking again changes nothing."""

    time_unix_ms: int
    target: Target
    id: str
    step: str
    attempt: int

    def check(self) -> None:
        check_agent(self.target)
        check_label("id", self.id)
        checks.check_name("step", self.step)


class HungStep(NamedTuple):
    """One such request. `step` is the `number_of_step`, and `epoch` that of the lease under which it runs."""

    step: int
    attempt: int
    epoch: int


def hung_steps_of(rows: WorkflowTables, run: int) -> list[HungStep]:
    """Return the last requests for a run, including those of its earlier executions."""
    return [HungStep(*each) for each in batched(rows.mark(run, Mark.HUNG_STEPS), len(HungStep._fields), strict=True)]


def end(tables: Tables, command: EndHungStep) -> Applied:
    rows, run = tables.workflows, find_run(tables, command.target, command.id)
    earlier, asked = hung_steps_of(rows, run.number), HungStep(number_of_step(command.step), command.attempt, run.epoch)
    if any((each.step, each.attempt) == (asked.step, asked.attempt) for each in earlier):
        return Applied(RunsResult((run,), replayed=True))
    step = tables.steps.newest(log, command.step) if (log := tables.log(command.target)) else None
    is_open = step is not None and not step.ended_seq and (step.attempt, step.epoch) == (asked.attempt, asked.epoch)
    if not (is_open and run.status is RunStatus.RUNNING):
        problem = "is not executing that step now. Look at its calls again"
    elif not run.claim.startswith(JOURNAL_CLAIM):
        problem = "has a worker of 0.4.0 or before, which can't end a step. Restart that worker, or cancel the run"
    else:
        rows.save_hung_steps(run, list(chain(*[*earlier, asked][-limits.HUNG_STEPS :])))
        return Applied(RunsResult((run,)))
    raise Conflict(f"run {run.id!r} {problem}", reason=Reason.RUN_CONFLICT, metadata={"run": run.id})
