"""Programs that a plain run can only warn about are right as workflows. Also what a later execution must not change."""

from __future__ import annotations

import asyncio

import pytest

import tallystick
from tallystick import ops
from tallystick._warnings import WarningCode
from tests.simulated.workflows.harness import (
    codes_of,
    happened,
    has_happened,
    has_status,
    killed_afterwards,
    note,
    output_of,
    raises_reason,
    simulated,
)


async def die_once():
    if "dying" not in happened:
        happened.append("dying")
        await asyncio.Event().wait()


async def killed_and_continued(cluster, client, workflow, *args):
    run = await client.agent("a").start(workflow, *args)
    async with killed_afterwards(cluster, workflow):
        await has_happened("dying")
    async with client.worker(workflow):
        return await run.result()


def pitfalls(caplog):
    return [each.message for each in caplog.records if each.name == "tallystick.runs.pitfalls"]


@tallystick.step
async def add(message, state):
    state.setdefault("messages", []).append(message)


@tallystick.step
async def model(messages):
    return {"role": "assistant", "call_id": f"call {len(happened)}"}


@tallystick.step(name="mail", once_per="call_id")
async def mail(call_id, *, effect_key):
    happened.append(call_id)


@tallystick.workflow
async def mailing(agent, text):
    await add({"role": "user", "content": text})
    reply = await model((await agent.get_state())["messages"])
    await add(reply)
    await mail(reply["call_id"])
    await die_once()


@simulated()
async def test_a_chat_that_reads_its_history_outside_steps_sends_one_mail(cluster, client, caplog):
    await killed_and_continued(cluster, client, mailing, "mail my boss")
    assert (happened, pitfalls(caplog)) == (["call 0", "dying"], [])


@tallystick.workflow
async def appending(agent, text):
    await agent.append(ops.append("/messages", await note(text)))
    await die_once()
    return (await agent.get_state())["messages"]


@simulated()
async def test_an_append_outside_steps_happens_once(cluster, client, caplog):
    assert (await killed_and_continued(cluster, client, appending, "hi"), pitfalls(caplog)) == (["hi"], [])


@tallystick.workflow
async def deploying(agent, timeout_s=None):
    await note("sandbox started")
    try:
        if await agent.ask("Deploy?", timeout_s=timeout_s):
            await note("deployed")
    finally:
        await note("sandbox removed")


@pytest.mark.slow(keep=1)
@pytest.mark.parametrize("timeout_s", [None, 0])
@simulated()
async def test_finally_does_not_clean_up_while_the_run_only_waits(cluster, client, caplog, timeout_s):
    async with client.worker(deploying):
        run = await client.agent("a").start(deploying, timeout_s)
        await has_status(run, "waiting")
        await client.answer((await run.info()).questions[0], value=True)
        await run.result()
    assert (happened, pitfalls(caplog)) == (["sandbox started", "deployed", "sandbox removed"], [])


@simulated()
async def test_run_returns_to_its_caller_while_a_question_that_was_only_looked_at_is_open(cluster, client, caplog):
    for _ in range(2):
        began = cluster.now
        with pytest.raises(TimeoutError, match="has no answer yet"):
            await client.agent("a").run(deploying, 0)
        assert cluster.now - began < 1
    await client.answer((await anext(client.questions())).id, value=True)
    await client.agent("a").run(deploying, 0)
    assert (happened, pitfalls(caplog)) == (["sandbox started", "deployed", "sandbox removed"], [])


@pytest.mark.slow
@simulated()
async def test_cleanup_after_a_real_timeout_of_a_question_is_warned_about(cluster, client, caplog):
    with pytest.raises(TimeoutError):
        await client.agent("a").run(deploying, 5)
    assert WarningCode.STEPS_UNDONE in codes_of(caplog.messages, about="note")


@tallystick.workflow
async def looking_for_an_answer(agent):
    try:
        await deploying(agent, 0)
    except TimeoutError:
        return "later"


@simulated()
async def test_code_that_catches_the_timeout_of_a_look_gets_it(cluster, client):
    assert await client.agent("a").run(looking_for_an_answer) == "later"


@tallystick.workflow
async def failing_by_name(agent):
    try:
        await agent.step("divide", lambda: 1 / 0)
    except ZeroDivisionError:
        await agent.sleep(60)
        return "handled"


@pytest.mark.slow
@simulated()
async def test_a_named_step_raises_its_own_error_again(cluster, client):
    assert await client.agent("a").run(failing_by_name) == "handled"


@tallystick.workflow
async def passing_the_agent(agent):
    await note(agent)


@simulated()
async def test_a_step_that_is_given_the_agent_says_what_to_do_instead(cluster, client):
    with pytest.raises(tallystick.Invalid, match=r"'what' is an agent.*Define the step inside the function"):
        await client.agent("a").run(passing_the_agent)


@tallystick.workflow
async def merging(agent):
    await agent.save({"draft": 1, "kept": 1}, merge=True)
    await agent.sleep(60)
    await agent.save({"kept": 1}, merge=True)


@pytest.mark.slow
@simulated()
async def test_a_save_that_is_skipped_is_still_the_base_of_the_next_merge(cluster, client):
    await client.agent("a").run(merging)
    assert await client.agent("a").get_state() == {"kept": 1}


KEY = "AKIA" + "IOSFODNN7EXAMPLE"


@tallystick.workflow
async def leaking(agent, text):
    await tallystick.emit([text, KEY, await agent.receive()])
    raise ValueError(f"refused {KEY}")


@simulated()
async def test_a_client_that_redacts_stores_no_secret_of_a_run(cluster, client, caplog):
    async with cluster.connect(redact=True) as careful, careful.worker(leaking):
        await careful.agent("a").send(f"message {KEY}")
        run = await careful.agent("a").start(leaking, f"argument {KEY}")
        await has_status(run, "failed")
    seen = client.agent("a").get_run(run.id)
    stored = repr([await seen.info(), await output_of(seen), [each async for each in client.agent("a").log()]])
    assert all(word in stored for word in ("argument", "message", "refused"))
    assert KEY not in stored + caplog.text


@tallystick.workflow
async def look_up_balances(agent, customers, is_parallel, is_argument):
    async def balance(customer):
        @tallystick.step
        async def look_up(argument):
            return customer

        return await look_up(customer if is_argument else None)

    return (
        await asyncio.gather(*map(balance, customers)) if is_parallel else [await balance(each) for each in customers]
    )


@simulated()
async def test_only_parallel_closures_that_nothing_tells_apart_are_refused(cluster, client):
    for arguments in (("ab", False, False), ("ab", True, True), ("aa", True, False)):
        await client.agent("a").run(look_up_balances, *arguments)
    with raises_reason(tallystick.Reason.AMBIGUOUS_CALL):
        await client.agent("a").run(look_up_balances, "ab", is_parallel=True, is_argument=False)


@tallystick.step(attempts=1)
async def book_part(part, *, effect_key):
    if part == "car":
        raise ConnectionError


@tallystick.workflow
async def book_trip(agent, cleanup):
    await book_part("flight")
    try:
        await book_part("car")
    except ConnectionError as error:
        if cleanup == "no key":
            await note("failed")
        elif cleanup == "in a task":
            await asyncio.gather(book_part("no flight"))
        else:
            await book_part("no flight")
        await agent.sleep(10)
        if cleanup == "other error":
            raise ValueError from error
        if cleanup != "handled":
            raise
    raise ValueError


@pytest.mark.slow(keep=1)
@pytest.mark.parametrize("cleanup", ["effect", "in a task", "other error", "no key", "handled"])
@simulated()
async def test_retry_warns_if_a_step_finished_while_the_final_error_was_handled(cluster, client, caplog, cleanup):
    async with client.worker(book_trip):
        run = await client.agent("a").start(book_trip, cleanup)
        await has_status(run, "failed")
    await run.retry()
    warned = codes_of(caplog.messages, about={"no key": "note", "handled": ""}.get(cleanup, "book_part"))
    assert (WarningCode.STEPS_UNDONE in warned) == (cleanup != "handled")
