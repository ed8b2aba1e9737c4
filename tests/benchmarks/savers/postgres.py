"""A Postgres server of its own on this machine, with the default settings: `fsync` and `synchronous_commit` are on."""

from __future__ import annotations

import contextlib
import os
import pwd
import secrets
import shutil
import signal
import subprocess
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

import psutil
import psycopg

from tallystick.testing.ports import FreeAddresses

_START_S: Final = 60.0
_USER: Final = "nobody"  # Postgres refuses to run as root


class PostgresMissingError(Exception):
    """Postgres is not installed."""


class Postgres:
    """A server that listens at `address`, and has its files in `folder`."""

    def __init__(self, programs: Path, folder: Path, address: str) -> None:
        self.address = address
        self._programs = programs
        self._folder = folder
        self._password = secrets.token_hex(16)
        self._process: subprocess.Popen[bytes] | None = None
        self._options: dict[str, Any] = {"cwd": folder, "env": {"PATH": os.defpath}, "stderr": subprocess.STDOUT}
        if os.geteuid() == 0:
            user = pwd.getpwnam(_USER)
            os.chown(folder, user.pw_uid, user.pw_gid)
            self._options |= {"user": user.pw_uid, "group": user.pw_gid, "extra_groups": []}

    def url(self, address: str | None = None) -> str:
        """For clients; `address` is that of a proxy."""
        return f"postgresql://bench:{self._password}@{address or self.address}/postgres?sslmode=disable"

    def ask(self, query: str) -> Any:
        """The first value of a query's result."""
        with psycopg.connect(self.url(), connect_timeout=10) as connection:
            return connection.execute(query).fetchone()[0]

    @property
    def version(self) -> str:
        return self.ask("SHOW server_version").split()[0]

    @property
    def processes(self) -> list[psutil.Process]:
        if self._process is None:
            return []
        first = psutil.Process(self._process.pid)
        return [first, *first.children()]

    def create(self) -> None:
        (self._folder / "password").write_text(self._password)
        (self._folder / "password").chmod(0o644)  # the folder is private
        flags = ["-D", "data", "-U", "bench", "--pwfile", "password", "-A", "scram-sha-256", "-E", "UTF8", "--no-sync"]
        subprocess.run([self._programs / "initdb", *flags], check=True, stdout=subprocess.PIPE, **self._options)

    def start(self) -> None:
        """Starts the server, and waits until it answers. The kernel ends it with the calling thread."""
        host, port = self.address.split(":")
        command = ["setpriv", "--pdeathsig", "QUIT", self._programs / "postgres", "-D", "data", "-h", host, "-p", port]
        with (self._folder / "log").open("ab") as log:
            self._process = subprocess.Popen([*command, "-k", ""], stdout=log, **self._options)
        ends_s = time.monotonic() + _START_S
        while self._process.poll() is None and time.monotonic() < ends_s:
            with contextlib.suppress(psycopg.OperationalError):
                self.ask("SELECT 1")
                return
            time.sleep(0.05)
        raise AssertionError(f"Postgres did not start:\n{(self._folder / 'log').read_text()[-2000:]}")

    def kill(self) -> None:
        """`kill -9` of all its processes."""
        if self._process is None:
            return
        self._process.send_signal(signal.SIGSTOP)  # so that it starts no others meanwhile
        processes = self.processes if self._process.returncode is None else []
        for process in processes:
            with contextlib.suppress(psutil.NoSuchProcess):
                process.kill()
        self._process.wait()
        self._process = None
        psutil.wait_procs(processes[1:], timeout=2.0)  # a new server refuses to start while one has the shared memory

    def stop(self) -> None:
        """Ends the server at once. Unlike `kill`, this frees its shared memory."""
        if self._process is not None:
            self._process.send_signal(signal.SIGQUIT)
            self._process.wait(_START_S)
            self._process = None


def programs() -> Path | None:
    """The folder with the programs of Postgres, if it is installed."""
    on_path = shutil.which("initdb")
    of_debian = sorted(Path("/usr/lib/postgresql").glob("*/bin/initdb"))
    found = Path(on_path) if on_path else of_debian[-1] if of_debian else None
    return found.parent if found and shutil.which("setpriv") else None


@contextlib.contextmanager
def started(parent: Path | None = None) -> Iterator[Postgres]:
    """A new server, with a temporary folder in `parent`. Both end with the body.

    Raises:
        PostgresMissingError: it is not installed.
    """
    found = programs()
    if found is None:
        raise PostgresMissingError("Postgres is not installed: apt-get install postgresql")
    with (
        tempfile.TemporaryDirectory(prefix="tallystick-postgres-", dir=parent) as folder,
        contextlib.closing(FreeAddresses()) as addresses,
    ):
        server = Postgres(found, Path(folder), next(addresses))
        try:
            server.create()
            server.start()
            yield server
        finally:
            server.stop()
