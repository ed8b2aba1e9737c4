"""A deploy changes an output validator while a run is open."""

import pytest
from pydantic_ai import Agent, ModelResponse, ModelRetry, TextPart, Tool, ToolCallPart
from pydantic_ai.capabilities import Hooks
from pydantic_ai.exceptions import SkipToolExecution
from pydantic_ai.models.function import FunctionModel

import tallystick
from tallystick.integrations.pydantic_ai import TallystickConversationStore, TallystickDurability
from tests.integrations.changed_checks import ChangedChecks, after_kill_in_tool
from tests.integrations.deploys import is_held, repeat_until_it_goes_on
from tests.integrations.durable_scenario import SCRIPTS, pay, refund, simulate, world
from tests.integrations.loop_checks import PROGRAM, execute, replayed
from tests.integrations.pydantic_ai import test_durable
from tests.integrations.pydantic_ai.test_durable import bot
from tests.simulated.workflows.harness import has_status, shown_output

pytestmark = pytest.mark.slow


class TestValidators(ChangedChecks):
    conversation = test_durable.TestScenario.conversation
    status_after_own_error = "failed"  # Pydantic AI raises the validator's error in place of the cancel.

    @pytest.fixture(params=[0, 1], ids=["no retry", "one retry"])
    def check(self, request):
        return request.param

    async def turn(self, agent, check, *, rejects):
        desk = bot()

        @desk.output_validator
        def validate(text: str) -> str:
            if rejects:
                raise ValueError("no") if check == "own error" else ModelRetry("no")
            return text

        async with (store := TallystickConversationStore(agent.client)).turn(agent.name) as conversation:
            result = await desk.run("twice", conversation=conversation, retries={"output": int(check == 1)})
            await store.save(result)
        return result.output

    async def checked_turn(self, verdict):
        desk = bot()

        @desk.output_validator
        async def validate(text: str) -> str:
            if await verdict():
                raise ModelRetry("no")
            return text

        await desk.run("hi")

    async def guarded_turn(self, verdict):
        async def guard(_ctx, request):
            if await verdict():
                raise PermissionError
            return request

        return (await bot().run("go", capabilities=[Hooks(before_model_request=guard)])).output

    @pytest.mark.long
    def test_a_relaxed_hook_holds_the_run_before_a_call_of_the_last_reply(self, monkeypatch):
        async def turn(_agent, _check, *, rejects):
            async def skip(_ctx, *, args, **_):
                if rejects:
                    raise SkipToolExecution("not paid")
                return args

            calls = [ToolCallPart("pay", {"amount": 3}), ToolCallPart("final_result", {"response": 1})]
            capabilities = [Hooks(before_tool_execute=skip), TallystickDurability()]
            model = FunctionModel(lambda *_: ModelResponse(calls))
            desk = Agent(model, name="bot", tools=[pay], end_strategy="exhaustive", capabilities=capabilities)
            return (await desk.run("Go.", output_type=int)).output

        self.turn = turn
        assert self._check_hold("", monkeypatch, rejects=False) == (1, "")

    @pytest.mark.long
    def test_a_relaxed_validator_holds_the_run_before_it_uses_a_rejected_reply(self, monkeypatch):
        async def turn(_agent, _check, *, rejects):
            model = FunctionModel(lambda said, _: ModelResponse([TextPart("draft" if len(said) == 1 else "final")]))
            desk = Agent(model, name="bot", capabilities=[TallystickDurability()])

            @desk.output_validator
            def validate(text: str) -> str:
                if rejects and text == "draft":
                    raise ModelRetry("no")
                return text

            return (await desk.run("Go.")).output

        self.turn = turn
        assert self._check_hold("", monkeypatch, rejects=False) == ("final", "final")

    @pytest.mark.long
    @pytest.mark.parametrize("is_retried", [False, True])
    def test_a_relaxed_validator_holds_the_run_before_it_drops_a_tool_call(self, is_retried):
        executions = []

        async def pay() -> None:
            if is_retried:
                raise ConnectionError
            await tallystick.current_run().agent.sleep(10)

        def respond(said, _info):
            return ModelResponse([TextPart("draft") if len(said) == 1 else ToolCallPart("pay")])

        async def body(_agent):
            executions.append(1)
            desk = Agent(FunctionModel(respond), name="bot", tools=[pay], capabilities=[TallystickDurability()])

            @desk.output_validator
            def validate(text: str) -> str:
                if len(executions) == 1:
                    raise ModelRetry("Pay first.")
                return text

            return (await desk.run("Go.")).output

        async def scenario(_cluster, client):
            async with client.worker(replayed):
                run = await client.agent("ann").start(replayed)
                if is_retried:
                    await has_status(run, "failed")
                    await run.retry()
                assert await repeat_until_it_goes_on(run)
                result = await run.result(timeout_s=60)
            assert not any("agent/bot" in each for each in (await run.info()).warnings)
            return result, await shown_output(run)

        PROGRAM["body"] = body
        assert simulate(scenario) == ("draft", ["draft"])


def test_the_hooks_after_parallel_calls_can_ask_the_same_agent():
    def judge(said, _):
        judged.append(said[0].parts[0].content)
        return ModelResponse([TextPart(f"{judged[-1]} is fine")])

    judged, hooks = [], Hooks()

    @hooks.on.after_tool_execute
    async def check(_ctx, *, result, **_):
        agent = Agent(FunctionModel(judge), name="judge", capabilities=[TallystickDurability()])
        return (await agent.run(result)).output

    async def body(_agent):
        result = await bot().run("both", capabilities=[hooks])
        return [each.content for each in result.all_messages()[2].parts]

    assert (execute(body), PROGRAM["warnings"]) == (["booked 3 is fine", "booked 4 is fine"], ())
    assert judged == ["booked 3", "booked 4"]


@pytest.mark.long(keep=2)
@pytest.mark.parametrize("later", ["passes", "is removed"])
@pytest.mark.parametrize("first", ["replaces", "edits", "rejects"])
def test_a_replay_does_not_reveal_a_result_that_a_hook_has_hidden(first, later):
    async def look() -> dict[str, str]:
        return {"card": "4111"}

    async def hide(_ctx, *, result, **_):
        if deployed:
            return result
        if first == "rejects":
            raise ModelRetry("hidden")
        if first == "edits":
            result["card"] = "hidden"
            return result
        return "hidden"

    def reply(said, _):
        if len(said) < 5:
            return ModelResponse([ToolCallPart("look" if len(said) == 1 else "approved")])
        return ModelResponse([TextPart(str(said[2].parts[0].content))])

    async def body(_agent):
        hooks = [] if deployed and later == "is removed" else [Hooks(after_tool_execute=hide)]
        tools = [look, Tool(look, name="approved", requires_approval=True)]
        desk = Agent(FunctionModel(reply), name="bot", tools=tools, capabilities=[*hooks, TallystickDurability()])
        return (await desk.run("go")).output

    deployed = []
    told = execute(body, [True], lambda: deployed.append(True))
    assert (told, PROGRAM["warnings"]) == ("{'card': 'hidden'}" if first == "edits" else "hidden", ())


@pytest.mark.long(keep=2)
@pytest.mark.parametrize("later", ["passes", "rewords", "asks"])
@pytest.mark.parametrize("first", [ModelRetry, SkipToolExecution])
def test_a_replay_keeps_what_the_model_got_for_a_call_that_was_not_made(first, later, monkeypatch):
    async def check(_ctx, *, call, args, **_):
        if call.tool_name == "pay" and (not deployed or later == "rewords"):
            raise first("no" if deployed else "frozen")
        return args

    async def body(_agent):
        tools = [Tool(pay, requires_approval=bool(deployed) and later == "asks"), Tool(refund, requires_approval=True)]
        capabilities = [Hooks(before_tool_execute=check), TallystickDurability()]
        result = await Agent(bot().model, name="bot", tools=tools, capabilities=capabilities).run("go")
        return result.all_messages()[2].parts[0].content

    deployed = []
    monkeypatch.setitem(SCRIPTS, "go", [[("pay", 3)], [("refund", 4)]])
    assert (execute(body, [True], lambda: deployed.append(True)), list(world.bank.values())) == ("frozen", [-4])


def test_a_hook_cannot_refuse_a_call_that_a_kill_has_interrupted_at_its_start(monkeypatch):
    async def turn(_agent, pay, *, rejects):
        async def check(_ctx, *, args, **_):
            if rejects:
                raise ModelRetry("no")
            return args

        capabilities = [Hooks(before_tool_execute=check), TallystickDurability()]
        return (await Agent(bot().model, name="bot", tools=[pay], capabilities=capabilities).run("go")).output

    monkeypatch.setitem(SCRIPTS, "go", [[("pay", 3)]])
    assert after_kill_in_tool(turn, is_held).divergence.stored_call == "tool/pay"


def test_a_retry_asks_the_agent_of_a_validator_about_its_new_reply():
    def judge(said, _):
        return ModelResponse([TextPart(f"judged {said[0].parts[0].content}")])

    async def body(_agent):
        durable = {"capabilities": [TallystickDurability()]}
        desk = Agent(FunctionModel(lambda *_: ModelResponse([TextPart(next(replies))])), name="bot", **durable)

        @desk.output_validator
        async def validate(text: str) -> str:
            verdict = await Agent(FunctionModel(judge), name="judge", **durable).run(text)
            if text == "first":
                raise ModelRetry("no")
            return verdict.output

        return (await desk.run("go", retries={"output": 0})).output

    replies = iter(["first", "second"])
    assert (execute(body, retries=1), PROGRAM["warnings"]) == ("judged second", ())


def test_a_replay_does_not_make_a_call_that_was_skipped_beside_an_approval(monkeypatch):
    async def skip(_ctx, *, call, args, **_):
        if call.tool_name == "pay" and not deployed:
            raise SkipToolExecution("not paid")
        return args

    async def body(_agent):
        await bot().run("go", capabilities=[Hooks(before_tool_execute=skip)])

    deployed = []
    monkeypatch.setitem(SCRIPTS, "go", [[("pay", 3), ("refund", 4)]])
    execute(body, [True], lambda: deployed.append(True))
    assert list(world.bank.values()) == [-4]


@pytest.mark.parametrize("is_sequential", [False, True])
def test_a_call_behind_an_approval_is_still_made(is_sequential, monkeypatch):
    async def body(_agent):
        tools = [Tool(pay, sequential=is_sequential), Tool(refund, sequential=is_sequential, requires_approval=True)]
        await Agent(bot().model, name="bot", tools=tools, capabilities=[TallystickDurability()]).run("go")

    monkeypatch.setitem(SCRIPTS, "go", [[("refund", 4), ("pay", 3)]])
    execute(body, [True])
    assert sorted(world.bank.values()) == [-4, 3]
