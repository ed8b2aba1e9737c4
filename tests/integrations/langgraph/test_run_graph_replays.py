"""`run_graph` when something differs the next time that a node, a turn or an agent runs."""

import asyncio
from contextlib import nullcontext

import pytest
from langchain_core.callbacks import BaseCallbackHandler
from langchain_core.language_models import FakeListChatModel
from langchain_core.tools import tool
from langgraph.cache.memory import InMemoryCache
from langgraph.func import task
from langgraph.types import RetryPolicy, interrupt

import tallystick
from tallystick.integrations.langgraph import TallystickSaver, aonce, once, run_graph
from tallystick.runs.pitfalls import warn_once
from tests.integrations.deploys import code, is_held, look_up
from tests.integrations.durable_scenario import INPUT_TOKENS, pay, simulate, world
from tests.integrations.langgraph.graphs import thread
from tests.integrations.langgraph.test_run_graph import (
    Model,
    answer_next,
    charge,
    deploy,
    job,
    outcome,
    sequence,
)
from tests.integrations.loop_checks import ENDINGS, check_blocking_tool, execute, held
from tests.simulated.workflows.harness import has_status
from tests.wait import WITHIN_S, until

pytestmark = pytest.mark.slow


def count(event):
    world.begun[event] += 1
    return world.begun[event]


def test_the_effect_of_a_finished_node_is_not_missed(caplog):
    async def asks():
        return interrupt("Go on?")

    deploy(sequence(lambda: aonce("mail", count, "mail"), asks))
    assert outcome(job, answers=["yes"]).result == [1, "yes"]
    assert "twice" not in caplog.text


@pytest.mark.parametrize("skips", [True, False])
def test_the_next_attempt_at_a_node_does_not_repeat_an_effect_of_once(skips):
    async def mails():
        attempt = count("attempt")
        if attempt == 1 or not skips:
            await aonce("mail", count, "mail")
        if attempt == 1:
            raise ConnectionError

    with held("missing_call") if skips else nullcontext():
        execute(lambda agent: run_graph(agent, sequence(mails), {"log": []}, model_calls={"attempts": 5}))
    assert world.begun["mail"] == 1


async def test_a_blocking_effect_is_not_taken_for_a_write_outside_a_step(endpoints, namespace, caplog):
    @tallystick.workflow
    async def mailing(agent):
        return await run_graph(agent, sequence(lambda: asyncio.to_thread(once, "mail", str, "sent")), {"log": []})

    warn_once.cache_clear()
    async with tallystick.connect(endpoints, namespace=namespace) as client, client.worker(mailing):
        run = await client.agent("ann").start(mailing)
        assert await run.result(timeout_s=WITHIN_S) == {"log": ["sent"]}
    assert "outside a step" not in caplog.text


async def in_turn(function, varies):
    """Call a function with 0 and with 1. If the order varies, it is reversed each time."""
    return [await function(at) for at in ((1, 0) if varies and count("pass") % 2 else (0, 1))]


def test_subgraphs_never_swap_their_results(caplog):
    async def one(at):
        return (await sequence(lambda: charge(9)).ainvoke({"log": [at]}))["log"][0]

    async def both():
        return [*await in_turn(one, varies), interrupt("Go on?")]

    deploy(sequence(both))
    varies = False
    assert outcome(job, answers=["yes"]).result == [[0, 1, "yes"]]
    assert "another input" not in caplog.text
    varies = True
    with pytest.raises(tallystick.Invalid, match="another order"):
        outcome(job, answers=["yes"])


@pytest.mark.parametrize("decision", ["keep", None])
def test_a_renamed_graph_holds_a_run(decision, monkeypatch):
    monkeypatch.setattr("tallystick.workflows.hold.HOLD_S", 10)

    async def review():
        return interrupt("Go on?")

    def deploy_as(name):
        deploy(sequence(lambda: charge(9), review, review, name=name))

    async def scenario(_cluster, client):
        async with client.worker(job):
            await has_status(run := await client.agent("ann").start(job), "waiting")
            deploy_as("new")
            (check,) = await client.check_runs(job)
            await answer_next(client, run, "yes")
            await asyncio.sleep(15)
            assert (await run.info()).divergence == check.divergence
            assert (check.divergence.code, check.divergence.stored_call) == ("other_graph", "old")
            if decision:
                await run.resolve(decision)
            else:
                deploy_as("old")
            await answer_next(client, run, "yes")
            assert (await run.result(), (await run.info()).warnings) == ([1, "yes", "yes"], ())

    deploy_as("old")
    simulate(scenario)


@pytest.mark.long(keep=1)
@pytest.mark.parametrize("thread_id", ["support", "screen"])
def test_a_graph_that_is_inserted_before_a_stored_one_is_held_until_it_is_declared(thread_id):
    @tallystick.workflow(name="inserted-graph")
    async def inserting(agent, thread_id):
        async def review():
            return interrupt("Go on?")

        if (version := world.begun["deploy"]) == 1 or (version == 2 and await agent.patched("screen")):
            await run_graph(agent, sequence(lambda: charge(1), name="screen"), {"log": []}, thread(thread_id))
        return await run_graph(agent, sequence(lambda: charge(9), review), {"log": []}, thread("support"))

    async def scenario(_cluster, client):
        async with client.worker(inserting):
            await has_status(run := await client.agent("ann").start(inserting, thread_id), "waiting")
            count("deploy")
            await answer_next(client, run, "yes")
            expected = "other_graph" if thread_id == "support" else "changed_arguments"
            assert (await is_held(run)).divergence.code == expected
            count("deploy")
            await run.retry()
            assert await run.result(timeout_s=60) == {"log": [1, "yes"]}

    simulate(scenario)
    assert [*world.bank.values()] == [9]


def test_a_retry_makes_a_new_turn_between_two_stored_ones():
    @tallystick.workflow(name="graph-batch")
    async def batch(agent):
        logs, errors = [], []
        for order in "ABC":
            try:
                logs.append(await run_graph(agent, sequence(lambda: charge(9)), {"log": [await look_up(order)]}))
            except ConnectionError as error:
                errors.append(error)
        if errors:
            raise errors[0]
        await agent.receive()
        return [each["log"][-2:] for each in logs]

    async def scenario(_cluster, client):
        code.missing = "B"
        async with client.worker(batch):
            await has_status(run := await client.agent("ann").start(batch), "failed")
            code.missing = ""
            await run.retry()
            assert (await is_held(run)).divergence.code == "retried_call"
            await run.resolve("repeat")
            await client.agent("ann").send(1)
            assert await run.result(timeout_s=60) == [["A", 1], ["B", 3], ["C", 2]]
        assert (len(world.bank), (await run.info()).warnings) == (3, ())

    simulate(scenario)


@pytest.mark.parametrize(
    ("decorator", "way", "attempts"),
    [(task, "post", 1), (tallystick.step(attempts=1), "post", 1), (task(retry_policy=RetryPolicy()), "express", 2)],
)
def test_a_caught_error_stays_caught(decorator, way, attempts):
    @decorator
    async def express():
        if count("express") == 1:
            raise ConnectionError

    async def ship():
        try:
            await express()
        except ConnectionError:
            return interrupt("Go on?") and "post"
        return interrupt("Go on?") and "express"

    deploy(sequence(ship))
    assert (outcome(job, answers=[True]).result, world.begun["express"]) == ([way], attempts)


def yes_to(value):
    return lambda question: question.value == value


def test_a_changed_interrupt_is_asked_again():
    async def offer():
        price = min(count("offer"), highest)
        return [price, interrupt(price)]

    deploy(sequence(offer))
    highest = 2
    assert outcome(job, answers=[yes_to(1), yes_to(2)]).result == [[2, True]]
    highest = 99
    with pytest.raises(tallystick.Invalid, match="another value each time"):
        outcome(job, answers=[True] * 3)


def test_an_approval_does_not_count_for_another_draft():
    model = FakeListChatModel(responses=["a", "a", "a", "b", "c"])

    async def send():
        return interrupt((await model.ainvoke("Write")).text) and count("sent")

    deploy(sequence(send))
    assert outcome(job, answers=[True]).result == [1]
    with pytest.raises(tallystick.Invalid, match="another result"):
        outcome(job, answers=[True])
    assert not world.begun


def test_a_model_with_its_own_callbacks_is_shown_and_counted():
    async def reply():
        return (await Model().ainvoke("hello", {"callbacks": [BaseCallbackHandler()]}, stream=True)).content

    deploy(sequence(reply))
    ended = outcome(job)
    assert (["".join(ended.output)], ended.usage["input_tokens"]) == (ended.result, INPUT_TOKENS)


def test_a_new_agent_does_not_continue_the_thread_of_a_deleted_one():
    async def scenario(_cluster, client):
        async with client.worker(job):
            await (await client.agent("ann").start(job)).result()
            await client.agent("ann").delete()
            run = await client.agent("ann").start(job)
            with pytest.raises(tallystick.Conflict, match="deleted agent"):
                await run.result()
            await TallystickSaver(client).adelete_thread("ann")
            await run.retry()
            assert await run.result() == [2]

    deploy(sequence(lambda: charge(9)), config=thread("ann"))
    simulate(scenario)


def test_a_node_that_saves_before_an_interrupt_does_so_once():
    async def visit():
        agent = tallystick.current_run().agent
        await agent.save({"visits": (await agent.get_state()).get("visits", 0) + 1})
        return interrupt("Go on?") and await agent.get_state()

    deploy(sequence(visit))
    assert outcome(job, answers=[True]).result == [{"visits": 1}]


def test_a_graph_without_the_adapter_gets_no_key_in_a_step():
    @tallystick.step
    async def shop():
        await sequence(lambda: pay(9)).ainvoke({"log": []})

    with pytest.raises(tallystick.Invalid, match="share one key"):
        execute(lambda _: shop())


@pytest.mark.long(keep=1)
@pytest.mark.parametrize("ending", ENDINGS)
async def test_a_blocking_tool_can_ask(endpoints, namespace, ending):
    def call(agent, function):
        return run_graph(agent, sequence(lambda: tool(function).ainvoke({"amount": 2})), {"log": []})

    await check_blocking_tool(endpoints, namespace, call, ending)


@pytest.mark.long
async def test_a_blocking_tool_stops_waiting_when_its_subgraph_loses_a_race(endpoints, namespace):
    @tool
    def refund() -> bool:
        """Refund the order."""
        return tallystick.current_run().agent.ask("Refund?")

    @tallystick.step
    async def asked():
        await until(lambda: anext(client.questions(), None))

    async def race():
        inner = sequence(lambda: refund.ainvoke({}))
        return (await tallystick.current_run().agent.first(inner=inner.ainvoke({"log": []}), asked=asked()))[0]

    @tallystick.step
    async def listed():
        return [each.value async for each in client.questions()]

    @tallystick.workflow
    async def racing(agent):
        return await run_graph(agent, sequence(race, listed), {"log": []})

    async with tallystick.connect(endpoints, namespace=namespace) as client, client.worker(racing):
        run = await client.agent("ann").start(racing)
        assert await run.result(timeout_s=WITHIN_S) == {"log": ["asked", []]}


def test_runs_with_equal_prompts_for_two_customers_do_not_swap():
    versions = iter([["ann", "bob"], ["bob", "ann"]])

    async def body(agent):
        for customer in next(versions):
            await run_graph(agent, sequence(lambda: charge(9)), {"log": []}, context={"customer": customer})

    with held("missing_call"):
        execute(body)


@pytest.mark.long(keep=1)
@pytest.mark.parametrize("is_nested", [False, True])
def test_an_answer_is_checked_again_after_a_later_question_and_beside_a_model(is_nested):
    async def offer():
        await Model().ainvoke("hello", stream=True)
        price = world.begun["rise"]
        return [price, interrupt(price), interrupt("Sure?")]

    inner = sequence(offer)
    deploy(sequence(lambda: inner.ainvoke({"log": []})) if is_nested else inner)
    answers = [yes_to(0), lambda _: bool(count("rise")), yes_to(1), "new"]
    assert "[1, True, 'new']" in str(outcome(job, answers=answers).result)


def test_an_answer_is_checked_again_in_a_retry():
    async def offer():
        agreed = interrupt(price := world.begun["attempt"])
        if count("attempt") == 1:
            raise ConnectionError
        return [price, agreed]

    deploy(sequence(offer), model_calls={"attempts": 5})
    assert outcome(job, answers=[yes_to(0), yes_to(1)]).result == [[1, True]]


@pytest.mark.long(keep=1)
@pytest.mark.parametrize("kind", ["one function", "two functions", "objects", "two functions in a subgraph"])
def test_tasks_never_swap_their_results_or_pay_again(kind):
    class Parcel:
        def __init__(self, number):
            self.number = number

    async def ship(parcel):
        await work(parcel.number)

    async def work(at):
        await pay(9)
        return at

    async def one(at):
        if kind == "one function":
            assert await task(work)(at) == at
        elif kind == "objects":
            await task(ship)(Parcel(at))
        else:
            await [first, second][at]()

    @task
    async def first():
        await work(0)

    @task
    async def second():
        await work(1)

    async def both():
        await in_turn(one, varies)
        return interrupt("Go on?")

    inner = sequence(both)
    deploy(sequence(lambda: inner.ainvoke({"log": []})) if "subgraph" in kind else inner)
    varies = False
    assert "yes" in str(outcome(job, answers=["yes"]).result)
    varies = True
    with pytest.raises(tallystick.Invalid, match="another order"):
        outcome(job, answers=["yes"])
    assert len(world.bank) == 2


def test_a_loop_of_tasks_may_change_its_argument_but_is_refused_with_a_cache(caplog):
    @task
    async def length(items):
        return len(items)

    async def grow():
        items = []
        while len(items) < 3:
            items.append(await length(items))
        return interrupt("Go on?") and items

    deploy(inner := sequence(grow))
    assert outcome(job, answers=[True]).result == [[0, 1, 2]]
    assert "another input" not in caplog.text
    deploy(sequence(lambda: inner.ainvoke({"log": []})))
    assert "[0, 1, 2]" in str(outcome(job, answers=[True]).result)
    assert "another input" not in caplog.text
    deploy(inner.copy({"cache": InMemoryCache()}))
    with pytest.raises(tallystick.Invalid, match="more than once"):
        outcome(job)


@pytest.mark.long(keep=1)
@pytest.mark.parametrize(("name", "is_deleted"), [("ann", False), ("chat/" + "a" * 100, True)])
def test_erasing_an_agent_erases_its_threads_and_no_others(name, is_deleted):
    async def scenario(_cluster, client):
        async def turn(agent, **options):
            deploy(sequence(lambda: sequence(lambda: charge(9)).ainvoke({"log": []})), **options)
            async with client.worker(job):
                await (await client.agent(agent).start(job)).result()

        async def names():
            return {each.name async for each in client.agents()}

        await turn(f"{name}/other")
        others = await names()
        await turn(name)
        await turn(name, key="side")
        if is_deleted:
            await client.agent(name).delete()
        assert (await client.agent(name).erase(idempotency_key="once")).is_complete
        assert await names() == others
        await turn(name)
        again = await names()
        await client.agent(name).erase(idempotency_key="once")
        assert await names() == again

    simulate(scenario)


def test_another_input_for_a_stored_turn_holds_the_run():
    async def review():
        return interrupt("Go on?")

    @tallystick.workflow(name="after-a-step")
    async def after_step(agent):
        text = "new" if world.begun["deploy"] else "old"
        return await run_graph(agent, sequence(review), {"log": [text]})

    async def scenario(_cluster, client):
        async with client.worker(after_step):
            await has_status(run := await client.agent("ann").start(after_step), "waiting")
            count("deploy")
            await answer_next(client, run, "yes")
            assert (await is_held(run)).divergence.code == "changed_arguments"
            await run.resolve("keep")
            assert await run.result(timeout_s=60) == {"log": ["old", "yes"]}

    simulate(scenario)
