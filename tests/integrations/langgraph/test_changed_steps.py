"""A deploy changes a step inside a node that waits at an interrupt, and so runs again."""

import asyncio
from types import SimpleNamespace

import pytest
from langgraph.graph import START, StateGraph
from langgraph.types import Send, interrupt

import tallystick
from tallystick.testing import eventually
from tallystick.workflows.hold import HOLD_S
from tests.integrations.durable_scenario import simulate, world
from tests.integrations.langgraph.test_run_graph import State, answer_next, deploy, job, sequence
from tests.simulated.workflows.harness import has_status
from tests.simulated.workflows.test_deploys import code, is_held, think

pytestmark = pytest.mark.slow

KEEP_STEP = {"decision": "keep", "call": f"{think.__module__.rpartition('.')[2]}.think"}


@tallystick.step
async def send(draft, *, effect_key):
    world.bank[effect_key] = draft


@tallystick.step
async def refund(text, *, effect_key):
    world.bank[effect_key] = text


async def asks_first(item=""):
    draft = await think(code.prompt + item)
    if interrupt("Send it?"):
        await send(draft)
    return draft


async def sends_first(item=""):
    await send(draft := await think(code.prompt + item))
    interrupt("Close it?")
    return draft


def in_parallel(function, items):
    async def node(state):
        return {"log": [await function(state["item"])]}

    sends = [Send("node", {"item": each}) for each in items]
    return StateGraph(State).add_node("node", node).add_conditional_edges(START, lambda _: sends).compile()


def after_new_prompt(graph, then, *, answer=True):
    """Answer all interrupts after the deploy, and return what the run has sent. `then` gets the client and the run."""

    async def scenario(_cluster, client):
        async with client.worker(job):
            await has_status(run := await client.agent("ann").start(job), "waiting")
            code.prompt = "new"
            (check,) = await client.check_runs(job)
            for each in [each async for each in client.questions()]:
                await client.answer(each.id, answer)
            await then(client, run)
            await run.result(timeout_s=60)
            return SimpleNamespace(check=check, sent=sorted(world.bank.values()), warnings=(await run.info()).warnings)

    code.prompt = "old"
    deploy(graph)
    return simulate(scenario, within_s=2 * HOLD_S)


def deciding(times, **decision):
    async def then(_client, run):
        holds = {""}

        async def has_new_hold():
            return (await run.info()).hold not in holds

        for _ in range(times):
            await eventually(has_new_hold, within_s=100, what="the run is held")
            holds.add(hold := (await run.info()).hold)
            await run.resolve(**decision, hold=hold)

    return then


@pytest.mark.parametrize(
    ("answer", "decision", "sent"), [(True, {"decision": "keep"}, "new"), ("fine", KEEP_STEP, "old")]
)
def test_a_yes_to_another_draft_holds_the_run(answer, decision, sent):
    outcome = after_new_prompt(sequence(asks_first), deciding(1, **decision), answer=answer)
    assert (outcome.sent, outcome.warnings) == ([sent], ())
    assert [each.partition(":")[0] for each in outcome.check.unchecked] == ["task/n0"]


@pytest.mark.parametrize("answer", [True, False])
def test_repeat_asks_about_the_new_draft(answer):
    async def then(client, run):
        await is_held(run)
        await run.resolve("repeat")
        await answer_next(client, run, answer)

    assert after_new_prompt(sequence(asks_first), then).sent == ["new"] * answer


def test_the_yes_counts_after_a_rollback():
    async def then(_client, run):
        await is_held(run)
        code.prompt = "old"
        await run.result(timeout_s=HOLD_S + 60)

    outcome = after_new_prompt(sequence(asks_first), then)
    assert (outcome.sent, outcome.warnings) == (["old"], ())


@pytest.mark.parametrize("node", [asks_first, sends_first])
def test_each_parallel_task_gets_its_own_draft_back(node):
    outcome = after_new_prompt(in_parallel(node, "abc"), deciding(3, **KEEP_STEP))
    assert (outcome.sent, outcome.warnings) == (["olda", "oldb", "oldc"], ())


def test_a_node_gets_the_results_of_several_changed_calls_back():
    async def node():
        await send(await think(f"{code.prompt} title"))
        return await asks_first()

    assert after_new_prompt(sequence(node), deciding(2, **KEEP_STEP)).sent == ["old", "old title"]


def test_but_not_if_it_makes_them_in_parallel():
    async def node():
        _, draft = await asyncio.gather(think(f"{code.prompt} title"), think(code.prompt))
        if interrupt("Send it?"):
            await send(draft)

    async def then(_client, run):
        assert "--call" not in (await is_held(run)).detail
        await run.resolve("keep")

    assert after_new_prompt(sequence(node), then).sent == ["new"]


async def with_own_key(text):
    world.bank[tallystick.current_run().effect_key] = text


@pytest.mark.long(keep=2)
@pytest.mark.parametrize(("first", "second"), [(send, refund), (with_own_key, refund), (with_own_key, with_own_key)])
def test_a_node_is_held_before_it_chooses_another_effect(first, second):
    async def node():
        if await think(code.prompt) == "new":
            return await second("new")
        await first("old")
        return interrupt("Close it?")

    outcome = after_new_prompt(sequence(node), deciding(1, **KEEP_STEP))
    assert (outcome.sent, outcome.warnings) == (["old"], ())


def test_a_key_that_is_first_taken_after_the_change_holds_no_run():
    async def node():
        draft = await think(code.prompt)
        interrupt(f"Send {draft}?")
        await with_own_key(draft)
        interrupt(f"Close {draft}?")

    async def then(client, run):
        for _ in range(2):
            await answer_next(client, run, answer=True)

    outcome = after_new_prompt(sequence(node), then)
    assert (outcome.sent, outcome.warnings) == (["new"], ())


def test_an_effect_that_a_person_has_repeated_gives_no_warning():
    async def node():
        await send(draft := await think(code.prompt))
        interrupt(f"Close {draft}?")

    async def then(client, run):
        await deciding(1, decision="repeat")(client, run)
        await answer_next(client, run, answer=True)

    outcome = after_new_prompt(sequence(node), then)
    assert (outcome.sent, outcome.warnings) == (["new", "old"], ())
