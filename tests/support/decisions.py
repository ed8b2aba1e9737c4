"""Replace the function that applies a command, to observe it or to plant a fault."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from tallystick_node.core.state_machine import COMMANDS
from tallystick_node.core.types import Applied


def decide_by(monkeypatch: pytest.MonkeyPatch, command: type, decide: Callable[..., Applied]) -> None:
    """Let all nodes of this process apply a kind of commands with another function."""
    monkeypatch.setitem(COMMANDS, command, COMMANDS[command]._replace(decide=decide))
