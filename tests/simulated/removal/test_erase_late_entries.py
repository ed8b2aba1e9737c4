"""A delayed write of an erased agent changes nothing, but its entry has data that must leave the journal too."""

from __future__ import annotations

import asyncio

import pytest

import tallystick
from tallystick import Reason, ops
from tallystick.testing import eventually
from tallystick_node.core.access import AccessResult, SetAccess
from tallystick_node.encoding.commands import access_field, decode_commands
from tallystick_node.services.erased_files import ErasedFiles
from tests.simulated.harness.removal import database_path, refused
from tests.simulated.removal.test_erase import SECRET, nodes_with, play
from tests.simulated.removal.test_erase_late_attempts import names, proposals, write


@tallystick.step
async def echo(text):
    tallystick.emit(text)
    return text


@tallystick.workflow
async def converse(agent, text):
    await echo(await agent.receive())
    await agent.client.payloads.put(text.encode())
    return text


async def write_to_a_branch(client):
    await client.agent("a").record("note", 1)
    branch = await client.agent("a").fork("side", idempotency_key=SECRET)
    await branch.record("note", SECRET)


async def write_in_a_team(client):
    async with client.transaction() as transaction:
        for name in ("other", "a"):
            transaction.agent(name).append(ops.set("/text", SECRET if name == "a" else ""))
    await client.team().checkpoint("of-a", agents=["a"], metadata={"of": SECRET})


async def run_a_workflow(client):
    agent = client.agent("a")
    await agent.schedule("daily", converse, SECRET, cron="@yearly")
    await agent.send(SECRET)
    assert await agent.run(converse, SECRET) == SECRET


async def answer_a_question(client):
    async def first_question():
        return await anext(aiter(client.questions(agent="a")), None)

    asking = asyncio.ensure_future(client.agent("a").ask(SECRET, id="open", response_schema=str))
    await eventually(first_question, within_s=10, what="the question is open")
    await client.answer("open", SECRET, agent="a")
    assert await asking == SECRET


async def erased(client):
    await write(client, "a", "k")
    assert (await client.agent("a").erase()).is_complete


async def write_late(client):
    with refused(Reason.KEY_REUSED, erased="true"):
        await write(client, "a", "k")


async def until_clean(cluster, what="the late write", within_s=15):
    async def is_clean():
        await cluster.sleep(0.5)
        return not nodes_with(cluster)

    await eventually(is_clean, within_s=within_s, what=f"no node has {what}")


async def journal_start(cluster):
    return (await cluster.status("a")).first_index


@pytest.mark.long(keep=2)
@pytest.mark.parametrize("has_old_rules", [False, True])
@pytest.mark.parametrize("work", [write_to_a_branch, write_in_a_team, run_a_workflow, answer_a_question])
def test_every_late_command_leaves_the_journal(monkeypatch, work, has_old_rules):
    async def scenario(cluster, client):
        with proposals(monkeypatch) as proposed:
            await work(client)
        late = [data for _, data in proposed if SECRET.encode() in data]
        log = proposed[0][0]
        if has_old_rules:
            await log.submit(SetAccess(log.unix_ms(), b"", 0), 5.0, AccessResult)
        assert len(late) > 1
        for data in late:
            assert (await client.agent("a").erase()).is_complete
            await log.propose(data + access_field(0), 5.0)
            assert nodes_with(cluster) == ["a"] and "a" not in await names(client)
            await until_clean(cluster, repr(decode_commands(data)))

    play(scenario, nodes=1)


def test_a_late_write_leaves_the_journal_although_the_agent_exists_again(monkeypatch):
    async def scenario(cluster, client):
        with proposals(monkeypatch) as proposed:
            await write_to_a_branch(client)
        assert (await client.agent("a").erase()).is_complete
        await client.agent("a").record("note", 2)
        log, data = proposed[-1]
        await log.propose(data, 5.0)
        await until_clean(cluster)

    play(scenario, nodes=1)


@pytest.mark.parametrize("down_s", [0, 7200])
def test_a_crash_does_not_leave_a_late_write_in_the_journal(monkeypatch, down_s):
    async def scenario(cluster, client):
        await erased(client)
        with monkeypatch.context() as patch:
            patch.setattr(ErasedFiles, "_mark", lambda *_: asyncio.Event().wait())
            await write_late(client)
            await cluster.kill("a")
        await cluster.sleep(down_s)
        assert nodes_with(cluster) == ["a"]
        await cluster.start("a")
        await until_clean(cluster)

    play(scenario, nodes=1)


def test_a_snapshot_does_not_leave_a_late_write_in_the_journal(monkeypatch):
    async def scenario(cluster, client):
        await erased(client)
        with monkeypatch.context() as patch:
            patch.setattr(cluster.nodes["c"]._node._parts.erased_files, "_mark", lambda _: asyncio.Event().wait())
            await write_late(client)
            await cluster.wait_equal()
            await cluster.kill("c")
        for path in database_path(cluster, "c").parent.glob("state.db*"):
            path.unlink()
        assert "c" in nodes_with(cluster)
        await cluster.start("c")
        await until_clean(cluster)

    play(scenario)


def test_other_refusals_and_later_restarts_keep_the_journal():
    async def scenario(cluster, client):
        async def refuse(name):
            with refused(Reason.SEQ_CONFLICT):
                await client.agent(name).append(ops.set("/n", 1), expected_seq=7)

        await erased(client)
        start = await journal_start(cluster)
        await refuse("other")
        await cluster.sleep(3600)
        await refuse("a")
        await cluster.sleep(60)
        assert await journal_start(cluster) == start
        await cluster.restart("a")  # This start still finds entries from the hour after the erasure.
        await cluster.sleep(60)
        await refuse("a")
        start = await journal_start(cluster)
        await cluster.restart("a")
        await cluster.sleep(60)
        assert await journal_start(cluster) == start

    play(scenario, nodes=1)


def test_a_client_that_keeps_reusing_an_erased_key_does_not_hold_up_other_erasures(caplog):
    async def scenario(cluster, client):
        async def keep_writing():
            while True:
                await write_late(client)
                await cluster.sleep(0.2)

        await erased(client)
        await client.agent("b").record("note", "planted-in-b")
        writing = asyncio.ensure_future(keep_writing())
        await cluster.sleep(15)
        assert (await client.agent("b").erase(wait_s=20)).is_complete
        assert nodes_with(cluster, "planted-in-b") == []
        with caplog.at_level("INFO", "tallystick_node.services.erased_files"):
            caplog.clear()
            await cluster.sleep(25)
        assert "removed erased data" not in caplog.text  # Members that are behind need the journal for a while.
        writing.cancel()
        await asyncio.wait([writing])
        await until_clean(cluster, within_s=60)

    play(scenario, nodes=1)
