"""A reply that the provider makes in a job, such as a batch, is asked for once and polled without a worker."""

from contextlib import asynccontextmanager

import pytest
from pydantic_ai import Agent, ModelResponse, RequestUsage, RunContext, TextPart
from pydantic_ai.capabilities import RetryOnModelErrors
from pydantic_ai.exceptions import ModelAPIError, ModelHTTPError, RunTimedOut
from pydantic_ai.models import CompletedStreamedResponse
from pydantic_ai.models.test import TestModel
from pydantic_ai.models.wrapper import WrapperModel

import tallystick
from tallystick.integrations.pydantic_ai import TallystickDurability
from tests.integrations.durable_scenario import simulate
from tests.integrations.loop_checks import PROGRAM, execute, replayed
from tests.simulated.workflows.harness import has_status

pytestmark = pytest.mark.slow
PRICE = {"input_tokens": 1e6, "output_tokens": 0}


def reply(id_, text="", tokens=0, state="suspended"):
    parts, usage = [TextPart(text)] if text else [], RequestUsage(input_tokens=tokens)
    return ModelResponse(parts, usage=usage, provider_response_id=id_, provider_url="http://provider", state=state)


def last(id_, text):
    (whole := reply(id_, text, 7, "complete")).finish_reason = "stop"
    return whole


class Jobs(WrapperModel):
    """Gives its replies in order, with half a minute between two of them. None stands for an HTTP 500."""

    def __init__(self, *replies):
        super().__init__(TestModel())
        self.replies, self.requests, self.cancelled = replies, 0, []

    async def request(self, *_):
        self.requests += 1
        if (given := self.replies[self.requests - 1]) is None:
            raise ModelHTTPError(500, "test")
        if isinstance(given, Exception):
            raise given
        return given

    @asynccontextmanager
    async def request_stream(self, _messages, _settings, parameters, _context=None):
        yield CompletedStreamedResponse(await self.request(), model_request_parameters=parameters, replay_events=True)

    def continuation_delay(self, _response):
        return 30

    async def cancel_suspended_response(self, response):
        self.cancelled.append(response.provider_response_id)


def bot_of(model, **options):
    return Agent(model, name="bot", capabilities=[TallystickDurability(price=PRICE, **options)])


@pytest.mark.parametrize("stream", [False, True])
@pytest.mark.parametrize(
    ("replies", "tokens"),
    [
        (lambda: [reply("a"), reply("a"), last("a", "One two")], 7),
        (lambda: [reply("a"), reply("a", "One", 3), last("a", "One two")], 7),
        (lambda: [reply("a", "One two", 3), last("b", "")], 10),
    ],
    ids=["empty polls", "growing polls", "paused turn"],
)
def test_each_part_is_asked_for_and_counted_once(replies, tokens, stream):
    bot = bot_of(model := Jobs(*replies()), stream=stream)

    async def body(_agent):
        return (await bot.run("hi")).output

    async def scenario(_cluster, client):
        async with client.worker(replayed):
            run = await client.agent("ann").start(replayed.with_options(budget={"dollars": 100}))
            await has_status(run, "waiting")
            assert model.requests == 1
            return await run.result(), await run.info()

    PROGRAM["body"] = body
    result, info = simulate(scenario)

    assert (result, info.usage["dollars"], [*info.warnings]) == ("One two", tokens, [])
    assert (model.requests, model.cancelled) == (len(model.replies), [])


def test_a_replay_counts_the_requests_of_a_subagent_as_the_first_execution_has():
    inner, counts = bot_of(model := Jobs(reply("a"), reply("a"), last("a", "One"))), []
    outer = Agent(TestModel(), name="outer", capabilities=[TallystickDurability()])

    @outer.tool
    async def delegate(ctx: RunContext) -> str:
        return (await inner.run("hi", usage=ctx.usage)).output

    async def body(_agent):
        counts.append((await outer.run("hi")).usage.requests)

    execute(body)

    assert len(counts) > 1
    assert (len({*counts}), model.requests) == (1, 3)


@pytest.mark.parametrize("stream", [False, True])
def test_a_cancel_of_the_waiting_run_reaches_the_job(stream):
    bot = bot_of(model := Jobs(reply("a")), stream=stream)

    async def scenario(_cluster, client):
        async with client.worker(replayed):
            run = await client.agent("ann").start(replayed)
            await has_status(run, "waiting")
            await run.cancel()
            with pytest.raises(tallystick.RunCancelled):
                await run.result()

    PROGRAM["body"] = lambda _agent: bot.run("hi")
    simulate(scenario)

    assert (model.requests, model.cancelled) == (1, ["a"])


@pytest.mark.parametrize("limit", [{"timeout": 45}, {"model_settings": {"request_timeout": 45}}], ids=str)
def test_a_time_limit_counts_the_pauses(limit):
    bot = bot_of(model := Jobs(*[reply("a")] * 3, last("a", "Late")), stream=False)

    async def body(_agent):
        with pytest.raises((RunTimedOut, ModelAPIError)):
            await bot.run("hi", **limit)

    execute(body)
    assert (model.requests, model.cancelled) == (2, ["a"])


@pytest.mark.parametrize("retries", [0, 1])
def test_the_pause_of_the_frameworks_own_attempts_is_replayed_and_retried(retries):
    model = Jobs(*[None] * (1 + retries), last("a", "One"))
    durability = TallystickDurability(model_calls={"attempts": 1})
    bot = Agent(
        model, name="bot", capabilities=[RetryOnModelErrors(retry_on=ModelHTTPError, max_attempts=2), durability]
    )

    async def body(_agent):
        return (await bot.run("hi")).output

    assert (execute(body, retries=retries), model.requests) == ("One", 2 + retries)


@pytest.mark.parametrize("options", [{"stream": False}, {"model_calls": {"attempts": 1}}], ids=str)
def test_a_poll_outlasts_an_outage(options):
    bot = bot_of(model := Jobs(reply("a"), *[None] * 9, last("a", "One")), **options)

    async def body(_agent):
        return (await bot.run("hi")).output

    assert (execute(body), model.requests, model.cancelled) == ("One", 11, [])


def test_a_poll_that_is_rejected_fails_at_once():
    bot = bot_of(model := Jobs(reply("a"), ModelHTTPError(404, "test")), stream=False)
    with pytest.raises(ModelHTTPError):
        execute(lambda _agent: bot.run("hi"))
    assert model.requests == 2


def test_under_a_time_limit_a_poll_gets_the_usual_attempts():
    bot = bot_of(model := Jobs(reply("a"), *[None] * 30, last("a", "Late")), stream=False)

    async def body(_agent):
        with pytest.raises((RunTimedOut, ModelAPIError)):
            await bot.run("hi", timeout=200)

    execute(body)
    assert (model.requests, model.cancelled) == (6, ["a"])


class BrokenStream(CompletedStreamedResponse):
    async def __aiter__(self):
        self.state = self.response.state
        async for event in super().__aiter__():
            yield event
        raise ModelAPIError("test", "connection lost") from ConnectionError()


class BreakingJobs(Jobs):
    """Its first stream breaks after its events."""

    @asynccontextmanager
    async def request_stream(self, messages, _settings, parameters, _context=None):
        self.polled = getattr(messages[-1], "provider_response_id", None)
        kind = CompletedStreamedResponse if self.requests else BrokenStream
        yield kind(await self.request(), model_request_parameters=parameters, replay_events=True)


@pytest.mark.parametrize(
    ("text", "state", "polled"), [("", "suspended", "a"), ("One", "suspended", "a"), ("One", "incomplete", None)]
)
def test_a_job_whose_stream_breaks_is_polled(text, state, polled):
    bot = bot_of(model := BreakingJobs(reply("a", text, state=state), last("a", "One two")))

    async def body(_agent):
        return (await bot.run("hi")).output

    assert (execute(body), model.requests, model.polled) == ("One two", 2, polled)
    assert ("".join(PROGRAM["output"]), PROGRAM["usage"]["dollars"]) == ("One two", 7)
