"""Trials of an agent of the OpenAI Agents SDK, which has a copy of its session."""

import pytest
from agents import Agent, Model, WebSearchTool, function_tool, handoff
from agents.testing import ScriptedModel, assistant_message, function_call

import tallystick
from tallystick.integrations.openai_agents import run_agent
from tallystick.testing import replay_run

pytestmark = pytest.mark.slow
made, code = [], {}


class Clerk(Model):
    async def get_response(self, **call):
        made.append("model")
        items = call["input"]
        if items[-1].get("role") == "user":
            output = function_call("refund", {"amount": code["amount"]}, call_id=f"call{len(items)}")
        else:
            output = assistant_message(f"{call['system_instructions']} {len(items)}: {items[-1]['output']}")
        return await ScriptedModel([[output]]).get_response(**call)

    def stream_response(self, *args, **options):
        raise NotImplementedError


async def refund(amount: int) -> str:
    made.append("refund")
    return "paid"


@tallystick.workflow
async def ticket(agent):
    bot = Agent(name="bot", instructions=code["prompt"], model=Clerk(), tools=[function_tool(refund), *code["tools"]])
    return [(await run_agent(bot, text, session=code["session"])).final_output for text in ("Pay.", "Again.")]


async def test_a_fork_asks_again_and_neither_pays_nor_saves(client, session):
    code.update(prompt="curt", amount=10, tools=[], session=session)
    async with client.worker(ticket):
        await (run := await client.agent("ann").start(ticket)).result()
        await session.add_items([{"role": "user", "content": "Later."}])
        before, calls, code["prompt"] = await session.get_items(), await run.calls(), "kind"
        tool, model = (next(each for each in calls if each.kind == kind) for kind in ("tool", "model"))
        made.clear()
        assert await (await run.fork(agent="t1")).result() == ["kind 3: paid", "kind 7: paid"]
        assert await (await run.fork(agent="t2", at=tool, result="no")).result() == ["kind 3: no", "kind 7: paid"]
        assert await (await run.fork(agent="t3", at=model, result="No.")).result() == ["No.", "kind 5: paid"]
    code["amount"] = 99
    assert (await replay_run(ticket, run, live=["model/bot"])).error.arguments == {"amount": 99}
    assert (set(made), await session.get_items()) == ({"model"}, before)
    code["tools"] = [WebSearchTool()]
    assert (await replay_run(ticket, run, live=["model/bot"])).result == ["curt 3: paid", "curt 7: paid"]


async def test_a_handoff_that_may_have_a_callback_is_made_only_if_it_is_live(client):
    def to_clerk():
        clerk = Agent(name="clerk", model=ScriptedModel([[assistant_message("Done.")]]))
        return clerk if code["is_plain"] else handoff(clerk, on_handoff=lambda _context: paid.append(1))

    @tallystick.workflow
    async def handing(agent):
        model = ScriptedModel([[function_call("transfer_to_clerk", {}, call_id="call")]])
        return (await run_agent(Agent(name="bot", model=model, handoffs=[to_clerk()]), "Pay.")).final_output

    paid, code["is_plain"] = [], False
    async with client.worker(handing):
        await (run := await client.agent("ann").start(handing)).result()
    assert ((await replay_run(handing, run)).error.call, paid) == ("tool/transfer_to_clerk", [1])
    assert ((await replay_run(handing, run, live=[to_clerk()])).result, paid) == ("Done.", [1, 1])
    code["is_plain"] = True
    assert (await replay_run(handing, run)).result == "Done."
