"""Agents by activity: what each activity means, pages, and an index that follows all changes."""

from __future__ import annotations

import asyncio
import random
from contextlib import AsyncExitStack

import pytest

import tallystick
from tallystick import Activity, Consistency, Invalid, Unavailable, ops
from tallystick.runs.questions import question_log
from tallystick.testing import SimCluster
from tests.simulated.harness.reads import restart, run

LIMITS = "tallystick_node.storage.limits"


async def seen(client):
    """The activity of each agent, or its reason if it is stopped."""
    overview = await client.overview(limit=1000)
    assert overview.is_complete
    assert overview.counts == {each: sum(agent.activity is each for agent in overview.agents) for each in Activity}
    assert all((agent.activity is Activity.STOPPED) == bool(agent.stop_reason) for agent in overview.agents)
    return {agent.name: agent.stop_reason or agent.activity for agent in overview.agents}


async def ask(agent, question_id="q"):
    with pytest.raises(TimeoutError):
        await agent.ask("?", id=question_id, timeout_s=0)


async def expire(cluster, name):
    """Hold a lease in a program that then loses its connection."""
    async with cluster.connect() as client:
        lease = await client.agent(name).lease(ttl_s=2).__aenter__()
        lease.lose()
        await asyncio.sleep(6)


@tallystick.step
async def draft():
    return 1


@tallystick.step
async def mark(state):
    state["after"] = 1


async def finishes(_agent):
    await draft()


async def raises(_agent):
    await draft()
    await mark()
    raise ValueError


@pytest.fixture(params=["short", "long"])
def mutations(request, monkeypatch):
    """The steps of a long log are searched in another way."""
    monkeypatch.setattr(f"{LIMITS}.SCAN_BATCH_ROWS", 1)
    return 1 if request.param == "short" else 150


@pytest.mark.slow
def test_how_a_program_has_ended(mutations):
    async def scenario(cluster, client):
        names = ["done", "expired", "failed", "finished", "plain", "raised", "unknown"]
        for name in names:
            await client.agent(name).append_many([tallystick.Mutation(operations=(ops.set("/n", 1),))] * mutations)
        assert await seen(client) == dict.fromkeys(names, "idle")
        await client.agent("finished").run(finishes)
        await client.agent("raised").run(finishes)
        with pytest.raises(ValueError):  # noqa: PT011
            await client.agent("raised").run(raises)
        await expire(cluster, "expired")
        for name in ("unknown", "failed", "done"):
            agent = client.agent(name)
            async with agent.lease() as lease:
                await agent.step("z-earlier", draft.__wrapped__)
                await agent.steps.begin("send")
                if name == "failed":
                    await agent.steps.fail("send", 1, ValueError("no"))
                await lease.release(is_done=name == "done")
        await client.agent("plain").steps.begin("send")
        expected = dict.fromkeys(names, "idle") | {
            "expired": "lease_expired",
            "failed": "step_failed",
            "raised": "run_unfinished",
            "unknown": "unknown_outcome",
        }
        assert await seen(client) == expected
        await restart(cluster)
        assert await seen(client) == expected

        await client.agent("unknown").steps.complete("send", 1, None)
        await client.agent("raised").run(finishes)
        await client.agent("failed").delete()
        await client.agent("expired").delete()
        assert "expired" not in await seen(client)
        await client.agent("expired").append(ops.set("/n", 1))
        assert await seen(client) == {name: "idle" for name in names if name != "failed"}

    run(scenario)


def test_leases_questions_and_pauses_count_before_the_first_write():
    async def scenario(cluster, client):
        agent = client.agent("a")
        async with agent.lease() as lease:
            (summary,) = (await client.overview()).agents
            assert (summary.activity, summary.seq, summary.time, summary.holder) == ("working", 0, None, lease.holder)
            await ask(agent, "one")
            await ask(agent, "two")
            await client.answer("one", value=True)
            (summary,) = (await client.overview()).agents
            assert (summary.activity, summary.questions, summary.holder) == ("waiting", 1, lease.holder)
            await client.withdraw("two", agent="a")
            assert await seen(client) == {"a": "working"}
        assert await seen(client) == {}
        async with agent.pause():
            assert await seen(client) == {"a": "paused"}
        await ask(agent, "three")
        await restart(cluster)
        assert await seen(client) == {"a": "waiting"}

    run(scenario)


def test_a_run_on_a_branch_works_and_is_paused():
    async def forever(_agent):
        while True:
            await draft()
            await asyncio.sleep(1)

    async def scenario(_cluster, client):
        await client.agent("a").append(ops.set("/n", 1))
        running = asyncio.create_task((await client.agent("a").fork("side")).run(forever))
        await asyncio.sleep(2)
        assert await seen(client) == {"a": "working"}
        async with client.agent("a").on_branch("side").pause():
            assert await seen(client) == {"a": "paused"}
        assert await seen(client) == {"a": "working"}
        running.cancel()
        await asyncio.wait([running])

    run(scenario)


def test_a_question_counts_only_for_the_agent_in_its_name():
    async def scenario(_cluster, client):
        await client.agent(question_log("a", "q")).append(ops.set("/question", {"agent": "b"}))
        await client.agent(question_log("a", "r")).append(ops.set("/question", [1]))
        await client.agent(question_log("a", "s")).record("note", 1)
        assert await seen(client) == {}

    run(scenario)


def test_pages_and_prefixes():
    async def scenario(cluster, client):
        for name in ("a/1", "a/2", "a/3", "a/4", "b"):
            await client.agent(name).append(ops.set("/n", 1))
        for name in ("a/2", "a/4", "b"):
            await ask(client.agent(name))
        async with cluster.connect(namespace="other") as other:
            await ask(other.agent("a/1"))

        async def page(**options):
            found = await client.overview(prefix="a/", **options)
            assert found.counts == {"working": 0, "waiting": 2, "idle": 2, "stopped": 0}
            return [agent.name for agent in found.agents], found.next_after

        assert await page(limit=3) == (["a/1", "a/2", "a/3"], "a/3")
        assert await page(limit=1, after="a/3") == (["a/4"], "")
        assert await page(limit=1, state="waiting") == (["a/2"], "a/2")
        assert await page(state=Activity.WAITING, after="a/2") == (["a/4"], "")
        assert await page(state="stopped") == await page(after="z") == ([], "")
        for options in ({"state": "busy"}, {"limit": 0}, {"limit": 1001}, {"prefix": " "}):
            with pytest.raises(Invalid, match=next(iter(options))):
                await client.overview(**options)

    run(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("gap_events", [5, 1000])
def test_counting_in_batches_follows_the_changes_in_between(monkeypatch, gap_events):
    for name, value in {"BATCH_AGENTS": 2, "BATCH_EVENTS": 2, "BATCHES": 2, "GAP_EVENTS": gap_events}.items():
        monkeypatch.setattr(f"{LIMITS}.OVERVIEW_{name}", value)
    rng = random.Random(gap_events)
    names = [*"abcdwxyz"]
    logs, asking, leases = set(names[1:]), set(), {}

    async def change(client, name):
        agent = client.agent(name)
        match rng.randrange(4):
            case 0 if name in leases:
                await leases.pop(name).aclose()
            case 0:
                leases[name] = AsyncExitStack()
                await leases[name].enter_async_context(agent.lease())
            case 1 if name in asking:
                await client.withdraw("q", agent=name)
                asking.remove(name)
            case 1:
                await ask(agent)
                asking.add(name)
            case 2 if name not in leases:
                await agent.append(ops.set("/n", 1))
                logs.add(name)
            case 3 if name in logs and name not in leases:
                await agent.delete()
                logs.remove(name)
                asking.discard(name)

    async def scenario(_cluster, client):
        for name in sorted(logs):
            await client.agent(name).append(ops.set("/n", 1))
        assert not (await client.overview()).is_complete
        for _ in range(8):
            for _ in range(8):
                await change(client, rng.choice(names))
                if rng.random() < 0.5:
                    await client.overview()
            assert any([(await client.overview()).is_complete for _ in range(20)])
            expected = dict.fromkeys(logs, "idle") | dict.fromkeys(leases, "working")
            assert await seen(client) == expected | dict.fromkeys(asking, "waiting")
        for stack in leases.values():
            await stack.aclose()

    run(scenario)


def test_too_many_agents_are_counted_in_part(monkeypatch):
    monkeypatch.setattr(f"{LIMITS}.OVERVIEW_AGENTS", 2)

    async def scenario(cluster, client):
        async with cluster.connect(namespace="other") as other:
            for name in "ab":
                await other.agent(name).append(ops.set("/n", 1))
                await client.agent(name).append(ops.set("/n", 1))
            assert await seen(other) == await seen(client) == await seen(other) == {"a": "idle", "b": "idle"}
        await client.agent("c").append(ops.set("/n", 1))
        overview = await client.overview()
        assert (overview.counts["idle"], overview.is_complete) == (2, False)

    run(scenario)


def test_a_node_without_a_majority_answers_only_local_reads():
    async def scenario(cluster):
        async with cluster.connect() as client:
            await client.agent("a").append(ops.set("/n", 1))
        await cluster.wait_equal()
        cluster.kill("b")
        cluster.kill("c")
        async with cluster.connect(nodes=["a"], timeout_s=1) as client:
            assert (await client.overview(consistency=Consistency.LOCAL)).counts["idle"] == 1
            assert (await client.agent("a").timeline(consistency=Consistency.LOCAL)).head_seq == 1
            for read in (client.overview, client.agent("a").timeline):
                with pytest.raises((Unavailable, tallystick.Undecided)):
                    await read(consistency=Consistency.LINEARIZABLE)

    with SimCluster(nodes=3, seed=1) as cluster:
        cluster.run(scenario)
