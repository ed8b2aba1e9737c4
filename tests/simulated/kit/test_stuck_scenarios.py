"""A scenario that waits for ever says where, and real I/O is refused in words."""

from __future__ import annotations

import asyncio
import signal
import socket
import sys

import pytest

from tallystick.testing import Deadlock, RealIOError, SimCluster
from tallystick_node.sim.loop import SimLoop
from tallystick_node.sim.time_limit import TASKS_SHOWN, TimeLimit


async def never_answered():
    await asyncio.Event().wait()


async def answers():
    yield await never_answered()


async def reader():
    async for _ in answers():
        pass


async def stuck(_cluster=None):
    async with asyncio.TaskGroup() as tasks:
        for number in range(2 * TASKS_SHOWN):
            tasks.create_task(reader(), name=f"reader {number}")
        await never_answered()


@pytest.mark.slow
@pytest.mark.parametrize(("limit", "seconds"), [({}, 3600), ({"within_s": 2}, 2), ({"within_s": 1e6}, 1_000_000)])
def test_a_scenario_that_waits_for_ever_says_where(limit, seconds):
    with SimCluster(seed=1) as cluster:
        with pytest.raises(TimeoutError, match=f"not ended after {seconds} s") as raised:
            cluster.run(stuck, **limit)
        assert cluster.trace.count < 2000, "heartbeats were simulated all the time"
        assert cluster.run(SimCluster.wait_for_leader)
    main, others = str(raised.value).split(f"reader 0 and {2 * TASKS_SHOWN - 1} more wait at:")
    assert main.index("the scenario waits") < main.index("in stuck") < main.index("in never_answered")
    assert others.index("in reader") < others.index("in answers") < others.index("await asyncio.Event().wait()")
    assert "consensus" not in others


@pytest.mark.slow
def test_renewing_a_lease_does_not_extend_the_limit():
    async def scenario(cluster):
        async with cluster.connect() as client, client.agent("worker").lease(ttl_s=3600):
            await never_answered()

    with SimCluster(nodes=1) as cluster, pytest.raises(TimeoutError, match=r"(?s)after 3600 s.*never_answered"):
        cluster.run(scenario)


def test_a_given_limit_counts_skipped_time():
    with SimCluster(nodes=1) as cluster, pytest.raises(TimeoutError, match="after 3600 s"):
        cluster.run(lambda cluster: cluster.sleep(86400), within_s=3600.0)


def test_a_timeout_of_the_scenario_itself_is_left_alone():
    async def scenario(_cluster):
        await asyncio.wait_for(never_answered(), 86400)

    with SimCluster(nodes=1) as cluster, pytest.raises(TimeoutError) as raised:
        cluster.run(scenario)
    assert not str(raised.value)


def test_a_deadlock_says_where():
    loop = SimLoop()
    limit = TimeLimit(loop)

    async def without_limit():
        limit.timer.cancel()
        await stuck()

    with pytest.raises(Deadlock) as raised:
        limit.run(without_limit, 1.0)
    loop.end()
    assert "in never_answered" in raised.value.__notes__[0]


def test_real_io_is_refused_and_nothing_connects(tmp_path):
    with socket.create_server(("127.0.0.1", 0)) as server, socket.socket() as own:
        server.settimeout(0)
        host, port = server.getsockname()
        path = str(tmp_path / "socket")
        attempts = (
            lambda loop: asyncio.open_connection(host, port),
            lambda loop: asyncio.open_connection(sock=own),
            lambda loop: asyncio.start_server(print, host, 0),
            lambda loop: asyncio.start_server(print, sock=server),
            lambda loop: asyncio.start_unix_server(print, path),
            lambda loop: asyncio.open_unix_connection(path),
            lambda loop: asyncio.create_subprocess_exec(sys.executable, "-c", ""),
            lambda loop: asyncio.create_subprocess_shell("true"),
            lambda loop: loop.create_datagram_endpoint(asyncio.DatagramProtocol, local_addr=(host, 0)),
            lambda loop: loop.getaddrinfo(host, port),
            lambda loop: loop.getnameinfo((host, port), socket.NI_NUMERICHOST | socket.NI_NUMERICSERV),
            lambda loop: loop.sock_connect(own, (host, port)),
            lambda loop: loop.sock_recv(own, 1),
            lambda loop: loop.connect_read_pipe(asyncio.Protocol, own),
            lambda loop: loop.add_reader(own, print),
            lambda loop: loop.add_signal_handler(signal.SIGUSR1, print),
        )

        async def scenario(cluster):
            for attempt in attempts:
                with pytest.raises(RealIOError, match=r"no real I/O.*Replace the service.*LocalCluster"):
                    await attempt(cluster.loop)

        with SimCluster(nodes=1) as cluster:
            cluster.run(scenario)
        with pytest.raises(BlockingIOError):
            server.accept()
    assert not list(tmp_path.iterdir())
