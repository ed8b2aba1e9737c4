"""The savers that are compared, each with its servers. A write that has returned is on disk with all of them."""

from __future__ import annotations

import contextlib
import sqlite3
from collections.abc import AsyncIterator, Callable, Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from langgraph.checkpoint.base import BaseCheckpointSaver
from langgraph.checkpoint.postgres.aio import AsyncPostgresSaver
from langgraph.checkpoint.sqlite.aio import AsyncSqliteSaver

import tallystick
from tallystick.integrations.langgraph import TallystickSaver
from tests.benchmarks.processes import children, cpu_s
from tests.benchmarks.savers import postgres
from tests.cluster.harness.cluster import Cluster

POSTGRES: Final = "Postgres"
SQLITE: Final = "SQLite"
OURS: Final = "Tallystick"
NAMES: Final = (POSTGRES, SQLITE, OURS)

_TABLES_BYTES: Final = "SELECT sum(pg_total_relation_size(relid))::bigint FROM pg_stat_user_tables"
_SYNCHRONOUS_FULL: Final = 2


@dataclass(frozen=True, slots=True)
class Contender:
    """A saver.

    Attributes:
        disk_bytes: the whole folder of the largest node; the files of SQLite; the tables of Postgres, without its log.
        servers_cpu_s: CPU time that its servers have used.
    """

    name: str
    version: str
    saver: BaseCheckpointSaver
    disk_bytes: Callable[[], int]
    servers_cpu_s: Callable[[], float]


@contextlib.asynccontextmanager
async def started(folder: Path) -> AsyncIterator[tuple[Contender, ...]]:
    """All savers, in the order of `NAMES`, with data in this empty folder; that of Postgres is beside it."""
    async with _postgres(folder.parent) as first, _sqlite(folder) as second, _ours(folder) as third:
        yield first, second, third


@contextlib.asynccontextmanager
async def _postgres(parent: Path) -> AsyncIterator[Contender]:
    with postgres.started(parent) as server:
        assert server.ask("SHOW fsync") == server.ask("SHOW synchronous_commit") == "on"
        # One connection: with a pool too, the saver's lock lets one call run at a time.
        async with AsyncPostgresSaver.from_conn_string(server.url()) as saver:
            await saver.setup()
            pids = [process.pid for process in server.processes]
            yield Contender(POSTGRES, server.version, saver, lambda: server.ask(_TABLES_BYTES), lambda: _cpu_s(pids))


@contextlib.asynccontextmanager
async def _sqlite(folder: Path) -> AsyncIterator[Contender]:
    async with AsyncSqliteSaver.from_conn_string(str(folder / "sqlite.db")) as saver:
        await saver.setup()
        assert list(await saver.conn.execute_fetchall("PRAGMA synchronous")) == [(_SYNCHRONOUS_FULL,)]
        yield Contender(SQLITE, sqlite3.sqlite_version, saver, lambda: _bytes(folder.glob("sqlite.db*")), lambda: 0.0)


@contextlib.asynccontextmanager
async def _ours(folder: Path) -> AsyncIterator[Contender]:
    async with Cluster(folder) as cluster, TallystickSaver(cluster.endpoints, namespace="bench") as saver:
        await cluster.wait_for_leader()
        pids = [each for node in cluster.nodes.values() for each in (node.pid, *children(node.pid))]

        def disk_bytes() -> int:
            return max(_bytes(node.plan.data_folder.rglob("*")) for node in cluster.nodes.values())

        yield Contender(OURS, f"{tallystick.__version__} (three nodes)", saver, disk_bytes, lambda: _cpu_s(pids))


def _bytes(paths: Iterable[Path]) -> int:
    return sum(path.stat().st_blocks * 512 for path in paths if path.is_file())


def _cpu_s(pids: Iterable[int]) -> float:
    total_s = 0.0
    for pid in pids:
        with contextlib.suppress(FileNotFoundError):  # Postgres has short-lived workers
            total_s += cpu_s(pid)
    return total_s
