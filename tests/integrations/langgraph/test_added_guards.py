"""A deploy adds an approval or another guard when the model has already asked for a tool."""

import asyncio
import inspect
from types import SimpleNamespace

import pytest
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.types import interrupt

import tallystick
from tests.integrations.deploys import is_held
from tests.integrations.durable_scenario import simulate, world
from tests.integrations.langgraph.test_run_graph import Model, answer_next, charge, chat, deploy
from tests.integrations.langgraph.test_run_graph_deploys import pay
from tests.simulated.workflows.harness import has_status, killed_afterwards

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


def after_deploy(old, new, then, *, is_nested=False, answers=()):
    """Change the middleware while `pay` waits for a permit. `then` gets the client, the run and its check."""

    def deploy_with(hooks):
        graph = agents.create_agent(Paying(), [pay], middleware=hooks)
        if is_nested:
            graph = StateGraph(MessagesState).add_node("inner", graph).add_edge(START, "inner").compile()
        deploy(graph, tool_calls={"limit": LIMIT})

    async def scenario(_cluster, client):
        deploy_with(old)
        async with client.worker(chat, hog):
            await has_status(await client.agent("bob").start(hog), "waiting")
            run = await client.agent("ann").start(chat, "Pay.")
            for each in answers:
                await answer_next(client, run, each)
            with pytest.raises(TimeoutError):
                await run.result(timeout_s=15)
            assert "permit" in (await run.info()).detail
        deploy_with(new)
        (check,) = [each for each in await client.check_runs(chat, hog) if each.id == run.id]
        async with client.worker(chat, hog):
            await client.agent("bob").send("Stop.")
            await then(client, run, check)

    simulate(scenario)


@pytest.mark.long(keep=2)
@pytest.mark.parametrize(("is_nested", "is_cancelled"), [(False, False), (True, True)])
@pytest.mark.parametrize("old", [[], [Guard(), asking("mail")]])
def test_a_run_is_held_before_it_skips_an_added_approval(old, is_nested, is_cancelled):
    async def then(client, run, check):
        assert (await is_held(run)).divergence == check.divergence
        assert (check.divergence.code, check.divergence.new_call) == ("added_approval", "tool/pay")
        assert not world.bank
        if is_cancelled:
            await run.cancel()
            await has_status(run, "cancelled")
            await answer_next(client, run := await client.agent("ann").start(chat, "Pay."), answer=True)
        else:
            await run.resolve("repeat")
        await run.result(timeout_s=60)
        assert (await run.info()).warnings == ()

    after_deploy(old, [*old[:1], asking("mail", "pay")], then, is_nested=is_nested)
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
        assert (check.is_unchanged, (await run.info()).warnings) == (True, ())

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


def test_a_run_is_held_before_a_call_skips_other_added_middleware():
    async def then(_client, run, check):
        assert ((await is_held(run)).divergence.code, world.bank, check.is_safe) == ("changed_graph", {}, False)
        await run.resolve("repeat")
        await run.result(timeout_s=60)

    after_deploy([], [Guard()], then)
    assert len(world.bank) == 1


@pytest.mark.parametrize("how", ["middleware", "interrupt", "ask"])
def test_a_run_is_held_if_an_added_approval_comes_after_the_effect(how):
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
        await charge(1)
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
            assert (await is_held(run)).divergence.code == "new_call"
            assert not [each async for each in client.questions()]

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
