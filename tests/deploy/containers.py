"""Runs the commands of containers as processes, each with a loopback address and volumes of its own.

The processes look up names only at a DNS server of the test: each gets a mount namespace with another resolv.conf.
"""

from __future__ import annotations

import contextlib
import http.client
import itertools
import json
import os
import random
import re
import signal
import subprocess
import sys
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from dnslib import QTYPE, RCODE, RR, A, DNSRecord
from dnslib.server import DNSLogger, DNSServer

import tallystick
from tests.wait import until_sync

ROOT: Final = Path(__file__).resolve().parents[2]
WITHIN_S: Final = 120.0


def documented(page: str, part: str) -> str:
    """Return the first line of a page's shell examples that contains `part`."""
    text = (ROOT / "docs" / "operations" / f"{page}.md").read_text()
    lines = "".join(re.findall(r"```sh\n(.*?)```", text, re.DOTALL)).replace("\\\n", "").splitlines()
    found = [line.strip() for line in lines if part in line]
    assert found, f"the page {page} has no command with {part!r}"
    return found[0]


class Network:
    """Addresses, names and processes of one test.

    Attributes:
        names: addresses by full name.
        misses: each failed look-up of an IPv4 address.
    """

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.names: dict[str, list[str]] = {}
        self.misses: list[str] = []
        self.processes: list[subprocess.Popen[bytes]] = []
        prefix = f"127.{random.randint(16, 254)}.{random.randint(0, 254)}"
        self.addresses = (f"{prefix}.{number}" for number in itertools.count(2))
        self._dns_address = f"{prefix}.1"
        self._dns = DNSServer(self, self._dns_address, 53, logger=DNSLogger(logf=lambda _: None))
        self._dns.start_thread()
        self.search(".")

    def search(self, domains: str) -> None:
        """Set the domains in which short names are looked up."""
        (self.folder / "resolv.conf").write_text(f"nameserver {self._dns_address}\nsearch {domains}\noptions ndots:5\n")

    def resolve(self, request: DNSRecord, _handler: object) -> DNSRecord:
        name, reply = str(request.q.qname).rstrip("."), request.reply()
        addresses = self.names.get(name)
        if not addresses:
            reply.header.rcode = RCODE.NXDOMAIN
        if request.q.qtype == QTYPE.A:
            self.misses += [] if addresses else [name]
            reply.add_answer(*(RR(name, rdata=A(address)) for address in addresses or ()))
        return reply

    def close(self) -> None:
        for process in self.processes:
            if process.poll() is None:
                os.killpg(process.pid, signal.SIGKILL)
                process.wait()
        self._dns.stop()
        self._dns.server.server_close()
        for log in sorted(self.folder.glob("*.log"), key=lambda path: path.stat().st_mtime):  # shown after a failure
            print(f"--- {log.name}\n{log.read_text()[-3000:]}")


@dataclass
class Process:
    """A command in a container, and the file with its output."""

    popen: subprocess.Popen[bytes]
    log: Path

    def output(self) -> str:
        """Wait for exit code 0, and return the output."""
        assert self.popen.wait(WITHIN_S) == 0, self.log.read_text()
        return self.log.read_text()

    def events(self, name: str) -> list[dict[str, Any]]:
        lines = self.log.read_text().split("\n")[:-1]
        return [event for line in lines if line.startswith("{") and (event := json.loads(line)).get("event") == name]


class Container:
    """Variables and volumes for commands. Mount paths and local addresses in both are replaced by its own."""

    main: Process

    def __init__(self, network: Network, name: str, variables: Mapping[str, str], mounts: Mapping[str, Path]) -> None:
        self.address = next(network.addresses)
        self._network = network
        self._name = name
        self._own = {"0.0.0.0": self.address, "127.0.0.1": self.address}  # noqa: S104
        for path, volume in mounts.items():
            volume.mkdir(parents=True, exist_ok=True)
            self._own[path] = str(volume)
        self._variables = {name: self._local(value) for name, value in variables.items()}
        self._variables["PATH"] = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
        self._variables |= {"PYTHONPATH": os.environ.get("PYTHONPATH", ""), "TALLYSTICK_HARDEN_PROCESS": "true"}

    def _local(self, text: str) -> str:
        return re.sub("|".join(map(re.escape, self._own)), lambda found: self._own[found[0]], text)

    def start(self, *command: str) -> Process:
        folder = self._network.folder
        log = folder / f"{self._name}.{len(self._network.processes)}.log"
        isolated = ["unshare", "--mount", "sh", "-c", 'mount --bind resolv.conf /etc/resolv.conf && exec "$@"', "sh"]
        with log.open("wb") as file:
            popen = subprocess.Popen(
                [*isolated, *map(self._local, command)],
                cwd=folder,
                env=self._variables,
                stdin=subprocess.DEVNULL,
                stdout=file,
                stderr=file,
                start_new_session=True,
            )
        self._network.processes.append(popen)
        return Process(popen, log)

    def run(self, *command: str) -> str:
        return self.start(*command).output()

    def kill(self) -> None:
        if self.main.popen.poll() is None:
            os.killpg(self.main.popen.pid, signal.SIGKILL)
            self.main.popen.wait()

    def stop(self) -> None:
        self.main.popen.terminate()
        self.main.output()

    def answers(self, port: int, path: str, method: str = "GET") -> bool:
        with contextlib.closing(http.client.HTTPConnection(self.address, port, timeout=30)) as connection:
            try:
                connection.request(method, path)
                with connection.getresponse() as response:
                    return response.status == 200
            except OSError:
                return False


def connect(containers: Sequence[Container]) -> tallystick.sync.Client:
    """Return a client in the test's process. It is pinned, so that it looks up no names."""
    endpoints = ",".join(f"{container.address}:7420" for container in containers)
    return tallystick.sync.connect(endpoints, namespace="default", pinned=True, timeout_s=60)


_WRITER: Final = """
import signal, sys, time, tallystick
stopped = []
signal.signal(signal.SIGTERM, lambda *_: stopped.append(True))
with tallystick.sync.connect(sys.argv[1], namespace="default", timeout_s=100) as client:
    agent, count = client.agent("load"), 0
    while not stopped:
        agent.record("count", count)
        count += 1
        print("written", flush=True)
        time.sleep(0.05)
    assert [mutation.payload for mutation in agent.log()] == list(range(count))
"""


@contextlib.contextmanager
def load(network: Network, endpoints: str) -> Iterator[None]:
    """Write all the time. No write may fail, be lost, or be applied twice."""
    writer = Container(network, "writer", {}, {}).start("python", "-c", _WRITER, endpoints)
    until_sync(lambda: "written" in writer.log.read_text(), "the writer writes", within_s=WITHIN_S)
    yield
    writer.popen.terminate()
    writer.output()
