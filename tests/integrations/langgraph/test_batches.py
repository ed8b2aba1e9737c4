"""Calls of a run that share a command: when they are stored, and what happens if that fails."""

from __future__ import annotations

import asyncio
import subprocess
import sys
import threading
from importlib.metadata import version
from pathlib import Path

import pytest
from langchain_core.messages import AIMessage
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.graph import MessagesState
from langgraph.pregel._loop import PregelLoop
from langgraph.types import Command, interrupt

from tallystick import Conflict, Unavailable
from tallystick.integrations.langgraph import TallystickSaver, once
from tallystick.integrations.langgraph.saver import backlog, batches, in_flight
from tests.integrations.langgraph.graphs import Log, chain, delta_state, put, say, thread, values_of
from tests.integrations.langgraph.test_refused_runs import elsewhere
from tests.wait import until, until_sync

pytestmark = pytest.mark.usefixtures("no_timer")
KINDS = pytest.mark.parametrize("is_async", [False, True], ids=["blocking", "async"])
STATES = pytest.mark.parametrize("state", [Log, delta_state(1000)], ids=["list", "delta"])


async def invoke(graph, given, config, *, is_async, **options):
    if is_async:
        return await graph.ainvoke(given, config, **options)
    return await asyncio.to_thread(graph.invoke, given, config, **options)


def history(graph):
    return [
        (each.values, each.next, [task.result for task in each.tasks]) for each in graph.get_state_history(thread())
    ]


@pytest.mark.long(keep=3)
@KINDS
@STATES
@pytest.mark.parametrize(("durability", "most"), [("async", 1), ("exit", 1), ("sync", 7)])
async def test_a_turn_takes_one_read_and_few_commands_and_is_stored_when_it_returns(
    async_saver, new_saver, requests, is_async, state, durability, most
):
    graph, other, expected = (
        chain(each, state, a=say("a"), b=say("b")) for each in (async_saver, new_saver(), InMemorySaver())
    )
    for turn in range(3):
        expected.invoke({"log": [turn]}, thread(), durability=durability)
        requests.clear()
        await invoke(graph, {"log": [turn]}, thread(), is_async=is_async, durability=durability)

    assert requests.names[0] == "ReadRequest"
    assert set(requests.names[1:]) == {"AppendRequest"} and len(requests) <= 1 + most
    assert history(other) == history(expected)


@KINDS
@STATES
async def test_with_sync_durability_a_step_begins_when_the_one_before_is_stored(
    async_saver, new_saver, is_async, state
):
    reader, seen = new_saver(), []

    def look(_state):
        seen.append(reader.get_tuple(thread()).metadata["step"])

    graph = chain(async_saver, state, a=look, b=look)
    await invoke(graph, {"log": []}, thread(), is_async=is_async, durability="sync")
    assert seen == [0, 1]


@KINDS
async def test_steps_are_stored_while_a_slow_node_runs(async_saver, new_saver, monkeypatch, is_async):
    monkeypatch.setattr(backlog, "DELAY_S", 0.01)
    reader = new_saver()

    def slow(_state):
        until_sync(lambda: (found := reader.get_tuple(thread())) and found.metadata["step"] == 1)
        return {"log": ["slow"]}

    found = await invoke(chain(async_saver, a=say("a"), b=slow), {"log": []}, thread(), is_async=is_async)
    assert found == {"log": ["a", "slow"]}


@pytest.mark.parametrize("limit", ["BATCH_CALLS", "BATCH_BYTES"])
def test_a_full_batch_is_sent_at_once(saver, requests, monkeypatch, limit):
    monkeypatch.setattr(backlog, limit, 1)
    chain(saver, a=say("a")).invoke({"log": []}, thread())
    assert requests.names == ["ReadRequest"] + ["AppendRequest"] * 5


@pytest.mark.skipif(version("langgraph").startswith("1.2."), reason="it runs on after an error of any saver")
def test_nothing_is_batched_if_the_loop_could_not_be_stopped_after_an_error(saver, requests, monkeypatch):
    def enter_without_field(self, *args):
        with monkeypatch.context() as patch:
            patch.delattr(PregelLoop, "_put_checkpoint_error")
            begin(self, *args)

    begin = TallystickSaver._begin
    monkeypatch.setattr(TallystickSaver, "_begin", enter_without_field)
    chain(saver, a=say("a")).invoke({"log": []}, thread())
    assert requests.names.count("AppendRequest") == 5


def test_an_effect_and_a_load_do_not_wait_for_the_timer(saver):
    def pay(_state):
        return {"log": [once("pay", lambda: "paid")]}

    def look(_state):
        until_sync(lambda: values_of(saver, thread())["log"] == ["paid"])

    assert chain(saver, a=pay, b=look).invoke({"log": []}, thread()) == {"log": ["paid"]}


@KINDS
@pytest.mark.parametrize("durability", ["async", "exit", "sync"])
async def test_a_run_raises_the_error_of_its_batch(async_saver, monkeypatch, is_async, durability):
    async def fail(*_args):
        raise Unavailable("planted")

    monkeypatch.setattr(batches.Sender, "send", fail)
    with pytest.raises(Unavailable, match="planted"):
        await invoke(chain(async_saver, a=say("a")), {"log": []}, thread(), is_async=is_async, durability=durability)


def test_the_interrupt_of_a_subgraph_that_was_not_stored_is_not_returned(saver, monkeypatch):
    send = batches.Sender.send

    async def fail_below(self, client, calls):
        if self.place.ns:
            raise Unavailable("planted")
        await send(self, client, calls)

    monkeypatch.setattr(batches.Sender, "send", fail_below)
    with pytest.raises(Unavailable, match="planted"):
        chain(saver, inner=chain(None, ask=lambda _: interrupt("?"))).invoke({"log": []}, thread())


@pytest.mark.skipif(version("langgraph").startswith("1.2."), reason="it runs on after an error of any saver")
def test_a_refused_run_starts_no_further_step(saver, new_saver, monkeypatch):
    other, later, fail, failed = chain(new_saver(), a=say("other")), [], backlog.Backlog._fail, threading.Event()
    monkeypatch.setattr(backlog.Backlog, "_fail", lambda *args: fail(*args) or failed.set())

    def overtaken(_state):
        elsewhere(other.invoke, {"log": []}, thread())
        until_sync(lambda: saver.get_tuple(thread()) and failed.is_set())

    with pytest.raises(Conflict):
        chain(saver, a=overtaken, b=later.append).invoke({"log": []}, thread())

    assert later == []
    assert other.get_state(thread()).values == {"log": ["other"]}


@pytest.mark.long(keep=1)
@STATES
def test_two_savers_take_turns_with_forks_and_interrupts(new_saver, state):
    def play(*savers):
        def ask(values):
            return {"log": [interrupt("?")] if values["log"][-2] == "ask" else []}

        graphs, found = [chain(each, state, a=say("a"), b=ask) for each in savers], []
        for who, given in ((0, 1), (0, 2), (1, 3), (0, "ask"), (1, Command(resume="yes")), (0, 4), (0, 5)):
            found.append(graphs[who].invoke(given if isinstance(given, Command) else {"log": [given]}, thread())["log"])
        second = list(graphs[1].get_state_history(thread()))[-8]
        found.append(graphs[0].invoke({"log": ["fork"]}, second.config)["log"])
        return found + [graphs[who].invoke({"log": [6]}, thread())["log"] for who in (0, 1, 0)]

    memory = InMemorySaver()
    assert play(new_saver(), new_saver()) == play(memory, memory)


@pytest.mark.parametrize("is_during_turn", [False, True])
def test_a_write_of_another_saver_becomes_part_of_the_kept_log(saver, new_saver, is_during_turn):
    other, left = new_saver(), []

    def write():
        other.put_writes(other.get_tuple(thread()).config, [("log", ["other"])], "task")

    graph = chain(saver, delta_state(1000), a=lambda _: {"log": [left.pop()() if left else "a"]})
    for turn in range(4):
        if turn == 2:
            left.append(write) if is_during_turn else write()
        found = graph.invoke({"log": [turn]}, thread())

    fresh = chain(new_saver(), delta_state(1000), a=say("a"))
    assert found == fresh.get_state(thread()).values
    kept, read = (each._histories.get("langgraph/t/graph").history for each in (saver, fresh.checkpointer))
    assert (kept.seq, kept.entries) == (read.seq, read.entries)
    assert all(kept.later[key] == groups for key, groups in read.later.items())


def test_messages_that_are_changed_in_place_are_stored_also_within_a_batch(saver, new_saver):
    def edit(state):
        state["messages"][0].additional_kwargs.setdefault("seen", []).append(len(state["messages"]))
        return {"messages": [AIMessage("a")]}

    put(saver, thread(), {"messages": [AIMessage("m", id=str(n)) for n in range(200)]})
    graph = chain(saver, MessagesState, a=edit, b=edit)
    for _ in range(3):
        graph.invoke({"messages": []}, thread())["messages"][1].content = "changed by the caller"

    for reader in (saver, new_saver()):
        first, second, *_ = values_of(reader, thread())["messages"]
        assert (first.additional_kwargs, second.content) == ({"seen": list(range(200, 206))}, "m")


def test_a_load_does_not_wait_for_a_batch_whose_event_loop_is_closed(monkeypatch):
    monkeypatch.setattr(in_flight, "WAIT_S", 3600)
    writes, closed = in_flight.InFlight(), asyncio.new_event_loop()
    closed.close()
    with writes.delaying("agent", closed, pytest.fail):
        load = writes.after_writes("agent", lambda: asyncio.sleep(0, "read"), blocked_thread=None, until_quiet=True)
        assert elsewhere(asyncio.run, load) == "read"


def test_the_put_of_a_subclass_is_stored_when_it_returns(endpoints, namespace, new_saver):
    reader, found = new_saver(), []

    class Announcing(TallystickSaver):
        def put(self, *args):
            config = super().put(*args)
            found.append(reader.get_tuple(config) is not None)
            return config

    with Announcing(endpoints, namespace=namespace) as saver:
        chain(saver, a=say("a")).invoke({"log": []}, thread())
    assert found == [True] * 3


PROGRAM = """
import os, signal, sys
from tallystick.integrations.langgraph import TallystickSaver
from tallystick.integrations.langgraph.saver import backlog
from tests.integrations.langgraph.graphs import chain, say, thread

graph = chain(TallystickSaver(sys.argv[1], namespace=sys.argv[2]), a=say("a"), b=say("b"))
if sys.argv[3] == "killed":
    backlog.DELAY_S = 3600
    graph.invoke({"log": []}, thread())
    os.kill(os.getpid(), signal.SIGKILL)
backlog.DELAY_S = 0.5
stream = graph.stream({"log": []}, thread())
next(stream), next(stream)
"""


@pytest.mark.long
@pytest.mark.parametrize(("end", "code"), [("killed", -9), ("with an open stream", 0)])
def test_what_a_program_has_seen_outlasts_it(endpoints, namespace, saver, end, code):
    command = [sys.executable, "-c", PROGRAM, endpoints, namespace, end]
    assert subprocess.run(command, cwd=Path(__file__).parents[3], timeout=120, check=False).returncode == code
    assert chain(saver, a=say("a"), b=say("b")).get_state(thread()).values == {"log": ["a", "b"]}


async def leave_stream(saver):
    """Leave a stream while its first steps wait in the backlog. Return the stream, so that nothing closes it."""
    stream = chain(saver, Log, a=say("a"), b=say("b"), c=say("c")).astream({"log": ["in"]}, thread())
    async for update in stream:
        if "b" in update:
            break
    await until(lambda: saver._in_flight.has_writes, "LangGraph has handed a checkpoint to the saver")
    return stream


def test_the_end_of_the_event_loop_stores_the_steps_of_a_stream_that_was_left(new_saver):
    asyncio.run(leave_stream(new_saver()))
    assert new_saver().get_tuple(thread()) is not None


async def test_closing_the_saver_stores_the_steps_of_a_stream_that_was_left(new_saver):
    async with new_saver() as saver:
        stream = await leave_stream(saver)
    assert await new_saver().aget_tuple(thread()) is not None
    await stream.aclose()


def test_closing_the_saver_stores_the_steps_of_a_blocking_stream_that_was_left(new_saver):
    with new_saver() as saver:
        stream = chain(saver, Log, a=say("a"), b=say("b"), c=say("c")).stream({"log": ["in"]}, thread())
        assert "b" in [next(stream), next(stream)][1]
        until_sync(lambda: saver._in_flight.has_writes)
    assert new_saver().get_tuple(thread()) is not None
    stream.close()
