"""Objects for one agent share the message that names it, except where names that are equal have other owners."""

from tallystick._model.log import Consistency
from tallystick._model.owned_names import owned
from tallystick.agents.agent import Agent


def test_equal_names_keep_their_own_owners():
    names = ("q", owned("q", "ann"), owned("q", "bob"), "q")

    agents = [Agent(None, namespace="demo", name=name, actor="", consistency=Consistency.LOCAL) for name in names]

    assert [agent._ref.owner.agent for agent in agents] == ["", "ann", "bob", ""]
