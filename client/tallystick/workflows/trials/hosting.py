"""The workflow with which a worker executes a fork. It makes the whole trial in one step, and stores how that ended.

It has a name of its own, so a worker that doesn't know trials never claims a fork. Whatever wakes or retries the run
comes to this function again, and so can't make the trial real.
"""

from __future__ import annotations

import asyncio
import contextvars
from collections.abc import Mapping
from typing import Any, cast

from tallystick import ops
from tallystick._model.json import JSON
from tallystick.runs.errors.stored_errors import rebuilt_error, stored_error
from tallystick.runs.scope import CURRENT, Scope
from tallystick.runs.step_decorator import step
from tallystick.v1 import workflow_pb2
from tallystick.workflows.decorator import Workflow
from tallystick.workflows.emit import emit
from tallystick.workflows.execution import Execution, current_execution
from tallystick.workflows.trials.case import parse
from tallystick.workflows.trials.execution import Meter, Runner
from tallystick.workflows.trials.original import Plan
from tallystick.workflows.trials.outcome import cases_of
from tallystick.workflows.trials.reading import TRIAL_STEP
from tallystick.workflows.values import TRIAL


class _ForkMeter(Meter):
    """Adds what the trial spends to the fork's usage, where the workflow's budget counts it."""

    def __init__(self, scope: Scope) -> None:
        self._scope = scope

    def add(self, figures: Mapping[str, float]) -> None:
        control = cast("Execution", self._scope.run.execution).control
        self._context.copy().run(control.emit, self._scope, workflow_pb2.OUTPUT_KIND_USAGE, dict(figures))

    _context = contextvars.Context()
    """The fork's own writes must not be made as those of the trial."""


def host_of(runner: Runner) -> Workflow[Any]:
    """Return the workflow that executes the forks of a runner's workflow."""

    async def host(agent: Any, *, case: str, index: int, live: list[str], correction: list[Any], **_origin: Any) -> Any:
        execution, outside_steps = cast("Execution", current_execution()), contextvars.copy_context()

        @step(name=TRIAL_STEP)
        async def try_once(_retries: int) -> Any:
            plan = Plan(live, asks_models=True, at=index, correction=correction)
            work = runner(
                parse(case.encode(), "the history of the fork"), plan, _ForkMeter(cast("Scope", CURRENT.get()))
            )
            trial = await asyncio.create_task(work, context=outside_steps.copy())
            for each in trial.output:
                emit(each)
            own, values = cases_of(trial)[1], execution.store.values
            error = trial.error and stored_error(trial.error, values.guard)
            result: JSON = await values.restored(bytes(own.result))
            return {"case": own.text().decode(), "result": result, "error": error, "state": trial.state}

        for retries in range(execution.retries + 1):  # A retry is a new trial, with the code of that time.
            ended = await try_once(retries)
            if ended["state"] is not None:
                await agent.append(ops.replace(ended["state"]), cause="trial")
        if ended["error"]:
            raise rebuilt_error(ended["error"])
        return ended["result"]

    return Workflow(host, TRIAL + runner.workflow.name, runner.workflow.max_recoveries)
