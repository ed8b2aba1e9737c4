"""Which copies of the state count as another history than a node's own."""

from __future__ import annotations

from contextlib import closing

import pytest

from tallystick_node.core.leases import AcquireLease
from tallystick_node.storage.state.database import Database
from tallystick_node.storage.state.lost_events import lacks_events
from tests.unit.storage.state.helpers import append, apply_each, delete_agent, set_op, target


def write(agent, value=1):
    return append([set_op("/n", str(value))], agent=agent)


LEASE = AcquireLease(1, target("x"), "ann", 1000)
CASES = {
    "the same and more": ([write("x")], [write("x"), write("y")], False),
    "deleted since": ([write("x")], [write("x"), delete_agent("x")], False),
    "deleted and created again": ([write("x")], [write("x"), delete_agent("x"), write("x", 2)], False),
    "another value": ([write("x")], [write("x", 2), write("y")], True),
    "fewer events": ([write("x"), write("y")], [write("x")], True),
    "only another agent was deleted": ([write("x")], [write("y"), delete_agent("y")], True),
    "a write to an agent that stays": ([write("x"), write("x", 2)], [write("x"), write("y"), delete_agent("y")], True),
    "a lease": ([LEASE], [write("y"), delete_agent("y")], True),
}


@pytest.mark.slow(keep=2)
@pytest.mark.parametrize("case", CASES)
def test_a_copy_lacks_events_unless_it_has_or_removed_them(case, tmp_path):
    own_commands, other_commands, is_lost = CASES[case]
    with closing(Database.open(tmp_path / "own.db")) as own, closing(Database.open(tmp_path / "copy.db")) as copy:
        apply_each(own, *own_commands)
        apply_each(copy, *other_commands)
        assert lacks_events(copy._sql, own.newest_events()) is is_lost
