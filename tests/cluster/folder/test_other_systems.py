"""Programs in a Python that lacks what macOS or Windows lack: see `other_system/sitecustomize.py`."""

from __future__ import annotations

import errno
import fcntl
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import Mock

import pytest

from tallystick._common import system as client_system
from tallystick.testing import LocalCluster, SyncLocalCluster
from tests.cluster.folder.test_folder import HOLD_LEASE
from tests.cluster.harness.folder import PROGRAM_S, Store

CLIENT = """
import asyncio, sys, tallystick
from pathlib import Path
from tallystick import ops

@tallystick.step
async def count(state):
    state["n"] = state.get("n", 0) + 1

async def work(agent):
    await count()

async def main():
    async with tallystick.connect(sys.argv[1], timeout_s=60) as client, tallystick.connect(sys.argv[1]) as other:
        await client.agent("a").run(work)
        async with client.agent("a").outbox("local/a.outbox", patience_s=60) as box:
            await box.append(ops.increment("/n"))
        await client.payloads.save(await client.payloads.put(b"a\\r\\n\\x1a"), "payload")
        assert Path("payload").read_bytes() == b"a\\r\\n\\x1a"
        async with client.context("plan", store="local/plan.db") as plan:
            plan.counter("n").add(1)
            await plan.flush()
            try:
                await other.context("plan", store="local/plan.db").__aenter__()
            except tallystick.Conflict as error:
                print(error.reason, await client.agent("a").get_state())

asyncio.run(main())
"""
PRINTED = "WRITER_IN_USE {'n': 2}\n"

TEST_KIT = """
import os, time
from tallystick.testing import LocalCluster, SimCluster, SyncLocalCluster
from tallystick_node.host import system

async def scenario(cluster):
    async with cluster.connect() as client:
        print((await client.agent("a").update({"n": 1})).seq)

with SimCluster(nodes=1, seed=1) as cluster:
    cluster.run(scenario)
with SyncLocalCluster(LocalCluster(nodes=1)) as cluster, cluster.connect() as client:
    print(client.agent("a").update({"n": 1}).seq)
assert 0 < system.process_cpu_s(os.getpid()) < time.process_time() + 1
"""

ORPHAN = """
import os, time
from tallystick_node.host.system import exit_with_parent

reading, writing = os.pipe()
if os.fork() == 0:
    exit_with_parent(os.getppid())
    os.close(writing)
    time.sleep(30)
    print("it has survived its parent")
else:
    os.close(writing)
    os.read(reading, 1)
"""


class OtherSystem:
    """Runs Python in a folder."""

    def __init__(self, name: str, folder: Path) -> None:
        self._folder = folder
        self.environment = {
            **os.environ,
            "OTHER_SYSTEM": name,
            "OTHER_SYSTEM_SYNCS": str(folder / "syncs"),
            "PYTHONPATH": str(Path(__file__).with_name("other_system")),
        }

    def python(self, *words: str, code: int = 0) -> str:
        """Returns its output, or its errors if it is to fail."""
        done = subprocess.run(
            [sys.executable, *words],
            cwd=self._folder,
            env=self.environment,
            capture_output=True,
            text=True,
            timeout=PROGRAM_S,
            check=False,
        )
        assert done.returncode == code and "sitecustomize" not in done.stderr, done.stderr
        return done.stderr if code else done.stdout

    def command(self, *words: str, code: int = 0) -> str:
        return self.python("-m", "tallystick_node.cli", *words, code=code)


@pytest.fixture
def store(tmp_path: Path) -> Iterator[Store]:
    made = Store(tmp_path / "agents")
    yield made
    made.close()


@pytest.mark.long
def test_a_folder_on_a_mac_and_all_of_its_files_are_fully_synced(store: Store, tmp_path: Path) -> None:
    mac = OtherSystem("darwin", tmp_path)
    holder = store.start(HOLD_LEASE.replace("lease()", "lease(ttl_s=3600)"), environment=mac.environment)
    assert holder.stdout is not None and holder.stdout.readline() == "held\n", store.log()
    assert mac.python("-c", CLIENT, "./agents") == PRINTED
    mac.command("backup", "agents.tar", "-e", "./agents")
    at_once = HOLD_LEASE.replace("lease()", "lease(wait_s=0)").replace("sys.stdin.read()", "")
    assert "holds the lease" in mac.python("-c", at_once, "./agents", code=1)
    holder.kill()
    holder.wait()
    store.kill_node()
    assert mac.python("-c", at_once, "./agents") == "held\n"
    synced = (tmp_path / "syncs").read_text()
    for name in ("journal-", "state.db", "contexts.db", "a.outbox", "plan.db", ".part\n", "agents.tar"):
        assert name in synced


@pytest.mark.long
def test_the_test_kit_on_a_mac(tmp_path: Path) -> None:
    assert OtherSystem("darwin", tmp_path).python("-c", TEST_KIT) == "1\n1\n"


def test_a_process_on_a_mac_ends_with_its_parent(tmp_path: Path) -> None:
    assert OtherSystem("darwin", tmp_path).python("-c", ORPHAN) == ""


@pytest.mark.long
def test_the_client_and_its_commands_on_windows(tmp_path: Path) -> None:
    windows = OtherSystem("win32", tmp_path)
    with SyncLocalCluster(LocalCluster(nodes=1)) as cluster, cluster.connect() as client:
        (address,) = client.endpoints
        assert windows.python("-c", CLIENT, address) == PRINTED
        assert '"n": 2' in windows.command("agent", "show", "a", "--json", "-e", address)
    commands = ("status", "questions", "team", "lease", "retention", "schema", "context", "payload")
    windows.python("-c", "import tallystick.sync, " + ", ".join(f"tallystick_node.cli.{name}" for name in commands))
    assert "needs Linux or macOS" in windows.command("agent", "list", "-e", "./agents", code=1)
    assert "needs Linux or macOS" in windows.command("serve", "--help", code=1)


def test_a_mac_uses_fsync_on_disks_without_full_syncs_but_not_after_a_failure(monkeypatch: pytest.MonkeyPatch) -> None:
    errors = [OSError(number, os.strerror(number)) for number in (errno.ENOTSUP, errno.EINVAL, errno.ENOTTY, errno.EIO)]
    monkeypatch.setattr(client_system, "IS_MAC", True)
    monkeypatch.setattr(client_system, "fcntl", Mock(fcntl, fcntl=Mock(side_effect=errors)))
    monkeypatch.setattr(client_system, "os", system := Mock(os))
    for _ in range(3):
        client_system.sync_file(7)
    with pytest.raises(OSError, match="Input/output"):
        client_system.sync_file(7)
    assert system.fsync.call_count == 3
