"""Effects in a node that happen once. `test_crashes.py` has those with killed processes."""

from __future__ import annotations

import asyncio
import threading

import pytest
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.func import entrypoint, task
from langgraph.graph import START, StateGraph
from langgraph.types import Command, RetryPolicy, Send, interrupt

from tallystick import Conflict, Happened, Invalid, Reason, Unavailable
from tallystick.integrations.langgraph import aonce, once
from tallystick.integrations.langgraph.effects import once as effects
from tallystick.integrations.langgraph.saver import checkpoints
from tallystick.integrations.langgraph.saver.batches import Sender
from tests.integrations.langgraph.forks import run_program
from tests.integrations.langgraph.graphs import Log, chain, put, say, thread


@pytest.fixture
def calls():
    return []


@pytest.fixture
def count(calls):
    def effect():
        calls.append(threading.current_thread())
        return len(calls)

    return effect


def test_an_effect_happens_once_for_each_turn_in_the_thread_of_its_node(saver, count, calls):
    graph = chain(saver, node=lambda _: {"log": [once("count", count), interrupt("?")]})
    for _ in range(2):
        graph.invoke({"log": []}, thread())
        result = graph.invoke(Command(resume="ok"), thread())
    assert (result, calls) == ({"log": [1, "ok", 2, "ok"]}, [threading.current_thread()] * 2)


def test_async_effects_run_on_the_loop_of_their_node(saver):
    keys = []

    async def node(state):
        async def effect(text, effect_key):
            keys.append(effect_key)
            return [text, asyncio.get_running_loop() is loop]

        loop = asyncio.get_running_loop()
        return {"log": [await aonce("effect", effect, "x"), interrupt("?")]}

    graph = chain(saver, node=node)
    for name in "ab":  # each call has a new loop
        asyncio.run(graph.ainvoke({"log": []}, thread(name)))
        assert asyncio.run(graph.ainvoke(Command(resume="ok"), thread(name))) == {"log": [["x", True], "ok"]}
    assert len(keys) == len(set(keys)) == 2


def test_parallel_tasks_of_one_node_have_their_own_effects(saver):
    builder = StateGraph(Log).add_node("echo", lambda n: {"log": [once("echo", int, n)]})
    builder.add_conditional_edges(START, lambda _: [Send("echo", n) for n in range(5)])
    assert builder.compile(checkpointer=saver).invoke({"log": []}, thread()) == {"log": [0, 1, 2, 3, 4]}


def test_effects_in_tasks_of_the_functional_api(saver, count):
    @task
    def work():
        return [once("count", count), interrupt("?")]

    @entrypoint(checkpointer=saver)
    def main(_):
        return [once("count", count), work().result()]

    main.invoke(0, thread())
    assert main.invoke(Command(resume="ok"), thread()) == [1, [2, "ok"]]


def test_a_retried_node_repeats_only_a_failed_effect_that_allows_it(saver, count, calls):
    def flaky():
        if count() == 2:
            raise ConnectionError
        return "sent"

    def node(state):
        return {"log": [once("first", count), once("second", flaky, on_failed="retry")]}

    builder = StateGraph(Log).add_node(node, retry_policy=RetryPolicy(initial_interval=0, jitter=False))
    graph = builder.add_edge(START, "node").compile(checkpointer=saver)
    assert (graph.invoke({"log": []}, thread()), len(calls)) == ({"log": [1, "sent"]}, 3)


def test_an_effect_with_an_unknown_outcome_is_not_repeated(saver):
    def stop():
        raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        chain(saver, node=lambda _: once("pay", stop)).invoke({"log": []}, thread())
    with pytest.raises(Conflict) as raised:
        chain(saver, node=lambda _: once("pay", stop)).invoke(None, thread())
    assert raised.value.reason is Reason.STEP_AMBIGUOUS

    graph = chain(saver, node=lambda _: {"log": [once("pay", stop, on_ambiguous=lambda step: Happened("found"))]})
    assert graph.invoke(None, thread()) == {"log": ["found"]}


def test_an_effect_waits_for_its_checkpoint_and_for_those_around_it(saver, new_saver, monkeypatch):
    stored, is_waiting, send, wait = [], asyncio.Event(), Sender.send, effects._Task._wait

    async def slow_send(self, client, calls):
        await is_waiting.wait()
        await asyncio.sleep(0 if self.place.ns else 0.1)
        await send(self, client, calls)
        stored.extend(bool(self.place.ns) for call in calls if isinstance(call.content, checkpoints.Serialized))

    async def look(*args):
        is_waiting.set()
        await wait(*args)

    monkeypatch.setattr(Sender, "send", slow_send)
    monkeypatch.setattr(effects._Task, "_wait", look)
    inner = chain(None, node=lambda _: {"log": once("look", sorted, stored)})
    result = chain(saver, inner=inner).invoke({"log": []}, thread(max_concurrency=8))
    assert result == {"log": [False, False, True, True]}


def test_the_run_that_loses_a_thread_has_no_effect(saver, new_saver, monkeypatch, count, calls):
    other, store, errors = new_saver(), Sender.send, []
    config = put(other, thread(), {})

    async def put_after_other(*args):
        monkeypatch.undo()
        await asyncio.to_thread(has_started.wait, 60)
        await asyncio.to_thread(put, other, config, {})
        await store(*args)

    def node(state):
        has_started.set()
        with pytest.raises(Conflict, match="the effect did not run") as raised:
            once("count", count)
        errors.append(raised.value)

    has_started = threading.Event()
    monkeypatch.setattr(Sender, "send", put_after_other)
    with pytest.raises(Conflict):
        chain(saver, node=node).invoke({"log": []}, thread())
    assert (len(errors), calls) == (1, [])


def test_a_resumed_older_checkpoint_has_its_results(saver, count):
    graph = chain(saver, node=lambda _: {"log": [once("count", count), interrupt("?")]}, b=say("b"))
    graph.invoke({"log": []}, thread())
    paused = graph.get_state(thread()).config
    graph.invoke(Command(resume="ok"), thread())
    assert graph.invoke(Command(resume="ok"), paused) == {"log": [1, "ok", "b"]}


@pytest.mark.parametrize("is_nested", [False, True])
def test_durability_exit_is_refused(saver, count, calls, is_nested):
    def node(state):
        once("count", count)

    with pytest.raises(Invalid, match='durability="exit"'):
        chain(saver, node=chain(None, node=node) if is_nested else node).invoke(
            {"log": []}, thread(), durability="exit"
        )
    assert calls == []


def test_an_effect_needs_a_checkpoint_of_this_saver(saver, monkeypatch, count, calls):
    def node(state):
        once("count", count)

    with pytest.raises(Invalid, match="only in a node"):
        node({})
    with pytest.raises(Invalid, match="only in a node"):
        chain(InMemorySaver(), node=node).invoke({"log": []}, thread())
    monkeypatch.setattr(effects, "WAIT_S", 0.2)
    with pytest.raises((Unavailable, Invalid)):
        chain(saver, inner=chain(False, node=node)).invoke({"log": []}, thread())  # noqa: FBT003
    assert calls == []


PAYMENTS = """
import asyncio, os, signal, sys
from tallystick.integrations.langgraph import TallystickSaver, aonce
from tests.integrations.langgraph.graphs import chain, thread

class SlowSaver(TallystickSaver):
    async def aput(self, *args):
        await asyncio.sleep(0.1)
        return await super().aput(*args)

async def pay(state):
    await aonce("pay", lambda: print("paid", flush=True))
    if "die" in sys.argv:
        os.kill(os.getpid(), signal.SIGKILL)
    return {"log": ["paid"]}

async def main():
    graph = chain(SlowSaver(sys.argv[1], namespace=sys.argv[2]), first=lambda _: {}, inner=chain(None, pay=pay))
    is_started = (await graph.aget_state(thread())).metadata
    print(await graph.ainvoke(None if is_started else {"log": []}, thread()))

asyncio.run(main())
"""


@pytest.mark.long
def test_an_effect_is_not_repeated_after_a_crash_right_behind_it(endpoints, namespace):
    assert run_program(PAYMENTS, endpoints, namespace, "die") == (-9, "paid\n")
    assert run_program(PAYMENTS, endpoints, namespace) == (0, "{'log': ['paid']}\n")
