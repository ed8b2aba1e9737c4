"""Objects for one agent share the message that names it, except where names that are equal have other owners."""

from tallystick._model.log import Consistency
from tallystick._model.owned_names import owned
from tallystick.agents.log_reader import LogReader


def test_equal_names_keep_their_own_owners():
    names = ("q", owned("q", "ann"), owned("q", "bob"), "q")

    readers = [LogReader(None, namespace="demo", name=name, consistency=Consistency.LOCAL) for name in names]

    assert [reader._ref.owner.agent for reader in readers] == ["", "ann", "bob", ""]
