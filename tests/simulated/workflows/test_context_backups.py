"""A backup that is taken while runs edit a context has each of their edits once."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace

import pytest

import tallystick
from tallystick._cluster.backup import stream_backup
from tallystick_node.backups.create import Backups
from tallystick_node.contexts.limits import BACKUP_HOLD_S
from tallystick_node.contexts.replication.backup_holds import BackupHolds
from tallystick_node.contexts.services.run_edits import RunEditService
from tallystick_node.sim.cluster import SimCluster
from tests.seeds.restored_backups import restore_all
from tests.simulated.workflows.harness import simulated

pytestmark = pytest.mark.slow


@tallystick.workflow(strict=True)
async def edits_during_backup(agent):
    for number in range(4):
        await agent.edit_context("plan", lambda plan, number=number: plan.list("items").append(number))
        await agent.sleep(1)
    return await agent.read_context("plan")


@pytest.mark.parametrize(("nodes", "first_edit_s"), [(1, 3), (3, 0)])
def test_a_restored_run_has_each_edit_once(nodes, first_edit_s, monkeypatch):
    delays = iter([first_edit_s])

    async def edit_late(*arguments, edit=RunEditService.edit):
        await asyncio.sleep(next(delays, 0))
        return await edit(*arguments)

    async def copy_slowly(self, copy=Backups._copy_documents):
        path = await copy(self)
        await asyncio.sleep(BACKUP_HOLD_S + 3)
        return path

    async def back_up(cluster):
        leader = await cluster.wait_for_leader()
        source = (cluster.others(leader) or [leader])[0]
        async with (
            cluster.connect() as client,
            cluster.connect_via(source) as saver,
            client.worker(edits_during_backup),
        ):
            run = await client.agent("ann").start(edits_during_backup, id="first")
            await asyncio.sleep(1.5)
            data = b"".join([part async for part in stream_backup(saver._calls)])
            await run.result(timeout_s=BACKUP_HOLD_S * 0.7)
            return data

    async def resume(cluster):
        async with cluster.connect() as client, client.worker(edits_during_backup):
            await client.resume_runs()
            await client.agent("ann").get_run("first").result()
            return await client.stored_context("plan").to_json()

    monkeypatch.setattr(RunEditService, "edit", edit_late)
    monkeypatch.setattr(Backups, "_copy_documents", copy_slowly)
    with SimCluster(nodes, seed=2, contexts=True) as cluster:
        data = cluster.run(back_up)
    with SimCluster(nodes, seed=3, contexts=True) as cluster:
        restore_all(cluster, SimpleNamespace(data=data))
        assert cluster.run(resume) == {"items": [0, 1, 2, 3]}


@simulated()
async def test_the_hold_of_a_silent_member_lapses(cluster, client):
    holds, began_s = BackupHolds(), cluster.now_s
    holds.hold("a")
    holds.hold("b")
    holds.release("a")
    await holds.wait()
    assert cluster.now_s - began_s == pytest.approx(BACKUP_HOLD_S, abs=0.1)
