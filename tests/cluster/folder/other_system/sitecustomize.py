"""Makes Python on Linux lack what macOS or Windows lack by their documentation, and gives it their calls instead.

Each process with this folder in PYTHONPATH loads it. OTHER_SYSTEM is `darwin` or `win32`. The file OTHER_SYSTEM_SYNCS
gets the path of each file that is synced as macOS needs it. It shows that no call is missing, not how a system behaves.
"""

import asyncio
import ctypes
import errno
import fcntl
import importlib
import os
import select
import signal
import socket
import sqlite3
import struct
import subprocess
import sys
import time
import types
from pathlib import Path

ONLY_LINUX = {
    os: "fdatasync posix_fadvise posix_fallocate POSIX_FADV_DONTNEED memfd_create eventfd pidfd_open pipe2 splice "
    "sched_getaffinity O_DIRECT O_TMPFILE O_PATH",
    errno: "EUCLEAN",
    fcntl: "F_OFD_GETLK F_OFD_SETLK F_SETPIPE_SZ",
    select: "epoll",
    socket: "TCP_INFO TCP_KEEPIDLE TCP_USER_TIMEOUT TCP_QUICKACK TCP_CORK SO_PEERCRED",
    time: "CLOCK_BOOTTIME",
}
ONLY_UNIX = {
    os: "fork register_at_fork getuid geteuid setsid killpg nice pread pwrite statvfs fchmod O_CLOEXEC O_DIRECTORY "
    "O_NOFOLLOW O_NONBLOCK",
    signal: "SIGKILL SIGSTOP SIGCONT SIGHUP SIGCHLD SIGPIPE SIGALRM SIGUSR1",
    socket: "AF_UNIX MSG_DONTWAIT send_fds recv_fds",
    time: "clock_gettime CLOCK_MONOTONIC",
}
SYSTEM = os.environ["OTHER_SYSTEM"]
linux_fcntl, linux_output, linux_connect = fcntl.fcntl, subprocess.check_output, sqlite3.connect


def is_tallystick(frame):
    """Other packages are built for Linux, and keep all that they need."""
    while frame.f_back and frame.f_globals.get("__name__", "").startswith(("pathlib", "importlib")):
        frame = frame.f_back
    return (frame.f_globals.get("__package__") or "").startswith("tallystick")


def hide(module, names):
    class Lacking(type(module)):
        def __getattribute__(self, name):
            if name in names and is_tallystick(sys._getframe(1)):
                raise AttributeError(f"{SYSTEM} has no {name}")
            return super().__getattribute__(name)

    module.__class__ = Lacking


def audit(event, arguments):
    if event == "ctypes.dlsym" and arguments[1] == "prctl" and isinstance(arguments[0], ctypes.CDLL):
        raise AttributeError("prctl")
    if event == "open" and (caller := sys._getframe().f_back) and is_tallystick(caller):
        if str(arguments[0]).startswith("/proc"):
            raise FileNotFoundError(errno.ENOENT, "no /proc")
        if SYSTEM == "win32" and Path(str(arguments[0])).is_dir():
            raise PermissionError(errno.EACCES, "a folder")


def note_sync(path):
    with Path(os.environ["OTHER_SYSTEM_SYNCS"]).open("a") as file:
        file.write(f"{path}\n")


def mac_fcntl(fd, command, argument=0):
    if command == 51:  # F_FULLFSYNC
        note_sync(Path(f"/proc/self/fd/{fd}").readlink())
        return os.fsync(fd)
    if command not in (90, 92):  # F_OFD_SETLK, F_OFD_GETLK
        return linux_fcntl(fd, command, argument)
    start, length, pid, kind, whence = struct.unpack("qqihh", argument)
    command = fcntl.F_OFD_SETLK if command == 90 else fcntl.F_OFD_GETLK
    answer = linux_fcntl(fd, command, struct.pack("hhqqi0q", kind, whence, start, length, pid))
    return struct.pack("qqihh", start, length, pid, *struct.unpack_from("hh", answer))


def mac_output(command, **options):
    is_boot_id = command == ["/usr/sbin/sysctl", "-n", "kern.bootsessionuuid"]
    return Path("/proc/sys/kernel/random/boot_id").read_text() if is_boot_id else linux_output(command, **options)


def mac_connect(path, **options):
    connection = linux_connect(path, **options)
    connection.set_trace_callback(lambda statement: statement == "PRAGMA fullfsync = ON" and note_sync(path))
    return connection


def not_implemented(*_):
    raise NotImplementedError


for lacking in (ONLY_LINUX, ONLY_UNIX) if SYSTEM == "win32" else (ONLY_LINUX,):
    for module, names in lacking.items():
        hide(module, frozenset(names.split()))
sys.addaudithook(audit)
if SYSTEM == "darwin":
    fcntl.fcntl, subprocess.check_output, sqlite3.connect = mac_fcntl, mac_output, mac_connect
    hide(os, {"fsync"})  # it has one, which does not reach the disk
else:
    sys.modules.update(dict.fromkeys(["fcntl", "resource", "uvloop"]))
    sys.modules["msvcrt"] = types.SimpleNamespace(
        LK_NBLCK=fcntl.LOCK_EX | fcntl.LOCK_NB, locking=lambda fd, mode, _: fcntl.flock(fd, mode)
    )
    asyncio.SelectorEventLoop.add_signal_handler = not_implemented

importlib.import_module("tallystick")
sys.platform = SYSTEM  # for this module alone: the standard library would load that system's C modules
importlib.import_module("tallystick._common.system")
sys.platform = "linux"
sys.modules.pop("msvcrt", None)
