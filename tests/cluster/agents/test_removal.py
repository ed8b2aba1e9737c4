"""Deletions, compactions and copies on real nodes: the command line, the blocking client, and a long conversation."""

from __future__ import annotations

import asyncio
import json

import pytest

import tallystick.sync
from tallystick import Mutation, ops
from tests.cluster.agents.test_branches import says
from tests.cluster.harness.cluster import Cluster


async def told(cluster, *arguments):
    result = await says(cluster, "agent", *arguments, "--json")
    assert result.exit_code == 0, result.output
    return json.loads(result.stdout)


def use_blocking_client(endpoint):
    with tallystick.sync.connect(endpoint, namespace="blocking") as client:
        agent = client.agent("a")
        for name in ("c1", "c2", "c3"):
            agent.append(ops.increment("/n"), checkpoint=name)
        agent.delete_checkpoint("c1")
        assert agent.delete_checkpoints(["c2"]) == 1
        assert agent.compact(before=2).mutations == 2
        copies = [agent.copy_to(f"s/{number}") for number in range(3)]
        assert copies[0].read(checkpoint="c3").state == {"n": 3}
        first_key = agent.step("pay", lambda effect_key: effect_key)
        agent.steps.load()
        with client.transaction() as team:
            team.agent(agent).delete()
            team.delete_prefix("s/0")
        assert team.result.deleted == ("a", "s/0")
        assert agent.step("pay", lambda effect_key: effect_key) != first_key
        assert client.team("s/").delete() == 2


async def test_in_a_shell_and_in_blocking_code(tmp_path):
    async with Cluster(tmp_path, node_ids=["a"], contexts=False) as cluster, cluster.connect() as client:
        await asyncio.to_thread(use_blocking_client, cluster.endpoint("a"))
        agent = client.agent("ann")
        for name in ("c1", "c2", "c3"):
            await agent.append(ops.increment("/n"), checkpoint=name)
        await agent.fork("trial", at=2)
        for unconfirmed in (["delete-checkpoint", "ann", "c1"], ["compact", "ann"], ["delete-team", "--all"]):
            assert "--yes" in (await says(cluster, "agent", *unconfirmed)).stderr
        assert (await says(cluster, "agent", "delete-team", "--yes")).exit_code == 2
        assert (await told(cluster, "delete-checkpoint", "ann", "c1", "c9", "--missing-ok", "--yes"))["deleted"] == 1
        assert (await told(cluster, "compact", "ann", "--before", "1", "--yes"))["mutations"] == 1
        blocked = await says(cluster, "agent", "compact", "ann", "--yes")
        assert "branch trial needs the mutations from seq 3 on" in blocked.stdout
        assert (await told(cluster, "copy", "ann", "s/1", "--branch", "trial"))["copy"] == "s/1"
        assert "AGENT_EXISTS" in (await says(cluster, "agent", "copy", "ann", "s/1")).stderr
        assert (await told(cluster, "show", "s/1"))["state"] == {"n": 2}
        for arguments in (["agent", "log", "s/1"], ["verify", "cluster"]):  # of a log without mutations
            result = await says(cluster, *arguments)
            assert result.exit_code == 0, result.output
        assert (await told(cluster, "delete-team", "--prefix", "s/", "--yes"))["deleted"] == 1
        assert (await told(cluster, "delete-team", "--all", "--yes"))["deleted"] == 1


@pytest.mark.long
async def test_a_conversation_of_2000_turns_is_copied_and_compacted(tmp_path):
    said = [Mutation.of(ops.append("/said", "x" * 100)) for _ in range(34)]
    async with Cluster(tmp_path, node_ids=["a"], contexts=False) as cluster, cluster.connect(timeout_s=60) as client:
        agent = client.agent("ann")
        for number in range(600):
            await agent.append_many([Mutation.of(ops.set("/said", [])), *said], checkpoint=f"c{number}")
        copy = await agent.copy_to("bob")
        await agent.delete()
        assert len([taken async for taken in copy.checkpoints()]) == 600
        assert (await copy.read(checkpoint="c299")).seq == 300 * 35
        done = await copy.compact()
        assert (done.mutations, done.checkpoints) == (21_000, 599)
        assert (await copy.read()).state == {"said": ["x" * 100] * 34}
