"""`setup` and `close` in the forms that programs for other savers and stores have, and never closing."""

import asyncio
import subprocess
import sys

import pytest

from tallystick import Unavailable
from tallystick.integrations.langgraph import TallystickSaver, TallystickStore
from tests.cluster.harness.docs import ROOT
from tests.integrations.langgraph.graphs import thread
from tests.wait import until


async def test_setup_and_close_may_be_awaited_or_not(endpoints, namespace):
    before = asyncio.all_tasks()
    saver, store = TallystickSaver(endpoints, namespace=namespace), TallystickStore(endpoints, namespace=namespace)
    await store.start_ttl_sweeper()
    for each, use in ((saver, lambda: saver.aget_tuple(thread())), (store, lambda: store.aget(("a",), "k"))):
        each.setup()
        await each.setup()
        assert await use() is None
        clients = [each._connection._on_loop, each._connection._on_thread]
        await each.close()
        assert all(client._calls.closed for client in clients)
        each.close()
        with pytest.raises(Unavailable):
            await use()
    await until(lambda: asyncio.all_tasks() <= before, "the end of the clients' tasks")


def test_setup_and_close_may_be_run_as_coroutines(saver):
    asyncio.run(saver.setup())
    assert saver.get_tuple(thread()) is None
    asyncio.run(saver.close())


NEVER_CLOSES = """
import asyncio, gc, sys, threading
from tallystick.integrations.langgraph import TallystickSaver
from tests.integrations.langgraph.graphs import chain, say, thread
from tests.wait import until

def has_ended():
    gc.collect()
    return len(asyncio.all_tasks()) == 1 and all(each.name != "tallystick" for each in threading.enumerate())

async def main(endpoints, namespace):
    for _ in range(3):
        graph = chain(TallystickSaver(endpoints, namespace=namespace), a=say("a"))
        await graph.ainvoke({"log": []}, thread())
        assert graph.get_state(thread()).values
    assert not has_ended()
    del graph
    await until(has_ended, "the end of the savers' tasks and threads")

gc.freeze()
asyncio.run(main(*sys.argv[1:]))
"""


def test_savers_that_are_never_closed_leave_no_tasks_or_threads(endpoints, namespace):
    """It has a process of its own, since a collection here would also scan all that earlier tests have left."""
    command = [sys.executable, "-W", "error::ResourceWarning", "-c", NEVER_CLOSES, endpoints, namespace]
    ended = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert ended.returncode == 0, ended.stderr
    assert "ResourceWarning" not in ended.stderr
