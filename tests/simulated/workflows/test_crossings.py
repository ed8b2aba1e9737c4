"""Retries, cancels and erasures where work is nested or parallel, and workers that share their loop or their runs."""

from __future__ import annotations

import asyncio
import dataclasses
import math
import signal
import sys
import uuid
from contextlib import suppress

import pytest

import tallystick
from tallystick._warnings import WarningCode
from tests.simulated.workflows.harness import (
    codes_of,
    happened,
    has_happened,
    has_status,
    is_held,
    note,
    raises_reason,
    shown_output,
    simulated,
)


@tallystick.step(attempts=1)
async def use_provider(seconds):
    tallystick.usage(calls=1)
    happened.append("called")
    await asyncio.sleep(seconds)
    if "repaired" not in happened:
        raise ConnectionError


@tallystick.workflow
async def provided(agent, seconds):
    await use_provider(seconds)
    return seconds


@tallystick.workflow
async def fan_of_provided(agent):
    children = [await agent.client.agent(f"child-{each}").start(provided, each) for each in (0, 1, 2)]
    return await asyncio.gather(*(child.result() for child in children))


@tallystick.workflow
async def runs_provided(agent, seconds):
    return await agent.client.agent("child").run(provided, seconds)


@pytest.mark.slow
@simulated()
async def test_a_retry_reaches_awaited_children_that_failed_after_their_parent(cluster, client, caplog):
    async with client.worker(fan_of_provided, provided):
        run = await client.agent("a").start(fan_of_provided)
        await cluster.sleep(1.5)
        happened.append("repaired")
        await run.retry()
        assert await run.result() == [0, 1, 2]
    assert WarningCode.CHILD_UNREACHED not in codes_of(caplog.messages)


@pytest.mark.slow
@simulated()
async def test_a_retry_reaches_the_children_that_an_older_worker_did_not_list(cluster, client, monkeypatch):
    async def as_in_0_3(*_):
        return {}

    monkeypatch.setattr("tallystick.workflows.failed_children.FailedChildren.that_ended", as_in_0_3)
    async with client.worker(fan_of_provided, provided):
        run = await client.agent("a").start(fan_of_provided)
        await cluster.sleep(10)
        happened.append("repaired")
        await run.retry()
        assert await run.result() == [0, 1, 2]


@pytest.mark.slow
@simulated()
async def test_a_retry_reaches_a_child_in_agent_run(cluster, client):
    async with client.worker(runs_provided):
        run = await client.agent("a").start(runs_provided, 0)
        await has_status(run, "failed")
        happened.append("repaired")
        await run.retry()
        assert await run.result() == 0
    assert (await run.info()).usage == {"calls": 2}


@pytest.mark.slow
@simulated()
async def test_a_cancel_reaches_a_child_in_agent_run(cluster, client):
    async with client.worker(runs_provided, provided):
        run = await client.agent("a").start(runs_provided, 2)
        await has_happened("called")
        await run.cancel()
        await cluster.sleep(15)
    assert [each.status async for each in client.runs()] == ["cancelled"] * 2
    assert happened == ["called"]


@tallystick.step
async def says_half(number):
    await tallystick.emit("half")
    await asyncio.sleep(5)


@tallystick.step(attempts=2, timeout_s=0.2)
async def impatient(recovers):
    happened.append("attempt")
    if not (recovers and len(happened) == 2):
        await says_half(len(happened))


@tallystick.workflow
async def falls_back_after_half(agent, recovers):
    with suppress(TimeoutError):
        await impatient(recovers)
    await tallystick.emit("fallback")


@pytest.mark.slow
@pytest.mark.parametrize("recovers", [False, True])
@simulated()
async def test_a_failed_attempt_withdraws_the_text_of_steps_that_it_cancelled(cluster, client, recovers):
    shown = {}
    async with client.worker(falls_back_after_half):
        async for event in (await client.agent("a").start(falls_back_after_half, recovers)).output():
            if event.kind != "end":
                shown[event.step] = event.value if event.kind == "value" else None
    assert list(filter(None, shown.values())) == ["fallback"]


@tallystick.workflow
async def exits_in_a_task(agent):
    async def leave():
        await note("begun")
        sys.exit(1)

    await asyncio.create_task(leave())


@pytest.mark.slow
def test_sys_exit_fails_a_task_that_a_task_factory_has_wrapped(tmp_path):
    async def traced(coroutine):
        return await coroutine

    def factory(loop, coroutine, **options):
        task = asyncio.Task(traced(coroutine), loop=loop, **options)
        task.add_done_callback(lambda _: coroutine.close())
        return task

    async def main():
        asyncio.get_running_loop().set_task_factory(factory)
        async with tallystick.connect(tmp_path / "store", timeout_s=60) as client:
            await client.agent("a").run(exits_in_a_task)

    with pytest.raises(RuntimeError, match=r"called sys\.exit"):
        asyncio.run(main())


@tallystick.workflow(name="versioned")
async def without_option(agent):
    return "old"


@tallystick.workflow(name="versioned")
async def with_option(agent, option=0):
    return "new"


@pytest.mark.slow
@simulated()
async def test_faster_old_workers_let_a_new_one_take_its_runs(cluster, client):
    async with cluster.connect(name="far") as far, far.worker(with_option):
        cluster.delay("far", "a", 0.02, least_s=0.02)
        async with client.worker(without_option), client.worker(without_option):
            run = await client.agent("a").start(with_option, option=1)
            assert await run.result(timeout_s=30) == "new"


@tallystick.workflow
async def asks_without_end(agent):
    return await agent.ask("Ready?", timeout_s=math.inf)


@simulated()
async def test_an_endless_timeout_waits_and_a_timestamp_in_at_is_refused(cluster, client):
    async with client.worker(asks_without_end):
        await has_status(await client.agent("a").start(asks_without_end), "waiting")
    with pytest.raises(tallystick.Invalid) as raised:
        await client.agent("b").start(asks_without_end, at=cluster.now + 60)
    assert raised.value.metadata["field"] == "at"


@tallystick.workflow
async def copies_address(agent):
    @tallystick.step
    async def copy():
        happened.append("begun")
        while "erased" not in happened:
            with suppress(asyncio.CancelledError):  # A step on a thread would go on too.
                await asyncio.sleep(0.1)
        for name in ("other", agent.name):
            with suppress(tallystick.StaleOwner, asyncio.CancelledError):
                await agent.client.agent(name).update({"address": "Elm Street"})
            with suppress(tallystick.StaleOwner, asyncio.CancelledError):
                async with agent.client.transaction() as team:
                    team.agent(name).append(tallystick.ops.set("/town", "Leeds"))
            with suppress(tallystick.StaleOwner, asyncio.CancelledError):
                async with agent.client.agent(name).stream() as stream:
                    await stream.append(tallystick.ops.set("/floor", 2))
        happened.append("ended")

    await copy()


@simulated()
async def test_the_step_of_an_erased_run_appends_to_no_agent(cluster, client):
    async with client.worker(copies_address):
        run = await client.agent("a").start(copies_address)
        await has_happened("begun")
        await run.cancel(force=True)
        await client.agent("a").erase()
        happened.append("erased")
        await has_happened("ended")
    assert [await client.agent(name).get_state() for name in ("a", "other")] == [{}, {}]


@tallystick.step
async def say(text):
    await tallystick.emit(text)


@tallystick.step
async def say_inside(text):
    await say(text)


@pytest.mark.slow
@pytest.mark.parametrize("pause_s", [1, 7200])
@simulated()
async def test_the_text_of_inner_steps_that_the_last_attempt_skips_is_withdrawn(cluster, client, pause_s):
    @tallystick.step(backoff=lambda _: pause_s)
    async def answer():
        happened.append(cluster.now)
        await say_inside("kept")
        await say_inside(f"draft {min(len(happened), 2)}")
        if len(happened) == 1:
            raise ConnectionError

    @tallystick.workflow
    async def answers(agent):
        await say("before")
        await answer()

    async with client.worker(answers):
        run = await client.agent("a").start(answers)
        await cluster.sleep(pause_s)
        await run.resolve("repeat", hold=(await is_held(run)).hold)
        assert await shown_output(run) == ["before", "kept", "draft 2"]
    assert happened[1] - happened[0] >= pause_s


@pytest.mark.slow
@pytest.mark.parametrize("is_parallel", [False, True])
@simulated()
async def test_a_step_that_raises_keyboard_interrupt_fails_only_its_run(cluster, client, is_parallel):
    @tallystick.step
    async def interrupt():
        raise KeyboardInterrupt

    @tallystick.workflow
    async def interrupts(agent, is_parallel):
        await (asyncio.gather(interrupt()) if is_parallel else interrupt())

    before = signal.signal(signal.SIGINT, lambda *_: None)  # `asyncio.run` has a handler of its own too.
    try:
        async with client.worker(interrupts):
            with pytest.raises(RuntimeError, match="raised KeyboardInterrupt"):
                await (await client.agent("a").start(interrupts, is_parallel)).result()
    finally:
        signal.signal(signal.SIGINT, before)


@pytest.mark.slow
@simulated()
async def test_agent_run_says_that_it_waits_for_a_lease(cluster, client, caplog):
    happened.append("repaired")
    for _ in range(2):
        await client.agent("a").run(provided, 0)
    assert WarningCode.AGENT_BUSY not in codes_of(caplog.messages)
    async with client.agent("a").lease():
        running = asyncio.create_task(client.agent("a").run(provided, 1))
        await cluster.sleep(1)
        assert WarningCode.AGENT_BUSY in codes_of(caplog.messages)
    assert await running == 1


@simulated()
async def test_agent_run_is_refused_under_the_lease_of_its_own_object(cluster, client):
    agent = client.agent("a")
    async with agent.lease():
        with raises_reason(tallystick.Reason.INVALID_REQUEST, field="lease"):
            await agent.run(provided, 0)
    assert not [each async for each in client.runs()]


@pytest.mark.slow
@simulated(contexts=True)
async def test_an_erased_run_that_edits_a_context_warns_once(cluster, client, caplog):
    @tallystick.step
    async def edit():
        async with client.context("plan") as plan:
            plan.map("m")["early"] = 1
            happened.append("begun")
            with suppress(asyncio.CancelledError):
                await asyncio.sleep(100)
            plan.map("m")["late"] = plan.map("m")["later"] = 1
            happened.append("ended")

    @tallystick.workflow
    async def edits(agent):
        await edit()

    async with client.worker(edits):
        run = await client.agent("a").start(edits)
        await has_happened("begun")
        assert WarningCode.ERASURE_INCOMPLETE not in codes_of(caplog.messages)
        await run.cancel(force=True)
        await client.agent("a").erase()
        await has_happened("ended")
    assert codes_of(caplog.messages).count(WarningCode.ERASURE_INCOMPLETE) == 1


async def erased_during(client, before, after):
    """Erase a run whose step is between two functions."""

    @tallystick.step
    async def work():
        await before()
        happened.append("begun")
        with suppress(asyncio.CancelledError):
            await asyncio.sleep(100)
        try:
            await after()
        except tallystick.StaleOwner:
            happened.append("refused")
        happened.append("ended")

    @tallystick.workflow
    async def works(agent):
        await work()

    async with client.worker(works):
        run = await client.agent("a").start(works)
        await has_happened("begun")
        await run.cancel(force=True)
        await client.agent("a").erase()
        await has_happened("ended")


@simulated()
async def test_an_erased_run_deletes_no_agent_in_a_transaction(cluster, client):
    async def delete():
        async with client.transaction() as team:
            team.agent("other").delete()

    await erased_during(client, lambda: client.agent("other").update({"n": 1}), delete)
    assert "refused" in happened and await client.agent("other").get_state() == {"n": 1}


@pytest.mark.slow
@pytest.mark.parametrize("is_offline", [False, True])
@simulated()
async def test_an_outbox_refuses_an_erased_run_or_warns(cluster, client, tmp_path, caplog, is_offline):
    async with client.agent("other").outbox(tmp_path / "outbox") as outbox:
        before = outbox.go_offline if is_offline else outbox.flush
        await erased_during(client, before, lambda: outbox.append(tallystick.ops.set("/town", "Leeds")))
    assert WarningCode.ERASURE_INCOMPLETE in codes_of(caplog.messages) if is_offline else "refused" in happened
    assert await client.agent("other").get_state() == {}


@pytest.mark.slow
@simulated(contexts=True)
async def test_an_erased_run_warns_of_edits_from_before_it_noticed(cluster, client, caplog):
    async def edit():
        async with client.context("plan") as plan:
            plan.map("m")["early"] = 1

    await erased_during(client, edit, lambda: asyncio.sleep(0))
    assert codes_of(caplog.messages).count(WarningCode.ERASURE_INCOMPLETE) == 1


@simulated()
async def test_agent_run_begins_a_new_run_after_give_up(cluster, client):
    @tallystick.workflow
    async def saga(agent):
        await note("reserved")
        try:
            await use_provider(0)
        except ConnectionError as error:
            raise tallystick.GiveUp(error) from error

    with pytest.raises(ConnectionError):
        await client.agent("a").run(saga)
    happened.append("repaired")
    await client.agent("a").run(saga)
    assert happened.count("reserved") == 2
    assert [each.status async for each in client.runs()] == ["done", "failed"]


@pytest.mark.slow
@simulated()
async def test_one_retry_reaches_the_children_that_are_awaited_in_sequence(cluster, client):
    @tallystick.workflow
    async def in_sequence(agent):
        children = [await agent.client.agent(f"child-{each}").start(provided, each, id="c") for each in range(4)]
        return [await child.result() for child in children[:3]]

    async with client.worker(in_sequence, provided):
        run = await client.agent("a").start(in_sequence)
        await has_status(run, "failed")
        await has_status(never_awaited := client.agent("child-3").get_run("c"), "failed")
        happened.append("repaired")
        await run.retry()
        assert await run.result() == [0, 1, 2]
    assert await never_awaited.status() == "failed"


@pytest.mark.slow
@simulated()
async def test_a_step_that_waits_for_the_state_lets_a_long_pause_suspend_the_run(cluster, client):
    @tallystick.step(backoff=lambda _: 100)
    async def add(number, state):
        happened.append(number)
        if len(happened) == 1:
            raise ConnectionError
        state.setdefault("numbers", []).append(number)

    @tallystick.workflow
    async def adds(agent):
        await asyncio.gather(add(1), add(2))

    async with client.worker(adds):
        await has_status(run := await client.agent("a").start(adds), "waiting")
        await run.result()
    assert (happened, await client.agent("a").get_state()) == ([1, 1, 2], {"numbers": [1, 2]})


@simulated()
async def test_a_plain_run_remembers_a_step_s_own_cancel_after_a_failed_task_group(cluster, client):
    @tallystick.step
    async def stray():
        happened.append("stray")
        raise asyncio.CancelledError

    async def body(agent):
        with suppress(ExceptionGroup):
            async with asyncio.TaskGroup() as group:
                group.create_task(use_provider(0))
        with suppress(asyncio.CancelledError):
            await stray()
        await use_provider(1)

    for _ in range(2):
        with pytest.raises(ConnectionError):
            await asyncio.create_task(client.agent("a").run(body))
    assert happened.count("stray") == 1


@dataclasses.dataclass
class Basket:
    id: str = dataclasses.field(default_factory=lambda: uuid.uuid4().hex)


@simulated()
async def test_all_attempts_at_a_step_get_the_same_default_in_the_state(cluster, client):
    @tallystick.step(attempts=2)
    async def register(state: Basket):
        happened.append(state.id)
        if len(happened) < 3:
            raise ConnectionError

    async def body(agent):
        await register()

    with pytest.raises(ConnectionError):
        await client.agent("a").run(body)
    await client.agent("a").run(body)
    assert happened == [(await client.agent("a").get_state())["id"]] * 3
