"""No command reaches the log before every member reads it, even if its servicer forgets to ask."""

from __future__ import annotations

import pytest

from tallystick import Client, Reason, Unavailable, ops
from tallystick.testing import SimCluster
from tallystick.testing.wait import eventually
from tallystick_node.consensus import version_upgrade
from tallystick_node.consensus.replica import Replica
from tallystick_node.core import state_machine
from tallystick_node.core.leases import AcquireLease, RenewLease
from tallystick_node.versions import NEWEST_VERSION, OLDEST_VERSION, Since


@pytest.mark.parametrize("command", [AcquireLease, RenewLease], ids=["alone", "in a batch"])
def test_a_command_waits_for_the_version_in_its_row(command, monkeypatch) -> None:
    async def scenario(cluster: SimCluster) -> None:
        async with cluster.connect(timeout_s=1) as client:
            agent = client.agent("a")
            await agent.append(ops.set("/n", 1))
            if command is AcquireLease:
                with pytest.raises(Unavailable, match="once all nodes are upgraded") as refused:
                    await agent.lease().__aenter__()
                assert refused.value.reason is Reason.BEHIND
                assert not (await agent.describe_lease()).is_held
            else:
                async with agent.lease(ttl_s=2) as one, client.agent("b").lease(ttl_s=2) as other:
                    assert (await one.wait_lost(), await other.wait_lost()) == (True, True)

    newer = state_machine.COMMANDS[command]._replace(since=Since(NEWEST_VERSION))
    monkeypatch.setitem(state_machine.COMMANDS, command, newer)
    monkeypatch.setattr(Replica, "version", NEWEST_VERSION - 1)
    with SimCluster(nodes=1, seed=1) as cluster:
        cluster.run(scenario)


def test_older_data_is_written_only_under_the_oldest_version_which_needs_no_more_than_a_majority(monkeypatch) -> None:
    async def versions(client: Client) -> set[int]:
        return {each.status.cluster_version for each in await client.statuses() if each.status}

    async def scenario(cluster: SimCluster) -> None:
        async with cluster.connect() as client:
            leader = await cluster.wait_for_leader()
            with pytest.raises(Unavailable) as refused:
                await client.agent("a").append(ops.set("/n", 1), timeout_s=10)
            assert (refused.value.reason, await versions(client)) == (Reason.BEHIND, {OLDEST_VERSION - 1})
            down = cluster.others(leader)[0]
            await cluster.stop(down)
            await cluster.sleep(1)
            monkeypatch.undo()
            assert (await client.agent("a").append(ops.set("/n", 2))).seq == 1
            assert max(await versions(client)) == OLDEST_VERSION
            await cluster.start(down)

            async def is_newest() -> bool:
                return await versions(client) == {NEWEST_VERSION}

            await eventually(is_newest, within_s=30, what="the newest version")

    for name in ("OLDEST_VERSION", "NEWEST_VERSION"):
        monkeypatch.setattr(version_upgrade, name, OLDEST_VERSION - 1)
    with SimCluster(nodes=3, seed=1) as cluster:
        cluster.run(scenario)
