"""Objects pass through the store unchanged, and arguments from outside are made to fit their annotations."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import aclosing
from dataclasses import dataclass, field
from datetime import datetime
from decimal import Decimal
from typing import Annotated, Any, Literal
from uuid import UUID

import pytest
from pydantic import BaseModel, Field, PositiveInt, SecretStr
from typing_extensions import TypedDict

import tallystick
from tallystick import Invalid, Reason, ops
from tallystick._model.serialize import to_json
from tallystick._model.shaped import Shaped
from tallystick.runs.previews import error_line
from tallystick.runs.serialization.arguments_and_results import reader, sent_shape
from tallystick.workflows.arguments import Input
from tallystick_node.cli.json_input import read_argument
from tests.simulated.workflows.harness import happened, has_status, raises_reason, simulated
from tests.support.typed_values import BERLIN, NEWER, NOON, Box, Change, Choice, Move, Order, Price, types_of

Things = tuple[Change, Price, Order, Choice, datetime, str]


class Login(BaseModel):
    password: SecretStr


def check(things):
    change, price, order, choice, at, _ = things
    assert (change.model_fields_set, price.value, order.count) == ({"name"}, 500, 5)
    assert (choice.reason, at.tzinfo) == ("eos", BERLIN)
    return things


def things_with(text):
    return Change(name="Ann"), Price(value=5), Order(count=5), NEWER, NOON, text


@tallystick.step
async def hand_things_on(things) -> Things:
    happened.append("step")
    return things


@tallystick.step
async def count_things(things, state) -> Things:
    state["count"] = len(things)
    return things


async def return_things(agent, things) -> Things:
    return things


@tallystick.workflow
async def keep_things(agent, things: Things) -> Things:
    return check(things)


@tallystick.workflow
async def carry_things(agent, things: Things) -> Things:
    things = check(await count_things(check(await hand_things_on(check(things)))))
    things = check(await agent.client.agent("plain").run(return_things, things))
    things = check(await (await agent.client.agent("child").start(keep_things, things=things)).result())
    await agent.receive()
    return things


@tallystick.workflow
async def count_copies(agent, copies: int):
    return copies


@tallystick.workflow
async def count_volumes(agent, volumes: int):
    happened.append(volumes)


@pytest.mark.slow
@pytest.mark.parametrize("size", [1, 300_000])
@simulated()
async def test_objects_come_back_in_every_execution(cluster, client, size):
    agent = client.agent("a")
    async with client.worker(carry_things, keep_things):
        run = await agent.start(carry_things, things_with("x" * size))
        await has_status(run, "waiting")
        await agent.send("go")
        check(await run.result())
        check(await agent.run(keep_things, things_with("")))
    info = await run.info()
    assert info.arguments.keys() == {"args", "kwargs"}
    assert info.result == await agent.get_run(run.id).result()
    assert (info.result[1], happened) == ({"value": 500}, ["step"])


@pytest.mark.slow
@simulated()
async def test_only_marked_runs_are_converted_and_the_mark_identifies_nothing(cluster, client):
    async def result(run_id, copies):
        return await (await client.agent("a").start("count_copies", copies, id=run_id)).result()

    async with client.worker(count_copies):
        assert [await result("marked", Input("20")), await result("marked", "20")] == [20, 20]
        for copies in ("20", Input("20")):
            with raises_reason(Reason.SCHEMA_VIOLATION, field="copies"):
                await result("plain", copies)


@simulated()
async def test_a_run_with_an_unfit_argument_fails_before_its_code_begins(cluster, client):
    async with client.worker(count_volumes):
        for volumes in (Input("five"), "5"):
            with raises_reason(Reason.SCHEMA_VIOLATION, field="volumes"):
                await (await client.agent("a").start("count_volumes", volumes)).result()
    assert not happened


@pytest.mark.parametrize(
    ("wanted", "text", "expected"),
    [
        (str, "1.10", "1.10"),
        (str, "null", "null"),
        (str, '{"a": 1}', '{"a": 1}'),
        (str | None, "null", None),
        (str | int, "20", 20),
        (Any, "1.10", 1.1),
        (int, '"20"', 20),
        (int, "2.0", 2),
        (float, '"2"', 2.0),
        (bool, '"false"', False),
        (bool, "False", False),
        (bool, "no", False),
        (bool, "0", False),
        (bool | None, "Yes", True),
        (bool | str, "no", "no"),
        (Decimal, "1.10", Decimal("1.10")),
        (dict[str, list[int]], '{"a": ["1"]}', {"a": [1]}),
        (list[str], "[1]", ["1"]),
        (Literal[1, 2], '"2"', 2),
        (Literal["1.10"], "1.10", "1.10"),
        (Price, '{"value": "5"}', Price(value=5)),
    ],
)
def test_an_input_fits_its_annotation(wanted, text, expected):
    given = read_argument(text)
    assert repr(types_of(wanted).fit("value", given.value, given.text)) == repr(expected)


@pytest.mark.parametrize(
    ("wanted", "value"), [(int, 1.5), (int, "true"), (int, None), (str, 1.1), (bool, "maybe"), (PositiveInt, -50)]
)
def test_an_input_is_never_rounded_or_guessed(wanted, value):
    with pytest.raises(ValueError, match=r"expected|greater than 0"):
        types_of(wanted).fit("value", value, None)


def test_broken_json_stays_text_with_a_warning(capsys):
    assert read_argument("{a: 1}") == Input("{a: 1}")
    assert "begins like JSON" in capsys.readouterr().err


@simulated()
async def test_a_secret_that_would_arrive_as_asterisks_is_refused(cluster, client):
    agent, logins = client.agent("a"), [Login(password="open")]
    for call in (
        lambda: agent.start("w", logins),
        lambda: agent.schedule("s", "w", logins=logins, cron="0 7 * * *"),
        lambda: agent.send(logins),
        lambda: agent.update({"logins": logins}),
    ):
        with pytest.raises(Invalid, match=r"SecretStr.* would be stored as asterisks"):
            await call()
    await agent.send("**********")


@tallystick.workflow
async def take_things(agent):
    with pytest.raises(Invalid, match=r"as_type` \(missing or wrong: value\)"):
        await agent.receive(as_type=Price)
    check(await agent.receive(as_type=Things))
    answer = await agent.ask("Which?", id="q", as_type=dict[str, Price | Change])
    assert (answer["b"], answer["a"].model_fields_set) == (Price(value=5), {"name"})
    await agent.sleep(3600)
    with pytest.raises(Invalid, match="VALUE_LOST"):
        await agent.receive()
    return await agent.receive(as_type=dict)


async def answer_first(client, answer):
    async with aclosing(client.questions(follow=True)) as questions:
        await client.answer((await anext(questions)).id, answer)


@pytest.mark.slow
@simulated()
async def test_typed_messages_and_answers_arrive_as_they_were_sent(cluster, client):
    agent = client.agent("a")
    for message in ({}, things_with(""), Change(), Change()):
        await agent.send(message)
    async with client.worker(take_things):
        run = await agent.start(take_things)
        await answer_first(client, {"b": Price(value=5), "a": Change(name="Ann")})
        assert await run.result() == {"name": None, "eMail": None, "share": 0}


@simulated()
async def test_a_shape_identifies_no_message_and_is_never_left_out(cluster, client):
    forms = [Price(value=5), {"value": 500}]
    for key, messages in enumerate([forms, forms[::-1]]):
        for message in messages:
            await client.agent("a").send(message, key=key)
    with raises_reason(tallystick.Reason.TOO_LARGE):
        await client.agent("a").send(Change(name="x" * (512 * 1024 - 50)))


@dataclass
class Tally:
    count: int = field(default=0, init=False, compare=False)


def counted():
    tally = Tally()
    tally.count = 1
    return tally


@pytest.mark.parametrize(
    ("wanted", "value"), [(Tally, counted()), (Box[Change], Box[Change](content=Move(city="Oslo")))]
)
@simulated()
async def test_what_no_annotation_restores_is_refused_on_every_route(cluster, client, wanted, value):
    async def take(agent, given):
        pass

    take.__annotations__ = {"given": wanted}
    agent = client.agent("a")
    for send, *first in ((agent.start, tallystick.workflow(take)), (agent.start, "take"), (agent.send,)):
        with raises_reason(Reason.VALUE_LOST):
            await send(*first, value)


def test_an_object_that_cannot_be_restored_still_meets_the_rules_of_its_annotation():
    types = types_of(Annotated[list[Tally], Field(min_length=2)])
    with pytest.raises(ValueError, match="at least 2"):
        types.validate("value", Shaped([{}], types.shapes.shape_of([counted()])))


class Event(BaseModel, extra="forbid"): ...


class Paid(Event):
    cents: int


@dataclass
class Envelope[T]:
    content: T


@pytest.mark.parametrize(("wanted", "value"), [(Event, Paid(cents=1)), (Envelope[Price], Envelope(Price(value=5)))])
def test_a_sender_need_not_know_the_annotation(wanted, value):
    assert reader("a message", wanted)(Shaped(to_json(value), sent_shape(value))) == value


class Chat(BaseModel):
    said: list[Choice] = []
    title: str | None = None


@simulated()
async def test_the_models_in_a_typed_state_are_stored_with_all_fields(cluster, client):
    @tallystick.step
    async def say_in_chat(fields, state: Chat):
        state.said.append(Choice(reason="stop", **fields))

    async def chat(agent):
        await say_in_chat({})
        await say_in_chat({"text": None})

    agent, stop = client.agent("a"), {"reason": "stop"}
    await agent.save({"said": [stop | {"newer": None}]})
    await agent.run(chat)
    assert [each["text"] for each in (await agent.get_state())["said"]] == [None] * 3


@simulated()
async def test_writes_take_objects_and_keys_may_be_numbers(cluster, client):
    agent = client.agent("a")
    await agent.save({"customer": Change(name="Ann"), "at": NOON}, idempotency_key=UUID(int=1))
    for key in (0, "0"):
        await agent.append(
            ops.merge("/customer", Change(eMail="a@shop.test")), ops.append("/said", NEWER), idempotency_key=key
        )
    assert await agent.get_state() == {
        "at": "2026-03-28T12:00:00+01:00",
        "customer": {"name": "Ann", "eMail": "a@shop.test", "share": 0},
        "said": [{"reason": "eos"}],
    }
    await agent.send("paid", key=812)
    with raises_reason(Reason.KEY_REUSED):
        await agent.send("other", key="812")
    assert (await agent.start("w", id=7)).id == agent.get_run(7).id == "7"
    assert (await agent.schedule("s", "w", cron="0 7 * * *", timezone=BERLIN)).timezone == "Europe/Berlin"


class Said(TypedDict):
    parts: Iterable[str]


@pytest.mark.parametrize("said", [[{"parts": ["a"]}], [{"parts": [], "reasoning": "b"}]])
def test_a_result_that_is_a_typed_dict_keeps_its_lists_and_its_keys(said):
    types = types_of(list[Said])
    assert types.convert("return", types.result_json(said)) == said


def test_a_message_with_keys_that_its_typed_dict_does_not_list_is_refused():
    with raises_reason(Reason.VALUE_LOST):
        reader("a message", list[Said])([{"parts": [], "reasoning": "b"}])


def test_a_run_takes_none_only_where_that_is_the_default():
    @tallystick.workflow
    def annotate(agent, title: str, note: str = None):  # noqa: RUF013
        return title, note

    assert annotate.with_arguments(None, {"args": ["a", None]})() == ("a", None)
    with raises_reason(Reason.SCHEMA_VIOLATION, field="title"):
        annotate.with_arguments(None, {"args": [None]})


def test_a_run_names_the_fields_that_do_not_fit():
    async def change_strictly(agent, change: Change): ...

    with pytest.raises(Invalid, match=r"annotation \(missing or wrong: eMail\)"):
        tallystick.workflow(change_strictly).with_arguments(None, {"args": [{"eMail": []}]})


@pytest.mark.slow
@pytest.mark.parametrize("options", [{"once_per": "customer"}, {"identified_by": "customer"}])
@simulated()
async def test_an_interrupted_effect_is_repeated_with_the_objects_that_it_began_with(cluster, client, options):
    @tallystick.step(name=f"patch-{next(iter(options))}", attempts=1, **options)
    async def patch(customer, things: Things, effect_key):
        happened.append(check(things)[-1])
        raise ConnectionError

    async def update(agent):
        await patch(7, things_with(f"text {len(happened)}"))

    for _ in range(3):
        with pytest.raises(ConnectionError):
            await client.agent("a").run(update)
    assert happened == ["text 0"] * 3


@pytest.mark.parametrize(
    "text",
    [
        "for url 'https://shop.test/v1?key=***&sig=***'",
        "postgres://app:***@db/shop",
        "Illegal header value b'Bearer ***'",
        "host=db password=*** port=1",
        "{'api_key': ***",
        "Incorrect key: sk-***",
        "Unexpected token: 7 at http://shop.test:80/a@b, max_tokens=5",
    ],
)
def test_the_logged_line_of_an_error_has_no_credentials(text):
    assert error_line(OSError(text.replace("***", "open-sesame-12")), None) == f"OSError: {text}"
