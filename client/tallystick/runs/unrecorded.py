"""Refuses the writes that a run's code makes outside steps, if the run doesn't record them.

Each replay would repeat such a write. An idempotency key doesn't help, since a run can outlast it. The calls that a
run records, and those by which it stores its steps, are sent within `outside_runs` and so never come here.
"""

from __future__ import annotations

from typing import Any, Final

from tallystick._connection.calls import WRITE_CHECKS
from tallystick._model.names import QUESTIONS
from tallystick._warnings import WarningCode
from tallystick.errors import Invalid, Reason
from tallystick.runs.current import CURRENT, IN_ADAPTER, IN_NAMED_STEP
from tallystick.runs.refusals import refusal
from tallystick.runs.scope import Scope

_WRITES: Final = {
    "a write to an agent": "Append",
    "a transaction": "Transact TransactAndDelete",
    "a change of a checkpoint": "Checkpoint DeleteCheckpoints PinCheckpoint TakeTeamCheckpoint DeleteTeamCheckpoint",
    "a fork or a copy": "Fork ForkTeam CopyAgent",
    "a deletion": "DeleteAgent DeleteBranch DeleteTeam DeleteIdleAgents EraseAgent CompactLog RunRetention",
    "a change of a context": "SaveVersion RestoreContext CompactContext DeleteContext",
    "a change of a policy": "SetAccess SetRetention",
}
REQUESTS: Final = {f"{name}Request": what for what, names in _WRITES.items() for name in names.split()}
"""The requests that can undo or double something if they are sent again, each with the words for it."""


def check_in_step(what: str, remedy: str = "", *, only_workflows: bool = False) -> None:
    """Raise `Invalid` if the calling code belongs to a run and to none of its steps, or hold an older run.

    The tools and nodes of frameworks count as the code of their workflow, since they too run again after a wait.
    """
    scope = CURRENT.get()
    if scope is None or not scope.may_suspend or IN_ADAPTER.get() or IN_NAMED_STEP.get() is scope:
        return
    if scope.run.workflow or not (only_workflows or scope.inside):
        refuse_repeated(scope, f"{what} outside a step", remedy or "Move it into a function with @tallystick.step")


def refuse_repeated(scope: Scope, what: str, remedy: str) -> None:
    """Do the same for something that is refused wherever the scope is. What a run has left behind is free."""
    run = scope.run
    if run.has_ended:
        handling = scope.caller().handling
        if run.workflow and handling and not isinstance(handling, Exception):
            raise handling  # Like a step, a write in a `finally` block doesn't happen at a suspension.
        return
    error = Invalid(
        f"{what} is refused, since a replay of the run would repeat it. {remedy}", reason=Reason.NOT_RECORDED
    )
    if scope.inside:
        run.warn(
            error.message, code=WarningCode.CALL_REFUSED
        )  # A framework may catch the error, and tell only its model.
    raise refusal(scope, error)


def _check_request(request: Any) -> None:
    if (what := REQUESTS.get(type(request).__name__)) and (scope := CURRENT.get()) and scope.may_suspend:
        agent = getattr(getattr(request, "agent", None), "agent", "")
        if not agent.startswith(QUESTIONS):  # A question is found by its id, and takes only one answer.
            # A plain run isn't suspended, so it keeps the claim of a task between its steps.
            check_in_step(what, only_workflows=agent.startswith("claims/"))


WRITE_CHECKS.append(_check_request)
