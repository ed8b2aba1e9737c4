"""Certificates, tokens and keys of a local cluster, made by the command line."""

from __future__ import annotations

import asyncio
import os
import sys
from collections.abc import Iterable
from pathlib import Path
from typing import Final

from tallystick import TLS
from tallystick.testing.node_process import LocalClusterError

ADMIN: Final = "admin"
"""Identity of the cluster's own clients, which is in `access_admins`."""


class LocalCertificates:
    """The files of `tallystick certs` in a folder."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self.ca = folder / "ca.pem"
        self.admin = TLS(self.ca, folder / f"client-{ADMIN}.pem", folder / f"client-{ADMIN}-key.pem")

    def flags(self, node_id: str) -> list[str]:
        """Return the options of `tallystick serve` for a node."""
        stem = self._folder / f"node-{node_id}"
        return [f"--tls-ca={self.ca}", f"--tls-cert={stem}.pem", f"--tls-key={stem}-key.pem", f"--access-admin={ADMIN}"]

    async def make(self, node_ids: Iterable[str]) -> None:
        """Make the files that are missing."""
        await _run("certs", str(self._folder), f"--client={ADMIN}", *(f"--node={name}" for name in node_ids))

    async def new_token(self, endpoints: Iterable[str], name: str) -> str:
        """Add a token to a running cluster, and return it."""
        tls = (f"--tls-ca={self.ca}", f"--tls-cert={self.admin.cert!s}", f"--tls-key={self.admin.key!s}")
        return await _run("access", "token", f"--endpoints={','.join(endpoints)}", *tls, "--", name)


class LocalKeys:
    """The files of `tallystick keys new` in a folder."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self.flags = (f"--encryption-key=file:{folder / 'master.key'}", f"--recovery-key={folder / 'recovery.pub'}")

    async def make(self) -> None:
        """Make the keys, unless an earlier cluster in the same folder has made them."""
        if not (self._folder / "master.key").exists():
            await _run("keys", "new", str(self._folder))


async def _run(*arguments: str) -> str:
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", "tallystick_node.cli", *arguments),
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.PIPE,
        env={name: value for name, value in os.environ.items() if not name.startswith("TALLYSTICK_")},
    )
    output, errors = await process.communicate()
    if process.returncode:
        raise LocalClusterError(f"`tallystick {arguments[0]}` failed: {errors.decode(errors='replace')}")
    return output.decode().strip()
