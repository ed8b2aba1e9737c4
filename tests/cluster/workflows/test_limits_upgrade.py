"""Limits and budgets while real nodes of 0.3.0 are replaced one by one."""

from __future__ import annotations

import asyncio
import itertools
from collections import defaultdict
from contextlib import closing

import pytest

import tallystick
from tallystick.testing.ports import FreeAddresses
from tallystick_node.versions import Since
from tests.released.nodes import Nodes
from tests.support.releases import unpack_release
from tests.wait import WITHIN_S, until

RELEASED = "941b81f5"
changes = []


@tallystick.step(limit=tallystick.Limit("upgraded", concurrency=1, rate=100), limit_units=10)
async def paid_after_upgrade():
    changes.append(1)
    try:
        await asyncio.sleep(0.2)
        tallystick.usage(dollars=1)
    finally:
        changes.append(-1)


@tallystick.workflow
async def paying_after_upgrade(agent, calls=2):
    for _ in range(calls):
        await paid_after_upgrade()


@pytest.fixture
def old_nodes(tmp_path):
    variables = unpack_release(RELEASED, tmp_path)
    with closing(FreeAddresses()) as free:
        nodes, addresses = Nodes(tmp_path, cluster_id="limits", flags=["--no-contexts"]), defaultdict(free.__next__)
        nodes.address = lambda node_id, what=0: addresses[node_id, what]
        nodes.variables = dict.fromkeys(nodes.ids, variables)
        try:
            nodes.start()
            nodes.wait()
            yield nodes
        finally:
            nodes.kill()


@pytest.mark.long
@pytest.mark.timeout(400)
async def test_limits_and_budgets_are_refused_until_the_last_node_is_new_and_then_hold(old_nodes):
    def upgrade(node_id):
        nodes.stop(node_id)
        del nodes.variables[node_id]
        nodes.start(node_id)
        nodes.wait()
        nodes.run("member", "lead", "c" if node_id == "a" else node_id)  # Each version leads the other once.

    async def is_upgraded():
        return all(each.status and each.status.cluster_version >= Since.PERMITS for each in await client.statuses())

    nodes, runs, budgeted = old_nodes, [], paying_after_upgrade.with_options(budget={"dollars": 2})
    async with tallystick.connect(nodes.endpoints) as client, client.worker(paying_after_upgrade):
        for node_id in nodes.ids:
            runs.append(await client.agent(node_id).start(paying_after_upgrade))
            with pytest.raises(tallystick.Unavailable, match="upgraded"):
                await runs[-1].result(timeout_s=WITHIN_S)
            with pytest.raises(tallystick.Unavailable, match="upgraded"):
                await client.agent("team").start(budgeted)
            await asyncio.to_thread(upgrade, node_id)
        assert not changes
        await until(is_upgraded)
        await asyncio.gather(*(run.retry() for run in runs))
        await asyncio.gather(*(run.result(timeout_s=WITHIN_S) for run in runs))
        assert (changes.count(1), max(itertools.accumulate(changes))) == (6, 1)
        with pytest.raises(tallystick.RunCancelled, match="budget of 2"):
            await (await client.agent("team").start(budgeted, 10)).result(timeout_s=WITHIN_S)
    assert len({each["state_digest"] for each in await asyncio.to_thread(nodes.wait)}) == 1
