"""A `default_factory` fills a field of a structured response or of a tool's arguments."""

from datetime import date
from uuid import UUID, uuid4

import pytest
from pydantic import BaseModel, Field

from tallystick.integrations.langgraph import run_graph
from tests.integrations.langgraph.test_added_guards import Paying, agents
from tests.integrations.loop_checks import PROGRAM
from tests.integrations.made_defaults import results_of

pytestmark = pytest.mark.slow


class pay(BaseModel):  # noqa: N801 - the model calls the tool with this name
    ref: UUID = Field(default_factory=uuid4)


def test_a_structured_response_keeps_its_defaults():
    graph = agents.create_agent(Paying(), response_format=pay)
    first, replayed = results_of(lambda agent: run_graph(agent, graph, {"messages": ["go"]}, allowed_types=[pay]))
    assert first["structured_response"].ref == replayed["structured_response"].ref


@pytest.mark.parametrize(("factory", "warnings"), [(uuid4, [True]), (date.today, [True]), (list, [])])
def test_an_argument_from_a_factory_gives_a_warning(factory, warnings):
    default = Field(default_factory=factory)

    async def pay(ref: UUID | date | list = default) -> None:
        """Pay."""

    results_of(lambda agent: run_graph(agent, agents.create_agent(Paying(), [pay]), {"messages": ["go"]}))
    assert ["default_factory" in each for each in PROGRAM["warnings"]] == warnings


def test_a_factory_runs_once_for_a_call():
    made = []
    default = Field(default_factory=lambda: made.append(1))

    async def pay(ref: str | None = default) -> None:
        """Pay."""

    results_of(lambda agent: run_graph(agent, agents.create_agent(Paying(), [pay]), {"messages": ["go"]}))
    assert made == [1]
