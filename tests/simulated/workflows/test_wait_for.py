"""`agent.wait_for`: runs that wait for a value without a worker."""

from __future__ import annotations

import asyncio

import pytest

import tallystick
from tallystick import Invalid, NotFound, Reason, ops
from tallystick_node.core import limits
from tallystick_node.services.value_changes import ValueChanges
from tests.simulated.workflows.harness import happened, has_status, killed_afterwards, note, raises_reason, simulated

pytestmark = pytest.mark.slow
KINDS = pytest.mark.parametrize("kind", ["context", "agent"])


@tallystick.workflow
async def waits_for_value(agent, kind, options, linger_s=0):
    value = await agent.wait_for(getattr(agent.client, kind)("plan"), **{"path": "/flags/go", **options})
    await note("woken")
    await agent.sleep(linger_s)
    return value


async def put(client, kind, value):
    if kind == "agent":
        await client.agent("plan").append(ops.set("/flags", {"go": value}))
    else:
        async with client.context("plan") as plan:
            plan.map("flags")["go"] = value


@pytest.mark.long(keep=1)
@KINDS
@pytest.mark.parametrize("after_s", [0.5, 86400])
@simulated(contexts=True)
async def test_a_change_ends_the_wait_and_a_replay_gets_the_same_value(cluster, client, kind, after_s):
    async with client.worker(waits_for_value):
        run = await client.agent("ann").start(waits_for_value, kind, {"differs_from": None}, 10)
        await asyncio.sleep(after_s)
        assert after_s < 2 or (await run.info()).detail == f"it waits for a value at '/flags/go' of {kind} plan"
        await put(client, kind, {"by": ["bob"]})
        await asyncio.sleep(1)
        assert happened == ["woken"]
        await put(client, kind, "later")
        assert await run.result() == {"by": ["bob"]}


@KINDS
@simulated(contexts=True)
async def test_a_wait_ends_with_its_time_its_target_or_its_run(cluster, client, kind):
    await put(client, kind, 1)
    async with client.worker(waits_for_value):
        looks, late, orphan, cancelled = [
            await client.agent(f"a{number}").start(waits_for_value, kind, {"equals": True, "timeout_s": timeout_s})
            for number, timeout_s in enumerate([0, 30, None, None])
        ]
        for run in (looks, late):
            with pytest.raises(TimeoutError, match="awaited value"):
                await run.result()
        await cancelled.cancel()
        await has_status(cancelled, "cancelled")
        await (client.agent("plan").delete() if kind == "agent" else client.delete_context("plan"))
        with raises_reason(Reason.AGENT_NOT_FOUND if kind == "agent" else Reason.CONTEXT_NOT_FOUND, NotFound):
            await orphan.result()


@simulated(contexts=True)
async def test_paths_lead_into_what_the_views_show(cluster, client):
    async with client.context("plan") as plan:
        plan.counter("done").add(3)
        plan.board("tasks").add("t1")
        plan.list("found").append(0.5)
        plan.set("tags").add("é")
        plan.register("owner").set("ann")
        plan.text("notes").append("hi")
        whole = plan.to_json()
    for path, value in {"": whole, "/done": 3.0, "/tasks/t1/status": "open", "/found/0": 0.5, "/found/1": None}.items():
        options = {"path": path, "equals": value, "timeout_s": 0}
        assert await client.agent("ann").run(waits_for_value, "context", options) == value


@pytest.fixture
def missed_changes(monkeypatch):
    monkeypatch.setattr(ValueChanges, "on_change", lambda *_: None)


@KINDS
@simulated(nodes=3, contexts=True)
async def test_a_new_leader_wakes_the_runs_that_the_old_one_has_missed(cluster, client, kind, missed_changes):
    await put(client, kind, value=False)
    async with client.worker(waits_for_value):
        run = await client.agent("ann").start(waits_for_value, kind, {"equals": True})
        await has_status(run, "waiting")
        await asyncio.sleep(1)
        await put(client, kind, value=True)
        await asyncio.sleep(1)
        assert not happened
        cluster.kill(await cluster.wait_for_leader())
        await cluster.wait_for_leader()
        assert await run.result(timeout_s=2) is True


@simulated(contexts=True)
async def test_waiting_runs_cost_nothing_and_share_one_read_of_a_change(cluster, client, monkeypatch):
    await put(client, "context", 0)
    async with client.worker(waits_for_value, concurrency=2):
        runs = [await client.agent(f"a{n}").start(waits_for_value, "context", {"equals": 2}) for n in range(7)]
        await asyncio.sleep(10)
        read, reads = ValueChanges.read, []
        monkeypatch.setattr(ValueChanges, "read", lambda *args: reads.append(args) or read(*args))
        monkeypatch.setattr(limits, "RUNS_WOKEN_AT_ONCE", 3)
        await asyncio.sleep(60)
        assert not reads
        await put(client, "context", 1)
        await asyncio.sleep(5)
        assert len(reads) == 1
        await put(client, "context", 2)
        assert [await run.result(timeout_s=2) for run in runs] == [2] * 7


@tallystick.workflow
async def races_a_value(agent):
    wait = agent.wait_for(agent.client.agent("plan"), path="/flags/go", equals=True)
    winner = await agent.first(value=wait, message=agent.receive())
    await agent.sleep(5)
    return winner[0]


@simulated(contexts=True)
async def test_the_wait_can_win_or_lose_a_race(cluster, client):
    async with client.worker(races_a_value):
        runs = [await client.agent(name).start(races_a_value) for name in ("ann", "bob")]
        await asyncio.sleep(5)
        await client.agent("ann").send("stop")
        await asyncio.sleep(1)
        await put(client, "agent", value=True)
        assert [await run.result() for run in runs] == ["message", "value"]


@tallystick.workflow
async def misuses_waits(agent):
    other = agent.client.agent("other")
    for target, options in [
        ("plan", {"equals": 1}),
        (agent, {"equals": 1}),
        (other, {}),
        (other, {"equals": 1, "differs_from": 2}),
        (other, {"equals": 1, "path": "go"}),
    ]:
        with pytest.raises(Invalid):
            await agent.wait_for(target, **{"path": "/go", **options})


@simulated(contexts=True)
async def test_mistakes_are_refused(cluster, client):
    await client.agent("ann").run(misuses_waits)


@simulated(contexts=True)
async def test_a_root_without_edits_does_not_differ_from_an_empty_one(cluster, client):
    async with client.worker(waits_for_value):
        runs = [
            await client.agent(root).start(waits_for_value, "context", {"path": f"/{root}", "differs_from": empty})
            for root, empty in {"done": 0, "found": []}.items()
        ]
        await asyncio.sleep(5)
        async with client.context("plan") as plan:
            await asyncio.sleep(5)
            plan.counter("done").add(1)
            plan.list("found").append("disk")
        assert [await run.result() for run in runs] == [1, ["disk"]]


@tallystick.workflow
async def races_a_timer(agent, kind):
    wait = agent.wait_for(getattr(agent.client, kind)("plan"), path="/flags/go", equals=1)
    return (await agent.first(timer=agent.sleep(30), value=wait))[0]


@pytest.mark.long(keep=1)
@KINDS
@pytest.mark.parametrize("is_late", [False, True])
@simulated(contexts=True)
async def test_the_time_of_a_value_decides_if_no_worker_runs_at_the_deadline(cluster, client, kind, is_late):
    async with client.worker(waits_for_value, races_a_timer):
        wait = await client.agent("ann").start(waits_for_value, kind, {"equals": 1, "timeout_s": 30})
        race = await client.agent("bob").start(races_a_timer, kind)
        for run in (wait, race):
            await has_status(run, "waiting")
    await asyncio.sleep(40 if is_late else 5)
    await put(client, kind, 1)
    await asyncio.sleep(40)
    async with client.worker(waits_for_value, races_a_timer):
        assert await race.result() == ("timer" if is_late else "value")
        (outcome,) = await asyncio.gather(wait.result(), return_exceptions=True)
        assert isinstance(outcome, TimeoutError) if is_late else outcome == 1


@pytest.mark.long(keep=1)
@pytest.mark.parametrize("awake_by", ["creation", "kill"])
@pytest.mark.parametrize("is_late", [False, True])
@simulated(contexts=True)
async def test_the_time_of_a_value_also_decides_for_a_run_that_is_awake(cluster, client, awake_by, is_late):
    async with killed_afterwards(cluster, waits_for_value, races_a_timer):
        wait = await client.agent("ann").start(waits_for_value, "agent", {"equals": 1, "timeout_s": 30})
        race = await client.agent("bob").start(races_a_timer, "agent")
        await asyncio.sleep(1 if awake_by == "kill" else 5)
    await put(client, "agent", 0)
    await asyncio.sleep(40 if is_late else 5)
    await put(client, "agent", 1)
    await asyncio.sleep(40)
    async with client.worker(waits_for_value, races_a_timer):
        assert await race.result() == ("timer" if is_late else "value")
        (outcome,) = await asyncio.gather(wait.result(), return_exceptions=True)
        assert isinstance(outcome, TimeoutError) if is_late else outcome == 1


@simulated(contexts=True)
async def test_a_short_wait_gets_a_value_that_is_there_and_leaves_nothing_to_compare(cluster, client, monkeypatch):
    await put(client, "agent", 1)
    assert await client.agent("ann").run(waits_for_value, "agent", {"equals": 1, "timeout_s": 0.001}) == 1
    with pytest.raises(TimeoutError):
        await client.agent("bob").run(waits_for_value, "agent", {"equals": 2, "timeout_s": 1})
    read, reads = ValueChanges.read, []
    monkeypatch.setattr(ValueChanges, "read", lambda *args: reads.append(args) or read(*args))
    await put(client, "agent", 3)
    await asyncio.sleep(5)
    assert not reads


@simulated(contexts=True)
async def test_a_root_without_edits_equals_an_empty_one_once_its_context_exists(cluster, client):
    async with client.worker(waits_for_value):
        run = await client.agent("ann").start(waits_for_value, "context", {"path": "/open", "equals": 0})
        await has_status(run, "waiting")
        await client.create_context("plan")
        assert await run.result(timeout_s=10) == 0
