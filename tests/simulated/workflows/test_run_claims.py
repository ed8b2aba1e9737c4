"""Claims that belong to a run, and claims that a later attempt at a step takes back."""

from __future__ import annotations

import asyncio

import pytest

import tallystick
from tallystick import Conflict, Invalid, NotFound, Reason, StaleOwner
from tallystick._warnings import WarningCode
from tallystick.workflows.claim_table import ClaimTable, claims_agent
from tests.simulated.workflows.harness import (
    happened,
    has_happened,
    has_status,
    killed_afterwards,
    raises_reason,
    simulated,
    warning_codes,
)

pytestmark = pytest.mark.slow


@tallystick.step(attempts=1)
async def work_on_task(epoch):
    if "broken" in happened:
        raise ValueError("the work has failed")
    happened.append(epoch)


@tallystick.workflow
async def in_block(agent):
    async with await agent.claim("plan", "tasks", "t1") as claim:
        await work_on_task(claim.epoch)
        await agent.receive()

        @tallystick.step
        async def hand_in():
            await claim.finish()

        await hand_in()
    await agent.sleep(5)


@tallystick.workflow
async def until_the_end(agent):
    claim = await agent.claim("plan", "tasks", "t1")
    await work_on_task(claim.epoch)
    if await agent.receive() == "fail":
        raise ValueError("as told")


async def is_free(client):
    async with client.context("plan") as plan:
        try:
            return await (await plan.board("tasks").claim("t1")).release()
        except Conflict:
            return False


async def stored_entry(client):
    log = client.agent(claims_agent((await client.describe_context("plan")).guid, "tasks"))
    return (await log.get_state()).get("t1")


@simulated(contexts=True)
async def test_a_claim_outlasts_waits_and_workers_and_is_finished_in_a_step(cluster, client):
    await client.create_context("plan")
    async with killed_afterwards(cluster, in_block):
        run = await client.agent("ann").start(in_block)
        await has_happened(1)
    async with client.worker(in_block):
        await has_status(run, "waiting")
        await asyncio.sleep(7 * 86400)
        with pytest.raises(Conflict) as refused:
            await (await client.agent("bob").start(in_block)).result()
        assert refused.value.metadata["agent"] == "ann"
        assert (await stored_entry(client))["until_unix_ms"] > 3e13, "older clients look at nothing else"
        await client.agent("ann").send("go")
        await run.result()
    assert happened == [1] and not await is_free(client) and not (await run.info()).warnings


@pytest.mark.parametrize("end", ["done", "fail", "cancel", "force", "delete"])
@simulated(contexts=True)
async def test_a_claim_ends_with_its_run(cluster, client, end):
    await client.create_context("plan")
    async with client.worker(until_the_end), client.context("plan") as plan:
        run = await (agent := client.agent("ann")).start(until_the_end)
        await has_status(run, "waiting")
        assert not await is_free(client)
        if end == "delete":
            await agent.delete()
        else:
            await (agent.send(end) if end in ("done", "fail") else run.cancel(force=end == "force"))
        await asyncio.sleep(1)
        assert await plan.board("tasks").claims() == {}
        if end not in ("force", "delete"):  # The worker frees the task for older clients too.
            assert not (await stored_entry(client) or {}).get("until_unix_ms")
        assert await is_free(client)


@pytest.mark.parametrize(("end", "warns"), [("fail", True), ("cancel", True), ("done", False)])
@simulated(contexts=True)
async def test_a_run_warns_if_it_takes_over_the_task_of_one_that_was_cut_off(cluster, client, end, warns):
    await client.create_context("plan")
    async with client.worker(until_the_end):
        await has_status(first := await client.agent("ann").start(until_the_end), "waiting")
        await (first.cancel() if end == "cancel" else client.agent("ann").send(end))
        await asyncio.sleep(1)
        await has_status(run := await client.agent("bob").start(until_the_end), "waiting")
    assert await warning_codes(run, about="'ann'") == [WarningCode.EFFECT_REPEATED] * warns


@pytest.mark.parametrize("is_taken", [False, True])
@pytest.mark.parametrize("workflow", [in_block, until_the_end])
@simulated(contexts=True)
async def test_a_retry_takes_the_task_again_unless_another_has_had_it(cluster, client, workflow, is_taken):
    await client.create_context("plan")
    happened.append("broken")
    async with client.worker(workflow):
        run = await client.agent("ann").start(workflow)
        await has_status(run, "failed")
        await run.retry()
        await has_status(run, "failed")
        happened.clear()
        assert not is_taken or await is_free(client)
        await run.retry()
        if is_taken:
            with pytest.raises(StaleOwner, match="no longer holds"):
                await run.result()
        else:
            await has_status(run, "waiting")
            assert not await is_free(client)
            await client.agent("ann").send("go")
            await run.result()
            assert not (await run.info()).warnings
    assert happened == ([] if is_taken else [1])


@tallystick.workflow
async def gives_up(agent):
    claim = await agent.claim("plan", "tasks", "t1")

    @tallystick.step
    async def give_up():
        await claim.release()

    await give_up()
    await work_on_task(0)
    with pytest.raises(StaleOwner):
        await claim.finish()


@simulated(contexts=True)
async def test_a_retry_leaves_a_task_that_the_run_has_released(cluster, client):
    happened.append("broken")
    async with client.context("plan") as plan, client.worker(gives_up):
        run = await client.agent("ann").start(gives_up)
        await has_status(run, "failed")
        other = await plan.board("tasks").claim("t1")
        happened.clear()
        await run.retry()
        await run.result()
        await other.finish()


@tallystick.workflow
async def misuses_claims(agent):
    @tallystick.step
    async def claim_in_step():
        with pytest.raises(Invalid, match="workflow itself"):
            await agent.claim("plan", "tasks", "t1")

    await claim_in_step()
    with raises_reason(Reason.INVALID_NAME):
        await agent.claim("plan", "tasks", "a/b")
    with pytest.raises(NotFound):
        await agent.claim("plan", "tasks", "t1")


@simulated(contexts=True)
async def test_mistakes_are_refused(cluster, client):
    await client.agent("ann").run(misuses_claims)
    with pytest.raises(Invalid, match="workflow"):
        await client.agent("ann").claim("plan", "tasks", "t1")


@tallystick.step(attempts=2)
async def keep_claim(then):
    async with tallystick.current_run().client.context("plan") as plan:
        try:
            claim = await plan.board("tasks").claim("t1", ttl_s=3600)
        except Conflict:
            return "taken"
        await claim.renew(ttl_s=3600)
        happened.append("claimed")
    if happened.count("claimed") == 1:
        await asyncio.sleep(60 if then == "hang" else 0)
        raise OSError("the first attempt fails")
    return "mine"


async def claims_in_steps(agent, then):
    return [await keep_claim(then), await keep_claim(then)]


@simulated(contexts=True)
async def test_only_a_later_attempt_takes_back_the_claim_of_a_step(cluster, client):
    assert await client.agent("ann").run(claims_in_steps, "fail") == ["mine", "taken"]
    assert await client.agent("ann").run(claims_in_steps, "fail") == ["taken", "taken"]


@simulated(contexts=True)
async def test_the_next_worker_takes_back_the_claim_of_a_step(cluster, client):
    workflow = tallystick.workflow(claims_in_steps)
    async with killed_afterwards(cluster, workflow):
        run = await client.agent("ann").start(workflow, "hang")
        await has_happened("claimed")
    async with client.worker(workflow):
        assert await client.agent("bob").run(workflow, "hang") == ["taken", "taken"]
        assert await run.result() == ["mine", "taken"]


@simulated(contexts=True)
async def test_a_run_that_is_killed_while_it_claims_gets_its_task(cluster, client, monkeypatch):
    async def hanging(*args):
        await change(*args)
        happened.append("claimed")
        await asyncio.Event().wait()

    change = ClaimTable.change
    await client.create_context("plan")
    monkeypatch.setattr(ClaimTable, "change", hanging)
    async with killed_afterwards(cluster, until_the_end):
        run = await client.agent("ann").start(until_the_end)
        await has_happened("claimed")
    monkeypatch.setattr(ClaimTable, "change", change)
    await client.agent("ann").send("go on")
    async with client.worker(until_the_end):
        await run.result()
    assert happened == ["claimed", 1]


@tallystick.workflow
async def races_a_claim(agent):
    await agent.first(task=agent.claim("plan", "tasks", "t1"), timer=agent.sleep(5))


@simulated(contexts=True)
async def test_a_claim_takes_no_part_in_a_race(cluster, client):
    await client.create_context("plan")
    with pytest.raises(Invalid, match="a loser of the race"):
        await client.agent("ann").run(races_a_claim)
