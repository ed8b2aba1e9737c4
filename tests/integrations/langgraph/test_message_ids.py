"""A graph's input has a message with another id in each replay."""

from uuid import uuid4

import pytest
from langgraph.graph import START, MessagesState, StateGraph

from tallystick.integrations.langgraph import run_graph
from tallystick.integrations.langgraph.effects.inputs import content_digest, prompt_digest
from tests.integrations.loop_checks import PROGRAM
from tests.integrations.made_defaults import results_of


async def idle(_state): ...


def message(**fields):
    return {"content": "Hello", "id": uuid4().hex, **fields}


@pytest.mark.slow
@pytest.mark.parametrize("role", [{"role": "user"}, {"type": "human"}])
def test_the_id_of_a_dict_does_not_hold_a_run(role):
    graph = StateGraph(MessagesState).add_node("idle", idle).add_edge(START, "idle").compile()
    first, replayed = results_of(lambda agent: run_graph(agent, graph, {"messages": [message(**role)]}))
    assert first == replayed
    assert not PROGRAM["warnings"]


def test_all_other_differences_still_count():
    assert prompt_digest(message(type="invoice")) != prompt_digest(message(type="invoice"))
    assert prompt_digest(message(role="user")) != prompt_digest(message(role="user", content="Bye"))
    assert content_digest(message(role="user")) != content_digest(message(role="user"))
