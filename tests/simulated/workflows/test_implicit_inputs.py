"""A step's object and its captured variables don't identify a call, and a replay doesn't repeat changes to them."""

from functools import partial

import pytest

import tallystick
from tests.simulated.workflows.harness import happened, is_held, prompt, sent, simulated, waiting_run

pytestmark = pytest.mark.slow


class Account:
    def __init__(self, name):
        self.name, self._connection, self.seen = name, len(happened), [*happened]

    @tallystick.step
    async def pay(self, *, effect_key):
        happened.append(self.name)


class Tenant:
    def __init__(self, name):
        self.settings = Box(Box(name))

    @tallystick.step
    async def pay(self, *, effect_key):
        happened.append(self.settings.content.content)


def payer(name):
    @tallystick.step
    async def pay(*, effect_key):
        happened.append(name)

    return pay


@tallystick.workflow
async def pays(agent, how, later):
    for name in "b" if prompt() == "old prompt" else later:
        await {"method": Account(name).pay, "nested": Tenant(name).pay, "closure": payer(name)}[how]()
    await agent.receive()


@pytest.mark.parametrize("how", ["method", "nested", "closure"])
@simulated()
async def test_a_run_is_held_if_a_deploy_inserts_the_equal_call_of_another_object(cluster, client, how):
    async with client.worker(pays):
        run = await waiting_run(client, pays, how, "ab")
        happened.append("new prompt")
        await client.agent("a").send("thanks")
        await is_held(run)
    assert sent() == ["b"]


class Box:
    def __init__(self, content):
        self.content = content


@tallystick.workflow
async def hands_in(agent, later):
    for name in "b" if prompt() == "old prompt" else later:
        await agent.edit_context("plan", partial(append_text, Box(Box(name))))
    await agent.receive()
    return (await agent.read_context("plan"))["texts"]


def append_text(reply, plan):
    plan.list("texts").append(reply.content.content)


@simulated(contexts=True)
async def test_so_is_one_that_gains_an_edit_which_differs_only_deep_in_an_object(cluster, client):
    async with client.worker(hands_in):
        run = await waiting_run(client, hands_in, "ab")
        happened.append("new prompt")
        await client.agent("a").send("thanks")
        await is_held(run)
    assert await client.stored_context("plan").to_json() == {"texts": ["b"]}


class Counter:
    _calls = 0

    @tallystick.step
    async def pay(self, *, effect_key):
        happened.append("paid")


@tallystick.workflow
async def counts(agent):
    counter = Counter()
    for _ in range(2):
        for _ in range(3):
            await counter.pay()
            counter._calls += 1
        await agent.sleep(60)


@simulated()
async def test_a_counter_in_the_object_holds_no_run(cluster, client):
    await client.agent("a").run(counts)
    assert happened == ["paid"] * 6


async def fare(cls):
    return cls


async def translate(language):
    return language


def timed(function):
    async def wrapper(*args, **kwargs):
        return await function(*args, **kwargs)

    return wrapper


class Fares:
    @classmethod
    @tallystick.step
    async def lowest(cls):
        return "de"


DISGUISED = {
    "`cls` counts as the object": lambda: tallystick.step(fare)("de"),
    "arguments of its partial": lambda: tallystick.step(partial(translate, "de"))(),
    "Use functools.wraps": lambda: tallystick.step(timed(translate))("de"),
}
CLEAR = {
    "class method": Fares.lowest,
    "keyword": lambda: tallystick.step(partial(translate, language="de"))(),
    "name": lambda: tallystick.step(name="in-german")(partial(translate, "de"))(),
}


async def call_one(_agent, key):
    return await (DISGUISED | CLEAR)[key]()


calls_one = tallystick.workflow(call_one)


@pytest.mark.long(keep=4)
@pytest.mark.parametrize("function", [calls_one, call_one])
@pytest.mark.parametrize("problem", DISGUISED)
@simulated()
async def test_a_step_whose_calls_look_alike_is_refused(cluster, client, problem, function):
    with pytest.raises(tallystick.Invalid, match=problem):
        await client.agent("a").run(function, problem)


@pytest.mark.parametrize("key", CLEAR)
@simulated()
async def test_their_clear_siblings_are_accepted(cluster, client, key):
    assert await client.agent("a").run(calls_one, key) == "de"


@tallystick.step
async def ship(state: str | None):
    happened.append(state)


@simulated()
async def test_a_parameter_named_state_that_means_something_else_is_refused(cluster, client):
    async def shipping(_agent):
        await ship()

    with pytest.raises(tallystick.Invalid, match="Rename the parameter"):
        await client.agent("a").run(shipping)
    assert happened == []


@tallystick.workflow
async def grant(_agent, ttl_s=86400, timezone="UTC"):
    return ttl_s


@simulated()
async def test_an_option_that_hides_a_parameter_is_refused(cluster, client):
    agent = client.agent("a")
    assert await agent.run(grant, 60, ttl_s=30) == 60
    with pytest.raises(tallystick.Invalid) as of_run:
        await agent.run(grant, ttl_s=60)
    with pytest.raises(tallystick.Invalid) as of_schedule:
        await agent.schedule("daily", grant, cron="0 3 * * *", timezone="Asia/Tokyo")
    assert [each.value.metadata["field"] for each in (of_run, of_schedule)] == ["ttl_s", "timezone"]
