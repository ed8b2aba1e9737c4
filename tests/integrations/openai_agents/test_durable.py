"""`run_agent` and `run_agent_streamed` on a simulated cluster."""

import asyncio
from contextlib import nullcontext, suppress
from unittest.mock import patch

import agents
import pytest
from agents import Agent, Model, Runner, Usage, function_tool
from agents.mcp import MCPServer
from agents.testing import ModelStep, ScriptedModel, assistant_message, function_call
from mcp import types
from openai.types.responses import ResponseReasoningItem, ResponseTextDeltaEvent
from openai.types.responses.response_output_item import McpApprovalRequest, McpCall
from pydantic import BaseModel

import tallystick
from tallystick.integrations.openai_agents import TallystickSessions, run_agent, run_agent_streamed
from tallystick.runs.pitfalls import warn_once
from tallystick.runs.scope import outside_runs
from tests.integrations import durable_scenario as scenario
from tests.integrations.approved_defaults import ApprovedDefaults
from tests.integrations.deployed_questions import DeployedQuestions
from tests.integrations.deploys import is_held
from tests.integrations.durable_scenario import Message, world
from tests.integrations.late_results import (
    check_effect_after_deadline,
    check_late_result,
    check_result_after_deadline,
    check_result_beside_error,
)
from tests.integrations.loop_checks import (
    ENDINGS,
    PROGRAM,
    LoopChecks,
    check_blocking_tool,
    execute,
    held,
    pay_in_step,
    replayed,
)
from tests.integrations.missed_turns import MissedTurns
from tests.integrations.parallel_errors import ParallelToolSteps
from tests.integrations.parallel_turns import ParallelTurns
from tests.integrations.plain_tools import check_plain_steps, check_waiting_tools
from tests.integrations.saved_turns import InterruptedLoops, SavedTurns
from tests.simulated.workflows.harness import happened, has_status, simulated

pytestmark = pytest.mark.slow


def message(item):
    if content := item.get("content"):
        return Message(item["role"], content if isinstance(content, str) else content[0]["text"])
    return Message("assistant", calls=1) if item["type"] == "function_call" else Message("tool", item["output"])


def scripted(parts):
    output = [function_call(each.name, each.arguments, call_id=each.id) for each in parts if not isinstance(each, str)]
    usage = Usage(requests=1, input_tokens=scenario.INPUT_TOKENS, output_tokens=scenario.OUTPUT_TOKENS)
    return ScriptedModel([ModelStep(output=output or [assistant_message("".join(parts))], usage=usage)])


class ScenarioModel(Model):
    async def get_response(self, **call):
        return await scripted([each async for each in scenario.model([*map(message, call["input"])])]).get_response(
            **call
        )

    async def stream_response(self, *args, **options):
        parts, delta = [], "response.output_text.delta"
        async for part in scenario.model([*map(message, args[1])]):
            parts.append(part)
            if isinstance(part, str):
                yield ResponseTextDeltaEvent.model_construct(type=delta, delta=part)
        async for event in scripted(parts).stream_response(*args, **options):
            if event.type != delta:
                yield event


def bot(pay=None, *, asks=True):
    tools = [function_tool(pay or scenario.pay), function_tool(scenario.refund, needs_approval=asks)]
    return Agent(name="bot", instructions=world.prompt, model=ScenarioModel(), tools=tools)


def calling(tool, arguments=None):
    """Return a model that calls a tool, and then answers. A third request fails."""
    return ScriptedModel([[function_call(tool, arguments or {}, call_id="a")], [assistant_message("ok")]])


async def answer(agent, text="go", **options):
    return (await run_agent(agent, text, **options)).final_output


@tallystick.workflow
async def turn(agent, text):
    session = TallystickSessions(agent.client).session(agent.name)
    return (await run_agent_streamed(bot(), text, session=session)).final_output


class TestScenario(scenario.DurableScenario, SavedTurns, MissedTurns):
    turn = staticmethod(turn)

    async def saved_turn(self, agent, text, pay=None, **options):
        await run_agent(bot(pay), text, session=TallystickSessions(agent.client).session(agent.name), **options)

    async def conversation(self, client, name):
        return [*map(message, await TallystickSessions(client).session(name).get_items())]

    def test_a_retry_adds_the_whole_turn_if_its_first_part_was_cleared(self):
        async def clearing(_cluster, client):
            async with client.worker(self.turn):
                with pytest.raises(ConnectionError):
                    await (run := await client.agent("ann").start(self.turn, "fail")).result()
                await TallystickSessions(client).session("ann").clear_session()
                await self._say(client, "hi")
                world.is_down = False
                await run.retry()
                await run.result()
            return [each.text for each in await self.conversation(client, "ann") if each.text]

        assert scenario.simulate(clearing) == ["hi", "done: hi", "fail", "booked 2", "done: fail"]

    def test_a_later_part_has_the_whole_turn_if_the_first_was_cleared(self):
        timeouts_s, seen = iter([3, 4]), []

        async def body(agent):
            if timeout_s := next(timeouts_s, None):
                with outside_runs():
                    await TallystickSessions(agent.client).session("ann").clear_session()
            try:
                async with asyncio.timeout(timeout_s):
                    await self.saved_turn(agent, "twice")
            finally:
                with outside_runs():
                    seen.append([each.text for each in await self.conversation(agent.client, "ann") if each.text])

        execute(body, retries=2)
        whole = ["twice", "booked 3", "booked 4", "done: twice"]
        assert seen == [whole[:2], whole[:3], whole, whole]

    def test_a_replay_reads_a_session_only_for_the_models_history(self):
        class Session:
            session_id = "ann"

            async def get_items(self, limit=None):
                reads[-1] += limit != 1
                return items[-(limit or 0) :]

            async def add_items(self, new):
                items.extend(new)

        async def body(_agent):
            world.is_down = not reads
            reads.append(0)
            await run_agent(bot(), "fail", session=Session())

        reads, items = [], []
        execute(body, retries=1)
        assert (reads[2:], len(items)) == ([1], 4)


class TestDefaults(ApprovedDefaults):
    async def buy_with(self, refund):
        tools = [function_tool(scenario.pay), function_tool(refund, needs_approval=True)]
        return (await run_agent(bot().clone(tools=tools), "buy")).new_items[-2].output


class TestLoop(LoopChecks, DeployedQuestions, InterruptedLoops, ParallelTurns):
    async def say(self, text, *, pay=None, asks=True, name="bot", **options):
        return await answer(bot(pay, asks=asks).clone(name=name), text, **options)


@pytest.mark.long(keep=1)
@pytest.mark.parametrize("on_stream", [None, lambda _: None])
def test_an_agent_as_a_tool_repeats_nothing_after_its_approval(on_stream):
    model = calling("clerk", {"input": "buy"})
    boss = Agent(name="boss", model=model, tools=[bot().as_tool("clerk", "Buys.", on_stream=on_stream)])
    assert execute(lambda _: answer(boss, context={"user": 7}), [True]) == "ok"
    assert (model.calls[-1].input[-1]["output"], PROGRAM["warnings"]) == ("done: buy", ())
    assert list(world.bank.values()) == [9, 9, -5]
    assert set(world.begun.values()) == {1}


@pytest.mark.long(keep=1)
@pytest.mark.parametrize("wrap", [lambda agent: agent, agents.handoff])
def test_a_handoff_and_a_turn_of_the_last_agent_with_a_named_model(wrap):
    replies = [function_call("pay", {"amount": 3}, call_id="b"), assistant_message("paid"), assistant_message("bye")]
    model = ScriptedModel([[each] for each in replies])

    class Provider(agents.ModelProvider):
        def get_model(self, _name):
            return model

    clerk = Agent(name="clerk", model="small", tools=[function_tool(scenario.pay)])
    desk = Agent(name="desk", model=calling("transfer_to_clerk"), handoffs=[wrap(clerk)])
    clerk.handoffs.append(desk)

    async def body(_):
        first = await run_agent(desk, "go", run_config={"model_provider": Provider()})
        return [first.final_output, await answer(first.last_agent, run_config={"model": model})]

    assert execute(body) == ["paid", "bye"]
    assert list(world.begun.values()) == [1]


@pytest.mark.parametrize("is_retried", [False, True])
def test_a_turn_that_exceeds_max_turns_is_saved_once_as_far_as_it_got(is_retried):
    most = iter([1, 5, 5])  # Only a retry uses the higher limit.

    async def body(agent):
        session = TallystickSessions(agent.client).session("ann")
        with nullcontext() if is_retried else suppress(agents.MaxTurnsExceeded):
            await run_agent(bot(), "twice", session=session, max_turns=next(most))
        return [text for each in await session.get_items() if (text := message(each).text)]

    assert execute(body, retries=is_retried) == ["twice", "booked 3", *["booked 4", "done: twice"] * is_retried]
    assert (set(world.begun.values()), PROGRAM["warnings"]) == ({1}, ())


def test_a_relaxed_guardrail_does_not_revive_a_turn_whose_error_was_handled():
    trips = iter([True, False])

    @agents.input_guardrail(run_in_parallel=False)
    async def guard(*_):
        return agents.GuardrailFunctionOutput(None, tripwire_triggered=next(trips))

    async def body(_agent):
        with suppress(agents.InputGuardrailTripwireTriggered):
            return await answer(bot().clone(input_guardrails=[guard]), "twice")

    assert (execute(body), world.bank) == (None, {})


@pytest.mark.long(keep=1)
@pytest.mark.parametrize("asker", ["input guardrail", "output guardrail", "needs_approval"])
def test_a_suspension_beside_a_tool_is_not_reported_as_its_fatal_exception(asker, monkeypatch):
    async def ask(*_):
        await tallystick.current_run().agent.ask("Sure?")
        return asker != "needs_approval" and agents.ToolGuardrailFunctionOutput.allow()

    async def body(_agent):
        asyncio.get_running_loop().set_exception_handler(lambda _, context: reports.append(context["message"]))
        return await answer(desk)

    desk, reports = bot(), []
    if asker == "input guardrail":
        desk.tools[0].tool_input_guardrails = [agents.ToolInputGuardrail(ask)]
    elif asker == "output guardrail":
        desk.tools[0].tool_output_guardrails = [agents.ToolOutputGuardrail(ask)]
    else:
        desk.tools[0].needs_approval = ask
    monkeypatch.setitem(scenario.SCRIPTS, "go", [[("refund", 3), ("pay", 4)]])
    assert (execute(body, [True, True]), reports) == ("done: go", [])


def test_a_lower_limit_holds_the_run_before_a_fallback_repeats_a_finished_turn():
    most = iter([5, 2, 5])

    async def body(_agent):
        try:
            return await answer(bot(), "twice", max_turns=next(most))
        except agents.MaxTurnsExceeded:
            await pay_in_step(7)

    async def deploy_and_roll_back(_cluster, client):
        async with client.worker(replayed):
            run = await client.agent("ann").start(replayed)
            assert (await is_held(run)).divergence.code == "new_error"
            assert await run.result() == "done: twice"
        assert not (await run.info()).warnings

    PROGRAM["body"] = body
    with patch("tallystick.workflows.hold.HOLD_S", 100):
        scenario.simulate(deploy_and_roll_back)
    assert list(world.bank.values()) == [3, 4]


def test_the_answer_of_an_error_handler_is_in_the_output():
    handlers = {"max_turns": lambda _: "Too long."}
    result = execute(lambda _: answer(bot(), "twice", max_turns=1, error_handlers=handlers))
    assert [result] == PROGRAM["output"] == ["Too long."]


def test_an_agent_in_a_guardrail_is_durable():
    @agents.input_guardrail
    async def check(*_):
        await Runner.run(bot().clone(name="guard"), "check")
        return agents.GuardrailFunctionOutput(None, tripwire_triggered=False)

    execute(lambda _: answer(bot().clone(input_guardrails=[check]), "buy"), [True])
    assert set(world.begun.values()) == {1}


class Bank(MCPServer):
    name = "bank"
    connect = cleanup = list_prompts = get_prompt = None

    async def list_tools(self, *_):
        return [types.Tool(name="pay", inputSchema={"type": "object"})]

    async def call_tool(self, _name, arguments, **_):
        return types.CallToolResult(content=[types.TextContent(type="text", text=await scenario.pay(**arguments))])


def test_the_tool_of_an_mcp_server_is_approved_and_called_once():
    agent = Agent(name="bot", model=calling("pay", {"amount": 4}), mcp_servers=[Bank(require_approval="always")])
    execute(lambda _: answer(agent), [True])
    assert list(world.begun.values()) == [1]
    assert agent.model.calls[-1].input[-1]["output"] == [{"type": "input_text", "text": "booked 4"}]


def test_the_approval_of_a_hosted_tool_is_a_question():
    request = McpApprovalRequest(id="r", arguments="{}", name="pay", server_label="bank", type="mcp_approval_request")
    model = ScriptedModel([[request], [assistant_message("ok")]])
    tool = agents.HostedMCPTool({"type": "mcp", "server_label": "bank", "require_approval": "always"})
    execute(lambda _: answer(Agent(name="bot", model=model, tools=[tool])), [False])
    assert model.calls[-1].input[-1]["approve"] is False


@pytest.mark.long(keep=1)
@pytest.mark.parametrize(
    ("answers", "told"),
    [([], "not been made"), ([True], "not been made"), ([True, True], "may or may not")],
    ids=["at the first approval", "at the second approval", "in the call"],
)
def test_a_turn_that_is_cut_off_is_saved_without_an_open_hosted_approval(answers, told):
    call = {"arguments": "{}", "name": "pay", "server_label": "bank"}
    first, second = (McpApprovalRequest(id=id_, type="mcp_approval_request", **call) for id_ in "ab")
    made = McpCall(id="made", type="mcp_call", approval_request_id="a", output="paid", **call)
    replies = [[ResponseReasoningItem(id="why", summary=[], type="reasoning"), first], [made, second]]

    class Hosting(ScenarioModel):
        async def get_response(self, **_call):
            return agents.ModelResponse(replies.pop(0), Usage(), None) if replies else await asyncio.Event().wait()

    async def body(agent):
        session = TallystickSessions(agent.client).session("ann")
        tool = agents.HostedMCPTool({"type": "mcp", "server_label": "bank", "require_approval": "always"})
        hosting = Agent(name="bot", model=Hosting(), tools=[tool])
        await agent.first(turn=answer(hosting, session=session), late=agent.sleep(60))
        return await session.get_items()

    items = execute(body, answers)
    names = [each.get("id") or each.get("content") or each["approve"] for each in items]
    assert names == ["go", "why", "a", *([True, "made", "b"] if answers else []), False]
    assert told in items[-1]["reason"]


@pytest.mark.long(keep=1)
@pytest.mark.parametrize("amount", [1, 100, "100"])
async def test_a_function_asks_for_the_same_approvals_as_in_the_sdk(amount):
    async def is_large(_context, arguments, _id):
        return arguments["amount"] == 100

    def agent():
        tool = function_tool(scenario.pay, needs_approval=is_large)
        return Agent(name="bot", model=calling("pay", {"amount": amount}), tools=[tool])

    asked, durable = len((await Runner.run(agent(), "go")).interruptions), agent()
    await asyncio.to_thread(execute, lambda _: answer(durable), [False] * asked)
    assert len(world.bank) == 1 - asked


class Receipt(BaseModel):
    number: int


@pytest.mark.long(keep=1)
@pytest.mark.parametrize(
    "output", [{"b": 1, "a": None}, (1, 2), Receipt(number=1), [agents.ToolOutputImage(file_id="f")], OSError(), "slow"]
)
def test_the_model_sees_what_it_would_without_the_adapter(output):
    @function_tool(timeout=1)
    async def look():
        world.begun["look"] += 1
        if isinstance(output, Exception):
            raise output
        return await asyncio.sleep(5 * (output == "slow"), output)

    plain, durable = [Agent(name="bot", model=calling("look"), tools=[look]) for _ in range(2)]
    scenario.simulate(lambda *_: Runner.run(plain, "go"))
    execute(lambda _: answer(durable))
    assert durable.model.calls[-1].input == plain.model.calls[-1].input
    assert world.begun["look"] == 1


def test_a_tool_gives_the_final_output_with_its_type():
    @function_tool
    async def book():
        return Receipt(number=7)

    agent = Agent(
        "bot", model=calling("book"), tools=[book], output_type=Receipt, tool_use_behavior="stop_on_first_tool"
    )

    async def body(_):
        return (await answer(agent)).number

    assert execute(body) == 7


class Reminder(Receipt):
    days: int = 14


class Letter(BaseModel):
    content: Receipt


def test_the_final_output_of_a_tool_keeps_the_classes_of_its_parts():
    @function_tool
    async def write():
        return Letter(content=Reminder(number=7, days=3))

    agent = Agent(
        "bot", model=calling("write"), tools=[write], output_type=Letter, tool_use_behavior="stop_on_first_tool"
    )

    async def body(_):
        return repr((await answer(agent)).content)

    assert execute(body) == "Reminder(number=7, days=3)"


@pytest.mark.long(keep=1)
@pytest.mark.parametrize("limit", [None, 1])
def test_another_session_gets_equal_turns_once_each_although_its_answers_are_lost(limit):
    items = []

    class Flaky:
        session_id, session_settings = "s", agents.SessionSettings(limit=limit)

        async def get_items(self, limit=None):
            return items[-(limit or 0) :]

        async def add_items(self, new):
            items.extend(new)
            raise ConnectionError

    async def body(_):
        return [len((await run_agent(bot(), "hi", session=Flaky())).to_input_list()) for _ in range(2)]

    assert execute(body) == [2, 3 if limit else 4]
    assert [message(each).text for each in items] == ["hi", "done: hi"] * 2


def test_a_tool_that_cannot_be_stored_is_refused_also_in_a_subagent():
    clerk = bot().clone(tools=[agents.LocalShellTool(executor=str)])
    boss = Agent(name="boss", model=calling("clerk", {"input": "hi"}), tools=[clerk.as_tool("clerk", "Works.")])
    with pytest.raises(agents.UserError, match="cannot be made durable with a LocalShellTool"):
        execute(lambda _: answer(boss))


def test_no_step_retries_the_limit_on_turns():
    @tallystick.step
    async def converse():
        await Runner.run(bot(), "buy", max_turns=1)

    with pytest.raises(agents.MaxTurnsExceeded):
        execute(lambda _: converse())
    assert world.begun["buy", 0] == 1


@pytest.mark.parametrize("trips", [False, True])
def test_the_output_has_only_text_that_the_guardrails_have_passed(trips):
    guardrail = agents.OutputGuardrail(lambda *_: agents.GuardrailFunctionOutput(None, trips))

    async def body(_):
        try:
            return await answer(bot().clone(output_guardrails=[guardrail]))
        except agents.OutputGuardrailTripwireTriggered:
            return ""

    assert execute(body) == "".join(PROGRAM["output"]) == ("" if trips else "done: go")


def test_the_guardrail_of_a_tool_sees_an_output_that_is_not_json():
    def hide(data):
        verdict = agents.ToolGuardrailFunctionOutput
        return verdict.reject_content("hidden") if isinstance(data.output, set) else verdict.allow()

    @function_tool(tool_output_guardrails=[agents.ToolOutputGuardrail(hide)])
    async def look():
        return {"private"}

    agent = Agent(name="bot", model=calling("look"), tools=[look], tool_use_behavior="stop_on_first_tool")
    assert execute(lambda _: answer(agent)) == "hidden"


def test_a_plain_function_gets_the_events():
    async def body(_):
        events = []
        await run_agent_streamed(bot(), "go", on_event=events.append)
        return events[-1].name

    assert execute(body) == "message_output_created"


def test_a_replay_does_not_change_the_session_again():
    async def body(agent):
        session = TallystickSessions(agent.client).session("ann")
        before = await session.get_items()
        await session.clear_session()
        await answer(bot(), session=session)
        await session.add_items([{"role": "user", "content": text} for text in "ab"])
        popped = await session.pop_item()
        await agent.sleep(5)
        return [before, popped["content"], len(await session.get_items())]

    assert execute(body) == [[], "b", 3]


@pytest.mark.parametrize("place", ["unrecorded", "recorded", "after the wait"])
def test_a_replay_is_held_before_a_change_that_an_older_worker_may_have_made(place):
    executions = []

    async def body(agent):
        session = TallystickSessions(agent.client).session("ann")
        executions.append(agent)
        if place != "after the wait":
            # 0.3.0 wrote to a session as if it were outside the run.
            with outside_runs() if place == "unrecorded" and len(executions) == 1 else nullcontext():
                await session.get_items()
                await session.add_items([{"role": "user", "content": "hello"}])
        await agent.sleep(5)
        await session.add_items([{"role": "user", "content": "bye"}])

    with held("new_call") if place == "unrecorded" else nullcontext():
        execute(body)


@pytest.mark.parametrize("is_recorded", [False, True])
def test_the_check_reports_a_change_that_an_older_worker_may_have_made(is_recorded):
    async def body(agent):
        with nullcontext() if is_recorded or checks else outside_runs():
            await TallystickSessions(agent.client).session("ann").add_items([{"role": "user", "content": "hello"}])
        await agent.receive()

    async def check(_cluster, client):
        async with client.worker(replayed):
            await has_status(await client.agent("ann").start(replayed), "waiting")
        checks.append("begun")
        assert [each.is_safe for each in await client.check_runs(replayed)] == [is_recorded]

    checks, PROGRAM["body"] = [], body
    scenario.simulate(check)


def test_the_replay_of_a_tool_warns_of_equal_steps_whose_order_is_left_to_chance():
    @tallystick.step
    async def draw():
        return "ticket"

    async def draw_after(delay_s):
        await asyncio.sleep(delay_s)
        return await draw()

    async def lottery():
        await asyncio.gather(draw_after(1), draw_after(2))
        await tallystick.current_run().agent.sleep(10)
        return "drawn"

    player = Agent(name="player", model=calling("lottery"), tools=[function_tool(lottery)])
    execute(lambda _: answer(player))
    assert ["could swap their results" in each for each in PROGRAM["warnings"]] == [True]


def test_a_removal_that_is_repeated_with_its_key_takes_one_item():
    async def program(_cluster, client):
        session = TallystickSessions(client).session("ann")
        await session.add_items([{"role": "user", "content": text} for text in "ab"])
        await session._pop_item("key")
        return await session._pop_item("key"), len(await session.get_items())

    assert scenario.simulate(program) == (None, 1)


def test_a_replay_counts_the_usage_of_subagents():
    boss = Agent(name="boss", model=calling("clerk", {"input": "go"}), tools=[bot().as_tool("clerk", "Buys.")])
    seen = []

    async def body(_):
        seen.append((await run_agent(boss, "go")).context_wrapper.usage.input_tokens)

    execute(body)
    assert seen == [scenario.INPUT_TOKENS] * 2


def test_streamed_text_that_a_guardrail_rejects_leaves_the_output():
    guardrail = agents.OutputGuardrail(lambda *_: agents.GuardrailFunctionOutput(None, tripwire_triggered=True))

    async def body(_):
        with pytest.raises(agents.OutputGuardrailTripwireTriggered):
            await run_agent_streamed(bot().clone(output_guardrails=[guardrail]), "go")

    execute(body)
    assert not PROGRAM["output"]


def test_hooks_that_get_text_for_an_object_cause_a_warning(caplog):
    @function_tool
    async def tags():
        return {"new"}

    agent = Agent(name="bot", model=calling("tags"), tools=[tags])
    execute(lambda _: answer(agent, hooks=agents.RunHooks()))
    assert "hooks get the result of the tool 'tags'" in caplog.text


def test_only_the_next_equal_call_of_a_failed_tool_gets_its_key():
    keys = []

    @function_tool
    async def transfer(amount: int):
        keys.append(tallystick.current_run().effect_key)
        if len(keys) == 1:
            raise ConnectionError

    calls = [[function_call("transfer", {"amount": each}, call_id=str(at))] for at, each in enumerate([1, 2, 1, 1])]
    model = ScriptedModel([*calls, [assistant_message("ok")]])
    execute(lambda _: answer(Agent(name="bot", model=model, tools=[transfer])))
    assert [keys.index(each) for each in keys] == [0, 1, 0, 3]


@pytest.mark.parametrize("is_step", [False, True])
def test_a_tool_may_not_ask_about_an_error_that_is_not_stored(is_step):
    async def card():
        raise ValueError(tallystick.current_run().effect_key)

    @function_tool
    async def transfer():
        try:
            await (tallystick.step(attempts=1)(card) if is_step else card)()
        except ValueError:
            await tallystick.current_run().agent.ask("Invoice?")

    bot = Agent(name="bot", model=calling("transfer"), tools=[transfer])
    if is_step:
        execute(lambda _: answer(bot), answers=[True])
    else:
        with pytest.raises(agents.UserError, match="NOT_RECORDED"):
            execute(lambda _: answer(bot))


def test_a_tool_that_waits_changes_a_session_once():
    async def body(agent):
        session = TallystickSessions(agent.client).session("notes")

        async def pay(amount: int) -> None:
            await session.add_items([{"role": "user", "content": str(amount)}] * 2)
            await session.pop_item()
            await agent.sleep(60)

        await TestLoop().pay_once(pay)
        return len(await session.get_items())

    assert execute(body) == 1


def test_a_replay_neither_saves_nor_takes_a_run_state_again():
    async def body(agent):
        session = TallystickSessions(agent.client).session("paused")
        before = await session.get_run_state()
        await session.save_run_state({"z": 1, "a": 2})
        await agent.sleep(60)
        taken = await session.pop_run_state()
        await agent.sleep(60)
        return [before, list(taken), await session.get_run_state()]

    assert execute(body) == [None, ["z", "a"], None]


def test_an_agent_without_the_adapter_gets_no_key_in_a_step(caplog):
    @tallystick.step
    async def shop():
        await Runner.run(bot(asks=False), "buy")

    warn_once.cache_clear()
    execute(lambda _: shop())
    assert not world.bank
    assert "share one key" in caplog.text
    assert ["share one key" in each for each in PROGRAM["warnings"]] == [True]


@pytest.mark.long(keep=1)
@pytest.mark.parametrize("ending", ENDINGS)
async def test_a_blocking_tool_can_ask(endpoints, namespace, ending):
    def call(_agent, tool):
        return answer(Agent(name="bot", model=model, tools=[function_tool(tool)]))

    model = calling("pay", {"amount": 2})

    await check_blocking_tool(endpoints, namespace, call, ending)


def test_runs_with_equal_prompts_for_two_customers_do_not_swap():
    customers, served = ["ann", "bob"], []

    def whose(ctx: agents.RunContextWrapper) -> str:
        return ctx.context["customer"]

    async def serve(customer):
        tools = [function_tool(whose)]
        clerk = Agent(name="bot", model=calling("whose"), tools=tools, tool_use_behavior="stop_on_first_tool")
        served.append((customer, (await run_agent(clerk, "hi", context={"customer": customer})).final_output))

    async def body(_):
        for customer in customers:
            await serve(customer)

    async def reorder(_cluster, client):
        async with client.worker(replayed):
            await has_status(run := await client.agent("ann").start(replayed), "waiting")
            customers.reverse()
            assert (await is_held(run)).divergence.code == "missing_call"
            assert served == [("ann", "ann"), ("bob", "bob")]
            await run.resolve("repeat")
            await run.result()

    PROGRAM["body"] = body
    scenario.simulate(reorder)
    assert served[2:] == [("bob", "bob"), ("ann", "ann")]


def test_an_approval_shows_a_very_large_integer_exactly():
    agent = bot().clone(model=calling("refund", {"amount": 2**70 + 1}))
    execute(lambda _: answer(agent), [False])
    assert str(2**70 + 1) in str(PROGRAM["question"])


@pytest.mark.long(keep=1)
@pytest.mark.parametrize("trips_again", [True, False])
def test_a_model_call_that_a_guardrail_has_cancelled_is_made_again_only_if_that_passes(trips_again):
    verdicts = iter([True, trips_again])

    @agents.input_guardrail
    async def check(*_):
        await asyncio.sleep(0.5)
        return agents.GuardrailFunctionOutput(None, next(verdicts))

    async def body(_):
        try:
            return await answer(bot().clone(input_guardrails=[check]))
        except agents.InputGuardrailTripwireTriggered:
            return "blocked"

    # The code has handled the first verdict, so the turn stays blocked.
    assert (execute(body), world.begun["go", 0]) == ("blocked", 1 if trips_again else 2)


def test_a_retry_asks_the_model_again_after_it_has_called_an_unknown_tool():
    confused = Agent(name="bot", model=calling("unknown"))
    assert execute(lambda _: answer(confused), retries=1) == "ok"


@pytest.mark.long
def test_a_retry_keeps_a_reply_that_only_a_bad_deploy_has_rejected():
    versions = iter([bot(asks=False), bot().clone(tools=[]), bot(asks=False)])
    assert execute(lambda _: answer(next(versions), "buy"), retries=1) == "done: buy"
    assert set(world.begun.values()) == {1}


@pytest.mark.long
def test_a_run_gets_its_cancel_at_the_same_place_after_a_guardrail_has_cancelled_a_call(caplog):
    cleanups = []

    @agents.input_guardrail
    async def block(*_):
        await asyncio.sleep(0.5)
        return agents.GuardrailFunctionOutput(None, tripwire_triggered=True)

    async def body(agent):
        with pytest.raises(agents.InputGuardrailTripwireTriggered):
            await answer(bot().clone(input_guardrails=[block]))
        await agent.update({"blocked": True})
        try:
            await PROGRAM["run"].cancel()
            await agent.sleep(100)
        except asyncio.CancelledError:
            await agent.sleep(10)
            cleanups.append("done")
            raise

    async def cancelled(_cluster, client):
        PROGRAM.update(body=body, run=await client.agent("ann").start(replayed))
        async with client.worker(replayed):
            await has_status(PROGRAM["run"], "cancelled")

    scenario.simulate(cancelled)
    assert (cleanups, world.begun["go", 0], caplog.text) == (["done"], 1, "")


@pytest.mark.parametrize("admits_first", [True, False])
def test_a_guardrail_that_decides_otherwise_in_a_replay_changes_no_call(admits_first):
    verdict = agents.ToolGuardrailFunctionOutput
    verdicts = iter([verdict.allow(), verdict.reject_content("no funds")][:: 1 if admits_first else -1])

    @function_tool(tool_input_guardrails=[agents.ToolInputGuardrail(lambda _: next(verdicts))])
    async def pay() -> str:
        return "paid"

    async def body(_):
        return (await run_agent(agent, "go")).new_items[1].output

    agent = Agent(name="bot", model=calling("pay"), tools=[pay])
    assert (execute(body) == "paid") is admits_first


@tallystick.workflow
async def nests_limit(agent):
    @function_tool
    async def delegate() -> str:
        async with agent.limit(limited["limit"]):
            return "entered"

    limited = {"limit": tallystick.Limit("nested", concurrency=1)}
    return await answer(Agent(name="outer", model=calling("delegate"), tools=[delegate]), tool_calls=limited)


@tallystick.workflow
async def pays_on_another_loop(_agent):
    @tallystick.step
    async def charge():
        return "paid"

    @function_tool
    def pay() -> str:
        return asyncio.run(charge())

    model = ScriptedModel([[function_call("pay", {}, call_id="1")], [assistant_message("Sorry.")]])
    await run_agent(Agent(name="bot", model=model, tools=[pay]), "Pay.")


async def test_a_step_that_could_not_run_in_a_tool_is_reported_although_the_sdk_catches_the_error(tmp_path, caplog):
    async with tallystick.connect(tmp_path / "agents") as client, client.worker(pays_on_another_loop):
        run = await client.agent("ann").start(pays_on_another_loop)
        await run.result(timeout_s=60)
        assert ["without asyncio.run" in each for each in (await run.info()).warnings] == [True]
    assert "tool pay of agent 'bot' failed (RuntimeError" in caplog.text


@simulated()
async def test_a_deadlock_in_a_tool_fails_the_run(cluster, client):
    with pytest.raises(agents.UserError, match="would wait forever"):
        await client.agent("a").run(nests_limit)


@tallystick.workflow
async def waits_twice_in_limited_tools(agent):
    happened.append("execution")

    @function_tool
    async def waits() -> str:
        await asyncio.gather(agent.sleep(20), agent.sleep(30))
        return "waited"

    limited = {"limit": tallystick.Limit("waiting", concurrency=1)}
    bots = [Agent(name=name, model=calling("waits"), tools=[waits]) for name in ("first", "second")]
    return await asyncio.gather(*(answer(each, tool_calls=limited) for each in bots))


@simulated()
async def test_a_run_is_not_replayed_for_a_permit_that_its_own_tool_holds(cluster, client):
    happened.clear()
    async with client.worker(waits_twice_in_limited_tools):
        run = await client.agent("a").start(waits_twice_in_limited_tools)
        await cluster.sleep(15)
        assert happened == ["execution"]
        assert await run.result(timeout_s=120) == ["ok", "ok"]


async def paying(agent, pay):
    await TestScenario().saved_turn(agent, "fail", pay)


@pytest.mark.long(keep=1)
@pytest.mark.parametrize("has_effect", [True, False])
async def test_an_effect_after_a_deadline_waits_for_a_blocking_tool_with_a_key(tmp_path, has_effect):
    await check_effect_after_deadline(tmp_path, paying, has_effect=has_effect)


@pytest.mark.long(keep=1)
@pytest.mark.parametrize("then_waits", [False, True])
async def test_a_blocking_tool_that_outlasts_a_deadline_leaves_a_warning(endpoints, namespace, then_waits):
    assert "paid" in await check_result_after_deadline(endpoints, namespace, paying, then_waits=then_waits)


@pytest.mark.parametrize("has_session", [False, True])
def test_a_retry_repeats_a_failed_tool_although_another_began_after_its_error(has_session, caplog, monkeypatch):
    monkeypatch.setattr("tallystick.integrations._adapter.parallel_tools.SETTLE_S", 0)
    calls = []

    async def mail() -> None:
        calls.append("mail")

    async def ship() -> None:
        calls.append("ship")
        if calls.count("ship") == 1:
            raise ConnectionError("down")

    async def book() -> None:
        await asyncio.sleep(1)

    async def body(agent):
        session = TallystickSessions(agent.client).session(agent.name) if has_session else None
        return await answer(Agent(name="bot", model=model, tools=tools), session=session)

    async def retrying(_cluster, client):
        async with client.worker(replayed):
            await has_status(run := await client.agent("ann").start(replayed), "failed")
            await run.retry()
            assert await run.result(timeout_s=60) == "ok"

    tools = [function_tool(each, failure_error_function=None) for each in (mail, ship, book)]
    model = ScriptedModel(
        [[function_call(each.name, {}, call_id=each.name) for each in tools], [assistant_message("ok")]]
    )
    PROGRAM["body"] = body
    scenario.simulate(retrying)
    assert calls == ["mail", "ship", "ship"]
    assert "its model continues" not in caplog.text


class Ordering(ScenarioModel):
    async def get_response(self, **call):
        results = sorted(each["output"] for each in call["input"] if "output" in each)
        calls = [function_call(name, {}, call_id=name) for name in ("ship", "book")]
        return await ScriptedModel([[assistant_message(" ".join(results))] if results else calls]).get_response(**call)


async def ordering(_agent, ship, book):
    tools = [function_tool(each, failure_error_function=None) for each in (ship, book)]
    return await answer(Agent(name="bot", model=Ordering(), tools=tools))


def test_a_replay_does_not_wait_for_a_tool_that_has_raised_a_cancel_by_itself():
    durations_s = []

    async def look() -> None:
        await asyncio.sleep(1)
        raise asyncio.CancelledError

    async def body(_agent):
        began_s = asyncio.get_running_loop().time()
        await answer(Agent(name="bot", model=calling("look"), tools=[function_tool(look)]))
        durations_s.append(asyncio.get_running_loop().time() - began_s)

    execute(body)
    assert len(durations_s) == 2
    assert durations_s[1] < 1  # The clock is simulated.


class TestParallelErrors(ParallelToolSteps):
    turn = staticmethod(ordering)


@pytest.mark.parametrize("is_caught", [False, True])
async def test_a_blocking_tool_keeps_its_result_if_the_tool_beside_it_fails(tmp_path, monkeypatch, is_caught):
    await check_result_beside_error(tmp_path, monkeypatch, ordering, is_caught=is_caught)


async def test_a_blocking_tool_that_outlasts_a_cancel_keeps_its_result(endpoints, namespace):
    await check_late_result(endpoints, namespace, paying, TestScenario().conversation)


async def changed_during_approval(client, **changes):
    def deploy(version):
        PROGRAM["body"] = lambda agent: answer(version, "buy", session=TallystickSessions(agent.client).session("ann"))

    deploy(bot())
    async with client.worker(replayed):
        await has_status(run := await client.agent("ann").start(replayed), "waiting")
    deploy(bot().clone(**changes))
    return run


def test_a_check_does_not_warn_of_a_turn_that_only_its_own_replay_has_stopped(caplog):
    async def check(_cluster, client):
        await changed_during_approval(client, tools=bot().tools[:1])
        warn_once.cache_clear()
        caplog.clear()
        assert (await client.check_runs(replayed))[0].divergence.stored_call == "approval/refund"
        assert "stopped after" not in caplog.text

    scenario.simulate(check)


def test_the_cancelled_run_of_a_renamed_agent_ends_after_one_decision():
    async def cancel(_cluster, client):
        run = await changed_during_approval(client, name="renamed")
        await run.cancel()
        async with client.worker(replayed):
            assert (await is_held(run)).divergence.code == "changed_arguments"
            await run.resolve("repeat")
            await has_status(run, "cancelled")
        assert [each async for each in client.questions(holds=True)] == []

    scenario.simulate(cancel)


@pytest.mark.long(keep=1)
@pytest.mark.parametrize("is_retried", [False, True])
@pytest.mark.parametrize("run", [run_agent, run_agent_streamed])
def test_a_turn_that_is_cut_off_keeps_the_text_before_each_tool_call_once(run, is_retried):
    calls = [[assistant_message(name), function_call(name, {"amount": 1}, call_id=name)] for name in ("pay", "refund")]
    talking = bot().clone(model=ScriptedModel([*calls, [assistant_message("ok")]]))
    prompt = [{"role": "assistant", "content": "hi"}, {"role": "user", "content": "go"}]
    timeouts_s = iter([20])

    async def body(agent):
        session = TallystickSessions(agent.client).session("ann")
        if is_retried:
            await asyncio.wait_for(run(talking, prompt, session=session), next(timeouts_s, None))
        else:
            await agent.first(turn=run(talking, prompt, session=session), late=agent.sleep(20))
        return [each.text for each in map(message, await session.get_items()) if each.role != "tool"]

    texts = execute(body, [True] * is_retried, retries=int(is_retried))
    assert texts == ["hi", "go", "pay", "", "refund", "", *["ok"] * is_retried]


@pytest.mark.slow
async def test_waiting_tools_do_not_use_up_their_pool(endpoints, namespace):
    await check_waiting_tools(endpoints, namespace, ordering)


@pytest.mark.slow
async def test_a_plain_step_in_a_tool_can_write(endpoints, namespace):
    await check_plain_steps(endpoints, namespace, ordering)
