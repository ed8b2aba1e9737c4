"""What a refused run leaves in its thread, and runs that follow one that was stopped."""

from __future__ import annotations

import asyncio
import copy
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from langgraph.graph import START, StateGraph
from langgraph.types import Command, interrupt

from tallystick import Conflict
from tallystick.integrations.langgraph.saver import checkpoints, in_flight, runs
from tests.integrations.langgraph.graphs import chain, delta_state, say, thread
from tests.wait import until_sync

STATE = delta_state(1000)


def elsewhere(function, *args, **options):
    """Calls a function outside of the running graph, which would take it for a subgraph."""
    with ThreadPoolExecutor(1) as pool:
        return pool.submit(function, *args, **options).result()


def overtake(monkeypatch, saver, other_run):
    """Lets another run go first, just before this saver stores its next checkpoint."""
    put, left = saver.put, [other_run]

    def late_put(*args):
        if left:
            elsewhere(left.pop())
        return put(*args)

    monkeypatch.setattr(saver, "put", late_put)


def asking(saver):
    return chain(saver, STATE, ask=lambda _: {"log": [interrupt("?")]})


def all_writes(saver):
    return repr([each.pending_writes for each in saver.list(thread())])


def load_first(monkeypatch, saver, other_run):
    """Lets another run load the thread now, and returns a function that lets it finish."""
    loaded, go, get_tuple, pool = threading.Event(), threading.Event(), saver.get_tuple, ThreadPoolExecutor(1)

    def waiting(config):
        found = get_tuple(config)
        loaded.set()
        assert go.wait(60)
        return found

    monkeypatch.setattr(saver, "get_tuple", waiting)
    result = pool.submit(other_run)
    pool.shutdown(wait=False)
    assert loaded.wait(60)
    return lambda: go.set() or result.result()


@pytest.mark.long(keep=1)
@pytest.mark.parametrize("durability", ["sync", "async", "exit"])
@pytest.mark.parametrize("writes_first", [True, False])
def test_the_answer_of_a_refused_run_is_nowhere(new_saver, monkeypatch, durability, writes_first):
    winner, loser, reader = new_saver(), new_saver(), new_saver()
    asking(winner).invoke({"log": ["start"]}, thread())

    def answer(saver, text):
        return lambda: asking(saver).invoke(Command(resume=text), thread(), durability=durability)

    if writes_first:
        overtake(monkeypatch, loser, load_first(monkeypatch, winner, answer(winner, "accepted")))
        lose = answer(loser, "refused")
    else:
        lose = load_first(monkeypatch, loser, answer(loser, "refused"))
        answer(winner, "accepted")()
        asking(reader).get_state(thread())
    with pytest.raises(Conflict):
        lose()

    for saver in (reader, new_saver()):
        assert asking(saver).get_state(thread()).values == {"log": ["start", "accepted"]}
    assert "refused" not in all_writes(reader)
    reader.copy_thread("t", "copy")
    reader.prune(["copy"])
    assert asking(new_saver()).get_state(thread("copy")).values == {"log": ["start", "accepted"]}


def test_of_two_updates_the_refused_one_is_nowhere(new_saver, monkeypatch):
    winner, loser = new_saver(), new_saver()
    graphs = [chain(each, STATE, a=say("a")) for each in (winner, loser, new_saver())]
    graphs[0].invoke({"log": []}, thread())
    finish = load_first(monkeypatch, winner, lambda: graphs[0].update_state(thread(), {"log": ["accepted"]}))
    overtake(monkeypatch, loser, finish)

    with pytest.raises(Conflict):
        graphs[1].update_state(thread(), {"log": ["refused"]})

    assert graphs[2].get_state(thread()).values == {"log": ["a", "accepted"]}


def test_a_run_that_is_overtaken_in_its_first_turn_is_nowhere(new_saver):
    other = chain(new_saver(), STATE, a=say("accepted"))
    graph = chain(new_saver(), STATE, a=lambda _: elsewhere(other.invoke, None, thread()) and {"log": ["refused"]})

    with pytest.raises(Conflict):
        graph.invoke({"log": []}, thread(), durability="sync")

    assert other.get_state(thread()).values == {"log": ["accepted"]}
    assert "refused" not in all_writes(new_saver())


@pytest.mark.parametrize("limit", [10_000, 0])
def test_writes_that_a_run_loaded_count_for_its_checkpoint(saver, new_saver, monkeypatch, limit):
    monkeypatch.setattr(runs, "_LOADED_GROUPS", limit)
    builder = StateGraph(STATE).add_node("a", say("a")).add_node("b", lambda _: {"log": [interrupt("?")]})
    builder.add_edge(START, "a").add_edge(START, "b")
    builder.compile(checkpointer=saver).invoke({"log": []}, thread())

    saver.resume(builder.compile(checkpointer=saver), Command(resume="b"), thread())

    assert sorted(builder.compile(checkpointer=new_saver()).get_state(thread()).values["log"]) == ["a", "b"]


@pytest.mark.parametrize("asks_first", [True, False])
def test_a_refused_run_leaves_no_question(new_saver, blocking_client, monkeypatch, asks_first):
    saver, other = new_saver(), chain(new_saver(), a=say("a"))
    other.invoke({"log": []}, thread())
    overtaken, refused, put = [], [], checkpoints.put

    async def noting(*args):
        try:
            await put(*args)
        except Conflict as error:
            refused.append(error)
            raise

    def ask(_state):
        until_sync(lambda: overtaken if asks_first else refused)
        interrupt("?")

    def other_run():
        overtaken.append(other.invoke({"log": []}, thread()))
        if asks_first:
            until_sync(lambda: list(blocking_client.questions()))

    monkeypatch.setattr(checkpoints, "put", noting)
    overtake(monkeypatch, saver, other_run)
    with pytest.raises(Conflict):
        chain(saver, a=ask).invoke({"log": []}, thread())

    assert list(blocking_client.questions()) == []


def test_a_run_that_lost_in_a_subgraph_leaves_no_error(new_saver):
    def first(_state):
        answer = interrupt("1")
        if answer == "refused":
            elsewhere(nested(winner).invoke, Command(resume="accepted"), thread())
        return {"log": [answer]}

    def nested(saver):
        return chain(saver, inner=chain(None, a=first, b=lambda _: interrupt("2")))

    winner = new_saver()
    nested(winner).invoke({"log": []}, thread())

    with pytest.raises(Conflict):
        nested(new_saver()).invoke(Command(resume="refused"), thread(), durability="sync")

    (task,) = nested(winner).get_state(thread()).tasks
    assert (task.error, [each.value for each in task.interrupts]) == (None, ["2"])


def test_configs_of_the_caller_stay_as_they_are(saver):
    graph, config = asking(saver), thread() | {"recursion_limit": 10}
    before = copy.deepcopy(config)
    assert graph.get_state(config).config["configurable"] == before["configurable"]
    events = list(graph.stream({"log": []}, config, stream_mode="debug"))
    shown = [graph.get_state(config), saver.get_tuple(config), graph.update_state(config, {"log": []}), events]
    assert config == before
    assert "tallystick_run" not in repr(shown)


@pytest.mark.parametrize("durability", ["async", "exit"])
async def test_the_message_after_a_stopped_stream_is_answered(async_saver, durability):
    async def quick(_state):
        return {"log": ["quick"]}

    async def reply(state):
        if "second" not in state["log"]:
            await asyncio.Event().wait()
        return {"log": ["reply"]}

    graph = chain(async_saver, **dict.fromkeys("abcdef", quick), reply=reply)
    async for update in graph.astream({"log": ["first"]}, thread(), durability=durability):
        if "f" in update:
            break

    log = (await graph.ainvoke({"log": ["second"]}, thread()))["log"]

    assert [each for each in log if each != "quick"] == ["first", "second", "reply"]


async def test_a_blocking_load_does_not_wait_for_its_own_event_loop(async_saver, monkeypatch):
    monkeypatch.setattr(in_flight, "WAIT_S", 3600)
    graph = chain(async_saver, a=say("a"), b=say("b"))
    states = [graph.get_state(thread()) async for _ in graph.astream({"log": []}, thread())]
    assert len(states) == 2


@pytest.mark.parametrize("wait_s", [3600, 0.05])
async def test_a_load_waits_for_a_write_but_not_for_ever(async_saver, monkeypatch, wait_s):
    monkeypatch.setattr(in_flight, "WAIT_S", wait_s)
    graph, begun, go, put = chain(async_saver, a=say("a")), asyncio.Event(), asyncio.Event(), checkpoints.put

    async def slow_put(*args):
        begun.set()
        await go.wait()
        await put(*args)

    monkeypatch.setattr(checkpoints, "put", slow_put)
    update = asyncio.create_task(graph.aupdate_state(thread(), {"log": ["x"]}, as_node="a"))
    await begun.wait()
    load = asyncio.create_task(graph.aget_state(thread()))
    await asyncio.wait([load], timeout=0.3 if wait_s > 1 else None)
    go.set()

    assert (await load).values == ({"log": ["x"]} if wait_s > 1 else {})
    await update
