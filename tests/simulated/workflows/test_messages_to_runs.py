"""A message that is sent to a run reaches that run or nobody."""

import asyncio

import pytest

import tallystick
from tallystick import Conflict, NotFound, Reason
from tests.simulated.cli.test_cli_workflows import says as says
from tests.simulated.workflows.harness import happened, has_status, raises_reason, simulated


@tallystick.workflow
async def replies(agent, ending="done"):
    if ending == "unread":
        return await agent.sleep(30)
    if ending == "failed" and not happened:
        happened.append("failed")
        raise OSError
    got = []
    while (message := await agent.receive(timeout_s=60)) is not None:
        got.append(message)
    return got


@pytest.mark.slow
@simulated()
async def test_each_run_gets_its_own_messages_in_order_with_those_of_the_agent(cluster, client):
    agent = client.agent("a")
    async with client.worker(replies):
        first, second = await agent.start(replies), await agent.start(replies)
        await has_status(first, "waiting")
        for number, receiver in enumerate([second, first, agent, first]):
            for _ in range(2):
                await receiver.send(number, key=number // 2 if receiver is first else 0)
        assert (await first.result(), await second.result()) == ([1, 2, 3], [0])


@pytest.mark.slow(keep=1)
@pytest.mark.parametrize("ending", ["unread", "cancelled", "failed"])
@simulated()
async def test_a_late_or_unread_message_reaches_no_other_run(cluster, client, ending):
    agent = client.agent("a")
    run = await agent.start(replies, ending)
    await run.send("early", key="early")
    if ending == "cancelled":
        await run.cancel()
    async with client.worker(replies):
        await asyncio.gather(run.result(), return_exceptions=True)
        await run.send("early", key="early")
        with raises_reason(Reason.RUN_CONFLICT, Conflict):
            await run.send("late")
        assert await (await agent.start(replies)).result() == []
        if ending == "failed":
            await run.retry()
            assert await run.result(timeout_s=600) == ["early"]
    with pytest.raises(NotFound):
        await agent.get_run("unknown").send("lost")


@tallystick.workflow
async def sends_to_runs(agent, *run_ids):
    for run_id in run_ids:
        await agent.client.agent("a").get_run(run_id).send("hello")
    await agent.sleep(30)


@simulated()
async def test_a_replay_sends_nothing_again(cluster, client):
    runs = [await client.agent("a").start(replies) for _ in range(2)]
    async with client.worker(replies, sends_to_runs):
        await client.agent("b").run(sends_to_runs, *(run.id for run in runs))
        assert [await run.result() for run in runs] == [["hello"], ["hello"]]


@simulated()
async def test_the_command_line_sends_to_a_run(cluster, client, says):
    run = await client.agent("a").start(replies)
    assert (await says(cluster, "agent", "send", "a", "yes", "--run", run.id)).code == 0
    async with client.worker(replies):
        assert await run.result() == ["yes"]
    assert (await says(cluster, "agent", "send", "a", "yes", "--run", run.id)).code != 0
