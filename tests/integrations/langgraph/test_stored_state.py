"""A graph gets the same state whether or not its turn has been continued from a checkpoint."""

from collections import deque
from contextlib import nullcontext
from copy import deepcopy
from dataclasses import dataclass, field
from datetime import datetime
from decimal import Decimal
from typing import Any
from zoneinfo import ZoneInfo

import pytest
from langgraph.errors import GraphRecursionError
from langgraph.func import task
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.types import Command, Send, interrupt
from pydantic import BaseModel, Field, field_validator

import tallystick
from tallystick.integrations.langgraph import run_graph
from tests.integrations.langgraph.graphs import thread
from tests.integrations.loop_checks import PROGRAM, execute, refused

pytestmark = pytest.mark.slow


class State(MessagesState):
    value: Any


class Aliased(BaseModel):
    amount: int = Field(0, alias="total")


class Named(Aliased, populate_by_name=True):
    rate: float = float("nan")
    fee: Decimal = Decimal("0.10")
    tags: set[str] = {"a", "b"}
    token: str = Field("", exclude=True)


class Converting(BaseModel):
    amount: int

    @field_validator("amount")
    @classmethod
    def in_cents(cls, euros):
        return euros * 100


@dataclass
class Doubling:
    amount: int

    def __post_init__(self):
        self.amount *= 2


class Order(BaseModel):
    lines: list[Aliased]


@dataclass
class Derived:
    amount: int
    cents: int = field(init=False, default=0)


CLASSES = [Derived, Aliased, Named, Converting, Doubling, Order]


async def wait(_state):
    await tallystick.current_run().agent.sleep(20)


def graph_of(first, checkpointer=None):
    return StateGraph(State).add_sequence([("first", first), wait]).add_edge(START, "first").compile(checkpointer)


def state_after(first, **given):
    async def body(agent):
        start = {"messages": ["4111"], **deepcopy(given)}
        PROGRAM["state"] = await run_graph(agent, graph_of(first), start, allowed_types=CLASSES)

    execute(body)
    return PROGRAM["state"]


def returning(value):
    async def node(_state):
        return {"value": value}

    return node


@pytest.mark.long(keep=1)
@pytest.mark.parametrize(
    "value", [Aliased(total=4), Converting(amount=4), {"a": [Doubling(4)]}, Order(lines=[Aliased(total=4)])]
)
def test_an_object_that_would_be_loaded_with_other_values_is_refused(value):
    with pytest.raises(tallystick.Invalid, match=r"the field '(lines\.)?amount' of a \w+ is loaded with another value"):
        state_after(returning(value))


@task
async def quote():
    return Converting(amount=4)


async def send(_state):
    return Command(goto=Send("wait", Converting(amount=4)))


async def call_task(_state):
    await quote()


@pytest.mark.long(keep=1)
@pytest.mark.parametrize(("first", "given"), [(send, None), (call_task, None), (returning(1), Converting(amount=4))])
def test_so_it_is_in_a_send_in_the_result_of_a_task_and_in_the_input(first, given):
    with pytest.raises(tallystick.Invalid, match="'amount' of a Converting"):
        state_after(first, value=given)


def test_an_object_that_keeps_its_values_is_stored():
    assert state_after(returning(Named(total=4)))["value"].amount == 4
    assert PROGRAM["warnings"] == ()


@pytest.mark.parametrize(
    ("value", "said"),
    [
        (Named(total=4, token="secret"), "'token' is private or excluded"),
        (["receipt", ValueError("secret")], "has an exception in 'value'"),
        (Derived(4), "whose field 'cents' has init=False"),
        (deque([1], maxlen=2), "a deque with a maxlen"),
    ],
)
def test_a_value_that_would_lose_a_part_is_refused(value, said):
    with refused("GRAPH_NOT_DURABLE") as raised:
        state_after(returning(value))
    assert (said in raised.value.message, "secret" in raised.value.message) == (True, False)


def test_the_saver_alone_only_warns(new_saver, caplog):
    graph = StateGraph(State).add_node("first", lambda _: {"value": Aliased(total=4)}).add_edge(START, "first")
    assert graph.compile(new_saver(allowed_types=CLASSES)).invoke({}, thread())["value"].amount == 4
    assert "the field 'amount' of a Aliased is loaded with another value" in caplog.text


@pytest.mark.parametrize("zone", ["Europe/Berlin", "UTC"])
def test_a_time_that_would_lose_its_zone_is_refused(zone):
    with nullcontext() if zone == "UTC" else refused("GRAPH_NOT_DURABLE"):
        state_after(returning({"at": datetime(2027, 10, 31, 2, 30, tzinfo=ZoneInfo(zone))}))


def test_what_a_node_changes_in_place_outlasts_a_wait():
    async def redact(state):
        state["messages"][-1].content = "[card]"
        state["value"]["notes"].append("redacted")

    state = state_after(redact, value={"notes": []})
    assert (state["messages"][-1].content, state["value"]) == ("[card]", {"notes": ["redacted"]})


@pytest.mark.parametrize("earlier_turns", [0, 1])
def test_waits_do_not_lift_the_recursion_limit(earlier_turns):
    async def remind(_state):
        sent.append(1)

    async def body(agent):
        for _ in range(earlier_turns):
            await run_graph(agent, graph_of(returning(1)), {"messages": []})
        await run_graph(agent, graph, {"messages": []}, {**thread("ann"), "recursion_limit": 4})

    sent, graph = [], StateGraph(State).add_sequence([wait, remind]).add_edge(START, "wait")
    graph = graph.add_edge("remind", "wait").compile()
    with pytest.raises(GraphRecursionError):
        execute(body)
    assert len(sent) == 2


def test_an_answer_begins_a_new_count():
    async def ask(_state):
        interrupt("Go on?")

    graph = StateGraph(State).add_sequence([("a", wait), ("b", ask), ("c", wait), ("d", ask), ("e", wait)])
    graph = graph.add_edge(START, "a").compile()
    given = {"messages": [], "value": 1}, {"recursion_limit": 3}
    assert execute(lambda agent: run_graph(agent, graph, *given), answers=["yes", "yes"])["value"] == 1
