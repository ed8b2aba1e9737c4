"""Commands that show parts of states, several states and selected checkpoints, against a real node."""

from __future__ import annotations

import json

import pytest
import pytest_asyncio

from tallystick import ops
from tallystick_node.cli.errors import ExitCode
from tests.cluster.cli.test_cli_agent import says
from tests.cluster.harness.cluster import Cluster

pytestmark = pytest.mark.asyncio(loop_scope="module")


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def cluster(tmp_path_factory):
    async with Cluster(tmp_path_factory.mktemp("states"), node_ids=["a"], contexts=False) as running:
        async with running.connect("demo") as client:
            for turn, name in enumerate(["c0", "c1", "1", "c3"]):
                metadata = {"odd": turn % 2 == 1, "by": {"name": f"x={turn}"}}
                await client.agent("ann").append(ops.append("/said", turn), checkpoint=name, metadata=metadata)
            await client.agent("bob").append(ops.set("/title", "\x9b2J"), ops.set("/bytes", b"hi"))
        yield running


async def agent(cluster, arguments):
    return await says(cluster, "agent", *arguments.split(), namespace="demo")


async def records(cluster, arguments, *keys):
    result = await agent(cluster, f"{arguments} --json")
    assert result.exit_code == 0, result.output
    return [[json.loads(line)[key] for key in keys] for line in result.stdout.splitlines()]


async def test_parts_of_a_state(cluster):
    for options, state in [
        ("--path /said --last 2", [2, 3]),
        ("--path /said --at-checkpoint c1", [0, 1]),
        ("--path /said/0 --path /none", {"/said/0": 0}),
    ]:
        assert json.loads((await agent(cluster, f"show ann --json {options}")).stdout)["state"] == state
    missing = await agent(cluster, "show ann --path /none")
    assert missing.exit_code != 0 and "nothing at '/none'" in missing.stderr


async def test_several_points(cluster):
    found = await records(cluster, "states ann c3 1 checkpoint:1 --path /said --last 1", "point", "seq", "state")
    assert found == [["c3", 4, [3]], ["1", 1, [0]], ["checkpoint:1", 3, [2]]]
    partly = await agent(cluster, "states ann c0 9")
    assert (partly.stdout, partly.exit_code != 0) == ('c0  seq 1  {"said":[0]}\n', True)


async def test_a_list_with_states(cluster):
    assert await records(cluster, "list --states", "agent", "seq") == [["ann", 4], ["bob", 1]]
    assert await records(cluster, "list --path /said --last 1", "agent", "state") == [["ann", [3]]]
    assert await records(cluster, "list --after ann", "agent") == [["bob"]]
    shown = json.loads((await agent(cluster, "show bob --path /bytes --json")).stdout)["state"]
    assert await records(cluster, "list --after ann --path /bytes", "state") == [[shown]]
    assert (await agent(cluster, "list --path /title")).stdout.rstrip("\n").isprintable()
    cut = await agent(cluster, "list --states --limit 1")
    assert len(cut.stdout.splitlines()) == 1 and "more agents exist" in cut.stderr


async def test_selected_checkpoints(cluster):
    for options, names in [
        ("--newest-first --limit 2", ["c3", "1"]),
        ("--newest-first --where odd=true", ["c3", "c1"]),
        ("--where odd=1", []),
        ("--where /by/name=x=2 --where odd=false", ["1"]),
        ("--before c3 --prefix c", ["c0", "c1"]),
    ]:
        assert await records(cluster, f"checkpoints ann {options}", "name") == [[name] for name in names]
    for wrong in ("--where odd", "--where odd=true --where odd=false"):
        assert (await agent(cluster, f"checkpoints ann {wrong}")).exit_code == ExitCode.USAGE
