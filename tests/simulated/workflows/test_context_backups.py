"""A backup that is taken while runs edit a context has each of their edits once."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from types import SimpleNamespace

import pytest

import tallystick
from tallystick._cluster.backup import stream_backup
from tallystick_node.backups.create import Backups
from tallystick_node.contexts.limits import BACKUP_HOLD_S
from tallystick_node.contexts.replication.exchange import ContextExchange
from tallystick_node.contexts.services.run_edits import RunEditService
from tallystick_node.sim.cluster import SimCluster
from tests.seeds.restored_backups import restore_all
from tests.simulated.workflows.harness import simulated

pytestmark = pytest.mark.slow


@tallystick.workflow
async def edits_during_backup(agent):
    for number in range(4):
        await agent.edit_context("plan", lambda plan, number=number: plan.list("items").append(number))
        await agent.sleep(1)
    return await agent.read_context("plan")


@pytest.mark.long(keep=1)
@pytest.mark.parametrize(
    ("nodes", "first_edit_s", "copy_s", "is_cut"),
    [
        (1, 3, 13, False),
        pytest.param(3, 0, 13, False, marks=pytest.mark.long),
        (3, 3, 13, True),
        (1, 0, 100, False),
        pytest.param(1, 3, 900, False, marks=pytest.mark.long),
    ],
)
def test_a_restored_run_has_each_edit_once(nodes, first_edit_s, copy_s, is_cut, monkeypatch):
    delays = iter([first_edit_s])

    async def edit_late(*arguments, edit=RunEditService.edit):
        await asyncio.sleep(next(delays, 0))
        return await edit(*arguments)

    async def copy_slowly(self, copy=Backups._copy_documents):
        path = await copy(self)
        await asyncio.sleep(copy_s)
        return path

    async def back_up(cluster):
        leader = await cluster.wait_for_leader()
        source = (cluster.others(leader) or [leader])[0]

        async def compare_unless_cut(self, node_id, request, compare=ContextExchange.compare):
            if is_cut and request.backup_node_id and node_id == leader:
                raise tallystick.Unavailable("the node that serves the run doesn't hear of the backup")
            return await compare(self, node_id, request)

        monkeypatch.setattr(ContextExchange, "compare", compare_unless_cut)
        async with (
            cluster.connect() as client,
            cluster.connect_via(source) as saver,
            client.worker(edits_during_backup),
        ):
            run = await client.agent("ann").start(edits_during_backup, id="first")
            await asyncio.sleep(1.5)
            data = b"".join([part async for part in stream_backup(saver._calls)])
            await run.result(timeout_s=BACKUP_HOLD_S * 0.7)
            assert (await run.info()).recoveries == 0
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


async def back_up_during(fault, cluster, monkeypatch):
    """Return a follower's backup. `fault` gets that node between the two copies."""
    source = cluster.others(await cluster.wait_for_leader())[0]

    async def copy_and_fail(self, copy=Backups._copy_documents):
        path = await copy(self)
        await fault(source)
        return path

    monkeypatch.setattr(Backups, "_copy_documents", copy_and_fail)
    async with cluster.connect_via(source) as saver:
        return [part async for part in stream_backup(saver._calls, timeout_s=2)]


@simulated(nodes=3, contexts=True)
async def test_runs_continue_when_the_node_of_a_backup_dies(cluster, client, monkeypatch):
    copying = asyncio.Queue()

    async def stall(source):
        copying.put_nowait(source)
        await asyncio.Event().wait()

    backup = asyncio.create_task(back_up_during(stall, cluster, monkeypatch))
    cluster.kill(await copying.get())
    began_s = cluster.now_s
    assert await client.agent("ann").run(edits_during_backup) == {"items": [0, 1, 2, 3]}
    assert BACKUP_HOLD_S < cluster.now_s - began_s < 2 * BACKUP_HOLD_S
    with suppress(tallystick.Unavailable):
        await backup


@simulated(nodes=3, contexts=True)
async def test_a_backup_whose_holds_have_lapsed_is_refused(cluster, client, monkeypatch):
    async def interrupt(source):
        cluster.partition([source], cluster.others(source))
        await asyncio.sleep(BACKUP_HOLD_S + 1)
        cluster.heal()
        await asyncio.sleep(BACKUP_HOLD_S)

    await client.create_context("plan")
    with pytest.raises(tallystick.Unavailable, match="could lack edits"):
        await back_up_during(interrupt, cluster, monkeypatch)


@simulated(nodes=3, contexts=True)
async def test_a_backup_may_lose_its_majority_if_no_run_can_edit(cluster, client, monkeypatch):
    async def isolate(source):
        cluster.partition([source], cluster.others(source))
        await asyncio.sleep(5)

    assert await back_up_during(isolate, cluster, monkeypatch)
