"""Guardrails that are slow, or that a deploy changes while a run is open."""

import asyncio
from contextlib import suppress
from functools import partial

import agents
import pytest
from agents.testing import ScriptedModel
from openai.types.responses.response_output_item import McpApprovalRequest

from tallystick.integrations.openai_agents import TallystickSessions, run_agent, run_agent_streamed
from tests.integrations.changed_checks import CODE, ChangedChecks, after_kill_in_tool, with_fallback
from tests.integrations.deploys import is_held
from tests.integrations.durable_scenario import SCRIPTS, simulate, world
from tests.integrations.loop_checks import PROGRAM, execute
from tests.integrations.openai_agents import test_durable
from tests.integrations.openai_agents.test_durable import answer, bot
from tests.simulated.workflows.harness import has_status, poll

pytestmark = pytest.mark.slow


class TestGuardrails(ChangedChecks):
    conversation = test_durable.TestScenario.conversation

    @pytest.fixture(params=["output", "input", "tool output"])
    def check(self, request):
        return request.param

    async def turn(self, agent, check, *, rejects, text="twice"):
        async def has_replied():
            return ("twice", 0) in world.finished

        async def guard(*_):
            if check == "own error" and rejects:
                raise ValueError("no")
            if check == "input":
                await poll(has_replied, within_s=20, what="the model has replied")
            return agents.GuardrailFunctionOutput(None, tripwire_triggered=rejects)

        def guard_tool(_data):
            verdicts = agents.ToolGuardrailFunctionOutput
            return verdicts.raise_exception() if rejects else verdicts.allow()

        desk = bot()
        if check == "tool output":
            desk.tools[0].tool_output_guardrails = [agents.ToolOutputGuardrail(guard_tool)]
        elif check == "input":
            desk.input_guardrails = [agents.InputGuardrail(guard)]
        else:
            desk.output_guardrails = [agents.OutputGuardrail(guard)]
        return await answer(desk, text, session=TallystickSessions(agent.client).session("ann"))

    async def checked_turn(self, verdict):
        async def guard(*_):
            return agents.GuardrailFunctionOutput(None, tripwire_triggered=await verdict())

        await run_agent_streamed(bot().clone(output_guardrails=[agents.OutputGuardrail(guard)]), "hi")

    async def guarded_turn(self, verdict):
        async def guard(*_):
            return agents.GuardrailFunctionOutput(None, tripwire_triggered=await verdict())

        return await answer(bot().clone(input_guardrails=[agents.InputGuardrail(guard)]))

    @pytest.mark.long
    def test_a_relaxed_guardrail_does_not_repeat_the_tool_that_it_had_cut_off(self):
        async def scenario(cluster, client):
            run = await self._wait_and_deploy(cluster, client, "tool output", rejects=False)
            before = dict(world.begun)
            async with client.worker(with_fallback):
                assert await run.result(timeout_s=30) == "rejected"
            assert world.begun == before

        self.turn = partial(self.turn, text="both")
        simulate(scenario)
        assert [amount for key, amount in world.bank.items() if key not in world.finished] == [4, "by hand"]


@pytest.mark.long(keep=2)
@pytest.mark.parametrize("run", [run_agent, run_agent_streamed])
@pytest.mark.parametrize("outcome", ["trips", "raises", "passes"])
@pytest.mark.parametrize("is_in_config", [False, True])
def test_tools_and_approvals_wait_for_a_slow_input_guardrail(run, outcome, is_in_config, monkeypatch):
    async def guard(*_):
        await asyncio.sleep(5)
        if outcome == "raises":
            raise ValueError("down")
        return agents.GuardrailFunctionOutput(None, tripwire_triggered=outcome == "trips")

    async def body(_agent):
        guardrails = {"input_guardrails": [agents.InputGuardrail(guard)]}
        desk, config = (bot(), guardrails) if is_in_config else (bot().clone(**guardrails), {})
        with suppress(agents.InputGuardrailTripwireTriggered, ValueError):
            return (await run(desk, "go", run_config=config)).final_output

    monkeypatch.setitem(SCRIPTS, "go", [[("refund", 3), ("pay", 4)]])
    if outcome == "passes":
        assert (execute(body, [True]), sorted(world.bank.values())) == ("done: go", [-3, 4])
    else:
        assert (execute(body), world.bank, PROGRAM["warnings"]) == (None, {}, ())
        assert not any(":approval/" in each.name for each in PROGRAM["steps"])


def test_so_does_the_approval_of_a_hosted_tool():
    async def guard(*_):
        await asyncio.sleep(5)
        return agents.GuardrailFunctionOutput(None, tripwire_triggered=True)

    async def body(_agent):
        call = McpApprovalRequest(id="r", arguments="{}", name="pay", server_label="bank", type="mcp_approval_request")
        tool = agents.HostedMCPTool({"type": "mcp", "server_label": "bank", "require_approval": "always"})
        desk = agents.Agent("bot", model=ScriptedModel([[call]]), tools=[tool])
        with pytest.raises(agents.InputGuardrailTripwireTriggered):
            await answer(desk.clone(input_guardrails=[agents.InputGuardrail(guard)]))

    execute(body)
    assert not any(":approval/" in each.name for each in PROGRAM["steps"])


@pytest.mark.long(keep=2)
@pytest.mark.parametrize("later", ["allows", "rewords", "is removed", "follows a new one"])
def test_a_replay_does_not_reveal_a_hidden_result(later, monkeypatch):
    verdicts = agents.ToolGuardrailFunctionOutput
    allow = agents.ToolOutputGuardrail(lambda _: verdicts.allow())
    reword = agents.ToolOutputGuardrail(lambda _: verdicts.reject_content("not for you"))
    guardrails = [agents.ToolOutputGuardrail(lambda _: verdicts.reject_content("hidden"))]

    def deploy():
        guardrails[:] = {"allows": [allow], "rewords": [reword], "is removed": []}.get(later, [allow, allow])

    async def body(_agent):
        desk = bot()
        desk.tools[0].tool_output_guardrails = [*guardrails]
        return [each.output for each in (await run_agent(desk, "go")).new_items if hasattr(each, "output")]

    monkeypatch.setitem(SCRIPTS, "go", [[("pay", 3)], [("refund", 4)]])
    assert execute(body, [True], deploy) == ["hidden", "booked -4"]


@pytest.mark.long(keep=1)
@pytest.mark.parametrize("side", ["input", "output"])
def test_the_guardrails_of_parallel_calls_can_ask_the_same_agent(side):
    async def guard(data):
        judged = await agents.Runner.run(bot().clone(name="judge"), data.context.tool_arguments)
        return agents.ToolGuardrailFunctionOutput.reject_content(judged.final_output)

    async def body(_agent):
        desk = bot()
        if side == "input":
            desk.tools[0].tool_input_guardrails = [agents.ToolInputGuardrail(guard)]
        else:
            desk.tools[0].tool_output_guardrails = [agents.ToolOutputGuardrail(guard)]
        return [each.output for each in (await run_agent(desk, "both")).new_items if hasattr(each, "output")]

    questions = '{"amount":3}', '{"amount":4}'
    assert (execute(body), PROGRAM["warnings"]) == ([f"done: {each}" for each in questions], ())
    assert [world.begun[each, 0] for each in questions] == [1, 1]


@pytest.mark.long(keep=1)
@pytest.mark.parametrize(("field", "kind"), [("input", agents.InputGuardrail), ("output", agents.OutputGuardrail)])
def test_so_can_the_guardrails_of_a_turn(field, kind):
    async def guard(topic, *_):
        judged = await agents.Runner.run(bot().clone(name="judge"), topic)
        return agents.GuardrailFunctionOutput(judged.final_output, tripwire_triggered=False)

    def guardrails(*topics):
        return {f"{field}_guardrails": [kind(partial(guard, each), name=each) for each in topics]}

    async def body(_agent):
        result = await run_agent(bot().clone(**guardrails("abuse", "spam")), "hi", run_config=guardrails("law"))
        return {each.guardrail.name: each.output.output_info for each in getattr(result, f"{field}_guardrail_results")}

    topics = "abuse", "spam", "law"
    assert (execute(body), PROGRAM["warnings"]) == ({each: f"done: {each}" for each in topics}, ())
    assert [world.begun[each, 0] for each in topics] == [1, 1, 1]


@pytest.mark.long(keep=1)
@pytest.mark.parametrize("decision", ["repeat", "rollback"])
@pytest.mark.parametrize("verdict", ["raise_exception", "reject_content"])
def test_a_guardrail_that_refuses_an_unfinished_call_holds_the_run(verdict, decision, monkeypatch):
    async def turn(_agent, _check, *, rejects):
        verdicts = agents.ToolGuardrailFunctionOutput
        given = getattr(verdicts, verdict)("no") if rejects else verdicts.allow()
        desk = bot()
        desk.tools[0].tool_input_guardrails = [agents.ToolInputGuardrail(lambda _: given)]
        return await answer(desk)

    async def scenario(_cluster, client):
        world.question_id = "pay"
        async with client.worker(with_fallback):
            await has_status(run := await client.agent("ann").start(with_fallback), "waiting")
            CODE["rejects"] = True
            await client.answer(await anext(client.questions()), value=True)
            assert (await is_held(run)).divergence.code == "refused_call"
            assert world.bank == {}
            if decision == "repeat":
                await run.resolve("repeat")
            else:
                CODE["rejects"] = False
            await client.agent("ann").send("go on")
            return await run.result(timeout_s=300), len((await run.info()).warnings)

    monkeypatch.setattr("tallystick.workflows.hold.HOLD_S", 100)
    monkeypatch.setitem(SCRIPTS, "go", [[("pay", 3)]])
    CODE.update(turn=turn, check="", rejects=False)
    assert simulate(scenario) == ("done: go", 0)
    assert list(world.bank.values()) == [3]


def test_so_it_does_after_a_kill_at_the_start_of_that_call(monkeypatch):
    async def turn(_agent, pay, *, rejects):
        verdicts = agents.ToolGuardrailFunctionOutput
        guardrail = agents.ToolInputGuardrail(lambda _: verdicts.reject_content("no") if rejects else verdicts.allow())
        return await answer(bot().clone(tools=[agents.function_tool(pay, tool_input_guardrails=[guardrail])]))

    monkeypatch.setitem(SCRIPTS, "go", [[("pay", 3)]])
    assert after_kill_in_tool(turn, is_held).divergence.code == "refused_call"


@pytest.mark.long(keep=1)
@pytest.mark.parametrize("script", [[("pay", 3)], [("pay", 3), ("refund", 4)]], ids=["alone", "beside an approval"])
def test_a_replay_does_not_make_a_refused_call_of_the_last_reply(script, monkeypatch):
    verdicts = agents.ToolGuardrailFunctionOutput
    given = iter([verdicts.reject_content("not paid")])

    async def body(_agent):
        desk = bot().clone(tool_use_behavior="stop_on_first_tool")
        desk.tools[0].tool_input_guardrails = [agents.ToolInputGuardrail(lambda _: next(given, verdicts.allow()))]
        return await answer(desk)

    monkeypatch.setitem(SCRIPTS, "go", [script])
    assert (execute(body, [False] * (len(script) - 1)), world.bank, PROGRAM["warnings"]) == ("not paid", {}, ())


@pytest.mark.long(keep=1)
@pytest.mark.parametrize("later", ["allows", "rewords", "is removed"])
def test_a_replay_keeps_the_reason_for_a_refusal(later, monkeypatch):
    verdicts = agents.ToolGuardrailFunctionOutput
    given = [verdicts.reject_content("frozen")]

    def deploy():
        given[:] = {"allows": [verdicts.allow()], "rewords": [verdicts.reject_content("no")], "is removed": []}[later]

    async def body(_agent):
        desk = bot()
        desk.tools[0].tool_input_guardrails = [agents.ToolInputGuardrail(lambda _: given[0]) for _ in given]
        return [each.output for each in (await run_agent(desk, "go")).new_items if hasattr(each, "output")]

    monkeypatch.setitem(SCRIPTS, "go", [[("pay", 3)], [("refund", 4)]])
    assert (execute(body, [True], deploy), list(world.bank.values())) == (["frozen", "booked -4"], [-4])


@pytest.mark.long(keep=1)
@pytest.mark.parametrize("told", ["hidden", "booked 3", "hidden" * 40_000], ids=["hidden", "allowed", "too long"])
def test_a_cut_turn_has_the_result_that_a_guardrail_has_released(told, monkeypatch):
    verdicts = agents.ToolGuardrailFunctionOutput
    given = verdicts.allow() if told == "booked 3" else verdicts.reject_content(told)

    async def body(agent):
        desk, session = bot(), TallystickSessions(agent.client).session("ann")
        desk.tools[0].tool_output_guardrails = [agents.ToolOutputGuardrail(lambda _: given)]
        await agent.first(turn=run_agent(desk, "go", session=session), late=agent.sleep(60))
        return [each["output"] for each in await session.get_items() if "output" in each]

    monkeypatch.setitem(SCRIPTS, "go", [[("pay", 3), ("refund", 4)]])
    assert (execute(body)[0], PROGRAM["warnings"]) == (told, ())


@pytest.mark.long(keep=1)
@pytest.mark.parametrize("run", [run_agent, run_agent_streamed])
def test_a_replay_does_not_send_a_blocked_input(run):
    trips = iter([True])

    async def body(_agent):
        def guard(*_):
            return agents.GuardrailFunctionOutput(None, tripwire_triggered=next(trips, False))

        with pytest.raises(agents.InputGuardrailTripwireTriggered):
            await run(bot().clone(input_guardrails=[agents.InputGuardrail(guard, run_in_parallel=False)]), "hi")

    assert (execute(body), world.begun, PROGRAM["warnings"]) == (None, {}, ())
