"""Calls, bytes and serialized messages. The benchmark has the times."""

from __future__ import annotations

import sqlite3
from contextlib import closing

import pytest
from langchain_core.messages import AIMessage, BaseMessage, HumanMessage
from langgraph.checkpoint.sqlite import SqliteSaver
from langgraph.types import Command, interrupt

from tallystick._model.json import encode
from tallystick.integrations.langgraph.saver import checkpoints, state
from tests.integrations.langgraph.graphs import chain, chat, delta_state, put, say, thread, values_of

pytestmark = pytest.mark.usefixtures("no_timer")


def turn(graph, config=None):
    graph.invoke({"messages": [HumanMessage("q" * 300)]}, config or thread())


def messages(count, first=0):
    return [AIMessage("m" * 300, id=str(n)) for n in range(first, first + count)]


def test_a_turn_is_one_read_and_one_command(saver, new_saver, requests):
    for each in (saver, saver, new_saver()):  # a new thread, a known one, and one of another process
        requests.clear()
        turn(chat(each))
        assert requests.names == ["ReadRequest", "AppendRequest"]


def test_the_first_checkpoint_is_one_command_like_the_second(saver, requests):
    put(saver, put(saver, thread(), {"n": 1}), {"n": 2})
    assert requests.names == ["AppendRequest"] * 2


def test_questions_begin_and_end_without_a_command_of_their_own(saver, requests):
    graph = chain(saver, ask=lambda _: {"log": [interrupt("?")]})
    graph.invoke({"log": []}, thread(), durability="sync")
    assert [name for name in requests.names if name != "AppendRequest"] == ["ReadRequest", "TransactRequest"]
    assert len(requests) <= 5  # the read, two checkpoints, the writes of the input, and the interrupt
    requests.clear()
    graph.invoke(Command(resume=1), thread())
    assert len(requests) == 4  # the read, the answer, the node's writes, the checkpoint


@pytest.mark.long
def test_a_tenth_of_the_bytes_of_sqlite_after_200_turns(saver, blocking_client):
    with closing(sqlite3.connect(":memory:", check_same_thread=False)) as database:
        for graph in (chat(saver), chat(SqliteSaver(database))):
            for _ in range(200):
                turn(graph)
        sqlite_bytes = len(database.serialize())
    log_bytes = sum(len(each.raw) for each in blocking_client.agent("langgraph/t/graph").log(raw=True))
    assert 200 * 600 < log_bytes < sqlite_bytes / 30  # nodes also store their rows, and a copy of the state


@pytest.mark.long
def test_turn_2000_sends_and_serializes_as_much_as_turn_10(saver, new_saver, requests, monkeypatch):
    dumped, dump, cost = [], BaseMessage.model_dump, {}
    monkeypatch.setattr(BaseMessage, "model_dump", lambda self: dumped.append(self) or dump(self))
    for turns in (10, 2000):
        config = thread(f"{turns:04}")
        for count in range(2 * turns, 0, -1000)[::-1]:  # in parts, so that none becomes a payload
            config = put(saver, config, {"messages": messages(count)})
        requests.clear()
        dumped.clear()
        turn(chat(new_saver()), thread(f"{turns:04}"))
        cost[turns] = (len(requests), len(dumped), requests.size_bytes)

    assert cost[2000][:2] == cost[10][:2]
    assert cost[2000][2] < cost[10][2] + 100


def test_a_known_thread_is_not_downloaded_or_deserialized_again(saver, new_saver, requests, monkeypatch):
    tool_call = AIMessage("", tool_calls=[{"name": "f", "args": {"n": [1]}, "id": "1"}], extra="field")
    config = put(saver, thread(), {"messages": [tool_call, *messages(50)]})
    changed = values_of(saver, thread())["messages"]
    config = put(saver, config, {"messages": [*changed, *messages(1, first=50)]})
    expected = values_of(new_saver(), thread())["messages"]
    changed[0].tool_calls[0]["args"]["n"].append("not stored")
    loaded, load = [], saver.serde.loads_typed
    monkeypatch.setattr(saver.serde, "loads_typed", lambda data: loaded.append(data) or load(data))
    requests.clear()

    again = values_of(saver, thread())["messages"]

    assert [each.__getstate__() for each in again] == [each.__getstate__() for each in expected]
    assert len(loaded) == 3  # the checkpoint, its metadata, and the new message
    assert len(requests) == 1 and "/token" in str(requests[0])
    put(new_saver(), config, {"messages": messages(1)})
    assert values_of(saver, thread()) == {"messages": messages(1)}


@pytest.mark.parametrize(("newest", "count"), [(messages(50), 2), (messages(20), 12), (messages(50, first=1), 32)])
def test_an_older_checkpoint_copies_the_messages_that_the_newest_begins_with(saver, monkeypatch, newest, count):
    older = put(saver, thread(), {"messages": messages(30)})
    put(saver, older, {"messages": newest})
    values_of(saver, thread())["messages"][0].content = "not stored"
    loaded, load = [], saver.serde.loads_typed
    monkeypatch.setattr(saver.serde, "loads_typed", lambda data: loaded.append(data) or load(data))

    assert values_of(saver, older) == {"messages": messages(30)}
    assert len(loaded) == count
    assert values_of(saver, thread()) == {"messages": newest}


def test_a_window_of_messages_sends_only_the_new_one(saver, requests):
    config = put(saver, thread(), {"messages": messages(100)})
    requests.clear()
    put(saver, config, {"messages": messages(100, first=1)})
    assert requests.size_bytes < 2000
    assert values_of(saver, thread()) == {"messages": messages(100, first=1)}


def test_a_large_value_is_uploaded_once(saver, new_saver, requests):
    large = [b"x" * 3_000_000]
    config = put(saver, thread(), {"list": large})
    other = new_saver()
    other.get_tuple(thread())
    requests.clear()
    put(other, config, {"list": [*large, "small"]})
    other.get_tuple(thread())
    assert requests.names == ["AppendRequest", "ReadRequest"]


def test_a_list_may_grow_beyond_the_size_of_a_state(saver, new_saver, blocking_client, monkeypatch):
    monkeypatch.setattr(checkpoints, "STATE_BYTES", 1_000_000)
    config, parts = thread(), [bytes([n]) * 300_000 for n in range(12)]
    for count in range(len(parts) + 1):
        config = put(saver, config, {"list": parts[:count]})
    assert len(encode(blocking_client.agent("langgraph/t/graph").read().state)) < 1_500_000
    assert values_of(new_saver(), thread()) == {"list": parts}


def test_a_full_cache_costs_a_read_and_no_bytes(saver, requests, monkeypatch):
    monkeypatch.setattr(state, "CACHE_BYTES", 100_000)
    configs = [put(saver, thread(name), {"messages": messages(100)}) for name in "ab"]
    requests.clear()
    put(saver, configs[0], {"messages": messages(101)})
    assert requests.names == ["ReadRequest", "AppendRequest"]
    assert requests.size_bytes < 2000


def test_history_and_delta_channels_are_read_in_pages(saver, requests):
    graph = chain(saver, delta_state(1000), a=say("a"))
    for n in range(12):
        graph.invoke({"log": [n]}, thread())
    requests.clear()
    assert len(graph.get_state(thread()).values["log"]) == 24
    assert len(requests) <= 6
    requests.clear()
    assert len(list(saver.list(thread(checkpoint_ns="")))) == 36
    assert len(requests) <= 5


def test_the_newest_checkpoints_of_all_threads_are_found_without_reading_each_thread(saver, requests):
    configs = {n: put(saver, thread(f"{n:02}"), {"n": n}) for n in range(30)}
    for n in (7, 20, 7):
        configs[n] = put(saver, configs[n], {"n": n})
    requests.clear()

    found = [each.checkpoint["channel_values"]["n"] for each in saver.list(None, limit=4)]

    assert found == [7, 20, 7, 29]
    assert requests.names.count("ListMutationsRequest") == 3
