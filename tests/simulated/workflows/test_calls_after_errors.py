"""A retry must not take the calls that followed the error for its own, nor repeat a call that a fallback replaced."""

import asyncio

import pytest

import tallystick
from tallystick import ops
from tallystick.runs.after_error import AfterError
from tests.simulated.workflows.harness import happened, has_status, simulated
from tests.simulated.workflows.test_deploys import is_held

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


@simulated()
async def test_a_retry_warns_about_the_read_of_a_worker_that_has_noted_nothing(cluster, client, monkeypatch):
    monkeypatch.setattr(AfterError, "run_fails", lambda *_: None)
    async with client.worker(reserves):
        await has_status(run := await client.agent("a").start(reserves), "failed")
        info = await retried(run, "waiting", "flight", "hotel", "car")
    assert ["agent.read that had followed its error" in each for each in info.warnings] == [True]


@tallystick.workflow(strict=True)
async def cleans_up(agent):
    try:
        await reserve("hotel")
    finally:
        await report("cleanup")


@simulated()
async def test_a_retry_says_that_its_cleanup_came_before_its_work(cluster, client):
    async with client.worker(cleans_up):
        await has_status(run := await client.agent("a").start(cleans_up), "failed")
        assert (await retried(run, "failed")).warnings == ()
        info = await retried(run, "done", "hotel")
    assert (happened.count("cleanup"), ["cleanup is still to be done" in each for each in info.warnings]) == (1, [True])


# Batches


@tallystick.step(attempts=1)
async def find_customer(name, version):
    if f"mended {name}" not in happened:
        raise ConnectionError(name)


@tallystick.step
async def next_number(state):
    state["number"] = state.get("number", 0) + 1
    return state["number"]


@tallystick.step
async def next_ticket():
    happened.append("ticket")
    return happened.count("ticket")


EQUAL_CALLS = {"step": lambda _: next_ticket(), "receive": lambda agent: agent.receive()}


@tallystick.workflow
async def numbers(agent, kind):
    errors, found = [], {}
    for name in "abcde":
        try:
            await find_customer(name, "deployed" in happened)
            await agent.sleep(0.1)
            found[name] = await {**EQUAL_CALLS, "state": lambda _: next_number()}[kind](agent)
        except ConnectionError as error:
            errors.append(error)
    if errors:
        raise ExceptionGroup("some customers are missing", errors)
    await agent.sleep(60, key="end")
    return found


async def failed_batch(client, kind, *mended):
    mend(*mended)
    for number in range(1, 6):
        await client.agent("a").send(number)
    await has_status(run := await client.agent("a").start(numbers, kind), "failed")
    return run


@pytest.mark.parametrize("kind", EQUAL_CALLS)
@simulated()
async def test_one_repeat_gives_all_failed_items_their_own_calls(cluster, client, kind):
    async with client.worker(numbers, strict=True):
        run = await failed_batch(client, kind, *"ace")
        mend(*"bd")
        await run.retry()
        assert "next item of a list" in (await is_held(run)).detail
        await run.resolve("repeat")
        assert await run.result(timeout_s=200) == {"a": 1, "c": 2, "e": 3, "b": 4, "d": 5}
    assert (await run.info()).warnings == ()


@simulated()
async def test_an_item_of_a_second_retry_does_not_take_the_call_of_the_first(cluster, client):
    async with client.worker(numbers, strict=True):
        run = await failed_batch(client, "step", *"ace")
        mend("d")
        await run.retry()
        await is_held(run)
        await run.resolve("repeat")
        await has_status(run, "failed")
        mend("b")
        await run.retry()
        assert await run.result(timeout_s=200) == {"a": 1, "c": 2, "e": 3, "d": 4, "b": 5}


@simulated()
async def test_that_repeat_does_not_cover_an_effect_which_a_deploy_may_have_changed(cluster, client):
    async with client.worker(numbers, strict=True):
        run = await failed_batch(client, "state", *"acde")
        mend("b")
        await run.retry()
        await is_held(run)
        await run.resolve("repeat")
        held = await is_held(run)
        assert "may happen twice" in held.detail
        await run.resolve("repeat", hold=held.hold)
        assert await run.result(timeout_s=200) == {"a": 1, "c": 2, "d": 3, "e": 4, "b": 5}


@simulated()
async def test_keep_lets_changed_code_take_the_stored_calls(cluster, client):
    async with client.worker(numbers, strict=True):
        run = await failed_batch(client, "step", *"acde")
        happened.extend(["deployed", "mended b"])
        await run.retry()
        held = await is_held(run)
        await run.resolve("keep", call=held.detail.partition("--call ")[2].partition("`")[0])
        assert await run.result(timeout_s=200) == {"a": 1, "b": 2, "c": 3, "d": 4, "e": 5}


@pytest.mark.parametrize(("failing", "warnings"), [("b", 1), ("e", 0)])
@simulated()
async def test_a_run_that_is_not_strict_warns_if_an_item_takes_the_call_of_another(cluster, client, failing, warnings):
    async with client.worker(numbers):
        run = await failed_batch(client, "step", *"abcde".replace(failing, ""))
        mend(failing)
        await run.retry()
        await run.result(timeout_s=200)
    assert ["mixed up its items" in each for each in (await run.info()).warnings] == [True] * warnings


# Fallbacks


def attempted(name, error=ConnectionError):
    if f"mended {name}" not in happened:
        raise error
    happened.append(name)


@tallystick.step(attempts=1)
async def by_way_of(name):
    attempted(name)


@tallystick.step(attempts=1)
async def by_keyed_way(name, *, effect_key):
    attempted(name)


@tallystick.step
async def by_refused_way(name, *, effect_key):
    attempted(name, tallystick.GiveUp(ConnectionError()))


async def finishes_then_fails():
    await by_way_of("wallet")
    await asyncio.gather(by_way_of("mail"))


FALLBACKS = {
    "finished": (finishes_then_fails, ["wallet", "mail"]),
    "may have happened": (lambda: by_keyed_way("mail"), ["mail"]),
    "has given up": (lambda: by_refused_way("mail"), ["card"]),
    "has no effect": (lambda: by_way_of("mail"), ["card"]),
}


async def falls_back(agent, kind, wraps):
    try:
        try:
            await by_way_of("card")
        except ConnectionError:
            await FALLBACKS[kind][0]()
    except ConnectionError as error:
        if wraps:
            raise RuntimeError("no payment") from error
        raise


falls_back_in_workflow = tallystick.workflow(name="falls-back", strict=True)(falls_back)


@pytest.mark.parametrize("how", ["workflow", "wrapped", "plain"])
@pytest.mark.parametrize("kind", FALLBACKS)
@simulated()
async def test_a_retry_continues_a_fallback_that_has_done_work(cluster, client, kind, how):
    mend("wallet")
    call = falls_back if how == "plain" else falls_back_in_workflow, kind, how == "wrapped"
    with pytest.raises((ConnectionError, RuntimeError)):
        await client.agent("a").run(*call)
    mend("card", "mail")
    await client.agent("a").run(*call)
    assert [each for each in happened if not each.startswith("mended")] == FALLBACKS[kind][1]
