"""Attempts of writes that arrive after their agent was erased."""

from __future__ import annotations

import asyncio
import sqlite3
from contextlib import closing, contextmanager

import pytest

from tallystick import Reason, Unavailable, Undecided, ops
from tallystick_node.core import limits
from tallystick_node.services.replicated_log import ReplicatedLog
from tests.cluster.harness.erase import plant
from tests.simulated.harness.removal import database_path, refused, tables_with
from tests.simulated.removal.test_erase import SECRET, nodes_with, play


@contextmanager
def proposals(monkeypatch):
    proposed, propose = [], ReplicatedLog._propose

    async def recording(log, data, timeout_s):
        proposed.append((log, data))
        return await propose(log, data, timeout_s)

    with monkeypatch.context() as patch:
        patch.setattr(ReplicatedLog, "_propose", recording)
        yield proposed


async def names(client):
    return [info.name async for info in client.agents()]


async def write(client, name, key):
    return await client.agent(name).append(ops.set("/text", SECRET), idempotency_key=key)


@pytest.mark.slow
def test_an_attempt_that_the_network_held_back_does_not_create_the_agent():
    async def scenario(cluster, client):
        leader = await cluster.wait_for_leader()
        async with cluster.connect(name="writer", nodes=[leader], timeout_s=30.0) as writer:
            await writer.agent("other").record("note", 1)
            cluster.cut("writer", leader)
            late = asyncio.ensure_future(write(writer, "a", SECRET))
            await write(client, "a", SECRET)
            assert (await client.agent("a").erase()).is_complete and not late.done()
            assert nodes_with(cluster) == []
            cluster.heal()
            with refused(Reason.KEY_REUSED, erased="true"):
                await late
        await cluster.sleep(10)
        assert nodes_with(cluster) == []
        await cluster.restart(*cluster.node_ids)
        assert (await client.agent("a").erase()).is_complete
        with refused(Reason.KEY_REUSED, erased="true"):
            await write(client, "a", SECRET)
        assert (await names(client), await tables_with(cluster, SECRET)) == (["other"], set())

    play(scenario)


@pytest.mark.slow
def test_no_command_that_was_applied_before_creates_an_agent(monkeypatch):
    """Each command is proposed again, as by a node that was stalled for longer than keys are refused."""
    monkeypatch.setattr(limits, "ERASED_KEYS_MS", 1000)

    async def scenario(cluster, client):
        with proposals(monkeypatch) as proposed:
            await plant(client, "a", SECRET)
            await client.agent("a").copy_to("copy")
            for team in (("first", "second"), ("third", "fourth")):
                async with client.transaction() as transaction:
                    for name in team:
                        transaction.agent(name).append(ops.set("/text", SECRET))
        for name in ("first", "fourth"):
            await client.agent(name).delete()
        for name in ("a", "copy", "second", "third"):
            await client.agent(name).erase(wait_s=0)
        await cluster.sleep(5)
        for log, data in proposed:
            await log.propose(data, 5.0)
        assert len(proposed) > 20 and await tables_with(cluster, SECRET) == {"chunk_contents"}  # of a late upload
        assert await names(client) == []

    play(scenario, nodes=1)


def test_an_attempt_under_an_old_lease_leaves_the_journal_too(monkeypatch):
    async def scenario(cluster, client):
        agent = client.agent("a")
        async with agent.lease():
            with proposals(monkeypatch) as proposed:
                await agent.append(ops.set("/text", SECRET))
        assert (await agent.erase()).is_complete
        ((log, data),) = proposed
        await log.propose(data, 5.0)
        assert nodes_with(cluster) == ["a"]
        await cluster.sleep(10)
        assert nodes_with(cluster) == []

    play(scenario, nodes=1)


def test_new_writes_create_the_agent(monkeypatch):
    monkeypatch.setattr(limits, "ERASED_KEYS_MS", 20_000)

    async def scenario(cluster, client):
        for name in ("a", "b"):
            await write(client, name, "k")
            await client.agent(name).erase()
        async with cluster.connect("elsewhere") as other:
            created = [await write(other, "a", "k"), await write(client, "c", "k"), await write(client, "a", "new")]
        assert [(each.seq, each.replayed) for each in created] == [(1, False)] * 3
        with refused(Reason.KEY_REUSED):
            await write(client, "b", "k")
        await cluster.sleep(20)
        assert (await write(client, "b", "k")).seq == 1
        assert (await client.agent("c").erase()).is_complete
        with closing(sqlite3.connect(database_path(cluster, "a"))) as sql:  # the expired hashes are gone
            assert sql.execute("SELECT count(*) FROM keys WHERE log < 0").fetchall() == [(1,)]

    play(scenario, nodes=1)


def test_an_outbox_does_not_send_erased_entries_under_new_keys(tmp_path):
    async def scenario(cluster, client):
        async with cluster.connect(name="writer") as writer, writer.agent("a").outbox(tmp_path / "outbox") as box:
            await box.go_offline()
            for path in ("/first", "/second"):
                await box.append(ops.set(path, SECRET))
            cluster.fail_next(1000, client="writer", after_effect=True)
            with pytest.raises((Unavailable, Undecided)):
                await box.reconcile(timeout_s=2.0)
            assert (await client.agent("a").read()).seq == 2
            await client.agent("a").erase()
            cluster.heal()
            await box.reconcile()
            assert (len(box.refused), box.queued, await names(client)) == (2, (), [])

    play(scenario, nodes=1)
