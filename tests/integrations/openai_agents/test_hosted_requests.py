"""The attempts and the timeout of a model's request, and the names in approvals."""

import asyncio
from contextlib import suppress

import agents
import pytest
from agents import Agent, ModelSettings, function_tool
from agents.testing import assistant_message, function_call
from openai.types.responses import Response, ResponseCompletedEvent
from openai.types.responses.response_output_item import McpApprovalRequest, McpCall

from tallystick.integrations.openai_agents import run_agent, run_agent_streamed
from tests.integrations.deploys import is_held
from tests.integrations.durable_scenario import simulate
from tests.integrations.loop_checks import PROGRAM, execute, held, replayed
from tests.simulated.workflows.harness import killed_afterwards

CALL = {"arguments": "{}", "name": "pay", "server_label": "bank"}
ASKS = [McpApprovalRequest(id="r", type="mcp_approval_request", **CALL)]
MADE = McpCall(id="made", type="mcp_call", approval_request_id="r", output="paid", **CALL)
OK = [assistant_message("ok")]
both_runners = pytest.mark.parametrize("run", [run_agent, run_agent_streamed])


class Provider(agents.Model):
    """Each reply is a list of items, an error, or the seconds that pass before an answer."""

    def __init__(self, *replies):
        self.replies, self.requests, self.arrivals = replies, 0, asyncio.Semaphore(0)

    async def _next(self):
        reply = self.replies[self.requests]
        self.requests += 1
        self.arrivals.release()
        if isinstance(reply, Exception):
            raise reply
        return reply if isinstance(reply, list) else await asyncio.sleep(reply, OK)

    async def get_response(self, **_):
        return agents.ModelResponse(await self._next(), agents.Usage(), None)

    async def stream_response(self, *_, **__):
        response = Response.model_construct(id="reply", output=await self._next())
        yield ResponseCompletedEvent(type="response.completed", response=response, sequence_number=0)


@function_tool
async def look():
    return "seen"


def turn(model, approval=None, run=run_agent, settings=None, **options):
    hosted = [agents.HostedMCPTool({"type": "mcp", "server_label": "bank", "require_approval": approval})]
    bot = Agent("bot", model=model, tools=[look, *hosted * bool(approval)], model_settings=settings or ModelSettings())

    async def body(_agent):
        return (await run(bot, "go", **options)).final_output

    return body


@both_runners
@pytest.mark.parametrize(("approval", "before"), [("never", []), ("always", [ASKS])])
def test_a_request_that_may_call_a_hosted_tool_gets_one_attempt(run, approval, before):
    model = Provider(*before, ConnectionError(), OK)
    with pytest.raises(ConnectionError):
        execute(turn(model, approval, run), [True] * len(before))
    assert model.requests == len(before) + 1


@pytest.mark.parametrize("is_approved", [True, False])
def test_other_requests_of_that_agent_keep_their_attempts(is_approved):
    looks = [*[MADE] * is_approved, function_call("look", {}, call_id="a")]
    model = Provider(ConnectionError(), ASKS, *[ConnectionError()] * (not is_approved), looks, ConnectionError(), OK)
    assert execute(turn(model, "always"), [is_approved]) == "ok"
    assert PROGRAM["question"]["tool"] == "bank.pay"


def test_a_retry_is_held_before_it_sends_such_a_request_again():
    with held("hosted_call"):
        execute(turn(model := Provider(ConnectionError(), OK), "never"), retries=1)
    assert model.requests == 1


def test_each_crash_in_such_a_request_needs_a_decision():
    PROGRAM["body"] = turn(model := Provider(999, 999, OK), "never")

    async def scenario(cluster, client):
        run = await client.agent("ann").start(replayed)
        for sent in range(3):
            async with killed_afterwards(cluster, replayed):
                if sent:
                    info = await is_held(run)
                    assert (info.divergence.code, model.requests) == ("hosted_call", sent)
                    await run.resolve("repeat", hold=info.hold)
                await model.arrivals.acquire()
                if sent == 2:
                    return await run.result()
        return None

    assert simulate(scenario) == "ok"


@both_runners
def test_the_timeout_of_the_settings_is_that_of_one_attempt(run):
    settings, model_calls = ModelSettings(timeout=2), {"attempts": 2, "backoff": 10}
    assert execute(turn(Provider(3, 1), None, run, settings, model_calls=model_calls)) == "ok"
    with pytest.raises(agents.ModelTimeoutError):
        execute(turn(Provider(3, 3), None, run, run_config={"model_settings": settings}, model_calls=model_calls))


def test_an_approval_names_the_namespace_of_its_tool():
    tools = agents.tool_namespace(name="drafts", description="Drafts.", tools=[look])
    tools[0].needs_approval = True
    call = function_call("look", {}, call_id="a").model_copy(update={"namespace": "drafts"})
    bot = Agent("bot", model=Provider([call], OK), tools=tools)

    async def body(_agent):
        return (await run_agent(bot, "go")).final_output

    assert (execute(body, [True]), PROGRAM["question"]["tool"]) == ("ok", "drafts.look")


@pytest.mark.parametrize("setting", ["extra_body", "extra_args"])
@pytest.mark.parametrize(("approval", "requests"), [("never", 1), ("always", 2)])
def test_a_hosted_tool_in_the_settings_counts_too(setting, approval, requests):
    settings = ModelSettings(**{setting: {"tools": [{"type": "mcp", "require_approval": approval}]}})
    with suppress(ConnectionError):
        execute(turn(model := Provider(ConnectionError(), OK), settings=settings))
    assert model.requests == requests


@pytest.mark.parametrize("retries", [0, 1])
def test_no_model_can_repeat_such_a_request_of_its_subagent(retries):
    hosted = agents.HostedMCPTool({"type": "mcp", "server_label": "bank", "require_approval": "never"})
    payer = Agent("payer", model=(inner := Provider(ConnectionError(), OK)), tools=[hosted])
    outer = Provider(*([function_call("pay", {"input": "go"}, call_id=each)] for each in "ab"), OK)
    bot = Agent("bot", model=outer, tools=[payer.as_tool("pay", "Pays.")])
    with held("hosted_call") if retries else pytest.raises(agents.UserError):
        execute(lambda _agent: run_agent(bot, "go"), retries=retries)
    assert (outer.requests, inner.requests) == (1, 1)
