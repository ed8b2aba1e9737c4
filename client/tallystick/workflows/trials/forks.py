"""Stores a trial as a run of a new agent. See `RunHandle.fork`."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from contextlib import aclosing

from tallystick import ops
from tallystick._model.json import JSON
from tallystick._model.serialize import to_json
from tallystick.errors import AlreadyExists, Conflict, Invalid, Reason
from tallystick.workflows.decorator import stored_call
from tallystick.workflows.run_calls import RunCall, chosen_call
from tallystick.workflows.store import WorkflowStore, start_request
from tallystick.workflows.trials.case import Case, value_of
from tallystick.workflows.trials.copies import OwnState
from tallystick.workflows.trials.original import Plan, around, live_names
from tallystick.workflows.trials.reading import read_case
from tallystick.workflows.values import TRIAL, RunName


async def fork(
    store: WorkflowStore,
    origin: RunName,
    agent: str,
    at: RunCall | int | str | None,
    correction: Sequence[object],
    live: Iterable[object],
) -> None:
    """Store a trial under the id of its origin."""
    new, names, case = store.calls.client.agent(agent), live_names(live), await read_case(store, *origin)
    if correction and at is None:
        raise Invalid("result= needs at=, the call whose result it replaces", metadata={"field": "at"})
    chosen = None if at is None else chosen_call(case.run_calls(), at)
    plan = Plan(names, at=chosen.index if chosen else 0)
    for step in around(case.calls, plan.at):
        if step.name == "graph.run":
            _check_in_graph(case.calls[plan.at].name, plan, has_correction=bool(correction))
        elif not (step.kind in ("question", "model") or step.name == "graph.interrupt" or plan.lists(step.name)):
            text = f"that call is inside {step.name}, whose own code would have to run again"
            raise Invalid(text, metadata={"field": "live"}, advice=f"If that is safe, add {step.name!r} to `live`.")
    given = {"origin": [*origin], "call": chosen.id if chosen else "", "index": plan.at, "live": names}
    more = {"correction": [to_json(each) for each in correction], "case": case.text().decode()}
    workflow, arguments = stored_call(TRIAL + case.workflow, (), given | more)
    request = start_request(store.ref(agent), workflow, origin.id, None, None, "reject")
    exists = AlreadyExists(f"agent {agent!r} exists, and a trial needs a new one", reason=Reason.AGENT_EXISTS)
    async with aclosing(store.pages("", agent, "", None)) as pages:
        if (await anext(pages)).runs:  # A queued run has no entry in the log.
            raise exists
    try:
        await new.append(ops.replace(_state_before(case, plan.at)), expected_seq=0, cause="trial")
    except Conflict as error:
        raise exists if error.reason is Reason.SEQ_CONFLICT else error from None
    await store.start(request, arguments)


def _check_in_graph(name: str, plan: Plan, *, has_correction: bool) -> None:
    if has_correction:
        text = "a trial can't replace a result inside the turn of a graph, whose nodes keep their own results"
        raise Invalid(text, metadata={"field": "result"}, advice="")
    if name.startswith("model/") and not plan.lists(f"tool/{(node := name.removeprefix('model/'))}"):
        text = f"that call is inside the node {node}, whose own code would have to run again"
        raise Invalid(text, metadata={"field": "live"}, advice=f"If that is safe, add {node!r} to `live`.")


def _state_before(case: Case, index: int) -> JSON:
    copy = OwnState(case.states.get(case.agent))
    copy.repeat(change for each in case.calls[:index] for change in each.changes)
    return value_of(copy.newest.value) if copy.newest else {}
