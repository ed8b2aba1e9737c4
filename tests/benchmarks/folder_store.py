"""A store in a folder: the time to the first append, and appends beside commits of SQLite on the same disk."""

from __future__ import annotations

import asyncio
import sqlite3
import sys
import tempfile
from contextlib import closing
from pathlib import Path
from typing import Final

import tallystick
from tests.benchmarks.bench import MUTATION_BYTES, Bench, mutation
from tests.benchmarks.figures import Reading
from tests.benchmarks.timing import Operation, latencies_ms, percentile

_FIRST_APPEND: Final = """
import sys, time
from tallystick.sync import SyncClient, connect  # Without SyncClient, connect would do the imports.

began_s = time.perf_counter()
with connect(sys.argv[1], timeout_s=60) as client:
    client.agent("first").update({"n": 1})
    print((time.perf_counter() - began_s) * 1e3)
"""


async def starts_and_appends(bench: Bench) -> list[Reading]:
    """A new folder, opened by a new program without a node and with one; then one caller."""

    async def median_ms(operation: Operation) -> float:
        return percentile(await latencies_ms(operation, bench.plan.latency_s), 0.5)

    async def commit(_caller: int) -> None:
        with database:
            database.execute("INSERT INTO log VALUES (?)", (bytes(MUTATION_BYTES),))

    with tempfile.TemporaryDirectory(dir=bench.folder) as folder, closing(sqlite3.connect(f"{folder}/raw")) as database:
        database.executescript("PRAGMA journal_mode = WAL; PRAGMA synchronous = FULL; CREATE TABLE log (entry BLOB)")
        store = Path(folder) / "agents"
        start_ms = await _first_append_ms(store)
        async with tallystick.connect(store, timeout_s=60) as client:
            agent = client.agent("writer")
            await agent.append_many((mutation(),))
            join_ms = await _first_append_ms(store)
            append_ms = await median_ms(lambda _: agent.append_many((mutation(),)))
            commit_ms = await median_ms(commit)
            echo_ms = await median_ms(lambda _: bench.echo.unary(bytes(MUTATION_BYTES)))
    return [
        Reading("sqlite_commit_ms", commit_ms),
        Reading("folder_start_ms", start_ms),
        Reading("folder_join_ms", join_ms),
        Reading("folder_append_ms", append_ms),
        Reading("folder_append_ratio", append_ms / (commit_ms + 2 * echo_ms)),
    ]


async def _first_append_ms(store: Path) -> float:
    program = await asyncio.create_subprocess_exec(
        sys.executable, "-c", _FIRST_APPEND, store, stdout=asyncio.subprocess.PIPE
    )
    printed, _ = await program.communicate()
    return float(printed)
