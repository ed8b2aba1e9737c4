"""The first request to a new cluster: all nodes read the newest version, but have not committed that yet."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

import pytest

from tallystick import Client, ops
from tallystick.testing import SimCluster
from tallystick_node.core.access import Checked
from tallystick_node.core.logs import Append
from tallystick_node.core.state_machine import Command
from tallystick_node.core.steps import BeginStep
from tallystick_node.core.transactions import Transact
from tallystick_node.services import applier


async def transact(client: Client) -> None:
    async with client.transaction() as team:
        team.agent("a").append(ops.set("/n", 1))


async def append(client: Client) -> None:
    await client.agent("a").append(ops.set("/n", 1), checkpoint="c")


async def step(client: Client) -> None:
    await client.agent("a").step("pay", lambda: "receipt")


def is_newest(command: Command) -> bool:
    if isinstance(command, Transact):
        return command.version == 2
    if isinstance(command, BeginStep):
        return command.has_named_effect
    return isinstance(command, Append) and command.checkpoint is not None


@pytest.mark.slow(keep=1)
@pytest.mark.parametrize("nodes", [1, 3])
@pytest.mark.parametrize("request_", [transact, append, step])
def test_the_first_request_uses_the_newest_version(
    request_: Callable[[Client], Awaitable[None]], nodes: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    commands: list[Command] = []
    decode = applier.decode_commands

    def recorded(data: bytes) -> list[Command]:
        commands.extend(each.command if isinstance(each, Checked) else each for each in decode(data))
        return decode(data)

    monkeypatch.setattr(applier, "decode_commands", recorded)

    async def scenario(cluster: SimCluster) -> None:
        async with cluster.connect() as client:
            await request_(client)

    with SimCluster(nodes=nodes, seed=1) as cluster:
        cluster.run(scenario)
    assert commands
    assert is_newest(commands[0])
