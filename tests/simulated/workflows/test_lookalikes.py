"""Values of different classes can have the same JSON, and a run must not take one for the other."""

import enum
from dataclasses import dataclass, make_dataclass

import pytest
from pydantic import BaseModel

import tallystick
from tests.simulated.workflows.harness import happened, is_held, prompt, raises_reason, sent, simulated, waiting_run

pytestmark = pytest.mark.slow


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


@tallystick.workflow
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
    with pytest.raises(
        tallystick.Invalid, match=f"was called with a value of type {happened[0]} that has the same JSON"
    ):
        await client.agent("a").run(books_once, pair, [1], how)


@simulated()
async def test_the_other_class_does_not_get_the_key_of_an_unfinished_call(cluster, client):
    happened.append("outage")
    with pytest.raises(ValueError):  # noqa: PT011
        await client.agent("a").run(books_once, "dataclasses", [0])
    with pytest.raises(tallystick.Invalid, match="was called with a value of type Charge"):
        await client.agent("a").run(books_once, "dataclasses", [1])
    assert "Refund" not in happened


@pytest.mark.parametrize(("pair", "how"), [("dataclasses", "untyped"), ("subclass", "call")])
@simulated()
async def test_a_later_run_is_refused_if_a_deploy_may_have_changed_the_class(cluster, client, pair, how):
    for _ in range(2):
        await client.agent("a").run(books_once, pair, [0], how)
    with raises_reason(tallystick.Reason.AMBIGUOUS_CALL):
        await client.agent("a").run(books_once, pair, [1], how)


@tallystick.step
async def book(entry: Charge | Refund, *, effect_key):
    happened.append(type(entry).__name__)


@tallystick.step
async def book_anything(entry, *, effect_key):
    happened.append(type(entry).__name__)


@tallystick.step
async def describe(entry: Charge | Refund):
    return type(entry).__name__


@tallystick.workflow
async def gains_a_refund(agent, how):
    step = {"effect": book, "untyped": book_anything, "plain": describe}[how]
    results = [await step(kind(7)) for kind in ([Charge] if prompt() == "old prompt" else [Refund, Charge])]
    await agent.receive()
    await agent.sleep(600)
    return results


async def after_deploy(client, how):
    run = await waiting_run(client, gains_a_refund, how)
    happened.append("new prompt")
    await client.agent("a").send("thanks")
    return run


@pytest.mark.parametrize("how", ["effect", "untyped", "plain"])
@simulated()
async def test_an_inserted_call_with_another_class_is_held_and_then_made(cluster, client, how):
    async with client.worker(gains_a_refund):
        run = await after_deploy(client, how)
        assert (await is_held(run)).divergence.arguments == ("$classes",)
        await run.resolve("repeat")
        results = await run.result(timeout_s=900)
    assert results == ["Refund", "Charge"] if how == "plain" else sent() == ["Charge", "Refund"]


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
    with pytest.raises(tallystick.Conflict, match="type Charge that has the same JSON"):
        await agent.run(function, Refund(7))
    assert [await agent.run(function, each) for each in (Charge(7), Refund(7))] == ["Charge", "Refund"]


@simulated()
async def test_the_id_of_a_run_is_refused_for_another_class(cluster, client):
    workflow, agent = tallystick.workflow(handles), client.agent("a")
    assert [(await agent.start(workflow, Charge(7), id="entry")).id for _ in range(2)] == ["entry", "entry"]
    with pytest.raises(tallystick.Invalid, match="the same JSON, but another class"):
        await agent.start(workflow, Refund(7), id="entry")


# A class gains an optional field, so its JSON differs although the value is the same.

OLD = make_dataclass("Period", [("month", int)])
NEW = make_dataclass("Period", [("month", int), ("note", str, "")])
OPTIONS = make_dataclass("Options", [("gift", bool, False)], frozen=True)
NESTED = make_dataclass("Period", [("month", int), ("options", OPTIONS, OPTIONS())])
OTHER = make_dataclass("Quarter", [("month", int), ("note", str, "")])


@tallystick.step(name="bill-period", once_per="period")
async def bill(period, *, effect_key):
    happened.append("billed")


@pytest.mark.parametrize(
    ("value", "is_same"), [(NEW(1), True), (NESTED(1), True), (NEW(1, "late"), False), (OTHER(1), False)]
)
@simulated()
async def test_once_per_finds_a_call_from_before_its_class_gained_a_field(cluster, client, value, is_same):
    async def bills(agent):
        period = value if happened else OLD(1)
        was_done = await bill.done(period)
        await bill(period)
        return was_done

    assert [await client.agent("a").run(bills) for _ in range(2)] == [False, is_same]
    assert happened == ["billed"] * (1 if is_same else 2)


@tallystick.step
async def pay(month, *, effect_key):
    happened.append("paid")


@tallystick.workflow
async def pays(agent, period: NEW):
    await pay(period.month)
    if "outage" in happened:
        raise LookupError


@pytest.mark.parametrize(("value", "is_same"), [(NEW(1), True), (NEW(1, "late"), False)])
@simulated()
async def test_agent_run_finds_a_run_from_before_its_class_gained_a_field(cluster, client, value, is_same):
    happened.append("outage")
    with pytest.raises(LookupError):
        await client.agent("a").run(pays, OLD(1))
    happened.remove("outage")
    await client.agent("a").run(pays, value)
    assert happened == ["paid"] * (1 if is_same else 2)


@simulated()
async def test_a_start_with_an_id_can_be_repeated_after_its_class_gained_a_field(cluster, client):
    agent = client.agent("a")
    assert [(await agent.start(pays, kind(1), id="may")).id for kind in (OLD, NEW)] == ["may", "may"]
    with raises_reason(tallystick.Reason.KEY_REUSED):
        await agent.start(pays, NEW(1, "late"), id="may")


@tallystick.step(identified_by=(), attempts=1)
async def ship(period, *, effect_key):
    happened.append(period.month)
    if len(happened) == 1:
        raise ConnectionError


@simulated()
async def test_a_repeated_call_gets_its_stored_argument_as_an_object_without_an_annotation(cluster, client):
    async def ships(agent):
        await ship(NEW(len(happened) + 1))

    with pytest.raises(ConnectionError):
        await client.agent("a").run(ships)
    await client.agent("a").run(ships)
    assert happened == [1, 1]


@tallystick.workflow
async def asks(agent, own_id):
    await agent.ask("Which period?", id=own_id, as_type=OLD if prompt() == "old prompt" else NEW)
    await agent.ask("Which period?", id=own_id, as_type=Charge)


@pytest.mark.parametrize("own_id", [None, "period"])
@pytest.mark.parametrize("is_changed", [False, True])
@simulated()
async def test_a_run_is_held_if_its_question_has_got_another_type(cluster, client, own_id, is_changed):
    async with client.worker(asks):
        run = await waiting_run(client, asks, own_id)
        happened.append("new prompt" if is_changed else "old prompt")
        await client.answer(await anext(client.questions()), {"month": 1})
        await cluster.sleep(10)
        info = await run.info()
    assert (info.status, info.is_held, info.warnings) == ("waiting", is_changed, ())


@tallystick.step(attempts=1)
async def pay_salary(name, *, effect_key):
    happened.append(name)
    if happened == ["ann", "bob"]:
        raise ConnectionError


@tallystick.workflow
async def payroll(_agent, given):
    amounts = given[0]["amounts"] if isinstance(given, list) else given
    for name in amounts:
        await pay_salary(name)


@pytest.mark.parametrize("wrap", [lambda it: it, lambda it: [{"amounts": it}]], ids=["dict", "nested"])
@pytest.mark.parametrize("is_keyword", [False, True])
@simulated()
async def test_a_run_is_continued_by_an_equal_dict_with_another_order(cluster, client, wrap, is_keyword):
    def run(amounts):
        agent = client.agent("a")
        return agent.run(payroll, given=wrap(amounts)) if is_keyword else agent.run(payroll, wrap(amounts))

    with pytest.raises(ConnectionError):
        await run({"ann": 1, "bob": 2})
    await run({"bob": 2, "ann": 1})
    assert (happened, [each.status async for each in client.runs()]) == (["ann", "bob", "bob"], ["done"])


@simulated()
async def test_a_known_id_takes_an_equal_dict_with_another_order(cluster, client):
    start = client.agent("a").start
    await start(payroll, {"ann": 1, "bob": 2}, id="june")
    await start(payroll, {"bob": 2, "ann": 1}, id="june")
    with raises_reason(tallystick.Reason.KEY_REUSED):
        await start(payroll, {"bob": 1, "ann": 2}, id="june")
    assert [each.id async for each in client.runs()] == ["june"]


@tallystick.step(identified_by="isbn")
async def extract[T: BaseModel](kind: type[T], isbn) -> T:
    return kind(isbn=isbn)


@tallystick.workflow
async def extracting(agent):
    happened.append(await extract(Book, "1"))
    await agent.sleep(60)


@simulated()
async def test_a_result_keeps_its_class_under_a_type_parameter(cluster, client):
    async with client.worker(extracting):
        await (await client.agent("a").start(extracting)).result()
    assert happened == [Book(isbn="1")] * 2
