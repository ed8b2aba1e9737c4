"""A method of `Agent` that nobody has thought about would be repeated by every replay of a workflow."""

from tallystick import Agent
from tallystick.agents.workflow_agent import WorkflowAgent

RECORD_THEMSELVES = {
    *("claim", "continue_as", "wait_for"),
    *("edit_context", "read_context"),
    *("limit", "results"),
    *(
        "ask",
        "first",
        "now",
        "patched",
        "random_id",
        "receive",
        "run",
        "schedule",
        "send",
        "sleep",
        "start",
        "unschedule",
        *(f"{each}_schedule" for each in ("pause", "resume", "trigger")),
    ),
}
CALL_WRAPPED_METHODS = {"get_state", "history", "rehydrate", "rehydrate_as"}
STORE_NOTHING = {
    *("branch", "check_versions", "client", "epoch", "executor", "get_run", "name", "namespace", "observed"),
    *("on_branch", "use_run"),
}
UNRECORDED = {"describe_lease", "lease", "pause", "release_lease", "states", "steps"}
"""Released programs may use these outside steps, so they can't be refused. Add no name here."""


def public(kind):
    return {name for name in vars(kind) if not name.startswith("_")}


def test_each_method_of_an_agent_is_recorded_or_refused_in_a_workflow():
    unwrapped = public(Agent) - public(WorkflowAgent)
    assert unwrapped == RECORD_THEMSELVES | CALL_WRAPPED_METHODS | STORE_NOTHING | UNRECORDED, (
        "Add the new method to `_WRITES` or `_ONLY_IN_STEPS` in workflow_agent.py, or to a set of this test."
    )
