"""The questions about a reply that calls two tools, as a policy and a person see them."""

import inspect
from types import SimpleNamespace

import pytest
from langgraph.types import interrupt

import tallystick
from tallystick.integrations.langgraph import run_graph
from tests.integrations.durable_scenario import pay, refund, simulate
from tests.integrations.langgraph.test_added_guards import agents, middleware
from tests.integrations.langgraph.test_run_graph import Model, chat, deploy, deployed, sequence
from tests.simulated.workflows.harness import has_status

pytestmark = pytest.mark.slow


class CallingBoth(Model):
    remark: str

    async def parts(self, _messages):
        for name in ("pay", "refund"):
            yield SimpleNamespace(id=name, name=name, arguments={"amount": 1, "remark": self.remark})


@pytest.mark.long(keep=1)
@pytest.mark.parametrize(
    ("mode", "tools"), [({}, [["pay", "refund"]]), ({"interrupt_mode": "per_call"}, [["pay"], ["refund"]])]
)
@pytest.mark.parametrize("size", [1, 200_000])
def test_questions_name_their_tools_and_offer_true_and_false(mode, tools, size):
    if mode.keys() - inspect.signature(middleware.HumanInTheLoopMiddleware).parameters.keys():
        pytest.skip("this version of LangChain has only one mode")

    async def scenario(_cluster, client):
        async with client.worker(chat):
            await has_status(await client.agent("ann").start(chat, "hi"), "waiting")
        questions = [each async for each in client.questions()]
        assert sorted(sorted(each.tools) for each in questions) == tools
        assert {"shortened" in each.value for each in questions} == {size > 1}
        with pytest.raises(tallystick.Invalid, match="You can answer true or false"):
            await client.answer(questions[0], "no")

    asking = middleware.HumanInTheLoopMiddleware({"pay": True, "refund": True}, **mode)
    deploy(agents.create_agent(CallingBoth(remark="x" * size), [pay, refund], middleware=[asking]))
    simulate(scenario)


def test_a_run_warns_if_its_cancel_keeps_the_no_to_one_call_from_the_model():
    if "interrupt_mode" not in inspect.signature(middleware.HumanInTheLoopMiddleware).parameters:
        pytest.skip("this version of LangChain has only one mode")

    async def scenario(cluster, client):
        async with client.worker(chat):
            await has_status(run := await client.agent("ann").start(chat, "hi"), "waiting")
            await client.answer(await anext(client.questions()), value=False)
            await cluster.sleep(10)
            await run.cancel()
            await has_status(run, "cancelled")
        assert ["an answer that wasn't yes" in each for each in (await run.info()).warnings] == [True]

    asking = middleware.HumanInTheLoopMiddleware({"pay": True, "refund": True}, interrupt_mode="per_call")
    deploy(agents.create_agent(CallingBoth(remark=""), [pay, refund], middleware=[asking]))
    simulate(scenario)


def test_an_interrupt_of_the_program_names_no_tools():
    async def ask_manager():
        interrupt({"tool": "refund", "arguments": {}})

    @tallystick.workflow
    async def asking(agent):
        await run_graph(agent, deployed.graph, {"log": []})

    async def scenario(_cluster, client):
        async with client.worker(asking):
            await has_status(await client.agent("ann").start(asking), "waiting")
        assert [each.tools async for each in client.questions()] == [None]

    deploy(sequence(ask_manager))
    simulate(scenario)
