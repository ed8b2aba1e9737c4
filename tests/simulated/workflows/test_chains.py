"""`Agent.continue_as`: a chain of successors is one run."""

from __future__ import annotations

import asyncio
from contextlib import suppress

import pytest
from pydantic import BaseModel

import tallystick
from tallystick import Compacted, Invalid, Reason, RunCancelled, TrialStopped, testing
from tallystick.v1 import workflow_pb2
from tallystick.workflows import output, run_claims
from tallystick.workflows.store import WorkflowStore
from tallystick_node.consensus.replica import Replica
from tallystick_node.console.workflows import follow_output
from tallystick_node.core.workflows import chains
from tallystick_node.versions import Since
from tests.simulated.workflows.harness import (
    happened,
    has_happened,
    has_status,
    killed_afterwards,
    note,
    poll,
    raises_reason,
    shown_output,
    simulated,
    waiting_run,
)

keys: list[str] = []
ONE = tallystick.Limit("one-link", concurrency=1)


@tallystick.step(name="link-work")
async def work(*, effect_key):
    keys.append(effect_key)
    await tallystick.emit("step")
    tallystick.usage(dollars=1)


@tallystick.workflow
async def count(agent, left, pause_s=0):
    await note(left)
    await tallystick.emit("link")
    await work()
    if pause_s:
        await agent.sleep(pause_s)
    if left:
        await agent.continue_as(count, left - 1, pause_s=pause_s)
    return "end"


@tallystick.workflow
async def say(agent, what="said", **more):
    return [await note(what), more]


@tallystick.workflow
async def hand_over(agent, by_name=False):
    await agent.continue_as("say" if by_name else say, "next", workflow=1, name=2, tags=3, priority=4)


HANDED_OVER = ["next", {"workflow": 1, "name": 2, "tags": 3, "priority": 4}]


@simulated()
async def test_one_handle_has_the_result_output_and_usage_of_all_links(cluster, client):
    keys.clear()
    agent = client.agent("a")
    run, behind = await agent.start(count, 2, id="r"), await agent.start(say)
    async with client.worker(count, say):
        assert await shown_output(run) == ["link", "step"] * 3
        assert await run.result() == "end"
        await behind.result()
    assert happened == [2, 1, 0, "said"] and len(set(keys)) == 3
    info = await run.info()
    assert (info.continuations, info.usage, info.arguments["args"], info.recoveries) == (2, {"dollars": 3}, [0], 0)
    assert await (await agent.start(count, 2, id="r")).status() == "done"
    with raises_reason(Reason.KEY_REUSED):
        await agent.start(count, 0, pause_s=0, id="r")


@pytest.mark.slow(keep=1)
@pytest.mark.long(keep=4)
@pytest.mark.parametrize("by_name", [False, True])
@pytest.mark.parametrize("way", ["worker", "run", "continued run"])
@simulated()
async def test_another_workflow_gets_all_keywords(cluster, client, way, by_name):
    agent = client.agent("a")
    if way != "run":
        async with client.worker(hand_over):
            run = await agent.start(hand_over, by_name)
            await is_in_link(run, 1)
    if way == "worker":
        async with client.worker(say):
            assert await run.result() == HANDED_OVER
    else:
        assert await agent.run(hand_over, by_name) == HANDED_OVER
    assert happened == ["next"] and len([each async for each in client.runs()]) == 1


@simulated()
async def test_a_successor_keeps_the_tags_and_the_priority(cluster, client):
    async with client.worker(hand_over, say):
        run = await client.agent("a").start(hand_over.with_options(tags={"plan": "pro"}, priority=3))
        assert await run.result() == HANDED_OVER
    assert [(each.workflow, each.priority) async for each in client.runs(tags={"plan": "pro"})] == [("say", 3)]


async def is_in_link(run, number):
    async def look():
        return (await run.info()).continuations == number

    await poll(look, within_s=600, what="the run has continued")


@tallystick.workflow
def count_in_thread(agent, left):
    if left:
        agent.continue_as(count_in_thread, left - 1)
    return "end"


@pytest.mark.slow
def test_the_kit_and_the_blocking_client_follow_a_chain():
    assert testing.run(count_in_thread, 2) == "end"
    assert asyncio.run(testing.run(hand_over, by_name=True)) == HANDED_OVER


@tallystick.workflow
async def parent_of_chain(agent, *args):
    child = await agent.client.agent("b").start(count, *args, id="child")
    return [await child.result(), *await agent.results([child])]


@simulated()
async def test_a_parent_waits_for_the_last_link_and_its_cancel_reaches_the_present_one(cluster, client):
    async with client.worker(parent_of_chain, count):
        run = await client.agent("a").start(parent_of_chain, 2, 10)
        assert await run.result() == ["end", "end"]
        assert (await run.info()).usage == {"dollars": 3}
        await client.agent("b").delete()
        run, child = await waiting_run(client, parent_of_chain, 100, 10), client.agent("b").get_run("child")
        await is_in_link(child, 2)
        await run.cancel()
        await has_status(child, "cancelled")


@pytest.mark.slow(keep=1)
@pytest.mark.parametrize(
    ("workflow", "options"), [(count, {"timeout": 25}), (count.with_options(budget={"dollars": 3}), {})]
)
@simulated()
async def test_the_timeout_and_the_budget_cover_all_links(cluster, client, workflow, options):
    async with client.worker(count):
        with pytest.raises(RunCancelled):
            await (await client.agent("a").start(workflow, 9, 10, **options)).result()
    assert happened == [9, 8, 7]


@tallystick.step(name="link-slow")
async def slow():
    happened.append("slow begins")
    await asyncio.sleep(30)
    tallystick.usage(dollars=1)
    happened.append("slow ends")


@tallystick.workflow
async def tidy(agent):
    try:
        await note("work")
    except asyncio.CancelledError:
        await note("cleanup")
        await note("cleanup ends")
        raise


@tallystick.workflow
async def before_tidy(agent, how):
    match how:
        case "catches":
            with suppress(asyncio.CancelledError):
                await agent.sleep(1000)
        case "beside a step":
            await asyncio.wait([asyncio.create_task(slow())], timeout=1)
        case "never awaits":
            await agent.continue_as(before_tidy, how)
    await agent.continue_as(tidy)


CLEANED_UP = ["cleanup", "cleanup ends"]


@pytest.mark.slow(keep=1)
@pytest.mark.parametrize(
    ("how", "expected"),
    [
        ("catches", []),
        ("never awaits", []),
        ("queued", CLEANED_UP),
        ("during the write", CLEANED_UP),
        ("beside a step", ["slow begins", *CLEANED_UP]),
    ],
)
@simulated()
async def test_one_link_gets_the_cancel_of_a_chain(cluster, client, monkeypatch, how, expected):
    write = WorkflowStore.write

    async def after_cancel(store, method, request, key=""):
        if how == "during the write" and isinstance(request, workflow_pb2.EndRunRequest):
            await run.cancel()
        return await write(store, method, request, key)

    monkeypatch.setattr(WorkflowStore, "write", after_cancel)
    run = await client.agent("a").start(before_tidy, how)
    async with client.worker(before_tidy):
        await asyncio.sleep(0.2 if how == "never awaits" else 10)
        await run.cancel()
        async with client.worker(tidy):
            await has_status(run, "cancelled")
    assert happened == expected and not (await run.info()).warnings


@simulated()
async def test_a_link_ends_after_its_running_steps(cluster, client):
    async with client.worker(before_tidy, tidy):
        await (run := await client.agent("a").start(before_tidy, "beside a step")).result()
    assert happened == ["slow begins", "slow ends", "work"] and (await run.info()).usage == {"dollars": 1}


@pytest.mark.parametrize("priority", [0, 5])
@simulated()
async def test_each_link_queues_behind_its_equals_that_have_waited_longer(cluster, client, priority):
    run = await client.agent("a").start(count.with_options(priority=priority), 2)
    await client.agent("b").start(say.with_options(priority=priority))
    async with client.worker(count, say, concurrency=1):
        await run.result()
    assert happened == [2, "said", 1, 0]


@tallystick.step(name="link-failure")
async def fail_once(left):
    await tallystick.emit(f"text {left}")
    happened.append(left)
    if happened.count(left) == 1:
        raise ValueError(left)


@tallystick.workflow
async def failing_links(agent, left):
    await note(f"attempt {tallystick.current_run().attempt}" if left not in happened else "attempt 1")
    await fail_once(left)
    if left:
        await agent.continue_as(failing_links, left - 1)


@simulated()
async def test_a_retry_continues_the_link_that_has_failed(cluster, client):
    async with client.worker(failing_links):
        run = await client.agent("a").start(failing_links, 1)
        for left in (1, 0):
            with pytest.raises(ValueError, match=str(left)):
                await run.result()
            await run.retry()
        await run.result()
    assert happened == ["attempt 1", 1, 1, "attempt 1", 0, 0]
    assert await shown_output(run) == ["text 1", "text 0"] and (await run.info()).retries == 2


@tallystick.workflow
async def listen(agent, heard):
    if (message := await agent.receive()) == "stop":
        return heard
    return await agent.continue_as(listen, [*heard, message])


@simulated()
async def test_each_message_reaches_one_link(cluster, client):
    run = await (agent := client.agent("a")).start(listen, [])
    for send, message in [(run.send, 1), (agent.send, 2), (run.send, 3), (run.send, "stop")]:
        await send(message)
    async with client.worker(listen):
        assert await run.result() == [1, 2, 3]


@tallystick.workflow
async def leave_blocks(agent, left):
    try:
        async with asyncio.TaskGroup(), agent.limit(ONE):
            await agent.sleep(10)
            if left:
                await agent.continue_as(leave_blocks, left - 1)
    finally:
        await agent.sleep(10)
        await note(left)


@simulated()
async def test_the_blocks_around_the_call_end_first_and_a_check_accepts_that(cluster, client):
    async with client.worker(leave_blocks):
        run = await client.agent("a").start(leave_blocks, 2)
        await has_happened(2)
        await asyncio.sleep(15)
        assert [each.problem for each in await client.check_runs(leave_blocks)] == [""]
        await run.result()
    assert happened == [2, 1, 0] and not (await run.info()).warnings


@tallystick.step(name="link-in-step")
async def in_step():
    await tallystick.current_run().agent.continue_as(say)


@tallystick.workflow
async def misuse(agent, how):
    match how:
        case "step":
            await in_step()
        case "caught":
            await asyncio.gather(agent.continue_as(say), return_exceptions=True)
        case "other agent":
            await agent.client.agent("b").continue_as(say)
        case "budget":
            await agent.continue_as(say.with_options(budget={"dollars": 1}))
        case "name":
            await agent.continue_as("")
        case "argument":
            await agent.continue_as(say, object())


@pytest.mark.slow(keep=1)
@pytest.mark.parametrize("how", ["step", "caught", "other agent", "budget", "name", "argument"])
@simulated()
async def test_a_wrong_call_fails_the_run(cluster, client, how):
    async with client.worker(misuse, say):
        with pytest.raises(Invalid):
            await (await client.agent("a").start(misuse, how)).result()
    assert not happened


class Page(BaseModel):
    text: str


@tallystick.workflow
async def carry(agent, page: Page | int):
    return len(page.text) if isinstance(page, Page) and page.text else await agent.continue_as(carry, LARGE)


LARGE = Page(text="x" * 1_000_000)


@simulated()
async def test_arguments_can_be_large_and_have_classes(cluster, client):
    async with client.worker(carry):
        for _ in range(2):
            assert await (await client.agent("a").start(carry, Page(text=""), id="r")).result() == 1_000_000


@pytest.mark.slow(keep=1)
@pytest.mark.parametrize("fault", ["dies before", "dies after", "repeats", "answers late"])
@simulated()
async def test_each_link_happens_once_whatever_becomes_of_the_write(cluster, client, fault, monkeypatch):
    write = WorkflowStore.write

    async def faulty(store, method, request, key=""):
        if isinstance(request, workflow_pb2.EndRunRequest) and "fault" not in happened:
            answer = None if fault == "dies before" else await write(store, method, request, key)
            happened.append("fault")
            await asyncio.sleep({"repeats": 0, "answers late": 1}.get(fault, 1000))
            if fault == "answers late":
                return answer
        return await write(store, method, request, key)

    monkeypatch.setattr(WorkflowStore, "write", faulty)
    run = await client.agent("a").start(count, 2, 1.5)
    async with killed_afterwards(cluster, count):
        await has_happened("fault")
        if not fault.startswith("dies"):
            await run.result()
            assert not (await run.info()).recoveries
    async with client.worker(count):
        assert await run.result() == "end"
    assert [each for each in happened if each != "fault"] == [2, 1, 0]
    assert await shown_output(run) == ["link", "step"] * 3


@pytest.mark.slow
@simulated(nodes=3)
async def test_a_chain_waits_for_the_upgrade_and_outlasts_a_restart_of_all_nodes(cluster, client, monkeypatch):
    async with client.worker(count):
        with monkeypatch.context() as patch:
            patch.setattr(Replica, "version", Since.CHAINS - 1)
            run = await client.agent("a").start(count, 3, 1)
            await asyncio.sleep(5)
            assert happened == [3]
        await is_in_link(run, 1)
        cluster.kill(*cluster.node_ids)
        await cluster.start(*cluster.node_ids)
        assert await run.result() == "end"
    await cluster.wait_equal()
    assert happened == [3, 2, 1, 0]


@tallystick.workflow
async def chatter(agent, number):
    await tallystick.emit(number)
    if number < 9:
        await agent.continue_as(chatter, number + 1)


@simulated()
async def test_each_link_has_the_limit_of_output_and_a_long_chain_keeps_the_newest(cluster, client, monkeypatch):
    monkeypatch.setattr(output, "RUN_OUTPUT_BYTES", 200)
    monkeypatch.setattr(chains, "_KEPT_OUTPUT_BYTES", 300)
    async with client.worker(chatter):
        await (run := await client.agent("a").start(chatter, 0)).result()
    assert await shown_output(run) == [6, 7, 8, 9]
    assert (await anext(run.output(after=6))).value == 6
    with pytest.raises(Compacted):
        await anext(run.output(after=5))


@tallystick.workflow
async def with_children(agent, left):
    await (await agent.client.agent("b").start(say, id=left)).result()
    if left:
        await agent.continue_as(with_children, left - 1)
    await agent.receive()


@pytest.mark.slow
@simulated(runs_kept_s=60, run_output_kept_s=60)
async def test_only_the_children_of_the_present_link_are_kept_from_expiring(cluster, client):
    async with client.worker(with_children, say):
        await is_in_link(await client.agent("a").start(with_children, 2), 2)
        await asyncio.sleep(200)
    assert [each.id async for each in client.runs(prefix="b")] == ["0"]


@simulated()
async def test_a_trial_stops_where_the_run_would_continue(cluster, client):
    async with client.worker(count):
        run = await waiting_run(client, count, 1, 1000)
        trial = await run.fork(agent="trial")
        with pytest.raises(TrialStopped, match="continued as count"):
            await trial.result()
    assert [(await each.info()).continuations for each in (run, trial)] == [0, 0] and happened == [1]


@tallystick.workflow
async def claim_and_continue(agent):
    await agent.claim("plan", "tasks", "t")
    await agent.continue_as(listen, [])


@pytest.mark.slow
@simulated(contexts=True)
async def test_a_link_loses_its_tasks_even_if_its_worker_dies_before_it_releases_them(cluster, client, monkeypatch):
    monkeypatch.setattr(run_claims._Held, "run_has_ended", lambda held, is_cut: asyncio.sleep(0))
    async with client.context("plan") as plan, client.worker(claim_and_continue, listen):
        await is_in_link(await client.agent("a").start(claim_and_continue), 1)
        await plan.board("tasks").claim("t")


@tallystick.step(name="link-once", once_per="number")
async def once(number, *, effect_key):
    happened.append(number)


@tallystick.workflow
async def with_lasting_steps(agent, number):
    await once(number)
    await once(number + 1)
    await agent.append(tallystick.ops.increment("/links"))
    await agent.ask("Go on?", id="go-on")
    if number < 2:
        await agent.continue_as(with_lasting_steps, number + 1)
    return await agent.get_state()


@pytest.mark.slow
@simulated()
async def test_each_link_asks_and_writes_anew_and_a_step_with_once_per_happens_once(cluster, client):
    async with client.worker(with_lasting_steps):
        run = await client.agent("a").start(with_lasting_steps, 0)
        for number in range(3):
            await is_in_link(run, number)
            await has_status(run, "waiting")
            [question] = [each async for each in client.questions()]
            await client.answer(question, value=True)
        assert await run.result() == {"links": 3}
    assert happened == [0, 1, 2, 3]


@simulated()
async def test_the_console_shows_the_text_of_all_links_and_the_usage_of_the_newest(cluster, client):
    async with client.worker(count):
        await (run := await client.agent("a").start(count, 1)).result()
    *_, shown = [each async for each in follow_output(client, "a", run.id)]
    prefix = (await run.info()).steps_prefix
    assert shown.text.split() == ["link", "step"] * 2
    assert {prefix + step: usage for step, usage in shown.usage.items()} == {(await run.calls())[-1].id: {"dollars": 1}}


@simulated()
async def test_retention_does_not_wait_for_a_successor_that_has_not_begun(cluster, client):
    agent = client.agent("a")
    await agent.update({"n": 1})
    await agent.update({"n": 2})
    async with client.worker(hand_over):
        await is_in_link(await agent.start(hand_over), 1)
    await agent.compact(before=2)
    with pytest.raises(Compacted):
        await agent.read(seq=0)
