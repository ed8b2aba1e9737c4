"""`agent.results` behaves like `gather`, and wakes the parent once."""

from __future__ import annotations

import asyncio

import pytest

import tallystick
from tallystick._warnings import WarningCode
from tallystick.testing import SimCluster
from tests.simulated.workflows.harness import (
    codes_of,
    happened,
    has_happened,
    has_status,
    is_held,
    killed_afterwards,
    note,
    raises_reason,
    simulated,
)
from tests.support.beside_runs import beside_run

pytestmark = pytest.mark.slow


@tallystick.workflow
async def child(agent, seconds, result):
    await agent.sleep(seconds)
    if result == "bad" and "repaired" not in happened:
        raise ValueError(f"no good after {seconds}")
    return {"large": "x" * 300_000, "tuple": (1, {2})}.get(result, result)


async def started(agent, plans):
    happened.append("executed")
    return [await agent.client.agent(f"child/{at}").start(child, *plan, id="r") for at, plan in enumerate(plans)]


@tallystick.workflow
async def lead(agent, plans, **options):
    results = await agent.results(await started(agent, plans), **options)
    happened.append([repr(each)[:40] for each in results])
    await agent.sleep(10)
    return len(results)


@simulated()
async def test_the_parent_wakes_once_and_a_replay_gets_the_same(cluster, client):
    plans = [(20, "tuple"), (0, None), (10, "bad"), (15, "large"), (0.5, 5)]
    async with client.worker(lead, child):
        assert await (await client.agent("lead").start(lead, plans, return_exceptions=True)).result() == 5
        single = await (await client.agent("single").start(child, 0, "tuple")).result()
    got = [repr(single), "None", "ValueError('no good after 10')", "'" + "x" * 39, "5"]
    assert happened == ["executed", "executed", got, "executed", got]


@pytest.mark.parametrize("seconds", [0.2, 10])
@simulated()
async def test_the_first_error_comes_at_once_and_a_retry_repeats_its_child(cluster, client, seconds):
    async with client.worker(lead, child):
        run = await client.agent("lead").start(lead, [(30, 0), (seconds, "bad"), (0, 2)])
        with pytest.raises(ValueError, match="no good"):
            await run.result(timeout_s=seconds + 1)
        happened.append("repaired")
        await run.retry()
        assert await run.result() == 3
    assert happened[-1] == ["0", "'bad'", "2"]


@pytest.mark.parametrize("end", ["cancel the parent", "delete a child"])
@simulated()
async def test_other_ends_wake_the_parent_too(cluster, client, end):
    async with client.worker(lead, child):
        run = await client.agent("lead").start(lead, [(600, 0)] * 3)
        await has_status(run, "waiting")
        await has_status(client.agent("child/1").get_run("r"), "waiting")
        await (run.cancel() if "cancel" in end else client.agent("child/1").delete())
        with pytest.raises(tallystick.RunCancelled if "cancel" in end else tallystick.NotFound):
            await run.result(timeout_s=5)


@tallystick.workflow
async def two_teams(agent):
    children = await started(agent, [(600, 0), (5, 1), (600, 2), (10, 3), (15, 4)])
    assert await agent.results([]) == []
    return await agent.first(slow=agent.results(children[:3]), fast=agent.results(children[3:] * 2))


@simulated()
async def test_a_large_team_does_not_delay_a_small_one(cluster, client):
    async with client.worker(two_teams, child):
        assert list(await (await client.agent("lead").start(two_teams)).result(timeout_s=17)) == ["fast", [3, 4, 3, 4]]


@tallystick.workflow
async def gathering(agent):
    return await asyncio.gather(*(each.result() for each in await started(agent, [(10, 0), *[(600, 1)] * 5])))


@simulated()
async def test_a_replay_of_gather_reads_all_children_in_one_call(cluster, client, called):
    async with client.worker(gathering, child):
        await client.agent("lead").start(gathering)
        await asyncio.sleep(8)
        called.clear()
        await asyncio.sleep(8)
    assert happened == ["executed"] * 2
    assert called["GetRuns"] == 1 and called["GetRun"] < 5


@simulated()
async def test_it_works_outside_a_workflow(cluster, client):
    agent = client.agent("lead")
    async with client.worker(child):
        children = await started(agent, [(1, 0), (0, "bad")])
        with pytest.raises(ValueError, match="no good"):
            await agent.results(children)
        assert list(map(str, await agent.results(children, return_exceptions=True))) == ["0", "no good after 0"]
    with raises_reason(tallystick.Reason.INVALID_REQUEST, field="children"):
        await agent.results(["child/0"])


@tallystick.workflow
async def with_deadline(agent, plans, **options):
    children = await started(agent, plans)
    try:
        return (await agent.first(team=agent.results(children, **options), deadline=agent.sleep(10)))[0]
    except ValueError:
        return "error"


@pytest.mark.long(keep=1)
@pytest.mark.parametrize(
    ("plans", "return_exceptions", "winner"),
    [
        ([(7, 0), (13, 1)], False, "deadline"),
        ([(7, "bad"), (13, "bad")], False, "error"),
        ([(7, "bad"), (13, 1)], True, "deadline"),
        ([(7, "bad"), (8, 1)], True, "team"),
    ],
)
@simulated()
async def test_stored_times_decide_a_race_that_no_worker_has_seen(cluster, client, plans, return_exceptions, winner):
    async with client.worker(child):
        async with client.worker(with_deadline):
            run = await client.agent("lead").start(with_deadline, plans, return_exceptions=return_exceptions)
            await has_status(run, "waiting")
            assert " and 1 more or " in (await run.info()).detail
        await cluster.sleep(13)
    async with client.worker(with_deadline):
        assert await run.result() == winner


@tallystick.workflow
async def changing(agent, earlier):
    children = await started(agent, [(0, "bad"), (0, 1)])
    if "deployed" in happened:
        outcomes = await agent.results(children, return_exceptions=True)
    elif earlier == "gather":
        outcomes = await asyncio.gather(*(each.result() for each in children), return_exceptions=True)
    else:
        outcomes = await agent.results(children[::-1], return_exceptions=True)
    await agent.receive()
    return [type(each).__name__ for each in outcomes] + await agent.results(children)


@pytest.mark.parametrize(
    ("earlier", "kinds"), [("gather", ["ValueError", "int"]), ("another order", ["int", "ValueError"])]
)
@simulated()
async def test_a_handled_error_outlasts_the_retry_of_its_child_and_a_deploy(cluster, client, earlier, kinds):
    async with client.worker(changing, child):
        run = await client.agent("lead").start(changing, earlier)
        await cluster.sleep(10)
        happened.extend(["repaired", "deployed"])
        await client.agent("child/0").get_run("r").retry()
        await client.agent("lead").send("go")
        await is_held(run)
        happened.remove("deployed")
        await run.retry()
        assert await run.result(timeout_s=60) == [*kinds, "bad", 1]


def test_many_waits_log_an_outage_once(caplog):
    async def scenario(cluster):
        async with cluster.connect() as client:
            run = await client.agent("child").start(child, 0, 1)
            waiting = asyncio.create_task(client.agent("lead").results([run] * 10))
            await cluster.sleep(1)
            cluster.kill("a")
            await cluster.sleep(17)
            await cluster.start("a")
            async with client.worker(child):
                assert await waiting == [1] * 10

    with SimCluster(1, seed=2) as cluster:
        cluster.run(scenario)
    assert codes_of(caplog.messages).count(WarningCode.STORE_UNREACHABLE) == 1


@simulated()
async def test_a_late_worker_raises_the_earliest_error(cluster, client):
    async with client.worker(child):
        async with client.worker(lead):
            run = await client.agent("lead").start(lead, [(6, "bad"), (5, "bad")])
            await has_status(run, "waiting")
        await cluster.sleep(5)
    async with client.worker(lead):
        with pytest.raises(ValueError, match="after 5"):
            await run.result()


@tallystick.workflow
async def awaits_its_lead(agent):
    return await agent.client.agent("lead").get_run("r").result()


@tallystick.workflow
async def in_a_circle(agent, name, return_exceptions):
    early, late = await started(agent, [(0, 1), (60, 3)])
    circle = await agent.client.agent(name).start(awaits_its_lead, id="circle")
    await agent.receive()
    first, error, last = await agent.results([early, circle, late], return_exceptions=return_exceptions)
    await agent.sleep(10)
    return [first, error.reason.value, last]


@pytest.mark.long(keep=1)
@pytest.mark.parametrize("name", ["lead", "other"])
@pytest.mark.parametrize("return_exceptions", [True, False])
@simulated()
async def test_a_circle_is_the_error_of_the_run_that_closes_it(cluster, client, name, return_exceptions):
    async with client.worker(in_a_circle, awaits_its_lead, child):
        run = await client.agent("lead").start(in_a_circle, name, return_exceptions, id="r")
        await has_status(run, "waiting")
        await has_status(client.agent(name).get_run("circle"), "queued" if name == "lead" else "waiting")
        await client.agent("lead").send("go")
        if return_exceptions:
            assert await run.result() == [1, "RUN_CIRCLE", 3]
        else:
            with pytest.raises(tallystick.Conflict, match="RUN_CIRCLE"):
                await run.result(timeout_s=20)


@pytest.mark.parametrize("seconds", [0, 10])
@simulated()
async def test_a_child_that_has_ended_stays_until_the_parent_has_its_result(cluster, client, seconds):
    async with client.worker(lead, child):
        run = await client.agent("lead").start(lead, [(seconds, 1), (20, 2)])
        await cluster.sleep(15)
        for doomed in (client.agent("child/0"), client.team("child/")):
            with pytest.raises(tallystick.Conflict, match="has yet to read"):
                await doomed.delete()
        await cluster.sleep(10)
        await client.team("child/").delete()
        await run.result()
    assert happened[-1] == ["1", "2"]


@simulated()
async def test_a_waiting_parent_can_be_deleted_with_its_children(cluster, client):
    async with client.worker(lead, child):
        await client.agent("child/lead").start(lead, [(0, 1), (20, 2)])
        await cluster.sleep(5)
        await client.team("child/").delete()
    assert [each async for each in client.agents()] == []


@tallystick.step(name="results-stay-awake")
async def stay_awake():
    await asyncio.sleep(30)


@tallystick.workflow
async def busy_lead(agent):
    children = await started(agent, [(0, 1), (0, "bad"), (5, "large"), (40, 3)])
    outcomes, _ = await asyncio.gather(agent.results(children, return_exceptions=True), stay_awake())
    await beside_run(agent.client.team("child/").delete())
    return [str(each)[:7] for each in outcomes]


@simulated()
async def test_children_also_stay_while_their_parent_is_awake_or_has_crashed(cluster, client):
    async def check_all_stay():
        await cluster.sleep(8)
        for at in range(3):
            with pytest.raises(tallystick.Conflict, match="has yet to read"):
                await client.agent(f"child/{at}").delete()

    async with client.worker(child):
        async with killed_afterwards(cluster, busy_lead, ttl_s=5):
            run = await client.agent("lead").start(busy_lead)
            await check_all_stay()
        await check_all_stay()
        async with client.worker(busy_lead):
            await check_all_stay()
            assert await run.result() == ["1", "no good", "xxxxxxx", "3"]


@tallystick.workflow
async def looking_twice(agent):
    children = await started(agent, [(0, 1), (600, 2)])
    for _ in range(2):
        await agent.first(team=agent.results(children), deadline=agent.sleep(10))
        await note("gave up")
    await agent.receive()


@simulated()
async def test_a_call_that_has_lost_a_race_keeps_no_child(cluster, client):
    async with client.worker(looking_twice, child):
        run = await client.agent("lead").start(looking_twice)
        await has_happened("gave up")
        await has_status(run, "waiting")
        with pytest.raises(tallystick.Conflict, match="has yet to read"):
            await client.agent("child/0").delete()
        await has_happened("gave up", 2)
        await client.agent("child/0").delete()


@tallystick.workflow
async def raising_the_first(agent, reports):
    outcomes = await agent.results(await started(agent, [(3, "bad"), (1, "bad"), (2, "bad")]), return_exceptions=True)
    if reports:
        await agent.update({"reported": True})
    for each in outcomes:
        if isinstance(each, Exception):
            raise each


@pytest.mark.parametrize(("reports", "retries"), [(False, [1, 1, 1]), (True, [1, 0, 0])])
@simulated()
async def test_a_retry_repeats_all_children_whose_errors_no_call_has_followed(cluster, client, reports, retries):
    async with client.worker(raising_the_first, child):
        run = await client.agent("lead").start(raising_the_first, reports)
        await has_status(run, "failed")
        happened.append("repaired")
        await run.retry()
        await has_status(run, "failed" if reports else "done")
    assert [(await client.agent(f"child/{at}").get_run("r").info()).retries for at in range(3)] == retries


@simulated()
async def test_children_that_end_before_the_parent_is_suspended_count_too(cluster, client):
    async with client.worker(lead, child):
        run = await client.agent("lead").start(lead, [(0.5, 0), (1, 1), (5, 2)])
        assert await run.result(timeout_s=20) == 3
