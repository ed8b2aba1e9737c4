"""A deploy adds an approval or another guard when the model has already asked for a tool."""

import asyncio
import inspect
from types import SimpleNamespace

import pytest
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.types import interrupt

import tallystick
from tallystick.integrations.langgraph import run_graph
from tests.integrations.durable_scenario import simulate, world
from tests.integrations.langgraph.test_run_graph import Model, answer_next, chat, deploy, deployed
from tests.integrations.langgraph.test_run_graph_deploys import pay
from tests.simulated.workflows.harness import has_status, killed_afterwards
from tests.simulated.workflows.test_deploys import is_held

agents, middleware = map(pytest.importorskip, ["langchain.agents", "langchain.agents.middleware"])
pytestmark = pytest.mark.slow

LIMIT = tallystick.Limit("tools", concurrency=1)


class Paying(Model):
    async def parts(self, messages):
        yield "ok"
        if messages[-1].role == "user":
            yield SimpleNamespace(id=str(len(messages)), name="pay", arguments={})


class Guard(middleware.AgentMiddleware):
    async def aafter_model(self, state, runtime):
        pass


def asking(*names, **options):
    return middleware.HumanInTheLoopMiddleware(dict.fromkeys(names, True), **options)


@tallystick.workflow
async def hog(agent):
    async with agent.limit(LIMIT):
        await agent.receive()


@tallystick.workflow
async def lenient_chat(agent, text):
    await run_graph(agent, deployed.graph, {"messages": [("user", text)]}, **deployed.options)


def after_deploy(old, new, then, *, is_nested=False, answers=(), workflow=chat):
    """Change the middleware while `pay` waits for a permit. `then` gets the client, the run and its check."""

    def deploy_with(hooks):
        graph = agents.create_agent(Paying(), [pay], middleware=hooks)
        if is_nested:
            graph = StateGraph(MessagesState).add_node("inner", graph).add_edge(START, "inner").compile()
        deploy(graph, tool_calls={"limit": LIMIT})

    async def scenario(_cluster, client):
        deploy_with(old)
        async with client.worker(workflow, hog):
            await has_status(await client.agent("bob").start(hog), "waiting")
            run = await client.agent("ann").start(workflow, "Pay.")
            for each in answers:
                await answer_next(client, run, each)
            with pytest.raises(TimeoutError):
                await run.result(timeout_s=15)
            assert "permit" in (await run.info()).detail
        deploy_with(new)
        (check,) = [each for each in await client.check_runs(workflow, hog) if each.id == run.id]
        async with client.worker(workflow, hog):
            await client.agent("bob").send("Stop.")
            await then(client, run, check)

    simulate(scenario)


@pytest.mark.long(keep=1)
@pytest.mark.parametrize(("is_nested", "is_retried"), [(False, False), (True, True)])
@pytest.mark.parametrize("old", [[], [Guard(), asking("mail")]])
def test_a_call_does_not_skip_an_added_approval_unless_its_run_is_retried(old, is_nested, is_retried):
    async def then(client, run, check):
        with pytest.raises(tallystick.Invalid, match="needed for tool/pay"):
            await run.result(timeout_s=60)
        assert "needed for tool/pay" in check.problem
        assert not world.bank
        if is_retried:
            await run.retry()
        else:
            await answer_next(client, run := await client.agent("ann").start(lenient_chat, "Pay."), answer=True)
        await run.result(timeout_s=60)
        assert ["without the approval" in each for each in (await run.info()).warnings] == [True] * is_retried

    after_deploy(old, [*old[:1], asking("mail", "pay")], then, is_nested=is_nested, workflow=lenient_chat)
    assert len(world.bank) == 1


@pytest.mark.parametrize("is_cancelled", [False, True])
def test_a_strict_run_is_held_before_it_skips_an_added_approval(is_cancelled):
    async def then(client, run, check):
        assert "needed for tool/pay" in (await is_held(run)).detail
        assert "needed for tool/pay" in check.problem
        with pytest.raises(tallystick.Conflict):
            await run.retry()
        assert not world.bank
        if is_cancelled:
            await run.cancel()
            await has_status(run, "cancelled")
            await answer_next(client, run := await client.agent("ann").start(chat, "Pay."), answer=True)
        else:
            await run.resolve("repeat")
        await run.result(timeout_s=60)
        assert (await run.info()).warnings == ()

    after_deploy([], [asking("pay")], then)
    assert len(world.bank) == 1


@pytest.mark.long(keep=1)
@pytest.mark.parametrize(
    ("old", "new", "answers", "is_nested"),
    [
        ([], [asking("mail")], [], False),
        ([asking("pay")], [asking("mail", "pay")], [True], False),
        ([Guard(), asking("pay")], [Guard(), asking("pay")], [True], True),
    ],
)
def test_a_call_continues_if_it_has_its_approval_or_needs_none(old, new, answers, is_nested):
    async def then(_client, run, check):
        await run.result(timeout_s=60)
        assert (check.is_unchanged, check.unchecked, (await run.info()).warnings) == (True, (), ())

    after_deploy(old, new, then, answers=answers, is_nested=is_nested)
    assert len(world.bank) == 1


def test_an_added_approval_for_each_call_is_asked():
    if "interrupt_mode" not in inspect.signature(middleware.HumanInTheLoopMiddleware).parameters:
        pytest.skip("this version of LangChain has only one mode")

    async def then(client, run, check):
        assert check.is_safe
        await answer_next(client, run, {"type": "reject"})
        await run.result(timeout_s=60)

    after_deploy([], [asking("pay", interrupt_mode="per_call")], then)
    assert not world.bank


def test_a_call_that_skips_other_added_middleware_gives_the_run_a_warning():
    async def then(_client, run, check):
        await run.result(timeout_s=60)
        (warning,) = (await run.info()).warnings
        assert "Guard.after_model" in warning
        assert check.is_safe

    after_deploy([], [Guard()], then)
    assert len(world.bank) == 1


@pytest.mark.parametrize("how", ["middleware", "interrupt", "ask"])
def test_a_run_warns_if_an_added_approval_comes_after_the_effect(how):
    if (
        how == "middleware"
        and "interrupt_mode" not in inspect.signature(middleware.HumanInTheLoopMiddleware).parameters
    ):
        pytest.skip("this version of LangChain has only one mode")

    async def pay():
        """Pay."""
        run = tallystick.current_run()
        if world.bank and not (interrupt("Pay?") if how == "interrupt" else await run.agent.ask("Pay?")):
            return
        world.bank[run.effect_key] = 1
        await asyncio.sleep(1000)

    async def scenario(cluster, client):
        deploy(agents.create_agent(Paying(), [pay]))
        run = await client.agent("ann").start(chat, "Pay.")
        async with killed_afterwards(cluster, chat):
            await cluster.sleep(5)
        assert world.bank
        hooks = [asking("pay", interrupt_mode="per_call")] if how == "middleware" else []
        deploy(agents.create_agent(Paying(), [pay], middleware=hooks))
        async with client.worker(chat):
            await answer_next(client, run, answer=False)
            await run.result(timeout_s=60)
        assert ["A no can't undo that effect" in each for each in (await run.info()).warnings] == [True]

    simulate(scenario)


def test_the_check_reports_an_approval_that_is_added_to_an_open_question():
    class PayingAndMailing(Model):
        async def parts(self, _messages):
            for name in ("pay", "mail"):
                yield SimpleNamespace(id=name, name=name, arguments={})

    async def mail():
        """Send a mail."""

    async def scenario(_cluster, client):
        deploy(agents.create_agent(PayingAndMailing(), [pay, mail], middleware=[asking("pay")]))
        async with client.worker(chat):
            await has_status(await client.agent("ann").start(chat, "Pay."), "waiting")
        assert (await client.check_runs(chat))[0].is_unchanged
        deploy(agents.create_agent(PayingAndMailing(), [pay, mail], middleware=[asking("pay", "mail")]))
        assert "needed for tool/mail" in (await client.check_runs(chat))[0].problem

    simulate(scenario)


def test_the_check_reports_that_one_of_two_calls_of_a_tool_has_lost_its_approval():
    class PayingTwice(Model):
        async def parts(self, _messages):
            for amount in (10, 100):
                yield SimpleNamespace(id=str(amount), name="pay", arguments={"amount": amount})

    def deploy_with(threshold):
        rule = {
            "allowed_decisions": ["approve", "reject"],
            "when": lambda it: it.tool_call["args"]["amount"] > threshold,
        }
        deploy(
            agents.create_agent(PayingTwice(), [pay], middleware=[middleware.HumanInTheLoopMiddleware({"pay": rule})])
        )

    async def scenario(_cluster, client):
        deploy_with(5)
        async with client.worker(chat):
            await has_status(await client.agent("ann").start(chat, "Pay."), "waiting")
        assert (await client.check_runs(chat))[0].is_unchanged
        deploy_with(50)
        assert "tool/pay" in (await client.check_runs(chat))[0].problem

    simulate(scenario)
