"""Trials of a Pydantic AI agent: the model is asked again, and tools are equal by their names and arguments."""

import pytest
from pydantic_ai import Agent, ModelResponse, PromptedOutput, TextOutput, TextPart, ToolCallPart
from pydantic_ai.capabilities import NativeTool
from pydantic_ai.models.function import FunctionModel
from pydantic_ai.native_tools import WebSearchTool

import tallystick
from tallystick import TrialStopped
from tallystick.integrations.pydantic_ai import TallystickConversationStore, TallystickDurability
from tallystick.testing import eventually, replay_run
from tests.support.complaint import check_complaint

pytestmark = pytest.mark.slow
made, code = [], {}
LOOKUP, REFUND = ("lookup", {"order": 7}), ("refund", {"amount": 10})


async def reply(messages, info):
    made.append("model")
    turn = messages[max(at for at, each in enumerate(messages) if each.parts[0].part_kind == "user-prompt") :]
    results = [part.content for each in turn for part in each.parts if part.part_kind == "tool-return"]
    if len(results) < len(code["plan"]):
        return ModelResponse([ToolCallPart(*code["plan"][len(results)])])
    return ModelResponse([TextPart(f"{info.instructions} {len(messages)}: {' '.join(results)}")])


async def lookup(order: int) -> str:
    made.append("lookup")
    return code.get("found", "late")


async def refund(amount: int) -> str:
    made.append("refund")
    return "paid"


@tallystick.workflow
async def ticket(agent, *texts):
    durable = [TallystickDurability(), *code.get("capabilities", ())]
    bot = Agent(FunctionModel(reply), name="bot", instructions=code["prompt"], tools=[lookup], capabilities=durable)
    bot.tool_plain(refund, requires_approval=code.get("asks", False))
    for text in texts:
        async with code["store"].turn(agent.name) as conversation:
            result = await bot.run(text, conversation=conversation)
    return result.output


@pytest.fixture(autouse=True)
def _first_release(store):
    made.clear()
    code.clear()
    code.update(prompt="curt", plan=[LOOKUP, REFUND], store=store)


async def finished(client, *texts):
    run = await client.agent("ann").start(ticket, *texts)
    if code.get("asks"):

        async def asked():
            return (await run.info()).questions or None

        await client.answer((await eventually(asked, within_s=60, what="a question"))[0], True)  # noqa: FBT003
    await run.result()
    made.clear()
    return run


async def test_a_complaint_leads_to_a_better_prompt(client, tmp_path):
    await check_complaint(client, ticket, code, made, tmp_path)


async def test_a_fork_has_a_copy_of_the_conversation_as_it_was(client, store, tmp_path):
    async with client.worker(ticket):
        await finished(client, "hi")
        run = await finished(client, "where?", "and now?")
        await finished(client, "later")
        before, code["prompt"] = await store.load("ann"), "kind"
        models = [each for each in await run.calls() if each.kind == "model"]
        assert await (await run.fork(at=models[2], agent="t")).result() == "kind 17: late paid"
        assert made == ["model"] * 4
        assert await store.load("ann") == before
    await run.export(tmp_path / "case.json")
    async with TallystickConversationStore("localhost:1", namespace=client.namespace) as code["store"]:
        assert (await replay_run(ticket, tmp_path / "case.json")).result == "curt 17: late paid"
        assert (await replay_run(ticket, tmp_path / "case.json", live=["model/bot"])).result == "kind 17: late paid"


async def test_tools_and_approvals_are_equal_by_their_arguments_and_not_by_place(client):
    code["asks"] = True
    async with client.worker(ticket):
        run = await finished(client, "hi")
    code.update(plan=[REFUND, LOOKUP], found="here")
    trial = await replay_run(ticket, run, live=["model/bot", lookup])
    assert (trial.result, trial.difference) == ("curt 5: paid here", "")
    code["plan"] = [("lookup", {"order": 8})]
    stop = (await replay_run(ticket, run, live=["model/bot"])).error
    assert (stop.call, stop.arguments) == ("tool/lookup", {"order": 8})
    code["plan"] = [LOOKUP, ("refund", {"amount": 99})]
    stop = (await replay_run(ticket, run, live=["model/bot"])).error
    assert stop.arguments == {"tool": "refund", "arguments": {"amount": 99}}
    code["plan"] = [LOOKUP]
    assert (await replay_run(ticket, run, live=["model/bot"])).difference == "left out: ask"
    assert made.count("lookup") == 1
    assert "refund" not in made


async def test_a_person_corrects_a_tool_or_a_reply(client):
    async with client.worker(ticket):
        run = await finished(client, "hi")
        tool, model = (
            next(each for each in calls if each.kind == kind)
            for calls in [await run.calls()]
            for kind in ("tool", "model")
        )
        assert await (await run.fork(at=tool, agent="t1", result="lost")).result() == "curt 5: lost paid"
        assert await (await run.fork(at=model, agent="t2", result="Sorry.")).result() == "Sorry."


async def noted(text: str) -> str:
    made.append("noted")
    return text


UNION = '{"result": {"kind": "refund", "data": {"amount": 10}}}'
OUTPUT_FUNCTIONS = [
    (refund, ToolCallPart("final_result", {"amount": 10}), refund, "tool/refund"),
    (TextOutput(noted), TextPart("hi"), "noted", "tool/noted"),
    (PromptedOutput([refund, lookup]), TextPart(UNION), "tool/output", "tool/output"),
]


@pytest.mark.parametrize(("output_type", "part", "live", "name"), OUTPUT_FUNCTIONS)
async def test_an_output_function_runs_only_if_it_is_live(client, output_type, part, live, name):
    model = FunctionModel(lambda _messages, _info: ModelResponse([part]))
    code["bot"] = Agent(model, name="bot", output_type=output_type, capabilities=[TallystickDurability()])

    @tallystick.workflow
    async def closing(agent):
        return (await code["bot"].run("Close it.")).output

    async with client.worker(closing):
        result = await (run := await client.agent("ann").start(closing)).result()
        with pytest.raises(TrialStopped):
            await (await run.fork(agent="t")).result()
    assert ((await replay_run(closing, run)).error.call, len(made)) == (name, 1)
    assert ((await replay_run(closing, run, live=[live])).result, len(made)) == (result, 2)


async def test_a_turn_keeps_its_replies_if_an_earlier_one_is_left_out(client):
    model = FunctionModel(lambda messages, _info: ModelResponse([TextPart(messages[0].parts[0].content)]))
    code["bot"], code["texts"] = Agent(model, name="bot", capabilities=[TallystickDurability()]), "abc"

    @tallystick.workflow
    async def turns(agent):
        return "".join([(await code["bot"].run(each)).output for each in code["texts"]])

    async with client.worker(turns):
        await (run := await client.agent("ann").start(turns)).result()
    for code["texts"], replies in (("bc", "bc"), ("c", "c"), ("xyz", "abc")):
        assert (await replay_run(turns, run)).result == replies


async def test_a_request_with_hosted_tools_is_not_sent_again(client):
    code["capabilities"] = [NativeTool(WebSearchTool())]
    async with client.worker(ticket):
        run = await finished(client, "hi")
        assert await (await run.fork(agent="t1")).result() == "curt 5: late paid"
        code["plan"] = []
        short = await finished(client, "hi")
        code["plan"] = [LOOKUP]
        with pytest.raises(TrialStopped):
            await (
                await short.fork(
                    at=1,
                    agent="t2",
                    result={"kind": "response", "parts": [{"part_kind": "tool-call", "tool_name": "none"}]},
                )
            ).result()
    assert made == []
