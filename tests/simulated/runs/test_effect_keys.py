"""A step's effect key identifies a payment to an external service on all branches and after a restore."""

from __future__ import annotations

import hashlib

import pytest

from tallystick import Agent, Client
from tallystick.testing import SimCluster
from tallystick_node.api import steps as step_calls
from tallystick_node.core.steps import BeginStep
from tests.seeds.restored_backups import restore_all
from tests.simulated.nodes.test_backups import saved
from tests.simulated.runs.harness import simulated


class Bank:
    """Pays once for each key."""

    def __init__(self) -> None:
        self.paid: dict[str, int] = {}

    def pay(self, *, effect_key: str) -> int:
        return self.paid.setdefault(effect_key, len(self.paid) + 1)


async def key(agent: Agent, name: str) -> str:
    return (await agent.steps.begin(name)).step.effect_key


@simulated(nodes=3)
async def test_a_step_pays_once_on_all_branches_and_after_a_merge(cluster: SimCluster) -> None:
    bank = Bank()
    async with cluster.connect() as client:
        agent = client.agent("shop")
        await agent.steps.begin("before")
        for name in ("on-main-first", "on-a-branch-first"):
            branch = await agent.fork(name, at=1)
            first, second = (agent, branch) if name == "on-main-first" else (branch, agent)
            assert await first.step(name, bank.pay) == await second.step(name, bank.pay)
            await agent.history.merge(name)
            assert await client.agent("shop").step(name, bank.pay) == len(bank.paid)
        assert list(bank.paid.values()) == [1, 2]


@pytest.mark.slow
def test_another_step_agent_life_or_cluster_has_another_key() -> None:
    async def scenario(cluster: SimCluster) -> list[str]:
        async with cluster.connect() as client, cluster.connect("elsewhere") as other:
            agent = client.agent("shop")
            keys = [await key(agent, "pay"), await key(agent, "refund"), await key(client.agent("b"), "pay")]
            keys.append(await key(other.agent("shop"), "pay"))
            await agent.fork("b")
            await agent.on_branch("b").delete_branch()
            assert await key(await agent.fork("b", at=0), "pay") == keys[0]
            for _ in range(2):
                await agent.delete()
                keys.append(await key(agent, "pay"))
        return keys

    keys = []
    for seed in (1, 2):
        with SimCluster(nodes=1, seed=seed) as cluster:
            keys += cluster.run(scenario)
    assert len(set(keys)) == len(keys) == 12


@pytest.mark.slow
def test_a_restored_cluster_gives_the_same_keys() -> None:
    async def begin(cluster: SimCluster) -> list[str]:
        async with cluster.connect() as client:
            agent = client.agent("shop")
            return [await key(agent, name) for name in ("begun-before", "begun-after")]

    async def back_up(cluster: SimCluster) -> None:
        async with cluster.connect() as client:
            await client.agent("shop").steps.begin("begun-before")
            backups.append(await saved(client))

    backups = []
    with SimCluster(nodes=3, seed=1, contexts=True) as cluster:
        cluster.run(back_up)
        keys = cluster.run(begin)
    with SimCluster(nodes=3, seed=2, contexts=True) as cluster:
        restore_all(cluster, backups[0])
        assert cluster.run(begin) == keys


def begin_of_first_release(*fields, **named) -> BeginStep:
    return BeginStep(*fields, **{**named, "has_named_effect": False})


@simulated()
async def test_steps_from_before_the_upgrade_keep_their_keys_on_branches_too(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    agent = client.agent("shop")
    with monkeypatch.context() as older:
        older.setattr(step_calls, "BeginStep", begin_of_first_release)
        began = await agent.steps.begin("pay", idempotency_key="k")
    assert began.step.effect_key == hashlib.sha256(f"{client.namespace}\nshop\n1".encode()).hexdigest()[:32]
    again = await agent.steps.begin("pay", idempotency_key="k")  # the answer was lost during the upgrade
    assert again.is_granted and again.step == began.step
    branch = await agent.fork("b", at=0)
    retried = await agent.steps.begin("pay", retry_of=1)
    keys = {began.step.effect_key, retried.step.effect_key, await key(branch, "pay")}
    assert len(keys) == 1 and await key(branch, "refund") == await key(agent, "refund") not in keys
