"""The tables of commands and events are complete, and say which nodes read a command."""

from __future__ import annotations

import typing
from copy import replace

from tallystick._generated import log_pb2
from tallystick_node.core.access import Checked
from tallystick_node.core.leases import ReleaseLease
from tallystick_node.core.state_machine import COMMANDS, EVENTS, Event
from tallystick_node.core.types import Target
from tallystick_node.encoding.commands import required_version
from tallystick_node.storage.state.events import CHECKPOINT_REMAINS
from tallystick_node.versions import NEWEST_VERSION, Since
from tests.unit.encoding.test_recorded_bytes import SAMPLES


def test_each_message_of_the_log_has_a_row():
    messages = {field.message_type.name for field in log_pb2.Command.DESCRIPTOR.oneofs[0].fields}
    assert {kind.__name__ for kind in COMMANDS} - {"ForkTeam"} == messages - {"Batch"}  # a `Fork` has both forks


def test_each_command_has_a_recorded_sample():
    assert {type(command) for command in SAMPLES} == set(COMMANDS)


def test_each_event_has_a_row_with_a_kind_of_its_own():
    assert set(EVENTS) == set(typing.get_args(Event))
    assert len({row.kind for row in EVENTS.values()} - {CHECKPOINT_REMAINS}) == len(EVENTS)


def test_a_command_needs_the_version_of_its_newest_field(monkeypatch):
    row = COMMANDS[ReleaseLease]._replace(newer_fields={"is_done": Since(NEWEST_VERSION)})
    monkeypatch.setitem(COMMANDS, ReleaseLease, row)
    bare = ReleaseLease(1, Target("n", "a"), 1, "me")
    full = replace(bare, is_done=True)
    assert [required_version(each) for each in (bare, full, Checked(full, 9))] == [Since.ALWAYS, *[NEWEST_VERSION] * 2]
