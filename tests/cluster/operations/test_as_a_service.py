"""A node as containers and systemd run it: without a home or a user name, stopped by a signal to its whole group."""

from __future__ import annotations

import json
import os
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from tallystick.testing.ports import FreeAddresses

START_S = 60.0
STOP_S = 20.0
BARE_ENVIRONMENT = {"PATH": "/usr/bin:/bin"}
TALLYSTICK = str(Path(sys.executable).with_name("tallystick"))
AGENT = """
import asyncio, sys, tallystick
from tallystick import ops

async def main():
    async with tallystick.connect(sys.argv[1], namespace="demo") as client:
        agent = client.agent("function")
        async with agent.lease(ttl_s=5):
            await agent.append(ops.increment("/runs"))
        async with client.context("plan") as plan:
            plan.counter("runs").add(1)
            await plan.flush()
        payload = await client.payloads.put(b"x" * 2_000_000)
        print(len(await client.payloads.get(payload)))

asyncio.run(main())
"""


def nameless() -> list[str]:
    """Runs a command as a user without a name, where the kernel lets us."""
    command = [shutil.which("unshare") or "unshare", "--user", "--map-user=12345", "--map-group=12345"]
    try:
        works = subprocess.run([*command, "true"], capture_output=True, check=False).returncode == 0
    except OSError:
        works = False
    return command if works else []


class Service:
    """One node in a process group of its own, with a bare environment."""

    def __init__(self, folder: Path) -> None:
        addresses = FreeAddresses()
        self.endpoint = next(addresses)
        self.log = folder / "log"
        with self.log.open("w") as log:
            self.process = subprocess.Popen(
                [
                    TALLYSTICK, "serve", "--node-id", "a", "--data-folder", str(folder / "data"),
                    "--client-address", self.endpoint, "--peer-address", next(addresses),
                ],
                env=BARE_ENVIRONMENT, cwd="/", stdout=log, stderr=subprocess.STDOUT, start_new_session=True,
            )  # fmt: skip

    def lines(self) -> list[dict[str, object]]:
        return [json.loads(line) for line in self.log.read_text().splitlines() if line.startswith("{")]

    def wait_for(self, event: str) -> None:
        deadline = time.monotonic() + START_S
        while not any(line.get("event") == event for line in self.lines()):
            assert self.process.poll() is None, self.log.read_text()
            assert time.monotonic() < deadline, self.log.read_text()
            time.sleep(0.05)


@pytest.fixture
def service(tmp_path: Path) -> Iterator[Service]:
    service = Service(tmp_path)
    try:
        service.wait_for("worker_started")
        yield service
    finally:
        if service.process.poll() is None:
            service.process.kill()
            service.process.wait(STOP_S)


@pytest.mark.long(keep=1)
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_a_signal_to_the_group_stops_a_node_without_an_error(service: Service, number: signal.Signals) -> None:
    os.killpg(service.process.pid, number)
    assert service.process.wait(STOP_S) == 0
    assert [line for line in service.lines() if line["level"] not in ("debug", "info")] == []


@pytest.mark.long
def test_clients_and_commands_need_no_home(service: Service) -> None:
    command = [*nameless(), sys.executable, "-c", AGENT, service.endpoint]
    agent = subprocess.run(command, env=BARE_ENVIRONMENT, cwd="/", capture_output=True, text=True, check=False)
    assert agent.stdout == "2000000\n", agent.stderr
    command = [*nameless(), TALLYSTICK, "status", "-e", service.endpoint]
    status = subprocess.run(command, env=BARE_ENVIRONMENT, cwd="/", capture_output=True, text=True, check=False)
    assert status.returncode == 0, status.stderr
