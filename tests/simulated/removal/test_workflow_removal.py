"""Deletion, erasure, retention, payload collection, forks and copies cover runs, inboxes and schedules."""

from __future__ import annotations

import asyncio
import contextlib

import pytest

import tallystick
from tallystick import Compacted, NotFound, Reason, RetentionPolicy, RunCancelled, ops
from tallystick.runs.serialization.large_results import INLINE_BYTES
from tallystick_node.config.values import ArchiveSetting
from tests.simulated.harness.removal import GRACE_S, events, kinds, names, play, refused, seqs, tables_with
from tests.simulated.removal.test_erase import SECRET, nodes_with, payload_ids, without_secure_delete
from tests.simulated.removal.test_erase import play as play_without_collection
from tests.simulated.workflows.harness import has_status, note, output_of

__all__ = ["without_secure_delete"]


def large(text):
    return f"{text} " * (INLINE_BYTES // len(text) + 1)


@tallystick.workflow
async def echo(agent, text, result=""):
    await tallystick.emit(text[:100])
    tallystick.usage(**{text[:20]: 1})
    return [await agent.receive(timeout_s=0), result and large(result)]


@tallystick.workflow
async def asking(agent, text):
    return await agent.ask(text)


async def plant(client, agent):
    """Put the secret into every place that a run, a message or a schedule has. The payloads are the last writes."""
    await agent.send(f"{SECRET} taken", key=f"{SECRET} key")
    async with client.worker(echo, asking):
        await (await agent.start(echo, SECRET, f"{SECRET} result", id=f"{SECRET} id")).result()
        await has_status(await agent.start(asking, SECRET), "waiting")
    await agent.send(f"{SECRET} left")
    for text in ("first", "second", "third"):
        await agent.schedule(SECRET, echo, large(f"{SECRET} {text}"), cron="@yearly")
        await asyncio.sleep(0.1)
    await agent.start(echo, large(f"{SECRET} queued"))


@pytest.mark.long(keep=1)
@pytest.mark.slow
@pytest.mark.parametrize("is_deleted", [False, True], ids=["existing", "deleted"])
def test_an_erasure_leaves_nothing_of_runs_messages_and_schedules(is_deleted):
    async def scenario(cluster, client):
        agent, other = client.agent("a"), client.agent("b")
        kept = await other.start(echo, large("of another agent"), at=3600)
        before = await payload_ids(client)
        await plant(client, agent)
        assert nodes_with(cluster) == ["a", "b", "c"] and len(await payload_ids(client)) == 6
        if is_deleted:
            await agent.delete()
        assert (await agent.erase()).is_complete
        assert (nodes_with(cluster), await payload_ids(client)) == ([], before)
        assert [run.id async for run in client.runs()] == [kept.id]

    play_without_collection(scenario)


@pytest.mark.slow
def test_an_erasure_removes_the_payloads_of_runs_that_were_removed_before():
    async def scenario(cluster, client):
        agent = client.agent("a")
        await (await agent.start(echo, large(SECRET))).cancel()
        await cluster.sleep(30)
        assert [run async for run in client.runs()] == [] and await payload_ids(client)
        await agent.erase()
        assert (nodes_with(cluster), await payload_ids(client)) == ([], set())

    play_without_collection(scenario, nodes=1, runs_kept_s=10)


def test_a_delayed_start_or_message_does_not_bring_an_erased_agent_back():
    async def scenario(cluster, client):
        agent = client.agent("a")
        attempts = (lambda: agent.start(echo, SECRET, id=f"{SECRET} id"), lambda: agent.send(SECRET, key=SECRET))
        for attempt in attempts:
            await attempt()
        await agent.erase()
        for attempt in attempts:
            with refused(Reason.KEY_REUSED, erased="true"):
                await attempt()
        assert (await names(client), await tables_with(cluster, SECRET)) == ([], set())
        await agent.start(echo, "new")

    play(scenario)


def test_the_first_mutation_of_an_agent_that_a_run_has_created_can_be_archived(tmp_path):
    async def scenario(_cluster, client):
        agent = client.agent("a")
        await agent.run(echo, "x")
        await retain(client, agent, "cold")
        assert len(await seqs(agent)) == 1 and any(tmp_path.rglob("a/**/*"))

    play(scenario, archives=(ArchiveSetting("cold", tmp_path),))


@pytest.mark.slow(keep=1)
@pytest.mark.parametrize("how", ["alone", "by prefix", "in a transaction"])
def test_a_deletion_takes_runs_messages_and_schedules_with_it(how):
    async def scenario(cluster, client):
        agent = client.agent("team/a")
        await agent.send(SECRET)
        await agent.schedule("yearly", echo, SECRET, cron="@yearly")
        run = await agent.start(echo, large(SECRET), id="first")
        waiting = asyncio.create_task(run.result())
        await cluster.sleep(0.1)
        if how == "alone":
            await agent.delete()
        elif how == "by prefix":
            await client.team("team/").delete()
        else:
            async with client.transaction() as transaction:
                transaction.agent("team/a").delete()
        with pytest.raises(NotFound):
            await asyncio.wait_for(waiting, 1)
        await cluster.sleep(3 * GRACE_S)
        assert (await tables_with(cluster, SECRET), await payload_ids(client)) == (set(), set())
        async with client.worker(echo):
            assert await (await agent.start(echo, "new", id="first")).result() == [None, ""]

    play(scenario)


@pytest.mark.slow
def test_payloads_stay_as_long_as_their_run_and_output_goes_first():
    async def scenario(cluster, client):
        agent = client.agent("a")
        await agent.send(SECRET, key="k")
        run = await agent.start(echo, large("argument"), "result")
        await retain(client, agent)
        await cluster.sleep(3 * GRACE_S)
        async with client.worker(echo):
            await run.result()
        await retain(client, agent)
        await cluster.sleep(15)
        assert [kind for kind, _ in await output_of(run)] == ["value", "end"]
        await cluster.sleep(10)
        assert "run_output" not in await tables_with(cluster, "argument")
        assert await run.result() == [SECRET, large("result")]
        await cluster.sleep(60 + 3 * GRACE_S)
        with pytest.raises(NotFound):
            await run.info()
        await retain(client, agent)
        assert (await tables_with(cluster, SECRET), await payload_ids(client)) == (set(), set())

    play(scenario, runs_kept_s=60, run_output_kept_s=20)


@tallystick.workflow
async def drawing(agent):
    async def draw():
        await tallystick.emit({"picture": await agent.client.payloads.put(SECRET.encode())})

    await agent.step("draw", draw)


def test_a_payload_stays_as_long_as_the_output_that_refers_to_it():
    async def scenario(cluster, client):
        await client.agent("a").run(drawing)
        await retain(client, client.agent("a"))
        await cluster.sleep(3 * GRACE_S)
        assert len(await payload_ids(client)) == 1
        await cluster.sleep(6 * GRACE_S)
        assert await payload_ids(client) == set()

    play(scenario, nodes=1, run_output_kept_s=4 * GRACE_S)


@pytest.mark.slow(keep=1)
@pytest.mark.parametrize("output_kept_s", [5, 3600], ids=["removed", "kept"])
def test_an_erasure_removes_the_payloads_of_output(output_kept_s):
    async def scenario(cluster, client):
        await client.agent("a").run(drawing)
        await cluster.sleep(10)
        await client.agent("a").erase()
        assert (nodes_with(cluster), await payload_ids(client)) == ([], set())

    play_without_collection(scenario, nodes=1, run_output_kept_s=output_kept_s)


async def retain(client, agent, archive=None):
    """Append twice, and remove all earlier mutations that nothing holds."""
    for _ in range(2):
        await agent.append(ops.increment("/n"))
    await client.retention.set(RetentionPolicy(max_mutations=1, archive=archive))
    assert not any([done.failure async for done in client.retention.run()])


@tallystick.workflow
async def reading(agent):
    seen = (await agent.get_state())["n"]
    await note("read")
    if await agent.receive() == "fail":
        raise ValueError
    return seen


@pytest.mark.slow
def test_only_an_unended_run_holds_retention_back():
    async def scenario(cluster, client):
        agent = client.agent("a")
        for _ in range(3):
            await agent.append(ops.increment("/n"))
        async with client.worker(reading):
            run = await agent.start(reading)
            await has_status(run, "waiting")
            await client.retention.set(RetentionPolicy(max_mutations=1))
            (planned,) = [each async for each in client.retention.plan()]
            assert f"run {run.id}" in repr(planned)
            await retain(client, agent)
            assert (await seqs(agent))[0] == 4
            await agent.send("end")
            assert await run.result() == 3
        await retain(client, agent)
        assert (len(await seqs(agent)), [step async for step in agent.steps.list()]) == (1, [])

    play(scenario)


def test_a_failed_run_keeps_its_steps_and_is_not_retried_without_the_state_that_it_read():
    async def scenario(cluster, client):
        agent = client.agent("a")
        await agent.append(ops.increment("/n"))
        await agent.send("fail")
        async with client.worker(reading):
            run = await agent.start(reading)
            await has_status(run, "failed")
        await retain(client, agent)
        assert len(await seqs(agent)) == 1 and any(["note" in step.name async for step in agent.steps.list()])
        with pytest.raises(Compacted, match="Start a new run"):
            await run.retry()

    play(scenario)


@pytest.mark.slow
def test_a_fork_or_copy_gets_no_runs_messages_schedules_or_their_payloads():
    async def scenario(cluster, client):
        agent = client.agent("a")
        await agent.send("message")
        await agent.schedule("yearly", echo, "x", cron="@yearly")
        run = await agent.start(echo, large("argument"), at=3600)
        await (await agent.fork("other")).delete_branch()
        await agent.copy_to("copy")
        assert (
            [each.agent async for each in client.runs()] == [each.agent async for each in client.schedules()] == ["a"]
        )
        assert await client.agent("copy").run(echo, "x") == [None, ""]
        assert await run.status() == "queued"
        await agent.delete()
        await cluster.sleep(3 * GRACE_S)
        assert (await names(client), await payload_ids(client)) == (["copy"], set())

    play(scenario)


def test_watches_see_only_the_known_kinds_of_events():
    async def scenario(cluster, client):
        live = asyncio.create_task(events(client))
        run = await client.agent("a").start(asking, "Why?")
        async with client.worker(asking):
            await cluster.sleep(0.5)
            await run.cancel()
            with contextlib.suppress(RunCancelled):
                await run.result()
        await client.agent("a").send("the last event is one of workflows")
        assert set(kinds(await live)) == {"Mutation", "Lease", "Deleted"}
        await cluster.restart("a")
        assert set(kinds(await events(client))) == {"Mutation", "Lease", "Deleted"}

    play(scenario)


async def in_transaction(other):
    async with other.client.transaction() as team:
        team.agent(other.name).append(ops.set("/text", SECRET))


ELSEWHERE = {
    "append": lambda other: other.update({"text": SECRET}),
    "transaction": in_transaction,
    "message": lambda other: other.send(SECRET),
    "child": lambda other: other.start("unserved", SECRET),
    "schedule": lambda other: other.schedule("yearly", "unserved", SECRET, cron="@yearly"),
}


@tallystick.workflow
async def writes_elsewhere(agent):
    @tallystick.step
    async def write_to_other(how):
        await ELSEWHERE[how](agent.client.agent(f"other/{how}"))

    await agent.update({"text": SECRET})
    for how in ELSEWHERE:
        await write_to_other(how)


def test_an_erasure_lists_the_agents_that_its_runs_have_written_to():
    async def scenario(cluster, client):
        agent, others = client.agent("a"), tuple(sorted(f"other/{how}" for how in ELSEWHERE))
        await agent.run(writes_elsewhere)
        await agent.delete()
        for keep, listed in (((), others), (["other", others[0]], others[1:]), (["other/"], ())):
            done = await agent.erase(keep=keep)
            assert (done.written, done.is_complete) == (listed, not listed)
        for name in others:
            assert (await client.agent(name).erase()).is_complete
        assert (await agent.erase()).is_complete and nodes_with(cluster) == []

    play_without_collection(scenario)
