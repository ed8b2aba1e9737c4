"""All that the client does differently on Linux, macOS and Windows. The node uses it too."""

from __future__ import annotations

import contextlib
import errno
import os
import socket
import struct
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Final

IS_LINUX: Final = sys.platform == "linux"
IS_MAC: Final = sys.platform == "darwin"
IS_WINDOWS: Final = sys.platform == "win32"

UNIX_MODULES: Final = frozenset({"fcntl", "resource", "uvloop"})
"""Modules that a node needs, and Windows lacks."""

CAN_FORK: Final = IS_LINUX
"""Whether the fork of a loaded program can continue. The system libraries of macOS may crash in it."""

SOCKET_PATH_BYTES: Final = 107 if IS_LINUX else 103
"""Longest path of a Unix socket."""

_MFD_CLOEXEC: Final = 1

OPEN_OR_CREATE: Final[int] = os.O_RDWR | os.O_CREAT | getattr(os, "O_BINARY", 0)
"""Flags for `os.open`. Without the last one, Windows takes the file for text."""

TCP_KEEPIDLE: Final = "TCP_KEEPALIVE" if IS_MAC else "TCP_KEEPIDLE"
"""Name of the socket option for the idle time before the first probe."""

SQLITE_FULL_SYNC: Final = "PRAGMA fullfsync = ON"
"""Makes the commits and checkpoints of a connection sync as `sync_file` does. It matters only on macOS."""

_NO_FULL_SYNC: Final = frozenset({errno.ENOTSUP, errno.EINVAL, errno.ENOTTY})
"""Errors of file systems without F_FULLFSYNC, such as SMB, FUSE and ZFS."""

_OFD_GETLK, _OFD_SETLK = (92, 90) if IS_MAC else (36, 37)
_FULLFSYNC: Final = 51
"""Commands of `fcntl`, from the systems' headers: Python does not have them everywhere."""

if sys.platform == "win32":
    import msvcrt

    def lock_file(fd: int) -> None:
        """Lock a file until it is closed, or raise `OSError` if it is locked."""
        msvcrt.locking(fd, msvcrt.LK_NBLCK, 1)

else:
    import fcntl

    def lock_file(fd: int) -> None:
        """Lock a file until it is closed, or raise `OSError` if it is locked."""
        fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)


def lock_byte(fd: int, offset: int, *, is_locked: bool) -> None:
    """Lock or unlock one byte. The lock belongs to the open file, not to the process. Not on Windows."""
    _byte_lock(fd, _OFD_SETLK, fcntl.F_WRLCK if is_locked else fcntl.F_UNLCK, offset)


def is_byte_free(fd: int, offset: int) -> bool:
    """Return whether no other open file has locked this byte. Not on Windows."""
    return _byte_lock(fd, _OFD_GETLK, fcntl.F_WRLCK, offset) == fcntl.F_UNLCK


def _byte_lock(fd: int, command: int, kind: int, offset: int) -> int:
    """Return the kind of lock in the answer. The systems order the members of `struct flock` differently."""
    if IS_MAC:
        answer = fcntl.fcntl(fd, command, struct.pack("qqihh", offset, 1, 0, kind, os.SEEK_SET))
        return int(struct.unpack("qqihh", answer)[3])
    answer = fcntl.fcntl(fd, command, struct.pack("hhqqi0q", kind, os.SEEK_SET, offset, 1, 0))
    return int(struct.unpack("hhqqi0q", answer)[0])


def sync_file(fd: int) -> None:
    """Return once a file survives a power cut. On macOS, `fsync` leaves it in the cache of the disk."""
    if IS_MAC:
        try:
            fcntl.fcntl(fd, _FULLFSYNC)
        except OSError as error:
            if error.errno not in _NO_FULL_SYNC:  # a second sync could hide that data was lost
                raise
        else:
            return
    os.fsync(fd)


def sync_data(fd: int) -> None:
    """Do the same as `sync_file`, without the file's times where that is faster."""
    if IS_LINUX:
        os.fdatasync(fd)
    else:
        sync_file(fd)


def sync_folder(folder: Path) -> None:
    """Return once the names in a folder survive a power cut. Does nothing on Windows, which cannot open folders."""
    if IS_WINDOWS:
        return
    fd = os.open(folder, os.O_RDONLY | os.O_DIRECTORY)
    try:
        sync_file(fd)
    finally:
        os.close(fd)


def is_own(file: os.stat_result) -> bool:
    """Return whether a file belongs to this user. False on Windows, where files have the rights of their folder."""
    return not IS_WINDOWS and file.st_uid == os.geteuid()


@contextlib.contextmanager
def memory_file(content: bytes) -> Iterator[str]:
    """Yield the path of a file that is never on a disk.

    Raises:
        OSError: the system has no such files.
    """
    with os.fdopen(_create_memory_file(), "wb") as file:
        file.write(content)
        file.flush()
        yield f"/proc/self/fd/{file.fileno()}"


def _create_memory_file() -> int:
    if hasattr(os, "memfd_create"):
        return os.memfd_create("tallystick")
    if IS_LINUX:  # Pythons that were built for an old C library, such as conda's, lack the function
        import ctypes

        create = getattr(ctypes.CDLL(None), "memfd_create", None)
        if create is not None and (descriptor := int(create(b"tallystick", _MFD_CLOEXEC))) >= 0:
            return descriptor
    raise OSError("this system has no files in memory")


def tcp_info(connection: socket.socket, size_bytes: int) -> bytes:
    """Return the start of Linux's `TCP_INFO`; nothing on other systems."""
    return connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, size_bytes) if IS_LINUX else b""
