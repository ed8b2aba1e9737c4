"""A retry must not get the reads that followed the error, since they lack what the retry has done."""

import asyncio

import pytest

import tallystick
from tallystick import ops
from tests.simulated.workflows.harness import happened, has_status, simulated

pytestmark = pytest.mark.slow


def mend(*items):
    happened.extend(f"mended {each}" for each in items)


async def retried(run, status, *mended):
    mend(*mended)
    await run.retry()
    await has_status(run, status)
    return await run.info()


@tallystick.step(attempts=1)
async def reserve(item, state):
    if f"mended {item}" not in happened:
        raise ConnectionError(item)
    state.setdefault("reserved", []).append(item)


@tallystick.step
async def report(reserved):
    happened.append(reserved)
    return reserved


async def reserved_by(agent):
    return (await agent.get_state()).get("reserved", [])


@tallystick.workflow(strict=True)
async def reserves(agent):
    try:
        for item in ("flight", "hotel", "car"):
            await reserve(item)
    except ConnectionError:
        await report(await reserved_by(agent))
        raise
    reserved = await reserved_by(agent)
    await agent.receive()
    return reserved


@simulated()
async def test_each_retry_reads_what_it_has_done_and_replays_agree(cluster, client):
    mend("flight")
    async with client.worker(reserves):
        await has_status(run := await client.agent("a").start(reserves), "failed")
        await retried(run, "failed")
        await retried(run, "failed", "hotel")
        await retried(run, "failed")
        await retried(run, "waiting", "car")
        await client.agent("a").send("end")
        assert await run.result(timeout_s=60) == ["flight", "hotel", "car"]
    assert [each for each in happened if isinstance(each, list)] == [["flight"], ["flight", "hotel"]]
    assert (await run.info()).warnings == ()


@simulated()
async def test_such_a_retry_can_be_cancelled(cluster, client):
    async with client.worker(reserves):
        await has_status(run := await client.agent("a").start(reserves), "failed")
        await retried(run, "waiting", "flight", "hotel", "car")
        began_s = asyncio.get_running_loop().time()
        await run.cancel()
        await has_status(run, "cancelled")
        assert asyncio.get_running_loop().time() - began_s < 10


@tallystick.workflow(strict=True)
async def counts_failures(agent):
    try:
        await reserve("hotel")
    except ConnectionError:
        await agent.append(ops.set("/failures", (await agent.get_state()).get("failures", 0) + 1))
        raise


@simulated()
async def test_a_retry_that_gets_no_further_finds_its_cleanup(cluster, client):
    async with client.worker(counts_failures):
        await has_status(run := await client.agent("a").start(counts_failures), "failed")
        assert (await retried(run, "failed")).warnings == ()
    assert await client.agent("a").get_state() == {"failures": 1}


@tallystick.workflow(strict=True)
async def adds_finding(agent, topic):
    await reserve(topic)
    await agent.edit_context("plan", lambda plan: plan.list("findings").append(topic))


@tallystick.workflow(strict=True)
async def collects_findings(agent, has_report):
    children = [await agent.client.agent(topic).start(adds_finding, topic) for topic in ("prices", "rivals")]
    outcomes = await agent.results(children, return_exceptions=True)
    findings = (await agent.read_context("plan"))["findings"]
    if has_report:
        await report(findings)
    if errors := list(filter(None, outcomes)):
        raise ExceptionGroup("some topics are missing", errors)
    return findings


@pytest.mark.parametrize("has_report", [False, True])
@simulated(contexts=True)
async def test_a_team_reads_its_plan_again_or_warns_if_a_step_has_used_it(cluster, client, has_report):
    mend("prices")
    async with client.worker(collects_findings, adds_finding):
        await has_status(run := await client.agent("a").start(collects_findings, has_report), "failed")
        info = await retried(run, "done", "rivals")
    assert info.result == (["prices"] if has_report else ["prices", "rivals"])
    assert ["agent.read_context that had followed its error" in each for each in info.warnings] == [True] * has_report


@tallystick.workflow(strict=True)
async def reads_beside(agent):
    async def sibling():
        await agent.sleep(1)
        return await report([await reserved_by(agent), str(await agent.now())])

    error, reported = await asyncio.gather(reserve("hotel"), sibling(), return_exceptions=True)
    if error:
        raise error
    return reported


@simulated()
async def test_a_sibling_keeps_the_reads_that_its_steps_have_used(cluster, client):
    async with client.worker(reads_beside):
        await has_status(run := await client.agent("a").start(reads_beside), "failed")
        info = await retried(run, "done", "hotel")
    assert (happened, info.warnings) == ([info.result, "mended hotel"], ())


@tallystick.workflow(strict=True)
async def takes_time(agent, keys):
    try:
        await reserve("hotel")
    except ConnectionError:
        await agent.now(key=keys[0])
        raise
    await agent.now(key=keys[1])


@pytest.mark.parametrize("keys", [("", ""), ("failed", "done")])
@simulated()
async def test_a_retry_warns_if_it_gets_the_time_of_the_error(cluster, client, keys):
    async with client.worker(takes_time):
        await has_status(run := await client.agent("a").start(takes_time, keys), "failed")
        assert len((await retried(run, "done", "hotel")).warnings) == (not keys[0])
