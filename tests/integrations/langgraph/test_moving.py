"""`copy_threads`: from LangGraph's savers to Tallystick, and back."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import datetime
import enum
import sqlite3
import sys
import threading
import types
from typing import Any, TypedDict

import pydantic
import pytest
from langgraph.checkpoint.base import BaseCheckpointSaver
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.checkpoint.postgres import PostgresSaver
from langgraph.checkpoint.postgres.aio import AsyncPostgresSaver
from langgraph.checkpoint.serde.encrypted import EncryptedSerializer
from langgraph.checkpoint.serde.jsonplus import JsonPlusSerializer
from langgraph.checkpoint.sqlite import SqliteSaver
from langgraph.checkpoint.sqlite.aio import AsyncSqliteSaver
from langgraph.types import interrupt

from tallystick import Invalid, Unavailable
from tallystick.integrations.langgraph import acopy_threads, alist_threads, copy_threads, copying, list_threads
from tests.benchmarks.savers import postgres
from tests.integrations.langgraph.graphs import chain, delta_state, put, say, thread, values_of


def plain(saver):
    return chain(saver, a=say("a"))


def delta(saver):
    return chain(saver, delta_state(3), a=say("a"))


def paused(saver):
    return chain(saver, inner=chain(None, a=say("a"), ask=lambda _: {"log": [interrupt("?")]}))


@pytest.fixture
def old(tmp_path):
    with SqliteSaver.from_conn_string(str(tmp_path / "old.db")) as made:
        for turn in "xy":
            plain(made).invoke({"log": [turn]}, thread("plain", user="ann"))
            delta(made).invoke({"log": [turn]}, thread("delta"))
        plain(made).invoke({"log": ["fork"]}, list(made.list(thread("plain")))[3].config)
        paused(made).invoke({"log": []}, thread("paused"))
        yield made


def contents(saver):
    found = sorted(saver.list(None), key=lambda each: each.checkpoint["id"])
    return [(*each[:2], each.metadata["step"], each.metadata.get("user"), *each[3:]) for each in found]


def test_threads_continue_after_the_move(old, saver, blocking_client):
    assert copy_threads(old, saver) == len(contents(old))

    assert contents(saver) == contents(old)
    assert plain(saver).invoke({"log": ["z"]}, thread("plain")) == {"log": ["x", "a", "fork", "a", "z", "a"]}
    assert delta(saver).invoke({"log": ["z"]}, thread("delta")) == {"log": list("xayaza")}
    (question,) = blocking_client.questions()
    blocking_client.answer(question.id, "yes")
    assert paused(saver).invoke(saver.wait_for_answers(thread("paused")), thread("paused")) == {"log": ["a", "yes"]}


def test_a_copy_that_is_interrupted_at_every_call_ends_complete(old, saver, monkeypatch):
    left = [0]

    def failing(method):
        def call(*args):
            if not left[0]:
                raise Unavailable("interrupted")
            left[0] -= 1
            return method(*args)

        return call

    monkeypatch.setattr(saver, "put", failing(saver.put))
    monkeypatch.setattr(saver, "put_writes", failing(saver.put_writes))
    for thread_id in ("plain", "delta", "paused"):
        for _ in range(30):
            left[0] = 1
            try:
                copy_threads(old, saver, thread_ids=[thread_id])
            except Unavailable:
                continue
            break

    assert contents(saver) == contents(old)


def test_a_second_copy_brings_new_turns_and_leaves_continued_threads_alone(old, saver):
    copy_threads(old, saver)
    assert copy_threads(old, saver) == 0
    plain(old).invoke({"log": ["old"]}, thread("plain"))
    delta(old).invoke({"log": ["old"]}, thread("delta"))
    delta(saver).invoke({"log": ["new"]}, thread("delta"))

    reports = []
    assert copy_threads(old, saver, progress=reports.append) == 3

    assert [each.thread_id for each in reports if each.skipped] == ["delta"]
    assert ([each.threads for each in reports], reports[-1].checkpoints) == ([1, 2, 3], 3)
    assert plain(saver).get_state(thread("plain")).values["log"][-2:] == ["old", "a"]
    assert delta(saver).get_state(thread("delta")).values["log"][-2:] == ["new", "a"]


async def test_async_savers_and_the_way_back(old, async_saver, tmp_path):
    back = InMemorySaver()
    async with AsyncSqliteSaver.from_conn_string(str(tmp_path / "old.db")) as source:
        await acopy_threads(source, async_saver)
    await acopy_threads(async_saver, back)

    assert plain(back).get_state(thread("plain")).values == {"log": ["x", "a", "fork", "a"]}
    assert delta(back).invoke({"log": ["z"]}, thread("delta")) == {"log": list("xayaza")}


@pytest.fixture
def shop(monkeypatch):
    """The classes of an application. `gone()` is a block in which they cannot be imported."""
    module = types.ModuleType("shop")
    module.Order = pydantic.create_model("Order", item=(str, ...), __module__="shop")
    module.Status = enum.Enum("Status", {"PAID": "paid"}, module="shop")
    module.Address = dataclasses.make_dataclass("Address", ["city", "status"])
    module.Address.__module__ = "shop"
    module.classes = [module.Order, module.Status, module.Address]
    module.objects = [module.Order(item="tea"), module.Address("Oslo", module.Status.PAID), {datetime.date(2026, 1, 2)}]
    monkeypatch.setitem(sys.modules, "shop", module)

    @contextlib.contextmanager
    def gone():
        with monkeypatch.context() as inner:
            inner.delitem(sys.modules, "shop")
            yield

    module.gone = gone
    return module


class Reversing:
    def encrypt(self, plaintext):
        return "reversed", plaintext[::-1]

    def decrypt(self, ciphername, ciphertext):
        return ciphertext[::-1]


class Forwarding(BaseCheckpointSaver):
    """A saver of an unknown kind, whose `serde` is not the one that loads."""

    def __init__(self, inner):
        super().__init__()
        self.get_tuple, self.list = inner.get_tuple, inner.list


@pytest.mark.parametrize("is_encrypted", [False, True])
def test_objects_are_copied_in_and_out_without_their_classes(shop, new_saver, blocking_client, is_encrypted):
    def graphs(saver):
        asking = chain(saver, TypedDict("State", {"log": Any}), ask=lambda _: {"log": interrupt(shop.objects[1])})
        return [(plain(saver), "plain"), (chain(saver, delta_state(1), a=say("a")), "delta"), (asking, "asking")]

    def states(saver):
        found = [graph.get_state(thread(name)) for graph, name in graphs(saver)]
        return [(each.values, [raised.value for raised in each.interrupts]) for each in found]

    serde = JsonPlusSerializer(allowed_msgpack_modules=[("shop", each.__name__) for each in shop.classes])
    old, back = (InMemorySaver(serde=EncryptedSerializer(Reversing(), serde) if is_encrypted else serde) for _ in "ab")
    for graph, name in graphs(old):
        graph.invoke({"log": shop.objects}, thread(name))

    with shop.gone():
        copy_threads(old, new_saver())
        assert copy_threads(old, new_saver()) == 0
        copy_threads(new_saver(), back)

    assert states(old)[0][0] == {"log": [*shop.objects, "a"]}
    assert states(new_saver(allowed_types=shop.classes)) == states(back) == states(old)
    assert [each.value for each in blocking_client.questions()] == [{"city": "Oslo", "status": "paid"}]


@pytest.mark.parametrize("allowed", [True, None])
def test_a_thread_whose_objects_would_be_lost_is_refused_after_the_others_are_copied(shop, saver, allowed):
    inner = InMemorySaver(serde=JsonPlusSerializer(allowed_msgpack_modules=allowed))
    put(inner, thread("objects", checkpoint_ns=""), {"order": shop.objects[0]})
    put(inner, thread("text", checkpoint_ns=""), {"order": "tea"})
    reports = []

    with shop.gone(), pytest.raises(Invalid, match=r"shop\.Order"):
        copy_threads(Forwarding(inner), saver, progress=reports.append, at_once=1)

    assert [(each.thread_id, bool(each.skipped)) for each in reports] == [("objects", True), ("text", False)]
    assert list(list_threads(saver)) == ["text"]


def test_a_new_saver_with_a_serializer_of_its_own_gets_objects(shop):
    class Keeping:
        def __init__(self):
            self.kept = []

        def dumps_typed(self, value):
            self.kept.append(value)
            return "kept", b"%d" % (len(self.kept) - 1)

        def loads_typed(self, data):
            return self.kept[int(data[1])]

    old, new = InMemorySaver(serde=JsonPlusSerializer(allowed_msgpack_modules=True)), InMemorySaver(serde=Keeping())
    put(old, thread(checkpoint_ns=""), {"order": shop.objects[0]})
    copy_threads(old, new)
    assert values_of(new, thread()) == {"order": shop.objects[0]}


def test_a_continued_thread_gets_no_subgraphs_either_and_skipped_threads_are_logged(old, saver, caplog):
    plain(saver).invoke({"log": []}, thread("paused"))
    assert copy_threads(old, saver, thread_ids=["paused", "unknown"]) == 0
    assert {each.config["configurable"]["checkpoint_ns"] for each in saver.list(thread("paused"))} == {""}
    assert "'paused': the new saver has" in caplog.text and "'unknown': the old saver has no" in caplog.text


def test_threads_are_copied_at_once_from_a_connection_that_refuses_other_threads(old, saver, tmp_path, monkeypatch):
    together, first_put, started = threading.Barrier(3, timeout=60), saver.put, set()

    def waiting(config, *args):
        if (thread_id := config["configurable"]["thread_id"]) not in started:
            started.add(thread_id)
            together.wait()
        return first_put(config, *args)

    monkeypatch.setattr(saver, "put", waiting)
    with contextlib.closing(sqlite3.connect(tmp_path / "old.db")) as connection:
        copy_threads(SqliteSaver(connection), saver, thread_ids=iter(["plain", "plain", "delta", "paused"]))
    assert contents(saver) == contents(old)


async def test_the_blocking_form_works_while_an_event_loop_runs(old, saver):
    assert copy_threads(old, saver) == len(contents(old))


async def test_the_blocking_form_takes_an_async_saver_only_on_another_thread(old, saver, tmp_path):
    async with AsyncSqliteSaver.from_conn_string(str(tmp_path / "old.db")) as source:
        with pytest.raises(Invalid, match="acopy_threads"):
            copy_threads(source, saver)
        assert await asyncio.to_thread(copy_threads, source, saver) == len(contents(old))


async def test_threads_are_listed_in_pages_while_they_are_deleted(async_saver, monkeypatch):
    monkeypatch.setattr(copying, "THREADS_PAGE", 2)
    ids = ["a", "a-b", "a/b", "é" * 100]
    for each in ids:
        await paused(async_saver).ainvoke({"log": []}, thread(each))
    assert sorted([each async for each in alist_threads(async_saver)]) == ids
    async for each in alist_threads(async_saver):
        await async_saver.adelete_thread(each)
    assert [each async for each in alist_threads(async_saver)] == []


@pytest.mark.long
def test_threads_move_through_postgres_in_pages_without_a_listing_of_values(old, new_saver, monkeypatch):
    if postgres.programs() is None:
        pytest.skip("Postgres is not installed")
    wanted, blocking, awaited = contents(old), new_saver(), new_saver(prefix="awaited/")

    async def copy(url):
        async with AsyncPostgresSaver.from_conn_string(url) as source:
            await acopy_threads(source, awaited)

    monkeypatch.setattr(copying, "THREADS_PAGE", 2)
    for kind, name in ((SqliteSaver, "list"), (PostgresSaver, "list"), (AsyncPostgresSaver, "alist")):
        monkeypatch.setattr(kind, name, None)
    with postgres.started() as server, PostgresSaver.from_conn_string(server.url()) as between:
        between.setup()
        assert copy_threads(old, between) == copy_threads(between, blocking) == len(wanted)
        asyncio.run(copy(server.url()))

    for each in (blocking, awaited):
        assert plain(each).get_state(thread("plain")).values == {"log": ["x", "a", "fork", "a"]}
        assert delta(each).get_state(thread("delta")).values == {"log": list("xaya")}
        assert len(contents(each)) == len(wanted)


def test_the_page(run_page):
    run_page("docs/integrations/langgraph-moving.md")
