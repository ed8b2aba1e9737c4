"""Forking a team in a cluster with nodes of an older version."""

from __future__ import annotations

from types import SimpleNamespace
from typing import cast

import pytest

from tallystick_node.core.branches import ForkResult, ForkTeam
from tallystick_node.core.types import Target
from tallystick_node.services.branches import BranchService
from tallystick_node.services.logs import WriteOptions
from tallystick_node.services.replicated_log import ReadOptions, ReplicatedLog
from tallystick_node.storage.state.queries import StateQueries


@pytest.mark.parametrize(("version", "is_asked"), [(1, False), (2, True)])
async def test_team_checkpoints_are_used_once_every_node_does(version: int, *, is_asked: bool) -> None:
    asked: list[object] = []

    async def submit(command: object, timeout_s: float, expected: type[ForkResult]) -> ForkResult:
        asked.append(command)
        return ForkResult(1, ())

    async def ready(read_from: ReadOptions) -> None:
        assert read_from.position == 7

    log = cast("ReplicatedLog", SimpleNamespace(submit=submit, ready=ready, read_or_stop=lambda look: look()))
    reads = cast("StateQueries", SimpleNamespace(transaction_end=lambda position: position))
    service = BranchService(log, reads, lambda: 0, lambda: version)
    await service.fork_team(WriteOptions(Target("demo", "crew/", "main"), "", None, "me", 1.0), "b", 7)
    (command,) = asked
    assert isinstance(command, ForkTeam) and command.from_checkpoint is is_asked
