"""docs/operations/production.md from top to bottom. Ports stand for its machines, and processes for systemd."""

from __future__ import annotations

import asyncio
import contextlib
import os
import re
import shlex
import shutil
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pytest

import tallystick
from tallystick.testing.ports import FreeAddresses
from tests.cluster.harness.cluster import client_tls
from tests.cluster.harness.docs import PRODUCTION_PAGE, Reader, blocks
from tests.cluster.harness.encryption import Keys, metrics
from tests.cluster.harness.planted import files_with
from tests.unit.access.audit.helpers import lines
from tests.wait import until

MACHINES = {"a": "10.0.0.1", "b": "10.0.0.2", "c": "10.0.0.3"}


class Operator:
    def __init__(self, folder, addresses):
        self.folder = folder
        self.addresses = {f"{host}:{port}": next(addresses) for host in MACHINES.values() for port in range(7420, 7426)}
        self.environment = {name: value for name, value in os.environ.items() if not name.startswith("TALLYSTICK_")}
        self.environment["PATH"] = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"

    def here(self, text):
        return re.sub(r"10\.0\.0\.\d(:\d+)?", lambda found: self.addresses.get(found[0], "127.0.0.1"), text)

    async def shell(self, text):
        options = {"cwd": self.folder, "env": self.environment, "capture_output": True, "text": True, "timeout": 150}
        done = await asyncio.to_thread(subprocess.run, ["sh", "-ec", self.here(text)], **options)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    @contextlib.contextmanager
    def node(self, name, settings, install):
        etc = self.folder / f"etc-{name}"
        etc.mkdir()
        for file in shlex.split(install.replace("node-a", f"node-{name}")):
            if file.startswith(("certs/", "keys/")):
                shutil.copy(self.folder / file, etc)
        own = {'"a"': f'"{name}"', "node-a": f"node-{name}", "0.0.0.0:": f"{MACHINES[name]}:"}
        for old, new in {**own, "/etc/tallystick": etc, "/var/lib/tallystick": self.folder / name}.items():
            settings = settings.replace(old, str(new))
        (etc / "node.toml").write_text(self.here(settings))
        command = ["tallystick", "serve", "--config", etc / "node.toml", f"--exit-with-parent={os.getpid()}"]
        with subprocess.Popen(command, env=self.environment) as process:
            try:
                yield
            finally:
                process.terminate()


@pytest.fixture
def addresses():
    with contextlib.closing(FreeAddresses()) as free:
        yield free


@pytest.mark.long
@pytest.mark.timeout(400)
async def test_an_operator_follows_the_page_and_gets_each_protection(tmp_path, addresses, monkeypatch):
    monkeypatch.chdir(tmp_path)
    _as_root, make, settings, install, status, rules, enforce, program, back_up = blocks(PRODUCTION_PAGE)
    operator, certs = Operator(tmp_path, addresses), tmp_path / "certs"
    await operator.shell(make.text)
    endpoints = [operator.here(f"{host}:7420") for host in MACHINES.values()]
    with contextlib.ExitStack() as nodes:
        for name in MACHINES:
            nodes.enter_context(operator.node(name, settings.text, install.text))
        async with tallystick.connect(endpoints, tls=client_tls(certs, "operator")) as client:

            async def have_formed():
                return all(each.status and each.status.leader_id for each in await client.statuses())

            await until(have_formed, within_s=120)
            assert "a, b, c: encrypted" in await operator.shell(status.text)
            exports = "".join(line for line in status.text.splitlines(keepends=True) if line.startswith("export"))
            (tmp_path / "access.json").write_text(rules.text)
            await operator.shell(exports + enforce.text)
            await Reader("", tmp_path).run_block(
                PRODUCTION_PAGE, replace(program, text=operator.here(program.text)), {}
            )
            await operator.shell(exports + back_up.text)
            for each in await client.statuses():
                assert (each.status.alarms, each.status.access_mode) == ((), "enforce")
                assert each.status.requires_encryption
        async with tallystick.connect(endpoints, namespace="crm", tls=client_tls(certs, "backup")) as other:
            with pytest.raises(tallystick.Denied):
                await other.agent("planner-1").read()
        for suffix in (".pem", "-key.pem"):
            shutil.copy(certs / f"client-prometheus{suffix}", certs / f"client-client{suffix}")
        scraped = await metrics(Keys(tmp_path), operator.here("10.0.0.1:7422"))
        assert 'tallystick_access_mode{mode="enforce"} 1' in scraped
    calls = {(line.get("who"), line.get("result")) for name in MACHINES for line in lines(tmp_path / name / "audit")}
    assert {("planner", "OK"), ("backup", "DENIED")} <= calls
    stored = [path for name in (*MACHINES, "backups") for path in files_with("planner-1", tmp_path / name)]
    assert stored and all(path.parent.name == "audit" for path in stored)
