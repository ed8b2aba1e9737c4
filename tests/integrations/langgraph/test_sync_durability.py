"""With `durability="sync"`, what the saver has acknowledged is stored, also if the program is killed at that moment."""

from __future__ import annotations

import asyncio
import signal
from importlib.metadata import version

import pytest
from langgraph.func import entrypoint, task
from langgraph.graph import START, StateGraph
from langgraph.types import Command, interrupt

from tallystick.integrations.langgraph.saver import backlog
from tests.integrations.langgraph.forks import run_program
from tests.integrations.langgraph.graphs import Log, chain, say, thread
from tests.integrations.langgraph.test_batches import KINDS, invoke

pytestmark = pytest.mark.usefixtures("no_timer")


def check_each_call(saver, reader, client):
    """Returns a list that says, for each writing call that has returned, whether another saver found its data.

    The methods are replaced on the object, because the saver doesn't collect the calls of a subclass.
    """
    found = []
    aput, aput_writes, put, put_writes = saver.aput, saver.aput_writes, saver.put, saver.put_writes

    def has_checkpoint(config):
        found.append(reader.get_tuple({"configurable": dict(config["configurable"])}) is not None)
        return config

    def has_writes(config, task_id):
        log = client.agent(saver._place(config).agent).log()  # their checkpoint need not be stored yet
        found.append(task_id in repr([each.value for entry in log for each in entry.operations]))

    async def checked_aput(*args):
        return await asyncio.to_thread(has_checkpoint, await aput(*args))

    async def checked_aput_writes(config, writes, task_id, task_path=""):
        await aput_writes(config, writes, task_id, task_path)
        await asyncio.to_thread(has_writes, config, task_id)

    def checked_put_writes(config, writes, task_id, task_path=""):
        put_writes(config, writes, task_id, task_path)
        has_writes(config, task_id)

    saver.put, saver.put_writes = lambda *args: has_checkpoint(put(*args)), checked_put_writes
    saver.aput, saver.aput_writes = checked_aput, checked_aput_writes
    return found


def nested(saver):
    return chain(saver, a=say("a"), inner=chain(None, b=say("b"), ask=lambda _: {"log": [interrupt("?")]}))


def functional(saver):
    double = task(lambda n: 2 * n, name="double")

    @entrypoint(checkpointer=saver)
    def main(_):
        return [[each.result() for each in [double(1), double(2)]], interrupt("?")]

    return main


@KINDS
@pytest.mark.parametrize("build", [nested, functional])
async def test_each_call_is_stored_when_it_returns(async_saver, new_saver, blocking_client, is_async, build):
    found = check_each_call(async_saver, new_saver(), blocking_client)
    for given in ({"log": []}, Command(resume="yes")):
        await invoke(build(async_saver), given, thread(), is_async=is_async, durability="sync")
    assert len(found) >= 6 and all(found)


@KINDS
async def test_each_call_is_stored_when_it_returns_if_the_durability_is_unknown(
    async_saver, new_saver, blocking_client, monkeypatch, is_async
):
    monkeypatch.setattr(backlog, "_FRAMES", 0)
    found = check_each_call(async_saver, new_saver(), blocking_client)
    await invoke(nested(async_saver), {"log": []}, thread(), is_async=is_async)
    assert len(found) >= 6 and all(found)


PROGRAM = """
import asyncio, os, signal, sys, threading
from langgraph.graph import START, StateGraph
from tallystick.integrations.langgraph import TallystickSaver
from tallystick.integrations.langgraph.saver import backlog
from tests.integrations.langgraph.graphs import Log, chain, thread

endpoints, namespace, kind, moment = sys.argv[1:]
backlog.DELAY_S = 3600
saver = TallystickSaver(endpoints, namespace=namespace)

def die_after(name, is_last):
    blocking, waiting = getattr(saver, name), getattr(saver, "a" + name)

    def check(args, result):
        if is_last(*args):
            os.kill(os.getpid(), signal.SIGKILL)
        return result

    async def call(*args):
        return check(args, await waiting(*args))

    setattr(saver, name, lambda *args: check(args, blocking(*args)))
    setattr(saver, "a" + name, call)

if moment == "input":
    die_after("put", lambda config, checkpoint, metadata, versions: metadata["source"] == "input")
else:
    die_after("put_writes", lambda config, writes, *rest: ("log", ["paid"]) in writes)
builder = StateGraph(Log).add_node("pay", lambda _: {"log": ["paid"]})
builder.add_node("beside", lambda _: threading.Event().wait()).add_edge(START, "pay").add_edge(START, "beside")
graph = chain(saver, inner=builder.compile()) if moment == "subgraph" else builder.compile(saver)
if kind == "async":
    asyncio.run(graph.ainvoke({"log": []}, thread(), durability="sync"))
else:
    graph.invoke({"log": []}, thread(), durability="sync")
"""


@pytest.mark.long(keep=2)
@pytest.mark.parametrize("kind", ["blocking", "async"])
@pytest.mark.parametrize(("moment", "paid"), [("input", "paid later"), ("node", "paid"), ("subgraph", "paid")])
def test_an_acknowledged_call_survives_a_kill(endpoints, namespace, saver, kind, moment, paid):
    assert run_program(PROGRAM, endpoints, namespace, kind, moment) == (-signal.SIGKILL, "")
    stored = [write[1:] for each in saver.list(thread()) for write in each.pending_writes]
    assert (("log", ["paid"]) in stored) == (moment != "input")
    if moment == "subgraph" and version("langgraph").startswith("1.2."):
        return  # With any saver, it runs all nodes of a subgraph's unfinished step again.

    builder = StateGraph(Log).add_node("pay", say("paid later")).add_node("beside", say("beside"))
    builder.add_edge(START, "pay").add_edge(START, "beside")
    graph = chain(saver, inner=builder.compile()) if moment == "subgraph" else builder.compile(saver)
    assert sorted(graph.invoke(None, thread())["log"]) == ["beside", paid]
