"""A run that is resumed after a restore says so when it reaches an effect that the backup doesn't have."""

import asyncio

import pytest

import tallystick
from tallystick._warnings import WarningCode
from tallystick.testing import SimCluster
from tests.seeds.restored_backups import restore_all
from tests.simulated.nodes.test_backups import saved
from tests.simulated.workflows.harness import happened, has_happened, has_status, note, warning_codes

pytestmark = pytest.mark.slow


@tallystick.step
async def pay(amount, *, effect_key):
    if amount == "hangs" and not happened:
        happened.append("hangs")
        await asyncio.sleep(3600)


@tallystick.step(name="pay_once", once_per="amount")
async def pay_once(amount, *, effect_key):
    pass


@tallystick.step
async def pay_with_read_key(amount):
    assert tallystick.current_run().effect_key


@tallystick.workflow
async def payer(agent, amount):
    await pay(amount)


EFFECTS = {
    "parameter": lambda agent, amount: pay(amount),
    "once_per": lambda agent, amount: pay_once(amount),
    "read key": lambda agent, amount: pay_with_read_key(amount),
    "agent.step": lambda agent, amount: agent.step(f"pay-{amount}", lambda effect_key: None),
    "started child": lambda agent, amount: agent.client.agent(f"{agent.name}/child").start(payer, amount),
    "inline child": lambda agent, amount: agent.client.agent(f"{agent.name}/child").run(payer, amount),
}


@tallystick.workflow
async def assists(agent, effect):
    await pay("hangs" if effect == "interrupted" else 0)
    for _ in range(2):
        amount = await note(await agent.receive())  # It stands for the answer of a model.
        if effect in EFFECTS:
            await EFFECTS[effect](agent, amount)
        await agent.sleep(10)


def agent_of(client, effect):
    return client.agent(effect.replace(" ", "-"))


def test_a_restored_run_is_warned_once_at_its_first_new_effect(caplog):
    async def take(cluster):
        async with cluster.connect() as client, client.worker(assists, payer, grace_s=0):
            await agent_of(client, "interrupted").start(assists, "interrupted", id="r")
            await has_happened("hangs")
            for effect in (*EFFECTS, "none"):
                await has_status(await agent_of(client, effect).start(assists, effect, id="r"), "waiting")
            last = await agent_of(client, "queued").start(assists, "parameter", id="r", at=60)
            return await saved(client), round((await last.info()).created.timestamp() * 1000) + 1000

    async def resume(cluster):
        await cluster.sleep(100)  # The clock of each simulation begins at the same time.
        async with cluster.connect() as client, client.worker(assists, payer):
            await agent_of(client, "new").start(assists, "parameter", id="r")
            await client.resume_runs()
            warnings = {}
            for name in (*EFFECTS, "none", "interrupted", "queued", "new"):
                agent = agent_of(client, name)
                await agent.send(1)
                await agent.send(2)
                await agent.get_run("r").result(timeout_s=100)
                warnings[name] = await warning_codes(agent.get_run("r"))
            return warnings

    with SimCluster(nodes=1, seed=1) as cluster:
        backup, restored_unix_ms = cluster.run(take)
    with SimCluster(nodes=1, seed=2) as cluster:
        restore_all(cluster, backup, time_unix_ms=restored_unix_ms)
        warnings = cluster.run(resume)

    warned = {name: each for name, each in warnings.items() if each}
    assert warned == {name: [WarningCode.STORE_RESTORED] for name in (*EFFECTS, "queued")}
    assert caplog.text.count("was restored from a backup") == len(EFFECTS) + 1
