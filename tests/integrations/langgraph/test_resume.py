"""Claims: of several answers to one interrupt, only one runs a node."""

from __future__ import annotations

import asyncio
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from langgraph.graph import START, StateGraph
from langgraph.types import Command, interrupt

from tallystick import Conflict, Invalid, NotFound, connect
from tallystick.integrations.langgraph import TallystickSaver
from tallystick.integrations.langgraph.saver import claims
from tests.integrations.langgraph.graphs import Log, chain, delta_state, say, thread
from tests.wait import until, until_sync


def asking(saver, then=lambda _answer: None, state=Log):
    def ask(_state):
        answer = interrupt("Send it?")
        then(answer)
        return {"log": [answer]}

    return chain(saver, state, ask=ask)


def is_claimed(client):
    return client.agent("langgraph/t/claim").describe_lease().is_held


@pytest.mark.parametrize("durability", ["sync", "async", "exit"])
@pytest.mark.parametrize("is_shared", [True, False])
def test_a_second_answer_is_refused_during_and_after_the_first(new_saver, durability, is_shared):
    first, state, went_on = new_saver(), delta_state(1000), []
    second = first if is_shared else new_saver()

    def reject():
        second.resume(asking(second, went_on.append, state), Command(resume="no"), thread(), durability=durability)

    def meanwhile(answer):
        went_on.append(answer)
        with ThreadPoolExecutor(1) as pool, pytest.raises(Conflict, match="another run is resuming thread 't'"):
            pool.submit(reject).result()

    graph = asking(first, meanwhile, state)
    graph.invoke({"log": []}, thread())

    assert first.resume(graph, Command(resume="yes"), thread(), durability=durability) == {"log": ["yes"]}

    with pytest.raises(Conflict, match="waits for no answer"):
        reject()
    assert went_on == ["yes"]
    assert asking(new_saver(), state=state).get_state(thread()).values == {"log": ["yes"]}


async def test_of_many_answers_at_once_one_runs(async_saver):
    went_on = []
    graph = asking(async_saver, went_on.append)
    await graph.ainvoke({"log": []}, thread())

    answers = [async_saver.aresume(graph, Command(resume=f"answer {n}"), thread()) for n in range(8)]
    results = await asyncio.gather(*answers, return_exceptions=True)

    assert len(went_on) == 1
    assert [each for each in results if not isinstance(each, Conflict)] == [{"log": went_on}]


def test_a_late_answer_is_not_taken_for_the_next_question(saver):
    graph = chain(saver, a=lambda _: {"log": [interrupt("first?")]}, b=lambda _: {"log": [interrupt("second?")]})
    graph.invoke({"log": []}, thread())
    shown = graph.get_state(thread())
    by_id = Command(resume={shown.interrupts[0].id: "yes"})
    saver.resume(graph, by_id, thread())

    with pytest.raises(Conflict, match="does not wait for an answer to interrupt"):
        saver.resume(graph, by_id, thread())
    with pytest.raises(Conflict, match="has moved on"):
        saver.resume(graph, Command(resume="late"), shown.config)

    assert saver.resume(graph, Command(resume="no"), graph.get_state(thread()).config) == {"log": ["yes", "no"]}


@pytest.mark.parametrize("depth", [0, 1, 2])
def test_an_answer_that_a_failed_node_took_is_not_replaced(saver, depth):
    went_on = []

    def fail_once(answer):
        went_on.append(answer)
        if len(went_on) == 1:
            raise ValueError("the bank is closed")

    graph = asking(None if depth else saver, fail_once)
    for level in range(depth, 0, -1):
        graph = chain(saver if level == 1 else None, inner=graph)
    graph.invoke({"log": []}, thread())
    with pytest.raises(ValueError, match="bank"):
        saver.resume(graph, Command(resume="yes"), thread())

    with pytest.raises(Conflict, match=r"resume\(graph, None, config\)"):
        saver.resume(graph, Command(resume="no"), thread())

    assert saver.resume(graph, None, thread()) == {"log": ["yes"]}
    assert went_on == ["yes", "yes"]


@pytest.mark.parametrize("is_nested", [False, True])
def test_a_node_that_failed_before_it_took_the_answer_still_waits(saver, is_nested):
    outcomes = iter([None, ValueError("too early"), None])

    def ask(_state):
        if error := next(outcomes):
            raise error
        return {"log": [interrupt("?")]}

    graph = chain(saver, inner=chain(None, ask=ask)) if is_nested else chain(saver, ask=ask)
    graph.invoke({"log": []}, thread())
    with pytest.raises(ValueError, match="early"):
        saver.resume(graph, Command(resume="yes"), thread())

    assert saver.resume(graph, Command(resume="no"), thread()) == {"log": ["no"]}


def test_a_breakpoint_is_passed_once(saver):
    builder = StateGraph(Log).add_node("pay", say("paid")).add_edge(START, "pay")
    graph = builder.compile(checkpointer=saver, interrupt_before=["pay"])
    graph.invoke({"log": []}, thread())
    assert saver.resume(graph, None, thread()) == {"log": ["paid"]}
    with pytest.raises(Conflict, match="no run to continue"):
        saver.resume(graph, None, thread())


def test_wrong_calls_are_refused_and_leave_no_claim(saver, blocking_client):
    with pytest.raises(NotFound, match="no checkpoint"):
        saver.resume(asking(saver), Command(resume="yes"), thread())
    with pytest.raises(Invalid, match=r"Command\(resume=answer\)"):
        saver.resume(asking(saver), "yes", thread())
    assert not is_claimed(blocking_client)


def test_a_stream_under_a_claim(saver, blocking_client):
    graph, command = asking(saver), Command(resume="yes")
    graph.invoke({"log": []}, thread())
    with saver.claim(graph, command, thread()):
        assert is_claimed(blocking_client)
        assert list(graph.stream(command, thread())) == [{"ask": {"log": ["yes"]}}]
    assert not is_claimed(blocking_client)
    saver.delete_thread("t")
    assert list(blocking_client.agents()) == []


@pytest.mark.parametrize("is_running", [False, True])
async def test_a_cancelled_call_releases_its_claim(async_saver, blocking_client, monkeypatch, is_running):
    running, acquiring, shield = asyncio.Event(), asyncio.Event(), claims.shield
    monkeypatch.setattr(claims, "shield", lambda work: acquiring.set() or shield(work))

    async def ask(_state):
        interrupt("?")
        running.set()
        await asyncio.Event().wait()

    graph = chain(async_saver, ask=ask)
    await graph.ainvoke({"log": []}, thread())
    call = asyncio.create_task(async_saver.aresume(graph, Command(resume="yes"), thread()))
    await (running if is_running else acquiring).wait()

    call.cancel()

    await until(call.done)
    lease = blocking_client.agent("langgraph/t/claim").describe_lease()
    assert (call.cancelled(), lease.epoch, lease.is_held) == (True, 1, False)


async def test_a_claim_outlasts_a_node_that_blocks_the_event_loop(async_saver, blocking_client, monkeypatch):
    monkeypatch.setattr(claims, "TTL_S", 2.0)

    async def ask(_state):
        interrupt("?")
        time.sleep(3)  # noqa: ASYNC251 - longer than the lease lasts without a renewal
        return {"log": [is_claimed(blocking_client)]}

    graph = chain(async_saver, ask=ask)
    await graph.ainvoke({"log": []}, thread())
    assert await async_saver.aresume(graph, Command(resume="yes"), thread()) == {"log": [True]}


def test_a_client_that_was_made_outside_of_its_event_loop(saver, endpoints, namespace):
    asking(saver).invoke({"log": []}, thread())
    client = connect(endpoints, namespace=namespace)
    own = TallystickSaver(client)

    async def resume():
        async with client:
            return await own.aresume(asking(own), Command(resume="yes"), thread())

    assert asyncio.run(resume()) == {"log": ["yes"]}


def resume_and_hang(endpoints, namespace):
    def hang(_answer):
        print("running", flush=True)
        threading.Event().wait()

    claims.TTL_S = 2.0
    saver = TallystickSaver(endpoints, namespace=namespace)
    saver.resume(asking(saver, hang), Command(resume="yes"), thread())


@pytest.mark.long
def test_the_claim_of_a_killed_process_ends(saver, blocking_client, endpoints, namespace):
    graph = asking(saver)
    graph.invoke({"log": []}, thread())
    program = f"from {__name__} import resume_and_hang; resume_and_hang({endpoints!r}, {namespace!r})"
    with subprocess.Popen([sys.executable, "-c", program], stdout=subprocess.PIPE, text=True) as process:
        try:
            assert process.stdout.readline() == "running\n"
            with pytest.raises(Conflict, match="another run is resuming"):
                saver.resume(graph, Command(resume="no"), thread())
        finally:
            process.kill()

    until_sync(lambda: not is_claimed(blocking_client))

    assert saver.resume(graph, Command(resume="again"), thread()) == {"log": ["again"]}
