"""`trim` drops the history of a document on every node, and changes nothing for edits."""

from __future__ import annotations

import json
from typing import cast

import pytest

from tallystick import Compacted, NotFound
from tallystick.testing import SimCluster
from tallystick_node.cli.connection import Connection
from tallystick_node.cli.context import maintenance
from tallystick_node.cli.errors import CliError, ExitCode
from tests.simulated.harness.cli import Simulated


@pytest.mark.slow
def test_every_node_drops_its_history_and_keeps_content_and_versions() -> None:
    async def scenario(cluster: SimCluster) -> None:
        async with cluster.connect() as client, client.context("plan") as plan:
            stored = client.stored_context("plan")
            for turn in range(10):
                plan.map("cache")["k"] = f"{turn}" * 2000
                await plan.flush()
                if turn == 1:
                    await plan.save_version("early")
            await cluster.sleep(1)

            nodes = await stored.trim()

            assert [(node.node_id, node.error, node.updates) for node in nodes] == [(name, "", 10) for name in "abc"]
            assert all(node.size_after_bytes < 3000 < 20_000 < node.size_before_bytes for node in nodes)
            assert [edit async for edit in stored.history()] == []
            with pytest.raises(Compacted):
                await stored.show(1)
            assert await stored.to_json("early") == {"cache": {"k": "1" * 2000}}
            assert [node.updates for node in await stored.trim()] == [0, 0, 0]
            plan.map("cache")["next"] = 1
            await plan.flush()
            assert plan.epoch == 1
            with pytest.raises(NotFound):
                await client.stored_context("other").trim()
        cluster.kill("b")
        await cluster.start("b")
        await cluster.sleep(2)
        async with cluster.connect(nodes=["b"]) as client:
            stored = client.stored_context("plan")
            assert await stored.to_json() == {"cache": {"k": "9" * 2000, "next": 1}}
            assert (await stored.measure()).updates == 1
            assert (await client.verify_contexts(deep=True)).equal

    with SimCluster(contexts=True, seed=1) as cluster:
        cluster.run(scenario)


@pytest.mark.slow
def test_a_node_that_is_away_is_named_and_catches_up_without_the_history(capsys: pytest.CaptureFixture[str]) -> None:
    async def scenario(cluster: SimCluster) -> None:
        cluster.kill("c")
        async with cluster.connect() as client, client.context("plan") as plan:
            plan.text("notes").append("written while c was away")
            await plan.flush()
        with pytest.raises(CliError, match="c did not answer") as failed:
            await maintenance._trim(cast("Connection", Simulated(cluster, as_json=True)), "plan")
        assert failed.value.exit_code == ExitCode.UNAVAILABLE
        nodes = json.loads(capsys.readouterr().out)["nodes"]
        assert [(node["updates"], bool(node["error"])) for node in nodes] == [(1, False), (1, False), (0, True)]

        await cluster.start("c")
        await cluster.sleep(10)
        await maintenance._trim(cast("Connection", Simulated(cluster, as_json=False)), "plan")
        assert "dropped updates" in capsys.readouterr().out
        async with cluster.connect(nodes=["c"]) as client:
            assert await client.stored_context("plan").to_json() == {"notes": "written while c was away"}

    with SimCluster(contexts=True, seed=1) as cluster:
        cluster.run(scenario)
