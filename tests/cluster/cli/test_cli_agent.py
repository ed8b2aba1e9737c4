"""Commands for agents of several namespaces against a real node: list, verify, end a step, delete."""

from __future__ import annotations

import asyncio
import json
import os
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from tallystick import AlreadyExists, Invalid, ops
from tallystick_node.cli import main
from tallystick_node.cli.errors import ExitCode
from tests.cluster.harness.cluster import Cluster


async def says(cluster: Cluster, *args: str, namespace: str = "") -> Result:
    kept = {name: value for name, value in os.environ.items() if not name.startswith("TALLYSTICK_")}
    kept["TALLYSTICK_ENDPOINTS"] = cluster.endpoint("a")
    if namespace:
        kept["TALLYSTICK_NAMESPACE"] = namespace
    result = await asyncio.to_thread(CliRunner(env=kept).invoke, main, list(args))
    assert result.exception is None or isinstance(result.exception, SystemExit), result.exception
    return result


async def test_agents_of_several_namespaces(tmp_path: Path) -> None:
    async with Cluster(tmp_path, node_ids=["a"]) as cluster:
        assert (await says(cluster, "namespaces")).stdout == ""
        for namespace in ("shop", "bank", "demo"):
            async with cluster.connect(namespace) as client:
                await client.agent("ann").append(ops.set("/a", 1))
        async with cluster.connect("papers") as client:
            await client.create_context("plan")
        assert (await says(cluster, "namespaces")).stdout.splitlines() == ["bank", "demo", "papers", "shop"]
        assert json.loads((await says(cluster, "namespaces", "--json")).stdout.splitlines()[0]) == {"namespace": "bank"}

        every = await says(cluster, "verify", "cluster", "--json")
        assert [json.loads(line)["namespace"] for line in every.stdout.splitlines()] == ["bank", "demo", "shop"]
        one = await says(cluster, "verify", "cluster", "--json", namespace="shop")
        assert [json.loads(line)["namespace"] for line in one.stdout.splitlines()] == ["shop"]

        refused = await says(cluster, "agent", "delete", "ann", "-n", "shop")
        assert refused.exit_code == ExitCode.USAGE and "agent ann with 1 mutation would be deleted" in refused.stderr
        assert (await says(cluster, "agent", "delete", "ann", "-n", "shop", "--yes")).stdout == "deleted ann\n"
        assert (await says(cluster, "namespaces")).stdout.splitlines() == ["bank", "demo", "papers"]


async def test_steps_that_never_ended_and_negative_values(tmp_path: Path) -> None:
    async with Cluster(tmp_path, node_ids=["a"]) as cluster, cluster.connect("demo") as client:
        agent = client.agent("ann")
        for name in ("pay-10", "pay-2", "pay-1"):
            await agent.steps.begin(name)
        shown = (await says(cluster, "agent", "steps", "ann", namespace="demo")).stdout
        assert [line.split()[0] for line in shown.splitlines()[1:]] == ["pay-10", "pay-2", "pay-1"]

        end = ("agent", "end-step", "ann")
        assert (await says(cluster, *end, "pay-2", namespace="demo")).exit_code == ExitCode.USAGE
        done = await says(cluster, *end, "pay-2", "--result", '{"receipt": 7}', namespace="demo")
        assert done.stdout == "pay-2 completed\n"
        failed = await says(cluster, *end, "pay-10", "--failed", "the bank knows no such payment", namespace="demo")
        assert failed.stdout == "pay-10 failed\n"

        async def pay() -> str:
            return "paid"

        assert await agent.step("pay-2", pay) == {"receipt": 7}
        assert await agent.step("pay-10", pay, on_failed="retry") == "paid"

        await client.create_context("numbers")
        stored = await says(cluster, "context", "set", "numbers", "m", "low", "-5", namespace="demo")
        assert stored.stdout == "set m/low\n"
        shown = (await says(cluster, "context", "show", "numbers", "--json", namespace="demo")).stdout
        assert json.loads(shown) == {"m": {"low": -5}}


async def test_names_that_a_program_uses_again(tmp_path: Path) -> None:
    async with Cluster(tmp_path, node_ids=["a"], contexts=False) as cluster, cluster.connect("demo") as client:
        agent = client.agent("ann")
        for turn in range(2):  # as a program that is run twice
            await agent.append(ops.set("/turn", turn))
            made = await agent.checkpoint("begun", exist_ok=True)
            branch = await agent.fork("trial", exist_ok=True)
            assert (made.seq, (await branch.read()).state) == (1, {"turn": 0})
        with pytest.raises(AlreadyExists):
            await agent.checkpoint("begun")
        with pytest.raises(AlreadyExists):
            await agent.fork("trial")
        with pytest.raises(Invalid, match="finite"):
            agent.lease(ttl_s=float("inf"))
