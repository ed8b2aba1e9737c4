"""The parts of the data that have open runs. Each has its own nodes, whose clocks are set to a fixed day.

Of three nodes, c was stopped before the first run. So it applies the commands of 0.4.0 itself, and must reach the state
that the others have stored.
"""

import contextlib
import importlib
import os
import shutil
import signal
import sqlite3
import sys
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path

import cases
import scenarios
from checking import WITHIN_S, Findings, connect, contents, equal, run, until
from nodes import Nodes
from open_runs import OPENED, WAIT_S, WRITTEN, nodes_at, read_runs


@dataclass
class Cases:
    """The open runs of the module with this name."""

    name: str
    first_port: int
    ids: str

    def nodes(self, folder: Path, date: datetime) -> Nodes:
        return nodes_at(folder, date, "released-0-4", self.first_port, self.ids)

    async def begin_runs(self, folder: Path, endpoints: str) -> None:
        program = f"import asyncio, cases, {self.name}; asyncio.run(cases.begin_and_die({self.name}, {endpoints!r}))"
        path = os.pathsep.join(str(each) for each in Path(__file__).resolve().parents[:2])
        run(folder, sys.executable, "-c", program, variables={"PYTHONPATH": path}, code=-signal.SIGKILL)

    async def end_runs(self, folder: Path, endpoints: str, found: Findings) -> None:
        with contextlib.chdir(folder):
            await cases.end(importlib.import_module(self.name), endpoints, found)

    async def write(self, folder: Path) -> None:
        nodes = self.nodes(folder, WRITTEN)
        try:
            nodes.start()
            nodes.wait()
            if "c" in self.ids:
                async with connect(nodes.endpoints) as client:
                    await client.agent("early").update({"written": "while all nodes were up"})
                nodes.wait()
                nodes.stop("c")
            await self.begin_runs(folder, nodes.endpoints)
            nodes.stop()  # The killed worker still holds its leases.
        finally:
            nodes.kill()
        with contextlib.closing(sqlite3.connect(folder / "a" / "state.db")) as sql:
            equal(sql.execute("PRAGMA user_version").fetchone(), (6,))
        shutil.rmtree(folder / "clocks")
        for log in folder.glob("*.log"):
            log.unlink()

    async def use(self, folder: Path, found: Findings) -> None:
        nodes = self.nodes(folder, OPENED)
        try:
            nodes.start()
            nodes.wait()
            async with connect(nodes.endpoints, secrets=scenarios.SOURCES) as client:

                async def have_expired() -> bool:
                    return not [each async for each in client.runs(status="running")]

                await until(have_expired, "the leases of the killed worker have expired", pause_s=0.5)
                nodes.tallystick("member", "transfer-leadership", self.ids[-1], check=False)  # It may lead already.
                equal(nodes.wait()[0]["leader_id"], self.ids[-1])
                found.see(f"{self.name}: the contents", await contents(client))
                found.see(f"{self.name}: the runs", await read_runs(client))
                await self.end_runs(folder, nodes.endpoints, found)
                equal([each.agent async for each in client.runs(status=["queued", "running", "waiting"])], [])
            equal(len({node["state_digest"] for node in nodes.wait(within_s=WITHIN_S)}), 1)
            nodes.stop()
        finally:
            nodes.kill()


class Basics(Cases):
    """The runs of `v0_3/scenarios.py`, as 0.4.0 stores them."""

    async def begin_runs(self, folder: Path, endpoints: str) -> None:
        found = Findings(None)
        await self._phase(found, folder, "first", endpoints, ttl_s=5)
        equal(found.count, 0)

    async def end_runs(self, folder: Path, endpoints: str, found: Findings) -> None:
        await self._phase(found, folder, "later", endpoints, ttl_s=300)

    async def _phase(self, found: Findings, folder: Path, phase: str, endpoints: str, ttl_s: float) -> None:
        async with scenarios.working(sys.executable, folder, phase, endpoints, "default", ttl_s):
            await scenarios.driven(found, sys.executable, folder, phase, endpoints, "default", "", WAIT_S)
