"""`replay_run`: a trial in the caller's process."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Iterable
from functools import partial
from typing import Any, cast

from tallystick._blocking.portal import BorrowedPortal, unwrapped
from tallystick._client import Client
from tallystick._client_state.calls import calls_of
from tallystick._connect import connect
from tallystick.agents.workflow_agent import workflow_log
from tallystick.errors import Invalid
from tallystick.sync import SyncAgent, SyncRunHandle
from tallystick.workflows.decorator import Workflow
from tallystick.workflows.execution import Blocking
from tallystick.workflows.handle import RunHandle
from tallystick.workflows.store import WorkflowStore
from tallystick.workflows.trials.case import read_file
from tallystick.workflows.trials.execution import Runner
from tallystick.workflows.trials.original import Plan, listed, live_names
from tallystick.workflows.trials.outcome import Trial as Trial
from tallystick.workflows.trials.reading import read_case


class _NoStore(WorkflowStore):
    """That of a trial which has only a file. It stands for the store of whichever client the code has."""

    def is_same(self, other: WorkflowStore) -> bool:
        return self.namespace == other.namespace


async def replay_run(
    workflow: Workflow[Any],
    run: RunHandle[Any] | SyncRunHandle[Any] | str | os.PathLike[str],
    *,
    live: Iterable[object] = (),
    client: Client | None = None,
) -> Trial:
    """Run the present code on the history of a run, in this process and without any real effect.

    Each call gets the outcome of the original's equal call, and sleeps are skipped. A call that the original never
    made stops the trial, and so does any write but those to the copies of the state and of the conversation. Nothing
    is stored, and nothing times out, so you can step through the workflow in a debugger.

    Example:
        trial = await tallystick.testing.replay_run(ticket, "case.json")
        assert trial.result == trial.original_result

    Args:
        workflow: It may be an `async def` or a plain function.
        run: A run, or a file that `RunHandle.export` has written.
        live: What really runs: steps, tools, `model_call` functions and frameworks' agents, or their names in
            `RunHandle.calls`. A model that it doesn't list isn't asked.
        client: Has the secrets and the schemas that the run needs, and serves its reads of other agents and of
            payloads. The default is that of the run; a file has none.

    Raises:
        Invalid: The file is not an export, or is damaged. With `TOO_LARGE`, the history has more than 48 MiB. Or
            a name in `live` matches no step of the code and no call of either run, and the trial wasn't stopped.
        OSError: The file can't be read.
    """
    if not isinstance(workflow, Workflow):
        raise Invalid("replay_run needs a workflow: decorate the function with @tallystick.workflow")
    plan = Plan(live_names(live := listed(live)))
    if isinstance(run, SyncRunHandle):
        portal, handle = unwrapped(run)
        return await asyncio.wrap_future(portal.submit(replay_run(workflow, handle, live=live)))
    if isinstance(run, RunHandle):
        case, store = await read_case(run.source[0], run.agent, run.id), run.source[0]
    elif isinstance(cast("object", run), str | os.PathLike):
        case, store = await asyncio.to_thread(read_file, run), None
    else:
        raise Invalid("replay_run needs a run, or the path of its export", metadata={"field": "run"})
    if client is None and store is None:
        await (closed := connect("localhost:1", namespace=case.namespace)).close()  # So it sends nothing.
        store = _NoStore(calls_of(closed).workflows.calls, case.namespace, "")
    trial = await runner_of(workflow, calls_of(client).workflows if client else store)(case, plan)
    if trial.status != "stopped" and (problem := plan.problem_with(live)):
        raise Invalid(
            problem, metadata={"field": "live"}, advice="Use a name from `run.calls()`, or pass the function."
        )
    return trial


def runner_of(workflow: Workflow[Any], store: Any) -> Runner:
    """Return what makes trials of a workflow of either kind on the running event loop."""
    portal = BorrowedPortal(asyncio.get_running_loop())
    blocking = None if workflow.is_async else Blocking(partial(SyncAgent, portal), portal.submit)
    return Runner(workflow, cast("WorkflowStore", store), workflow_log, blocking)
