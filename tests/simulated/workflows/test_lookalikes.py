"""Values of different classes can have the same JSON, and a run must not take one for the other."""

import enum
from dataclasses import dataclass

import pytest
from pydantic import BaseModel

import tallystick
from tallystick.runs.pitfalls import warn_once
from tests.simulated.workflows.harness import happened, simulated
from tests.simulated.workflows.test_deploys import is_held
from tests.simulated.workflows.test_replaced_steps import prompt, sent, waiting

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def _forget_warnings():
    warn_once.cache_clear()


@dataclass
class Charge:
    order: int


@dataclass
class Refund:
    order: int


class Direction(enum.Enum):
    IN = 1


class Kind(enum.Enum):
    OUT = 1


class Item(BaseModel):
    pass


class Book(Item):
    isbn: str


class Order(BaseModel):
    item: Item


PAIRS = {
    "dataclasses": (Charge(7), Refund(7)),
    "enums": (Direction.IN, Kind.OUT),
    "subclass": (Order(item=Book(isbn="1")), Order(item=Book(isbn="2"))),
}


@tallystick.step(name="book-entry", once_per="entry")
async def book_once(entry: Charge | Refund | Direction | Kind | Order, *, effect_key):
    happened.append(type(entry).__name__)
    if "outage" in happened:
        raise ValueError


@tallystick.step(name="book-untyped", once_per="entry")
async def book_untyped(entry, *, effect_key):
    happened.append(type(entry).__name__)


@tallystick.workflow(strict=True)
async def books_once(agent, pair, places, how="call"):
    for entry in (PAIRS[pair][at] for at in places):
        await {"call": book_once, "done": book_once.done, "untyped": book_untyped}[how](entry)


@pytest.mark.parametrize("pair", PAIRS)
@simulated()
async def test_one_run_cannot_pass_both_values_to_once_per(cluster, client, pair):
    with pytest.raises(tallystick.Invalid, match="the same JSON"):
        await client.agent("a").run(books_once, pair, [0, 1])
    await client.agent("a").run(books_once, pair, [0, 0])
    assert len(happened) == 1


@pytest.mark.parametrize(("pair", "how"), [("dataclasses", "call"), ("dataclasses", "done"), ("enums", "call")])
@simulated()
async def test_a_later_run_cannot_pass_the_other_class_of_the_annotation(cluster, client, pair, how):
    await client.agent("a").run(books_once, pair, [0])
    with pytest.raises(tallystick.Invalid, match=f"was called with a {happened[0]} that has the same JSON"):
        await client.agent("a").run(books_once, pair, [1], how)


@simulated()
async def test_the_other_class_does_not_get_the_key_of_an_unfinished_call(cluster, client):
    happened.append("outage")
    with pytest.raises(ValueError):  # noqa: PT011
        await client.agent("a").run(books_once, "dataclasses", [0])
    with pytest.raises(tallystick.Invalid, match="was called with a Charge"):
        await client.agent("a").run(books_once, "dataclasses", [1])
    assert "Refund" not in happened


@pytest.mark.parametrize(("pair", "how"), [("dataclasses", "untyped"), ("subclass", "call")])
@simulated()
async def test_a_later_run_gets_a_warning_if_a_deploy_may_have_changed_the_class(cluster, client, pair, how):
    warnings = []
    async with client.worker(books_once):
        for at in (0, 0, 1):
            await (run := await client.agent("a").start(books_once, pair, [at], how)).result()
            warnings.append(["only renamed the class" in each for each in (await run.info()).warnings])
    assert warnings == [[], [], [True]]


@tallystick.step
async def book(entry: Charge | Refund, *, effect_key):
    happened.append(type(entry).__name__)


@tallystick.step
async def book_anything(entry, *, effect_key):
    happened.append(type(entry).__name__)


@tallystick.step
async def describe(entry: Charge | Refund):
    return type(entry).__name__


@tallystick.workflow(strict=True)
async def gains_a_refund(agent, how):
    step = {"effect": book, "untyped": book_anything, "plain": describe}[how]
    results = [await step(kind(7)) for kind in ([Charge] if prompt() == "old prompt" else [Refund, Charge])]
    await agent.receive()
    await agent.sleep(600)
    return results


async def after_deploy(client, how):
    run = await waiting(client, gains_a_refund, how)
    happened.append("new prompt")
    await client.agent("a").send("thanks")
    return run


@simulated()
async def test_an_inserted_call_with_another_class_gets_its_own_result(cluster, client):
    async with client.worker(gains_a_refund):
        assert await (await after_deploy(client, "plain")).result(timeout_s=900) == ["Refund", "Charge"]


@simulated()
async def test_an_inserted_effect_with_another_class_is_held_and_then_made(cluster, client):
    async with client.worker(gains_a_refund):
        run = await after_deploy(client, "effect")
        assert "an argument of another class" in (await is_held(run)).detail
        await run.resolve("repeat")
        await run.result(timeout_s=900)
    assert sent() == ["Charge", "Refund"]


@simulated()
async def test_without_an_annotation_the_run_is_held_before_the_stored_effect_is_repeated(cluster, client, caplog):
    async with client.worker(gains_a_refund):
        assert "has gone to another one" in (await is_held(await after_deploy(client, "untyped"))).detail
    assert sent() == ["Charge"]
    assert "only renamed the class" in caplog.text


async def handles(agent, entry: Charge | Refund):
    described = await describe(entry)
    if "outage" in happened:
        raise LookupError
    return described


@pytest.mark.parametrize("function", [handles, tallystick.workflow(handles)], ids=["plain", "workflow"])
@simulated()
async def test_agent_run_does_not_continue_the_run_of_another_class(cluster, client, function):
    agent = client.agent("a")
    happened.append("outage")
    with pytest.raises(LookupError):
        await agent.run(function, Charge(7))
    happened.clear()
    with pytest.raises(tallystick.Conflict, match="for a Charge that has the same JSON"):
        await agent.run(function, Refund(7))
    assert [await agent.run(function, each) for each in (Refund(8), Charge(7), Refund(7))] == [
        "Refund",
        "Charge",
        "Refund",
    ]
