"""Finds the agent of a child that `keep` has given to a start for another agent."""

from __future__ import annotations

from contextlib import aclosing, suppress

from tallystick._model.digests import digest_of
from tallystick.errors import Denied
from tallystick.runs.notes import KEPT
from tallystick.runs.scope import Scope
from tallystick.v1.workflow_pb2 import RunInfo, RunName
from tallystick.workflows.execution import Execution


async def agent_of_kept(execution: Execution, scope: Scope, target: str, run_id: str) -> str:
    """Return that agent, or "". `target` is the `Call.effect` of the start that has returned this id."""
    replay = scope.run.replay
    with execution.suspension.calling(scope), scope.order.looking(), suppress(Denied):  # Later results wait.
        for name, kept in list(replay.divergence.kept.items()):
            if kept.value.get("target") == target and (step := await replay.log.find(name)) and step.result == run_id:
                if (note := replay.notes.get(KEPT, key := digest_of([name, run_id]))) is None:
                    note = replay.notes.add(
                        KEPT, key, {"agent": await _search(execution, run_id, kept.value["former"])}
                    )
                return str(note.value["agent"])
    return ""


async def _search(execution: Execution, run_id: str, target: str) -> str:
    """A start has stored only the child's id and, after 0.3.0, the digest of its target."""
    store, own, runs = execution.store, RunName(agent=execution.agent[1], id=execution.id), list[RunInfo]()
    async with aclosing(store.pages("", "", "", None)) as pages:
        async for page in pages:
            runs += [run for run in page.runs if run.id == run_id and run.parent == own]
            if page.next_below <= execution.number:
                break
    agents = [run.agent for run in runs if target in ("", digest_of([store.namespace, run.agent, run.workflow]))]
    return agents[0] if len(agents) == 1 else ""
