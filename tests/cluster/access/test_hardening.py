"""`harden_process`: a node and its worker write no core files, and other processes of their user cannot read them."""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

from tallystick import connect
from tallystick.testing.ports import FreeAddresses
from tallystick.testing.wait import eventually
from tests.cluster.harness.backup import tallystick
from tests.cluster.harness.cluster import client_tls

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")

WITHIN_S = 90.0
USER = 54321
KEY_IN_MEMORY = f"""
import os, pathlib
from tallystick._common.system import memory_file
from tallystick_node.host.system import harden_process
harden_process()
if os.geteuid() == 0:
    os.setuid({USER})
with memory_file(b"key") as path:
    print(pathlib.Path(path).read_text())
"""


def as_user(*command: str | Path) -> list[str]:
    """Root may read any process. The user in its place may read any file, since Python may be in root's home."""
    words = list(map(str, command))
    if os.geteuid() != 0:
        return words
    capability = ["--inh-caps=+dac_read_search", "--ambient-caps=+dac_read_search"]
    user = ["setpriv", f"--reuid={USER}", f"--regid={USER}", "--clear-groups", *capability]
    if not shutil.which("setpriv") or subprocess.run([*user, "true"], check=False).returncode != 0:
        pytest.skip("root needs setpriv and its capabilities, to run a node as an ordinary user")
    return [*user, *words]


def can_read(pid: int) -> bool:
    return subprocess.run(as_user("cat", f"/proc/{pid}/environ"), capture_output=True, check=False).returncode == 0


def core_limits(pid: int | str) -> tuple[str, str]:
    return re.findall(r"Max core file size +(\w+) +(\w+)", Path(f"/proc/{pid}/limits").read_text())[0]


@pytest.fixture
def home():
    """A folder of the user. That of pytest is private to whoever runs the tests."""
    with tempfile.TemporaryDirectory() as name:
        if os.geteuid() == 0:
            os.chown(name, USER, USER)
        yield Path(name)


@contextlib.contextmanager
def node(home: Path, endpoint: str, peer: str, flag: str):
    tls = [f"--tls-{name}=certs/{file}.pem" for name, file in (("ca", "ca"), ("cert", "node-a"), ("key", "node-a-key"))]
    serve = ["serve", "--node-id=a", "--data-folder=data", f"--client-address={endpoint}", f"--peer-address={peer}"]
    with_cores = ["sh", "-c", 'ulimit -S -c "$(ulimit -H -c)" && exec "$@"', "sh"]
    command = as_user(
        *with_cores, sys.executable, "-m", "tallystick_node.cli", *serve, *tls, "--access-admin=client", flag
    )
    with (home / "log").open("w") as log, subprocess.Popen(command, cwd=home, stderr=log) as process:
        try:
            yield process
        finally:
            process.kill()


async def worker(home: Path, number: int) -> int:
    def started() -> list[int]:
        lines = [json.loads(line) for line in (home / "log").read_text().split("\n")[:-1] if line.startswith("{")]
        return [line["pid"] for line in lines if line["event"] == "worker_started"]

    await eventually(
        lambda: asyncio.to_thread(lambda: len(started()) > number), within_s=WITHIN_S, what="a worker starts"
    )
    return started()[number]


@pytest.mark.long(keep=1)
@pytest.mark.parametrize("is_hardened", [False, True])
async def test_a_node_and_each_of_its_workers(home: Path, is_hardened: bool) -> None:
    await tallystick("certs", home / "certs", "--node=a")
    addresses = FreeAddresses()
    endpoint, flag = next(addresses), "--harden-process" if is_hardened else "--no-harden-process"
    limits = ("0", "0") if is_hardened else (core_limits("self")[1],) * 2
    with node(home, endpoint, next(addresses), flag) as process:
        for number in range(2):
            worker_pid = await worker(home, number)
            for pid in (process.pid, worker_pid):
                assert (can_read(pid), core_limits(pid)) == (not is_hardened, limits)
            assert Path(f"/proc/{worker_pid}/oom_score_adj").read_text() == "500\n"  # noqa: ASYNC240
            async with (
                connect(endpoint, tls=client_tls(home / "certs", "client"), timeout_s=WITHIN_S) as client,
                client.context("plan") as plan,
            ):
                plan.counter("n").add(1)
                await plan.flush()
            os.kill(worker_pid, signal.SIGABRT if is_hardened else signal.SIGKILL)
        if is_hardened:
            await worker(home, 2)
            process.send_signal(signal.SIGABRT)
            ended = await asyncio.to_thread(os.waitid, os.P_PID, process.pid, os.WEXITED | os.WNOWAIT)
            assert (ended.si_code, ended.si_status) == (os.CLD_KILLED, signal.SIGABRT)  # not CLD_DUMPED
            assert not list(home.glob("core*"))  # noqa: ASYNC240


def test_keys_can_still_be_passed_through_files_in_memory() -> None:
    assert subprocess.check_output([sys.executable, "-c", KEY_IN_MEMORY], text=True) == "key\n"
