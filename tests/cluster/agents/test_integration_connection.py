"""The connection that integrations share: from event loops and threads, with addresses or a client of the user."""

from __future__ import annotations

import asyncio
import copy
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

import tallystick
from tallystick import Invalid, Unavailable, ops
from tallystick.integrations._stores.connection import Connection
from tallystick.integrations._versions import requires
from tallystick.testing import LocalCluster


@pytest.fixture(scope="module")
def address():
    with LocalCluster(1).sync() as cluster:
        yield cluster.endpoints[0]


@pytest.fixture
def count(request):
    async def work(client):
        return (await client.agent(tallystick.quote(request.node.name)).append(ops.increment("/n"))).seq

    return work


def client_threads():
    return {thread for thread in threading.enumerate() if thread.name == "tallystick"}


def test_one_connection_serves_loops_in_turn_and_at_once_and_threads(address, count):
    before = client_threads()
    connection, together = Connection(address), threading.Barrier(3)

    async def on_a_loop():
        first = await connection.call(count)
        together.wait(30)
        return [first, await connection.call(count), connection.run(count)]

    with ThreadPoolExecutor(3) as pool:
        seqs = [seq for done in pool.map(lambda _: asyncio.run(on_a_loop()), range(3)) for seq in done]
    seqs += [asyncio.run(copy.deepcopy(connection).call(count)), connection.run(count)]
    assert sorted(seqs) == list(range(1, 12))
    for _ in range(2):
        connection.close()
    assert client_threads() == before
    with pytest.raises(Unavailable, match="closed"):
        connection.run(count)
    with pytest.raises(Unavailable, match="closed"):
        asyncio.run(connection.call(count))


def test_a_loop_for_each_call_does_not_connect_each_time(address, count):
    connection = Connection(address)

    async def loop_of_the_client(client):
        await count(client)
        return asyncio.get_running_loop()

    assert len({asyncio.run(connection.call(loop_of_the_client)) for _ in range(5)}) == 2
    connection.close()


async def test_the_first_loop_needs_no_thread(address, count):
    before, connection = client_threads(), Connection(address)
    assert await connection.call(count) == 1
    assert client_threads() == before
    await connection.aclose()
    with pytest.raises(Unavailable, match="closed"):
        await connection.call(count)


async def test_an_asyncio_client_of_the_user_serves_threads_and_stays_open(address, count):
    async with tallystick.connect(address) as client:
        connection = Connection(client)
        assert await asyncio.to_thread(connection.run, count) == 1
        assert await asyncio.to_thread(asyncio.run, connection.call(count)) == 2
        with pytest.raises(Invalid, match="use the async method"):
            connection.run(count)
        await connection.aclose()
        assert await count(client) == 3


def test_a_blocking_client_of_the_user_serves_loops_and_stays_open(address, count):
    with tallystick.sync.connect(address, namespace="mine") as client:
        connection = Connection(client)
        assert (connection.namespace, asyncio.run(connection.call(count))) == ("mine", 1)
        connection.close()
        assert connection.run(count) == 2
        with pytest.raises(Invalid, match="'mine', not 'other'"):
            Connection(client, namespace="other")


@pytest.mark.parametrize(
    ("package", "oldest", "found"), [("no-such-framework", "1.0", "is missing"), ("orjson", "99.0", "orjson 3.")]
)
def test_a_framework_that_does_not_fit_is_named_with_the_versions_that_do(package, oldest, found):
    with pytest.raises(ImportError) as error, requires("extra", {package: (oldest, "99.1")}):
        pytest.fail("nothing is imported")
    assert all(part in str(error.value) for part in (f"{package} {oldest} to 99.1", found, "'.[extra]'"))


def test_a_newer_framework_is_refused_only_if_its_interface_has_changed():
    with requires("extra", {"orjson": ("1.0", "2.0")}):
        from orjson import dumps  # noqa: F401
    with pytest.raises(ImportError, match=r"orjson 1\.0 to 2\.0.*gone"), requires("extra", {"orjson": ("1.0", "2.0")}):
        from orjson import gone  # noqa: F401
