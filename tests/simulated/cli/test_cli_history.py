"""Output of the commands that change an agent's history, on nodes under virtual time."""

from __future__ import annotations

import json
from collections.abc import Awaitable, Callable
from typing import cast

import pytest

from tallystick import MergeResult, ops
from tallystick.history import History
from tallystick.testing import SimCluster
from tallystick_node.cli.agent import history
from tallystick_node.cli.connection import Connection
from tallystick_node.cli.errors import CliError
from tests.simulated.harness.cli import Simulated


def test_a_preview_shows_changes_and_appends_nothing(capsys: pytest.CaptureFixture[str]) -> None:
    async def scenario(cluster: SimCluster) -> None:
        async def show(*, as_json: bool) -> str:
            def preview(of: History) -> Awaitable[MergeResult]:
                return of.merge("draft", preview=True)

            connection = cast("Connection", Simulated(cluster, as_json=as_json))
            await history._rewrite(connection, "a", "main", preview, "", others="both sides", is_preview=True)
            return capsys.readouterr().out

        async with cluster.connect() as client:
            agent = client.agent("a")
            await agent.append(ops.set("/n", 1))
            draft = await agent.fork("draft")
            assert await show(as_json=False) == "nothing to change\n"
            await draft.append(ops.set("/n", 2))
            assert await show(as_json=False) == "~ /n  1 -> 2\na preview: nothing was appended\n"
            assert json.loads(await show(as_json=True))["seq"] is None
            await agent.append(ops.set("/n", 3))
            with pytest.raises(CliError, match="1 conflicts: both sides changed the same places"):
                await show(as_json=False)
            assert capsys.readouterr().out == "! /n  1 changed to 3; the other side has 2\n"
            assert (await agent.read()).seq == 2

    with SimCluster(nodes=1, seed=1) as cluster:
        cluster.run(scenario)


def test_an_undo_of_one_actor_names_later_changes(capsys: pytest.CaptureFixture[str]) -> None:
    async def scenario(cluster: SimCluster) -> None:
        async def undo(actor: str) -> str:
            connection = cast("Connection", Simulated(cluster, as_json=False))
            wanted: Callable[[History], Awaitable[MergeResult | None]] = lambda of: of.undo(actor=actor)  # noqa: E731
            await history._rewrite(connection, "a", "main", wanted, "nothing to undo")
            return capsys.readouterr().out

        async with cluster.connect(actor="ann") as ann, cluster.connect(actor="bob") as bob:
            await ann.agent("a").append(ops.set("/ann", 1), ops.set("/both", 1))
            await bob.agent("a").append(ops.set("/both", 2))
            with pytest.raises(CliError, match="1 conflicts: later mutations changed the same places"):
                await undo("ann")
            assert "! /both" in capsys.readouterr().out
            assert "~ /both  2 -> 1" in await undo("bob")
            await undo("ann")
            assert (await ann.agent("a").read()).state == {}
            with pytest.raises(CliError, match="nothing to undo"):
                await undo("bob")

    with SimCluster(nodes=1, seed=1) as cluster:
        cluster.run(scenario)
