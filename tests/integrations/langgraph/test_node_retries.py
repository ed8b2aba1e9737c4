"""Which errors of a graph's own code get another attempt."""

import pytest
from langgraph.graph import START, MessagesState, StateGraph

from tallystick.integrations.langgraph import run_graph
from tests.integrations.loop_checks import execute

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    ("error", "options", "outcome"),
    [
        (PermissionError, None, "refused"),
        (PermissionError, {"attempts": 3}, "refused"),
        (PermissionError, {"retry_on": PermissionError}, "passed"),
        (ConnectionError, None, "passed"),
    ],
)
def test_only_retry_on_lets_another_attempt_overrule_a_refusal(error, options, outcome):
    errors = [error()]

    async def guard(_state):
        if errors:
            raise errors.pop()

    async def body(agent):
        graph = StateGraph(MessagesState).add_node(guard).add_edge(START, "guard").compile()
        try:
            await run_graph(agent, graph, {"messages": [("user", "hi")]}, model_calls=options)
        except PermissionError:
            return "refused"
        return "passed"

    assert execute(body) == outcome
