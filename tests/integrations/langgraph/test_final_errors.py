"""The retry of one node doesn't give a parallel node an attempt that its own error rules out."""

import asyncio

import pytest
from langgraph.graph import START, StateGraph
from langgraph.types import RetryPolicy

from tests.integrations.langgraph.test_run_graph import State, deploy, job, outcome

pytestmark = pytest.mark.slow


def declared(graph):
    return StateGraph(State).add_node("inner", graph).add_edge(START, "inner").compile()


def invoked(graph):
    async def node(state):
        return await graph.ainvoke(state)

    return declared(node)


def failing_once(error, around, **options):
    """Deploy a graph in which `mail` fails just after an outage of `fetch`. Return the list of their attempts."""
    attempts = []

    def node(name, seconds, error):
        async def run(_state):
            attempts.append(name)
            await asyncio.sleep(seconds)
            if attempts.count(name) == 1:
                raise error

        return run

    builder = StateGraph(State).add_node("fetch", node("fetch", 1, ConnectionError()))
    builder.add_node("mail", node("mail", 2, error), **options)
    deploy(around(builder.add_edge(START, "fetch").add_edge(START, "mail").compile()), model_calls={"attempts": 5})
    return attempts


@pytest.mark.parametrize("around", [lambda graph: graph, declared, invoked])
def test_an_error_that_is_not_transient_fails_the_run(around):
    attempts = failing_once(ValueError("unreadable"), around)
    with pytest.raises(ValueError, match="unreadable"):
        outcome(job)
    assert sorted(attempts) == ["fetch", "mail"]


@pytest.mark.parametrize(
    ("error", "options"), [(ConnectionError(), {}), (ValueError(), {"retry_policy": RetryPolicy(retry_on=ValueError)})]
)
@pytest.mark.parametrize("around", [lambda graph: graph, declared])
def test_both_nodes_run_again_if_both_errors_allow_it(error, options, around):
    attempts = failing_once(error, around, **options)
    outcome(job)
    assert sorted(attempts) == ["fetch", "fetch", "mail", "mail"]
