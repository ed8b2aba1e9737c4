"""A retry that skips a lost task gives the outcomes of that task's calls to no other task."""

import asyncio
from contextlib import asynccontextmanager, suppress

import pytest

import tallystick
from tallystick.integrations._adapter.loop import open_loop
from tallystick.integrations._adapter.options import ONE_ATTEMPT
from tallystick.testing import eventually
from tests.simulated.workflows.harness import is_held, raises_reason, simulated

pytestmark = pytest.mark.slow


@tallystick.step
async def think(prompt):
    return prompt


@tallystick.step
async def pay(order, text, *, effect_key):
    return text


@tallystick.step(identified_by=())
async def counted(task):
    return task


async def bot(task, key=None, label="model/bot", prompt=None):
    with open_loop("bot", key, task=asyncio.current_task(), prompt=prompt or task) as loop:
        return await loop.call(label, 1, lambda: asyncio.sleep(0, task), ONE_ATTEMPT, is_tool=label == "tool/pay")


BY_ORDER = {
    "step": lambda agent, task: counted(task),
    "question": lambda agent, task: agent.ask("Title?", as_type=str),
    "message": lambda agent, task: agent.receive(),
    "loop": lambda agent, task: bot(task, prompt="Do the next task."),
}
EQUAL = {"fee": lambda agent, task: pay(1, "fee"), "id": lambda agent, task: agent.random_id()}
BY_TASK = {
    "argument": lambda agent, task: think(task),
    "prompt": lambda agent, task: bot(task),
    "key": lambda agent, task: bot(task, key=task),
    "tool": lambda agent, task: bot(task, task, "tool/pay"),
    "question with id": lambda agent, task: agent.ask("Title?", as_type=str, id=task),
}


async def pays_unless_asked(agent, task):
    return await (agent.ask("Title?", as_type=str) if task == "a" else pay(1, task))


EFFECTS = {
    "effect": lambda agent, task: pay(1, task),
    "tool with another key": lambda agent, task: bot(task, f"about {task}", "tool/pay"),
    "question or effect": pays_unless_asked,
}
WORK = BY_ORDER | EQUAL | BY_TASK | EFFECTS


@tallystick.workflow
async def member(agent, kind, tasks):
    for task in tasks:
        with suppress(tallystick.StaleOwner):
            if task != "summary":
                await agent.claim("plan", "tasks", task)
            result = await WORK[kind](agent, task)
            if task == "a":
                raise ConnectionError
    for _ in range(2):  # Calls after the loss are replayed as usual.
        await counted("end")
        await agent.sleep(30)
    return result


async def answer(client, kind, text):
    async def has_answered():
        async for each in client.questions():
            await client.answer(each.id, text, agent="ann")
            return True
        return False

    if kind.startswith("question"):
        await eventually(has_answered, within_s=100, what="the run asks")


@asynccontextmanager
async def retried(client, kind, then="b"):
    async with client.context("plan") as plan, client.worker(member):
        await client.agent("ann").send("a")
        run = await client.agent("ann").start(member, kind, ["a", then])
        await answer(client, kind, "a")
        with pytest.raises(ConnectionError):
            await run.result(timeout_s=100)
        await plan.board("tasks").claim("a")
        await run.retry()
        yield run


@pytest.mark.long(keep=2)
@pytest.mark.parametrize(
    ("kind", "then"), [(kind, "b") for kind in BY_ORDER | EQUAL] + [(kind, "summary") for kind in BY_ORDER]
)
@simulated(contexts=True)
async def test_a_call_that_could_be_that_of_the_lost_task_is_refused(cluster, client, kind, then):
    async with retried(client, kind, then) as run:
        with raises_reason(tallystick.Reason.INVALID_REQUEST, task="a"):
            await run.result(timeout_s=100)


@pytest.mark.parametrize("kind", BY_TASK)
@simulated(contexts=True)
async def test_calls_that_their_task_identifies_continue(cluster, client, kind):
    async with retried(client, kind) as run:
        await answer(client, kind, "b")
        assert await run.result(timeout_s=300) == "b"


@simulated(contexts=True)
async def test_the_effect_of_the_next_task_is_made_after_one_decision(cluster, client):
    async with retried(client, "effect") as run:
        assert (await is_held(run)).divergence.code == "retried_call"
        with pytest.raises(tallystick.Invalid):
            await run.resolve("keep")
        await run.resolve("repeat")
        assert await run.result(timeout_s=300) == "b"


@simulated(contexts=True)
async def test_a_turn_whose_key_names_the_next_task_continues(cluster, client):
    async with retried(client, "tool with another key") as run:
        assert await run.result(timeout_s=300) == "b"


@simulated(contexts=True)
async def test_an_answer_about_the_lost_task_does_not_hold_the_next_one(cluster, client):
    async with retried(client, "question or effect") as run:
        assert await run.result(timeout_s=300) == "b"
