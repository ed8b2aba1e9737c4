"""Forking a team in a cluster with nodes of an older version."""

from __future__ import annotations

from types import SimpleNamespace

from tallystick.v1 import branch_pb2
from tallystick_node.api.branches import BranchServicer
from tallystick_node.core.branches import ForkResult, ForkTeam
from tallystick_node.services.replicated_log import ReadOptions
from tests.unit.api.servicers import HEADERS, Context


async def test_team_checkpoints_are_used_for_a_fork_at_their_revision() -> None:
    asked: list[object] = []

    async def submit(command: object, timeout_s: float, expected: type[ForkResult]) -> ForkResult:
        asked.append(command)
        return ForkResult(1, ())

    async def ready(read_from: ReadOptions) -> None:
        assert read_from.position == 7

    log = SimpleNamespace(submit=submit, ready=ready, read_or_stop=lambda look: look(), unix_ms=int)
    reads = SimpleNamespace(transaction_end=lambda position: position)
    request = branch_pb2.ForkTeamRequest(namespace="demo", prefix="crew/", branch="b")
    request.revision.group, request.revision.position = HEADERS.history.group, 7
    await BranchServicer(log, reads, HEADERS).ForkTeam(request, Context())
    (command,) = asked
    assert isinstance(command, ForkTeam) and command.from_checkpoint
