"""Savers for the kit `tallystick.testing.savers`, each with the faults of its server. The tests use them too."""

from __future__ import annotations

import contextlib
import functools
import os
import signal
import socket
import struct
from collections.abc import AsyncIterator, Callable, Iterator
from pathlib import Path

import psutil
from langgraph.checkpoint.sqlite import SqliteSaver
from langgraph.checkpoint.sqlite.aio import AsyncSqliteSaver

from tallystick._blocking.portal import Portal
from tallystick.testing import SyncLocalCluster
from tallystick.testing.ports import FreeAddresses
from tallystick.testing.proxy import Proxy
from tallystick.testing.savers import Server

Subject = tuple[Callable[[], object], Server | None]


@contextlib.asynccontextmanager
async def open_ours(store: str, namespace: str) -> AsyncIterator[object]:
    from tallystick.integrations.langgraph import TallystickSaver

    async with TallystickSaver(store, namespace=namespace) as saver:
        yield saver


@contextlib.asynccontextmanager
async def open_postgres(url: str) -> AsyncIterator[object]:
    """With a pool that replaces broken connections, as in production."""
    from langgraph.checkpoint.postgres.aio import AsyncPostgresSaver
    from psycopg.rows import dict_row
    from psycopg_pool import AsyncConnectionPool

    options = {"autocommit": True, "prepare_threshold": 0, "row_factory": dict_row}
    check = AsyncConnectionPool.check_connection
    async with AsyncConnectionPool(url, min_size=1, max_size=4, kwargs=options, check=check, open=False) as pool:
        saver = AsyncPostgresSaver(pool)
        await saver.setup()
        yield saver


def on_sqlite(folder: Path, *, is_async: bool = True) -> Subject:
    kind = AsyncSqliteSaver if is_async else SqliteSaver
    return functools.partial(kind.from_conn_string, str(folder / "checkpoints.db")), None


def on_folder(folder: Path) -> Subject:
    """The node of a folder has no network to cut, and the next call of a client starts it."""
    server = Server(kill=functools.partial(_kill_node_of, folder), start=lambda: None)
    return functools.partial(open_ours, str(folder), "kit"), server


def on_cluster(cluster: SyncLocalCluster, namespace: str = "kit") -> Subject:
    """The faults hit the leader. It is cut off from the other nodes and from the clients."""
    killed: list[str] = []

    def kill(*node_ids: str) -> None:
        killed.extend(node_ids)
        cluster.kill(*node_ids)

    def start() -> None:
        cluster.start(*killed)
        killed.clear()
        cluster.wait_for_leader()

    def cut_off() -> None:
        leader = cluster.wait_for_leader()
        cluster.partition([leader], [*cluster.others(leader), "clients"])

    server = Server(
        kill=lambda: kill(*cluster.node_ids),
        kill_one=lambda: kill(cluster.wait_for_leader()),
        start=start,
        cut_off=cut_off,
        reconnect=cluster.heal,
    )
    return functools.partial(open_ours, ",".join(cluster.endpoints), namespace), server


@contextlib.contextmanager
def on_postgres(postgres) -> Iterator[Subject]:
    """Clients reach it through a proxy, which can be cut."""
    with contextlib.closing(FreeAddresses()) as addresses:
        portal, proxy = Portal(), Proxy(next(addresses), postgres.address)
        try:
            portal.run(proxy.start())
            server = Server(
                kill=postgres.kill,
                start=postgres.start,
                cut_off=lambda: portal.call(proxy.cut),
                reconnect=lambda: portal.call(proxy.heal),
            )
            yield functools.partial(open_postgres, postgres.url(proxy.listen)), server
        finally:
            portal.close(proxy.stop)


def _kill_node_of(folder: Path) -> None:
    """Kills the process that listens at the folder's socket, and waits until its files are closed."""
    with socket.socket(socket.AF_UNIX) as probe, contextlib.chdir(folder):  # the whole path may be too long
        probe.connect("socket")
        pid, _, _ = struct.unpack("3i", probe.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, struct.calcsize("3i")))
        assert str(folder) in " ".join(psutil.Process(pid).cmdline()), "another process listens there"
        os.kill(pid, signal.SIGKILL)
        probe.settimeout(60)
        with contextlib.suppress(ConnectionError):
            while probe.recv(4096):
                pass
