"""Starts each system with its servers, one worker and one caller. All of them listen only on this machine."""

from __future__ import annotations

import asyncio
import contextlib
import http.client
import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from importlib.metadata import version
from pathlib import Path
from typing import Final

import psutil

from tallystick.testing.ports import FreeAddresses
from tests.benchmarks.workflows.work import READY
from tests.cluster.harness.cluster import Cluster
from tests.cluster.harness.folder import Store

_ANSWER_S: Final = 180.0
_NO_TELEMETRY: Final = {
    "DO_NOT_TRACK": "1",
    "TEMPORAL_VERSION_CHECK_DISABLED": "1",
    "RESTATE_DISABLE_TELEMETRY": "true",
    "OTEL_SDK_DISABLED": "true",
    "AWS_EC2_METADATA_DISABLED": "true",
}


class Contender:
    """The processes of one system, which end with `stack`.

    Attributes:
        pids: the processes that are stopped during the turns of other systems.
        awake_pids: those that are not, because they would hold an election afterwards.
    """

    def __init__(self, folder: Path, stack: contextlib.AsyncExitStack) -> None:
        folder.mkdir()
        self.folder, self.stack = folder, stack
        self.addresses = stack.enter_context(contextlib.closing(FreeAddresses()))
        self.pids: list[int] = []
        self.awake_pids: list[int] = []
        self.version = ""
        self._log = stack.enter_context((folder / "log").open("ab"))

    async def spawn(self, *command: object, talks: bool = False) -> asyncio.subprocess.Process:
        process = await asyncio.create_subprocess_exec(
            *map(str, command),
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE if talks else self._log,
            stderr=self._log,
            env=os.environ | _NO_TELEMETRY,
            # Linux shares the cores between sessions first. In one session, a server's many threads starve its worker.
            start_new_session=True,
        )
        self.pids.append(process.pid)
        self.stack.push_async_callback(process.wait)
        self.stack.callback(lambda: process.returncode is None and process.kill())
        return process

    async def start(self, library: str, address: object, *roles: str) -> None:
        """Starts a program for each role. The last one gets the orders."""
        for role in roles:
            self._caller = await self.spawn(
                sys.executable, "-m", f"{__package__}.with_{library}", role, address, talks=True
            )
            assert await self._answer() == READY

    async def order(self, callers: int, duration_s: float) -> list[float]:
        """Returns the number of runs, the seconds that all took, and the median seconds of one."""
        self._caller.stdin.write(f"[{callers}, {duration_s}]\n".encode())
        return json.loads(await self._answer())

    def cpu_s(self) -> float:
        total_s = 0.0
        for process in _with_children([*self.pids, *self.awake_pids]):
            with contextlib.suppress(psutil.NoSuchProcess):
                total_s += sum(process.cpu_times()[:4])
        return total_s

    def send(self, number: signal.Signals) -> None:
        for process in _with_children(self.pids):
            with contextlib.suppress(psutil.NoSuchProcess):
                process.send_signal(number)

    async def until_accepted(self, address: str, method: str, path: str, body: object = None) -> None:
        content = (json.dumps(body), {"Content-Type": "application/json"}) if body else ()
        async with asyncio.timeout(_ANSWER_S):
            while True:
                with (
                    contextlib.suppress(OSError),
                    contextlib.closing(http.client.HTTPConnection(address, timeout=60)) as server,
                ):
                    server.request(method, path, *content)
                    if server.getresponse().status < 300:
                        return
                assert all(map(psutil.pid_exists, self.pids)), self._logged()
                await asyncio.sleep(0.2)

    async def _answer(self) -> str:
        line = await asyncio.wait_for(self._caller.stdout.readline(), _ANSWER_S)
        assert line, self._logged()
        return line.decode().strip()

    def _logged(self) -> str:
        return (self.folder / "log").read_text()[-2000:]


async def on_folder(system: Contender) -> None:
    store = system.stack.enter_context(contextlib.closing(Store(system.folder / "store")))
    await system.start("tallystick", store.folder, "worker", "caller")
    system.pids.append(store.node_pid())


async def on_nodes(system: Contender) -> None:
    cluster = await system.stack.enter_async_context(Cluster(system.folder / "nodes"))
    await cluster.wait_for_leader()
    system.awake_pids += [node.pid for node in cluster.nodes.values()]
    await system.start("tallystick", ",".join(cluster.endpoints), "worker", "caller")


async def dbos(system: Contender, roles: tuple[str, ...] = ("worker", "caller")) -> None:
    from tests.benchmarks.savers import postgres  # It needs psycopg, which comes with DBOS.

    server = system.stack.enter_context(postgres.started())
    system.pids.append(server.processes[0].pid)
    system.version = f"DBOS {version('dbos')}"
    await system.start("dbos", server.url(), *roles)


async def restate(system: Contender) -> None:
    node, admin, ingress, worker = (next(system.addresses) for _ in range(4))
    at = 'bind-address = "{0}"\nadvertised-address = "http://{0}/"\n'.format
    (system.folder / "restate.toml").write_text(
        'disable-telemetry = true\nlisten-mode = "tcp"\nbind-ip = "127.0.0.1"\nadvertised-host = "127.0.0.1"\n'
        f'node-name = "one"\nlog-filter = "warn"\nbase-dir = "{system.folder}/data"\n'
        f"{at(node)}[admin]\n{at(admin)}[ingress]\n{at(ingress)}"
    )
    system.version = f"Restate {_version_of('restate-server')[1]}"
    await system.spawn("restate-server", "--no-logo", "-c", system.folder / "restate.toml")
    await system.start("restate", worker, "worker")
    await system.until_accepted(admin, "POST", "/deployments", {"uri": f"http://{worker}"})
    await system.until_accepted(ingress, "POST", "/flow/first/run")
    await system.start("restate", ingress, "caller")


async def temporal(system: Contender) -> None:
    """Its limits on requests are raised, since each task would wait for one of 20 polls a second."""
    addresses = {flag: next(system.addresses) for flag in ("port", "http-port", "metrics-port")}
    rates = (
        "frontend.rps",
        "frontend.namespaceRPS",
        "history.rps",
        "matching.rps",
        "history.transferProcessorMaxPollRPS",
    )
    host = addresses["port"].split(":")[0]
    system.version = f"Temporal {_version_of('temporal')[4].rstrip(',')}"
    await system.spawn(
        *("temporal", "server", "start-dev", "--headless", f"--ip={host}", "--log-level=error"),
        *("--disable-config-env", "--disable-config-file", f"--db-filename={system.folder}/temporal.db"),
        *("--sqlite-pragma=journal_mode=WAL", "--sqlite-pragma=synchronous=FULL"),
        *(f"--{flag}={address.split(':')[1]}" for flag, address in addresses.items()),
        *(f"--dynamic-config-value={each}=100000" for each in rates),
        "--dynamic-config-value=frontend.enableServerVersionCheck=false",
    )
    await system.until_accepted(addresses["http-port"], "GET", "/api/v1/namespaces/default/workflow-count")
    await system.start("temporal", addresses["port"], "worker", "caller")


def _version_of(program: str) -> list[str]:
    return subprocess.check_output([program, "--version"], text=True, env=os.environ | _NO_TELEMETRY).split()


def _with_children(pids: list[int]) -> Iterator[psutil.Process]:
    for pid in pids:
        with contextlib.suppress(psutil.NoSuchProcess):
            yield from [psutil.Process(pid), *psutil.Process(pid).children(recursive=True)]
