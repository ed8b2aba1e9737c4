"""`copy_threads`: from LangGraph's savers to Tallystick, and back."""

from __future__ import annotations

import pytest
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.checkpoint.sqlite import SqliteSaver
from langgraph.checkpoint.sqlite.aio import AsyncSqliteSaver
from langgraph.types import interrupt

from tallystick import Unavailable
from tallystick.integrations.langgraph import acopy_threads, copy_threads
from tests.integrations.langgraph.graphs import chain, delta_state, say, thread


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

    assert copy_threads(old, saver) == 3

    assert plain(saver).get_state(thread("plain")).values["log"][-2:] == ["old", "a"]
    assert delta(saver).get_state(thread("delta")).values["log"][-2:] == ["new", "a"]


async def test_async_savers_and_the_way_back(old, async_saver, tmp_path):
    back = InMemorySaver()
    async with AsyncSqliteSaver.from_conn_string(str(tmp_path / "old.db")) as source:
        await acopy_threads(source, async_saver)
    await acopy_threads(async_saver, back)

    assert plain(back).get_state(thread("plain")).values == {"log": ["x", "a", "fork", "a"]}
    assert delta(back).invoke({"log": ["z"]}, thread("delta")) == {"log": list("xayaza")}
