"""`setup` and `close` in the forms that programs for other savers and stores have, and never closing."""

import asyncio
import gc
import threading

import pytest

from tallystick import Unavailable
from tallystick.integrations.langgraph import TallystickSaver, TallystickStore
from tests.integrations.langgraph.graphs import chain, say, thread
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


async def test_savers_that_are_never_closed_leave_no_tasks_or_threads(endpoints, namespace):
    tasks, threads = asyncio.all_tasks(), set(threading.enumerate())
    for _ in range(3):
        graph = chain(TallystickSaver(endpoints, namespace=namespace), a=say("a"))
        await graph.ainvoke({"log": []}, thread())
        assert graph.get_state(thread()).values
    del graph

    def has_ended():
        gc.collect()
        new = {each.name for each in set(threading.enumerate()) - threads}
        return asyncio.all_tasks() <= tasks and "tallystick" not in new

    await until(has_ended, "the end of the savers' tasks and threads")
