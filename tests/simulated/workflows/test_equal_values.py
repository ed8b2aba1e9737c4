"""A value comes back equal or is refused, and so is a change or a call that a replay would get wrong."""

import math
import threading
from dataclasses import dataclass
from decimal import Decimal
from typing import Any
from uuid import UUID

import pytest
from pydantic import BaseModel, Field, PositiveInt

import tallystick
from tallystick import Invalid, Reason
from tallystick.runs.history import RunHistory
from tests.simulated.workflows.harness import happened, has_status, is_held, raises_reason, simulated, waiting_run

pytestmark = pytest.mark.slow

COMMON = {7: (Decimal("19.90"), {UUID(int=7)})}


@dataclass
class Quote:
    cents: int


class Discounted(BaseModel):
    discount: int = Field(0, exclude=True)


@tallystick.step
async def echo(value):
    return value


@tallystick.workflow
async def echoes(agent, value):
    return [await echo(value), await agent.receive()]


@simulated()
async def test_common_types_need_no_annotation_anywhere(cluster, client):
    async with client.worker(echoes):
        run = await waiting_run(client, echoes, COMMON)
        await client.agent("a").send(COMMON)
        assert await run.result() == [COMMON, COMMON]


@tallystick.step
async def write_note():
    happened.append(await tallystick.current_run().agent.client.agent("b").update({"note": 1}))
    return happened[0]


@simulated()
async def test_neither_does_what_a_write_returns(cluster, client):
    async def writes(agent):
        return await write_note()

    assert await client.agent("a").run(writes) == happened[0]


def returning(value, annotation):
    async def returns():
        happened.append("ann")
        return value

    returns.__annotations__ = {"return": annotation}
    return tallystick.step(returns)


class Score(BaseModel):
    best: float


def passing_on(value, annotation):
    step = returning(value, annotation)

    async def passes_on(agent):
        result = await step()
        await agent.sleep(100)
        return result

    passes_on.__annotations__ = {"return": annotation}
    return tallystick.workflow(passes_on)


@pytest.mark.parametrize(
    ("value", "annotation"),
    [
        (math.inf, Any),
        (math.nan, float),
        (2**80, int),
        ({"score": -math.inf, 7: (-(2**80), "Infinity")}, Any),
        (Quote(2**80), Quote),
        ([Score(best=math.inf)], list[Score]),
    ],
)
@simulated()
async def test_numbers_that_json_lacks_come_back(cluster, client, value, annotation):
    result = await client.agent("a").run(passing_on(value, annotation))
    assert (repr(result), happened) == (repr(value), ["ann"])


@simulated()
async def test_a_result_without_json_leaves_its_step_finished(cluster, client):
    for _ in range(2):
        with raises_reason(Reason.VALUE_LOST):
            await client.agent("a").run(passing_on(object(), Any))
    assert (await client.agent("a").run(passing_on(object(), None)), happened) == (None, ["ann"])


def quoting(annotation):
    async def quote():
        happened.append("asked")
        return Quote(5)

    quote.__annotations__ = {"return": annotation}
    step = tallystick.step(quote)

    async def quotes(agent):
        return (await step()).cents

    return tallystick.workflow(quotes)


@simulated()
async def test_a_corrected_annotation_finds_the_refused_result(cluster, client):
    async with client.worker(first := quoting(Any)):
        run = await client.agent("a").start(first)
        with raises_reason(Reason.VALUE_LOST):
            await run.result()
    async with client.worker(quoting(Quote)):
        await run.retry()
        assert (await run.result(), happened) == (5, ["asked"])


@tallystick.workflow
async def takes(agent, text: str = "", discounted: Discounted | None = None, amount: PositiveInt = 1, other=None):
    return text


@pytest.mark.long(keep=5)
@pytest.mark.parametrize(
    ("arguments", "reason"),
    [
        ({"other": Quote(5)}, Reason.VALUE_LOST),
        ({"discounted": Discounted(discount=30)}, Reason.VALUE_LOST),
        ({"amount": -50}, Reason.SCHEMA_VIOLATION),
        ({"text": 5}, Reason.SCHEMA_VIOLATION),
    ],
)
@pytest.mark.parametrize("named", [takes, "takes"], ids=["function", "name"])
@simulated()
async def test_an_argument_must_fit_and_arrive_equal(cluster, client, named, arguments, reason):
    async with client.worker(takes):
        with raises_reason(reason):
            await (await client.agent("a").start(named, **arguments)).result()


@simulated()
async def test_an_annotation_can_ask_for_the_json_of_an_argument(cluster, client):
    assert await client.agent("a").run(takes, UUID(int=7)) == str(UUID(int=7))


def test_the_validation_of_arguments_cannot_be_turned_off():
    with raises_reason(Reason.INVALID_REQUEST):
        tallystick.workflow(strict=False)


class Customer:
    def __init__(self, name):
        self.name, self.lines, self._cache = name, [], []

    @tallystick.step(name="greet-customer", once_per="day")
    async def greet(self, day, *, effect_key):
        happened.append(self.name)

    @tallystick.step
    async def balance(self, of=""):
        self._cache.append(of)
        happened.append(self.name)

    @tallystick.step
    async def order(self):
        self.lines.append(30)


@tallystick.step
async def add_shipping(lines):
    lines.append(30)


@tallystick.step(identified_by=())
async def add_reply(messages):
    messages.append("hello")


class Cart:
    def __init__(self, *items, connection=None):
        self.items, self._connection, self._cache = [*items], connection, []


@tallystick.step(identified_by=())
async def change(how, cart):
    how(cart)


def add_item(cart):
    cart.items.append(1)


@tallystick.step
async def keep_price(state):
    state["price"] = Decimal("19.90")


async def in_turn(*calls):
    for call in calls:
        await call()


MISTAKES = {
    "argument": (Reason.CHANGE_LOST, lambda: add_shipping([100])),
    "argument that identifies nothing": (Reason.CHANGE_LOST, lambda: add_reply([])),
    "plain object": (Reason.CHANGE_LOST, lambda: change(add_item, Cart())),
    "nested object": (Reason.CHANGE_LOST, lambda: change(lambda it: add_item(it[0].items[0]), [Cart(Cart())])),
    "result without JSON": (Reason.VALUE_LOST, lambda: returning(Cart(), Any)()),
    "object": (Reason.CHANGE_LOST, lambda: Customer("ann").order()),
    "state": (Reason.VALUE_LOST, keep_price),
    "result": (Reason.VALUE_LOST, lambda: echo(Quote(5))),
    "two objects": (Reason.AMBIGUOUS_CALL, lambda: in_turn(Customer("ann").balance, Customer("bob").balance)),
    "two objects once": (
        Reason.AMBIGUOUS_CALL,
        lambda: in_turn(lambda: Customer("ann").greet("monday"), lambda: Customer("bob").greet("monday")),
    ),
}


@tallystick.workflow
async def makes_mistake(agent, which):
    await agent.receive()
    try:
        await MISTAKES[which][1]()
    except Invalid as error:
        happened.append(error.reason)


@pytest.mark.parametrize("which", MISTAKES)
@pytest.mark.parametrize("is_old", [False, True], ids=["new", "earlier release"])
@simulated()
async def test_a_mistake_is_refused_or_holds_an_old_run(cluster, client, monkeypatch, which, is_old):
    monkeypatch.setattr(RunHistory, "has_old_calls", property(lambda _: is_old, lambda *_: None), raising=False)
    async with client.worker(makes_mistake):
        await client.agent("a").send("go")
        run = await client.agent("a").start(makes_mistake, which)
        await (is_held(run) if is_old else has_status(run, "done"))
    assert [each for each in happened if each != "ann"] == ([] if is_old else [MISTAKES[which][0]])


@pytest.mark.parametrize(
    ("how", "connection"),
    [
        (add_item, threading.Lock()),
        (lambda cart: vars(cart).update(items=[1], _connection=threading.Lock()), None),
        (lambda cart: cart._cache.append(1), None),
    ],
    ids=["client", "client that connects", "cache"],
)
@simulated()
async def test_a_client_or_a_cache_may_change(cluster, client, how, connection):
    async def uses(agent):
        await change(how, Cart(connection=connection))

    await client.agent("a").run(uses)


@simulated()
async def test_one_object_equal_objects_and_other_arguments_are_no_mistake(cluster, client):
    async def serves(agent):
        ann = Customer("ann")
        await in_turn(ann.balance, ann.balance, lambda: Customer("bob").balance("bob"))
        await in_turn(*[lambda: Customer("eve").greet("monday")] * 2)

    await client.agent("a").run(serves)
    assert happened == ["ann", "ann", "bob", "eve"]
