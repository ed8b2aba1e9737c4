"""The tables of commands and events are complete, and say which nodes read a command."""

from __future__ import annotations

import dataclasses
import typing
from dataclasses import replace

import pytest

from tallystick.log.v1 import log_pb2
from tallystick_node.core.access import Checked
from tallystick_node.core.state_machine import COMMANDS, EVENTS, Event
from tallystick_node.encoding.commands import required_version
from tallystick_node.storage.state.events import CHECKPOINT_REMAINS
from tests.unit.encoding.test_recorded_bytes import SAMPLES

VERSIONS = {
    **dict.fromkeys(["Append", "PutChunks", "PutPayload", "Transact"], (1, 8)),
    **dict.fromkeys(["SendMessage", "SetSchedule"], (7, 8)),
    "Checkpoint": (1, 8),
    "AcquireLease": (1, 2),
    "ReleaseLease": (1, 2),
    "BeginStep": (1, 7),
    "EndStep": (1, 2),
    "ForkTeam": (1, 2),
    "ExtendContextSchema": (2, 2),
    "CompactLog": (1, 3),
    "DeleteAgents": (3, 8),
    "DeleteCheckpoints": (3, 3),
    "CopyAgent": (3, 8),
    "SetAccess": (3, 3),
    "EraseAgent": (4, 5),
    "SuspendRun": (7, 8),
    "WakeRuns": (8, 8),
    **dict.fromkeys(["StartRun", "ClaimRuns", "CancelRun", "AddOutput", "RemoveEndedRuns"], (7, 8)),
    "EndRun": (7, 8),
    **dict.fromkeys(["RetryRun", "ResumeRuns"], (7, 7)),
    **dict.fromkeys(["PassOnChanges", "TakeMessage"], (7, 7)),
    **dict.fromkeys(["AskPermit", "ReleasePermit", "SetAwaitedRuns", "ServeWaiters"], (8, 8)),
    "DeleteSchedule": (7, 7),
    "FireSchedule": (7, 8),
}
"""The versions that read a command without its optional fields, and with all of them. Others need 1."""


def test_each_message_of_the_log_has_a_row():
    messages = {field.message_type.name for field in log_pb2.Command.DESCRIPTOR.oneofs[0].fields}
    assert {kind.__name__ for kind in COMMANDS} - {"ForkTeam"} == messages - {"Batch"}  # a `Fork` has both forks


def test_each_command_has_a_recorded_sample():
    assert {type(command) for command in SAMPLES} == set(COMMANDS)


def test_each_event_has_a_row_with_a_kind_of_its_own():
    assert set(EVENTS) == set(typing.get_args(Event))
    assert len({row.kind for row in EVENTS.values()} - {CHECKPOINT_REMAINS}) == len(EVENTS)


@pytest.mark.parametrize("command", SAMPLES, ids=lambda command: type(command).__name__)
def test_a_command_needs_the_version_of_its_newest_field(command):
    defaults = {each.name: each.default for each in dataclasses.fields(command)}
    bare = replace(command, **{name: value for name, value in defaults.items() if value is not dataclasses.MISSING})
    assert (required_version(bare), required_version(command)) == VERSIONS.get(type(command).__name__, (1, 1))
    assert required_version(Checked(command, 9)) == required_version(command)
