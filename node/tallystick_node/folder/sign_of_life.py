"""A sign of life of the node, for other machines.

File locks don't reach from a Mac into its containers, or over most network disks, and two nodes would destroy the
journal. So a node renews a file with the boot id of its machine. A node on another machine watches the file before it
uses the folder, and a node whose file was overwritten ends.

The file is opened for each access and written in place: only then network disks show the newest content.
"""

from __future__ import annotations

import contextlib
import errno
import os
import secrets
import time
from pathlib import Path
from typing import Final

from tallystick._connection.folder.files import ALIVE_NAME
from tallystick._connection.folder.limits import SILENT_S
from tallystick.errors import Reason, Unavailable
from tallystick_node.host.system import boot_id

_POLL_S: Final = 0.1
_BYTES: Final = 256


class SignOfLife:
    """The file of one node. Use it only while no other node of this machine can have the folder."""

    def __init__(self, folder: Path, machine: str | None = None) -> None:
        self._folder = folder
        self._path = folder / ALIVE_NAME
        self._machine = machine or boot_id()
        self._own = f"{self._machine} {os.getpid()} {secrets.token_hex(8)} "
        self._count = 0

    def claim(self) -> None:
        """Write the sign, after one of another machine was not renewed for `SILENT_S`.

        Raises:
            Unavailable: the folder is in use on another machine.
            OSError: the file cannot be written.
        """
        seen = self._read()
        if seen and not seen.startswith(f"{self._machine} "):
            end_s = time.monotonic() + SILENT_S
            while time.monotonic() < end_s:
                time.sleep(_POLL_S)
                if self._read() != seen:
                    raise self.taken_error()
        self._write()

    @property
    def is_own(self) -> bool:
        """Whether the file still has the sign of this node."""
        return self._read().startswith(self._own)

    def renew(self) -> bool:
        """Renew the sign. Return False if another node has overwritten it.

        Raises:
            OSError: the file cannot be written.
        """
        if not self.is_own:
            return False
        try:
            self._write()
        except OSError as error:  # a full disk keeps other nodes from writing theirs, too
            if error.errno not in (errno.ENOSPC, errno.EDQUOT):
                raise
        return True

    def remove(self) -> None:
        """Remove the file, so that the next node need not wait."""
        with contextlib.suppress(OSError):
            self._path.unlink()

    def taken_error(self) -> Unavailable:
        """Return the error of a node that must not use the folder."""
        message = (
            f"{self._folder} is in use on another machine, or in a container of one: one machine at a time can use it. "
            "To share a store, run `tallystick serve`"
        )
        return Unavailable(message, reason=Reason.NODE_NOT_STARTED)

    def _read(self) -> str:
        try:
            return self._path.read_text(encoding="utf-8", errors="replace")
        except FileNotFoundError:
            return ""

    def _write(self) -> None:
        self._count += 1
        fd = os.open(self._path, os.O_WRONLY | os.O_CREAT, 0o600)
        try:
            os.pwrite(fd, f"{self._own}{self._count}\n".ljust(_BYTES).encode(), 0)
        finally:
            os.close(fd)
