"""`TallystickDurability` on a simulated cluster."""

import asyncio
import json
from contextlib import asynccontextmanager, nullcontext, suppress

import pytest
from pydantic import BaseModel, Field
from pydantic_ai import (
    Agent,
    ApprovalRequired,
    ModelResponse,
    ModelRetry,
    RunContext,
    TextPart,
    Tool,
    ToolCallPart,
    UnexpectedModelBehavior,
    UsageLimitExceeded,
    UsageLimits,
)
from pydantic_ai.capabilities import AbstractCapability
from pydantic_ai.conversation_store import ConversationConflict
from pydantic_ai.exceptions import FallbackExceptionGroup, ModelHTTPError, ModelRateLimitError
from pydantic_ai.models.fallback import FallbackModel
from pydantic_ai.models.function import DeltaToolCall, FunctionModel
from pydantic_ai.toolsets import AbstractToolset, DynamicToolset, FunctionToolset
from pydantic_ai.usage import RequestUsage

import tallystick
from tallystick.integrations.pydantic_ai import TallystickConversationStore, TallystickDurability
from tallystick.runs.serialization import own_objects
from tests.integrations import durable_scenario as scenario
from tests.integrations.approved_defaults import ApprovedDefaults
from tests.integrations.deployed_questions import DeployedQuestions
from tests.integrations.deploys import is_held
from tests.integrations.durable_scenario import Message, world
from tests.integrations.late_results import check_effect_after_deadline, check_late_result, check_result_after_deadline
from tests.integrations.loop_checks import (
    ENDINGS,
    PROGRAM,
    LoopChecks,
    check_blocking_tool,
    execute,
    held,
    replayed,
    take_time,
)
from tests.integrations.missed_turns import MissedTurns
from tests.integrations.parallel_turns import ParallelTurns
from tests.integrations.saved_turns import InterruptedLoops, SavedTurns
from tests.simulated.workflows.harness import has_status

pytestmark = pytest.mark.slow
ROLES = {"user-prompt": "user", "text": "assistant", "tool-return": "tool", "retry-prompt": "tool"}


def plain(messages):
    return [
        Message(ROLES[part.part_kind], part.content) if part.part_kind in ROLES else Message("assistant", calls=1)
        for message in messages
        for part in message.parts
        if part.part_kind in (*ROLES, "tool-call")
    ]


async def stream(messages, _info):
    async for part in scenario.model(plain(messages)):
        yield part if isinstance(part, str) else {part.id: DeltaToolCall(part.name, json.dumps(part.arguments))}


class ScenarioModel(FunctionModel):
    @asynccontextmanager
    async def request_stream(self, *args, **options):
        async with super().request_stream(*args, **options) as response:
            yield response
            response._usage = RequestUsage(input_tokens=scenario.INPUT_TOKENS, output_tokens=scenario.OUTPUT_TOKENS)


async def respond(messages, _info):
    """The ids of its tool calls repeat in each reply."""
    parts = [each async for each in scenario.model(plain(messages))]
    if isinstance(parts[0], str):
        return ModelResponse([TextPart("".join(parts))])
    return ModelResponse([ToolCallPart(each.name, each.arguments, str(at)) for at, each in enumerate(parts)])


def bot(pay=None, *, asks=True, name="bot", **options):
    tools = [pay or scenario.pay, Tool(scenario.refund, requires_approval=asks)]
    model, durability = ScenarioModel(respond, stream_function=stream), TallystickDurability(**options)
    return Agent(model, name=name, instructions=world.prompt, tools=tools, capabilities=[durability])


async def answer(agent, text="buy"):
    return (await agent.run(text)).output


@tallystick.workflow
async def turn(agent, text):
    store = TallystickConversationStore(agent.client)
    async with store.turn(agent.name) as conversation:
        result = await bot().run(text, conversation=conversation)
        try:
            await store.save(result)
        except ConversationConflict:
            newer = await store.load(agent.name)
            newer.messages.extend(result.new_messages())
            await store.save(newer)
    return result.output


class TestScenario(scenario.DurableScenario, SavedTurns, MissedTurns):
    turn = staticmethod(turn)

    async def saved_turn(self, agent, text, pay=None, **options):
        async with (store := TallystickConversationStore(agent.client)).turn(agent.name) as conversation:
            await store.save(await bot(pay, **options).run(text, conversation=conversation))

    async def conversation(self, client, name):
        found = await TallystickConversationStore(client).load(name)
        return plain(found.messages if found else [])


class TestDefaults(ApprovedDefaults):
    async def buy_with(self, refund):
        tools = [scenario.pay, Tool(refund, requires_approval=True)]
        agent = Agent(FunctionModel(respond), name="bot", tools=tools, capabilities=[TallystickDurability()])
        return str(plain((await agent.run("buy")).all_messages())[-2].text)


class TestLoop(LoopChecks, DeployedQuestions, InterruptedLoops, ParallelTurns):
    async def say(self, text, *, key=None, **options):
        return (await bot(**options).run(text, metadata={"tallystick_key": key})).output


class TestDynamicToolset:
    test_cleanup_waits_for_a_blocking_tool = LoopChecks.test_cleanup_waits_for_a_blocking_tool

    async def pay_once(self, pay):
        world.is_down, tools = False, DynamicToolset(lambda _: FunctionToolset([pay]), id="tools")
        agent = Agent(FunctionModel(respond), name="bot", toolsets=[tools], capabilities=[TallystickDurability()])
        await agent.run("fail")

    @pytest.mark.long
    @pytest.mark.parametrize("ending", ENDINGS)
    async def test_a_blocking_tool_asks(self, endpoints, namespace, ending):
        await check_blocking_tool(endpoints, namespace, lambda _, pay: self.pay_once(pay), ending)

    async def test_a_blocking_tool_that_outlasts_its_turn_leaves_a_warning(self, endpoints, namespace):
        async def paying(agent, pay):
            tools, durability = DynamicToolset(lambda _: FunctionToolset([pay]), id="tools"), TallystickDurability()
            dynamic = Agent(FunctionModel(respond), name="bot", toolsets=[tools], capabilities=[durability])
            async with TallystickConversationStore(agent.client).turn(agent.name) as conversation:
                await dynamic.run("fail", conversation=conversation)

        await check_result_after_deadline(endpoints, namespace, paying, then_waits=False)


def test_a_model_that_cannot_stream_and_repeats_its_ids():
    agent = Agent(FunctionModel(respond), name="bot", tools=[scenario.pay], capabilities=[TallystickDurability()])

    @agent.tool
    async def refund(context: RunContext, amount: int) -> str:
        if not context.tool_call_approved:
            raise ApprovalRequired
        return await scenario.refund(amount)

    assert [execute(lambda _: answer(agent), [True])] == PROGRAM["output"] == ["done: buy"]
    assert list(world.bank.values()) == [9, 9, -5]
    assert set(world.begun.values()) == {1}


@pytest.mark.long(keep=1)
@pytest.mark.parametrize("has_subagent", [False, True])
def test_a_tool_that_asks_for_its_approval_keeps_its_steps_and_its_key(has_subagent):
    quotes, keys, paid = iter([100, 200]), set(), []

    @tallystick.step
    async def quote():
        return next(quotes)

    async def book(context: RunContext) -> None:
        amount = await quote()
        keys.add(tallystick.current_run().effect_key)
        if has_subagent:
            await bot().run("twice")
        if not context.tool_call_approved:
            raise ApprovalRequired(metadata={"amount": amount})
        paid.append(amount)

    execute(lambda _: answer(caller_of(book)), [True])
    assert (paid, len(keys), PROGRAM["warnings"]) == ([100], 1, ())
    assert list(world.bank.values()) == [3, 4] * has_subagent
    assert PROGRAM["question"]["metadata"] == {"amount": 100}


@pytest.mark.parametrize("later", [40, 400])
def test_a_tool_gets_the_metadata_that_a_hook_has_shown(later):
    price, paid = {"amount": 40}, []

    class Review(AbstractCapability):
        async def before_tool_execute(self, ctx, *, args, **_):
            if not ctx.tool_call_approved:
                raise ApprovalRequired(metadata={**price})
            return args

    async def book(context: RunContext) -> None:
        paid.append(context.tool_call_metadata)

    agent = Agent("test", name="boss", tools=[book], capabilities=[TallystickDurability(), Review()])
    execute(lambda _: answer(agent), [True], lambda: price.update(amount=later))
    assert paid == [PROGRAM["question"]["metadata"]] == [{"amount": 40}]
    assert ["other metadata" in each for each in PROGRAM["warnings"]] == [True] * (later != 40)


def test_an_approval_shows_the_key_of_its_turn():
    agent = Agent("test", name="boss", capabilities=[TallystickDurability()])

    @agent.tool_plain(requires_approval=True)
    async def book() -> None: ...

    async def body(_agent):
        await agent.run("Go.", metadata={"tallystick_key": "ann"})

    execute(body, [True])
    assert PROGRAM["question"] == {"tool": "book", "arguments": {}, "turn_key": "ann"}


@pytest.mark.long(keep=1)
@pytest.mark.parametrize("is_retried", [False, True])
@pytest.mark.parametrize("limit", ["request_limit", "tool_calls_limit"])
def test_only_a_retry_continues_a_turn_that_has_exceeded_its_limit(limit, is_retried):
    most = iter([1, 5, 5])

    async def body(agent):
        store = TallystickConversationStore(agent.client)
        with nullcontext() if is_retried else suppress(UsageLimitExceeded):
            async with store.turn("ann") as conversation:
                limits = UsageLimits(**{limit: next(most)})
                await store.save(await bot().run("twice", conversation=conversation, usage_limits=limits))
        saved = await store.load("ann")
        assert saved.usage.requests == 3 * is_retried
        return [each.text for each in plain(saved.messages) if each.text]

    texts = execute(body, retries=is_retried)
    assert (texts[:2], texts.count("booked 3"), texts[-1] == "done: twice") == (["twice", "booked 3"], 1, is_retried)
    assert list(world.bank.values()) == [3, *[4] * is_retried]
    assert sum("conversation/part" in each.name for each in PROGRAM["steps"]) == 1 + is_retried
    assert (set(world.begun.values()), PROGRAM["warnings"]) == ({1}, ())


def test_a_streamed_run_suspends_and_its_handler_gets_each_event_once():
    results = []

    async def handler(_context, events):
        results.extend([each async for each in events if each.event_kind == "function_tool_result"])

    async def body(_):
        async with bot(event_stream_handler=handler).run_stream("buy") as run:
            return await run.get_output()

    assert execute(body, [True]) == "done: buy"
    assert PROGRAM["output"] == ["done: ", "buy"]
    assert len(results) == 3
    assert set(world.begun.values()) == {1}


@pytest.mark.long(keep=1)
@pytest.mark.parametrize("streams", [True, False])
def test_a_streamed_run_continues_after_text_with_a_tool_call(streams):
    async def reply(messages, _info):
        yield "Paid." if len(messages) > 1 else "One moment."
        if len(messages) == 1:
            yield {1: DeltaToolCall("pay", '{"amount": 9}')}

    async def body(agent):
        options = {"tools": [scenario.pay], "capabilities": [TallystickDurability(stream=streams)]}
        async with Agent(FunctionModel(stream_function=reply), name="clerk", **options).run_stream("go") as result:
            output = await result.get_output()
            seen.append(result.all_messages_json())
            assert seen[0] == seen[-1]
            await agent.update({"messages": json.loads(seen[-1])})
        return output

    seen = []
    assert (execute(body), len(seen), [*world.bank.values()]) == ("Paid.", 2, [9])


def test_streamed_turns_are_saved_once_each():
    async def reply(_messages, _info):
        yield "ok"

    async def body(agent):
        store = TallystickConversationStore(agent.client)
        clerk = Agent(FunctionModel(stream_function=reply), name="clerk", capabilities=[TallystickDurability()])
        for text in ("one", "two"):
            async with store.turn("ann") as conversation:
                async with clerk.run_stream(text, conversation=conversation) as result:
                    await result.get_output()
                await store.save(result)
        await agent.sleep(60)
        return [each.parts[0].content for each in (await store.load("ann")).messages]

    assert execute(body) == ["one", "ok", "two", "ok"]


def test_several_turns_of_one_run_are_saved_once_each():
    async def body(agent):
        store, conversation = TallystickConversationStore(agent.client), None
        for text in "ab":
            result = await bot().run(text, conversation=conversation)
            await store.save(result)
            conversation = result.conversation
            await agent.sleep(5)
        return [each.text for each in plain((await store.load(conversation.conversation_id)).messages)]

    assert execute(body) == ["a", "done: a", "b", "done: b"]


def test_a_step_that_is_tried_again_saves_its_turn_once():
    @tallystick.step(attempts=2)
    async def converse():
        run = tallystick.current_run()
        await turn.function(run.agent, "hi")
        if run.attempt == 1:
            raise ConnectionError
        return len((await TallystickConversationStore(run.client).load("ann")).messages)

    assert execute(lambda _: converse()) == 2


def test_no_step_retries_a_message_to_the_model():
    @tallystick.step(attempts=2)
    async def pay(amount: int) -> str:
        world.begun[amount] += 1
        raise ModelRetry("The card was declined.")

    assert execute(lambda _: TestLoop().pay_once(pay)) == "done: fail"
    assert world.begun[2] == 1


class OwnToolset(AbstractToolset):
    id = "own"
    inner = FunctionToolset([scenario.pay, scenario.refund])
    get_tools, call_tool = inner.get_tools, inner.call_tool


@pytest.mark.long
def test_a_toolset_of_another_kind_is_refused_unless_a_function_returns_it():
    def agent(toolset):
        return Agent(FunctionModel(respond), name="bot", toolsets=[toolset], capabilities=[TallystickDurability()])

    with pytest.raises(tallystick.Invalid, match="OwnToolset"):
        execute(lambda _: answer(agent(OwnToolset())))

    async def own(_context):
        return OwnToolset()

    assert execute(lambda _: answer(agent(DynamicToolset(own, id="own")))) == "done: buy"
    assert set(world.begun.values()) == {1}


def caller_of(*tools):
    return Agent("test", name="boss", tools=tools, capabilities=[TallystickDurability()])


@pytest.mark.parametrize("has_step", [True, False])
def test_the_check_lists_a_tool_whose_subagent_waits(has_step):
    async def delegate() -> str:
        if has_step:
            await take_time(1)
        return (await Agent("test", name="sub", tools=[refund], capabilities=[TallystickDurability()]).run("7")).output

    async def check(_cluster, client):
        async with client.worker(replayed):
            await has_status(await client.agent("ann").start(replayed), "waiting")
        [result] = await client.check_runs(replayed)
        assert [each.partition(":")[0] for each in result.unchecked] == ["tool/delegate"]

    refund = Tool(scenario.refund, requires_approval=True)
    PROGRAM["body"] = lambda _: answer(caller_of(delegate))
    scenario.simulate(check)


def test_a_subagent_without_the_capability_gets_no_key_but_the_tool_around_it_does():
    async def delegate() -> str:
        with pytest.raises(tallystick.Invalid, match="its own TallystickDurability"):
            await Agent("test", tools=[scenario.pay]).run("buy")
        await Agent("test").run("think")
        return await scenario.pay(9)

    execute(lambda _: answer(caller_of(delegate)))
    assert list(world.bank.values()) == [9]


def test_a_subagent_that_no_budget_counts_gets_a_warning(caplog):
    async def delegate(ctx: RunContext) -> str:
        return (await Agent("test").run("think", usage=ctx.usage)).output

    execute(lambda _: answer(Agent("test", name="lax", tools=[delegate], capabilities=[TallystickDurability()])))
    assert "agent 'lax' has requests from elsewhere" in caplog.text


def test_a_replay_counts_the_usage_that_subagents_share(caplog):
    seen = []

    async def shared(ctx: RunContext) -> str:
        return (await caller_of(Tool(lambda: 1, name="one")).run("go", usage=ctx.usage)).output

    async def apart() -> str:
        return await answer(caller_of())

    async def body(_):
        seen.append((await caller_of(shared, Tool(shared, name="again"), apart).run("go")).usage)

    execute(body)
    assert [(each.requests, each.tool_calls, each.total_tokens) for each in seen] == [(6, 5, seen[0].total_tokens)] * 2
    assert "from elsewhere" not in caplog.text


@pytest.mark.parametrize(("wrap", "kind"), [(lambda it: it, ModelHTTPError), (FallbackModel, FallbackExceptionGroup)])
def test_a_replay_catches_the_error_of_a_model(wrap, kind):
    async def refuse(_messages, _info):
        raise ModelHTTPError.for_category(ModelRateLimitError, status_code=429, model_name="busy")

    async def body(_):
        try:
            return await answer(Agent(wrap(FunctionModel(refuse)), name="bot", capabilities=[TallystickDurability()]))
        except kind:
            return "caught"

    assert execute(body) == "caught"


@pytest.mark.parametrize("limit", [None, tallystick.Limit("fallbacks", rate=1)])
def test_a_fallback_under_a_limit_gets_a_warning(caplog, limit):
    async def refuse(_messages, _info):
        raise ModelHTTPError(529, "big")

    durability = TallystickDurability(stream=False, model_calls={"limit": limit})
    execute(lambda _: answer(Agent(FallbackModel(FunctionModel(refuse), "test"), name="b", capabilities=[durability])))
    assert ("takes one permit for all the models" in caplog.text) == bool(limit)


class Basket:
    def __init__(self):
        self._items = []

    def add(self, item):
        self._items.append(item)


def test_a_program_that_is_installed_is_held_for_its_private_fields(monkeypatch):
    async def buy(ctx: RunContext) -> None:
        ctx.deps["basket"].add("tea")

    async def body(_):
        await caller_of(buy).run("go", deps={"basket": Basket()})

    monkeypatch.setattr(own_objects, "_LIBRARIES", (__file__,))
    with held("lost_change"):
        execute(body)


def test_an_output_function_needs_a_step_for_its_effect():
    async def pay(amount: int) -> str:
        return await scenario.pay(amount + 1)

    def ending_with(function):
        return lambda _: answer(Agent("test", name="till", output_type=function, capabilities=[TallystickDurability()]))

    with pytest.raises(tallystick.Invalid, match="no effect_key"):
        execute(ending_with(pay))
    execute(ending_with(tallystick.step(pay)))
    assert list(world.begun.values()) == [1]


def test_rejected_text_leaves_the_output():
    async def write(messages, _info):
        yield "bad" if len(messages) == 1 else "good"

    agent = Agent(FunctionModel(stream_function=write), name="bot", capabilities=[TallystickDurability()])

    @agent.output_validator
    async def check(text: str) -> str:
        if text == "bad":
            raise ModelRetry("again")
        return text

    assert execute(lambda _: answer(agent)) == "".join(PROGRAM["output"]) == "good"


@pytest.mark.long
def test_the_model_sees_aliases_and_hooks_get_a_warning(caplog):
    class Order(BaseModel):
        number: int = Field(serialization_alias="orderNumber")

    class Hook(AbstractCapability):
        async def after_tool_execute(self, _ctx, *, result, **_):
            return result

    async def find() -> Order:
        return Order(number=7)

    assert execute(lambda _: answer(caller_of(find))) == '{"find":{"orderNumber":7}}'
    assert "hooks get" not in caplog.text
    execute(lambda _: answer(Agent("test", name="bot", tools=[find], capabilities=[Hook(), TallystickDurability()])))
    assert "hooks get the result of the tool 'find'" in caplog.text


@pytest.mark.parametrize("value", [{"signature": b"abc"}, [b"\x89PNG\xff"], float("nan"), {"sim": 10**20, "rest": 1}])
def test_the_model_sees_bytes_and_odd_numbers_as_it_does_outside_a_run(value):
    async def fetch():
        return value

    async def echo(messages, _info):
        last = messages[-1].parts[0]
        return ModelResponse([TextPart(last.model_response_str()) if len(messages) > 1 else ToolCallPart("fetch")])

    bot = Agent(FunctionModel(echo), name="bot", tools=[fetch], capabilities=[TallystickDurability(stream=False)])
    assert execute(lambda _: answer(bot)) == asyncio.run(answer(bot))


def test_a_tool_that_waits_saves_a_conversation_once():
    async def body(agent):
        async def delegate() -> int:
            await turn.function(agent, "hi")
            await turn.function(agent, "bye")
            await agent.sleep(60)
            return len((await TallystickConversationStore(agent.client).load("ann")).messages)

        return await answer(caller_of(delegate))

    assert execute(body) == '{"delegate":4}'


def test_an_agent_without_the_capability_gets_no_key_in_a_step_unless_its_tool_is_one():
    async def pay() -> str:
        return await scenario.pay(9)

    @tallystick.step
    async def shop():
        with pytest.raises(tallystick.Invalid, match="share one key"):
            await Agent("test", tools=[pay]).run("buy")
        await Agent("test", tools=[tallystick.step(pay)]).run("buy")

    execute(lambda _: shop())
    assert list(world.bank.values()) == [9]


@pytest.mark.long(keep=1)
@pytest.mark.parametrize("ending", ENDINGS)
async def test_a_blocking_tool_can_ask(endpoints, namespace, ending):
    def call(_agent, tool):
        return answer(caller_of(tool))

    await check_blocking_tool(endpoints, namespace, call, ending)


def test_runs_with_equal_prompts_for_two_customers_do_not_swap():
    customers, served = ["ann", "bob"], []

    async def whose(ctx: RunContext[dict]) -> str:
        return ctx.deps["customer"]

    async def serve(customer):
        clerk = Agent("test", name="bot", tools=[whose], capabilities=[TallystickDurability()])
        served.append((customer, json.loads((await clerk.run("hi", deps={"customer": customer})).output)["whose"]))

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


@pytest.mark.long(keep=1)
@pytest.mark.parametrize(("is_streamed", "output_type"), [(False, int), (False, str), (True, int), (True, str)])
def test_a_replay_has_the_same_messages(is_streamed, output_type):
    seen, in_hooks = [], set()

    class Watch(AbstractCapability):
        async def process_history(self, _ctx, messages):
            in_hooks.add(repr(messages))
            return messages

    async def body(agent):
        options = {"tools": [Tool(scenario.refund, requires_approval=True)], "system_prompt": "Be brief."}
        clerk = Agent("test", name="clerk", capabilities=[Watch(), TallystickDurability()], **options)

        async def save(result):
            seen.append((result.run_id, result.all_messages_json()))
            await agent.update({"messages": json.loads(result.all_messages_json())})

        if is_streamed:
            async with clerk.run_stream("go", output_type=output_type) as result:
                await result.get_output()
                await save(result)
        else:
            await save(await clerk.run("go", output_type=output_type))

    execute(body, [False])
    assert seen == [seen[0]] * 2
    assert len(in_hooks) == 2


@pytest.mark.long
def test_conversations_with_keys_keep_their_messages_in_another_order():
    orders, seen = iter(["abab", "bbaa"]), []

    async def body(_):
        seen.append(histories := {})
        for at, name in enumerate(order := next(orders)):
            key = {"tallystick_key": f"{name}{order[:at].count(name)}"}
            histories[name] = (await bot().run(name, message_history=histories.get(name), metadata=key)).all_messages()

    execute(body)
    assert seen[0] == seen[1]


@pytest.mark.long(keep=1)
@pytest.mark.parametrize("is_caught", [True, False])
def test_a_tool_that_was_cancelled_for_its_sibling_runs_again_only_in_a_retry(is_caught, caplog, monkeypatch):
    monkeypatch.setattr("tallystick.integrations._adapter.parallel_tools.SETTLE_S", 1)  # The tool outlasts that wait.
    began = asyncio.Event()

    async def slow() -> None:
        world.begun["slow"] += 1
        began.set()
        await asyncio.sleep(10)

    async def broken() -> None:
        await began.wait()
        world.begun["broken"] += 1
        if world.begun["broken"] == 1:
            raise ConnectionError

    async def body(_):
        with suppress(*[ConnectionError] * is_caught):
            async with asyncio.timeout(30):
                await answer(caller_of(slow, broken))

    execute(body, retries=not is_caught)
    assert world.begun["slow"] == (1 if is_caught else 2)
    assert "was cancelled" not in caplog.text


@pytest.mark.long
def test_a_call_that_the_time_limit_of_its_agent_has_cancelled_is_not_made_again():
    async def slow() -> None:
        world.begun["slow"] += 1
        await asyncio.sleep(1000)

    async def body(_):
        with pytest.raises(Exception, match=r"(?i)deadline|time"):
            await caller_of(slow).run("go", timeout=100)

    execute(body)
    assert world.begun["slow"] == 1


@pytest.mark.long(keep=1)
@pytest.mark.parametrize("is_caught", [False, True])
def test_only_a_retry_gets_past_a_tool_that_has_used_up_its_retries(is_caught):
    async def look() -> str:
        world.begun["look"] += 1
        if world.begun["look"] <= 2:
            raise ModelRetry("The database is down.")
        return "found"

    async def pay() -> str:
        return await scenario.pay(9)

    async def body(_):
        with suppress(*[UnexpectedModelBehavior] * is_caught):
            return await answer(caller_of(Tool(pay, sequential=True), Tool(look, max_retries=0)))

    result = execute(body, retries=0 if is_caught else 2)
    assert result == (None if is_caught else '{"pay":"booked 9","look":"found"}')
    assert list(world.begun.values()) == [1, 1 if is_caught else 3]


@pytest.mark.long(keep=1)
@pytest.mark.parametrize("bad", [ToolCallPart("pay", {"amount": "x"}), ToolCallPart("unknown", {})])
def test_a_retry_asks_the_model_again_for_a_reply_that_was_rejected(bad):
    good = ToolCallPart("pay", {"amount": 9}, "good")
    replies = iter([[good, bad], [good], [TextPart("paid")]])

    async def reply(_messages, _info):
        return ModelResponse(next(replies))

    options = {"tools": [scenario.pay], "retries": 0, "capabilities": [TallystickDurability()]}
    assert execute(lambda _: answer(Agent(FunctionModel(reply), name="bot", **options)), retries=1) == "paid"
    assert list(world.bank.values()) == [9]


async def capped(amount: int = Field(le=5)) -> None: ...


def test_a_call_with_invalid_arguments_is_not_made_once_a_deploy_allows_them():
    versions = iter([Tool(capped, name="pay")])
    assert execute(lambda _: answer(bot(next(versions, None))), [True]) == "done: buy"
    assert list(world.bank.values()) == [-5]


def test_the_model_is_not_told_that_a_finished_call_had_invalid_arguments():
    versions = iter([None, Tool(capped, name="pay")])
    with held("missing_call"):
        execute(lambda _: answer(bot(next(versions))), [True])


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


async def test_a_blocking_tool_that_outlasts_a_cancel_keeps_its_result(endpoints, namespace):
    await check_late_result(endpoints, namespace, paying, TestScenario().conversation)


def test_an_approval_shows_a_very_large_integer_exactly(monkeypatch):
    monkeypatch.setitem(scenario.SCRIPTS, "huge", [[("refund", 2**70 + 1)]])
    execute(lambda _: answer(bot(), "huge"), [True])
    assert str(2**70 + 1) in str(PROGRAM["question"])
    assert list(world.bank.values()) == [-(2**70 + 1)]
