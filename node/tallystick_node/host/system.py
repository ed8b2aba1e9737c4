"""All that the node does differently on Linux and macOS. It shares `tallystick._common.system` with the client."""

from __future__ import annotations

import contextlib
import ctypes
import errno
import os
import signal
import subprocess
import sys
import threading
import time
from pathlib import Path
from typing import Final

from tallystick._common.system import IS_LINUX

UNREADABLE: Final = frozenset(
    {errno.EIO, errno.EBADMSG, errno.ENODATA, errno.EILSEQ, *([errno.EUCLEAN] if IS_LINUX else [])}
)
"""Errors of the kernel for a sector that is broken or has a wrong checksum."""

UPTIME_COUNTS_SLEEP: Final = IS_LINUX or sys.platform == "darwin"
"""Whether `uptime_s` is known to continue while the machine sleeps."""

_PR_SET_PDEATHSIG: Final = 1
_PR_SET_DUMPABLE: Final = 4
_PARENT_POLL_S: Final = 0.2
_OOM_SCORE: Final = "500"
_OPEN_FILES: Final = (1_048_576, 65_536, 10_240)
"""Limits to try in turn. On macOS the hard limit is infinite, but the kernel refuses a soft one that is too high."""
_OWN_FILES: Final = 512
"""Open files that are kept free of clients' connections: for the journal, databases, and links to other nodes."""

_hardened: Final = threading.Event()


class ParentExitedError(RuntimeError):
    """The parent process has exited."""


def exit_with_parent(parent_pid: int) -> None:
    """Have this process killed with SIGKILL when its parent dies: by the kernel on Linux, else by a thread.

    Raises:
        ParentExitedError: the parent had already exited.
        OSError: the kernel refused.
    """
    if IS_LINUX:
        _prctl("PR_SET_PDEATHSIG", _PR_SET_PDEATHSIG, int(signal.SIGKILL))
    if os.getppid() != parent_pid:
        raise ParentExitedError("the process that started this one has exited")
    if not IS_LINUX:
        threading.Thread(target=_watch_parent, args=(parent_pid,), name="parent", daemon=True).start()


def _prctl(name: str, option: int, value: int) -> None:
    if ctypes.CDLL(None, use_errno=True).prctl(option, value, 0, 0, 0) != 0:
        raise OSError(ctypes.get_errno(), f"prctl({name}) failed")


def harden_process() -> None:
    """Write no core file, for good. On Linux, also keep other processes of this user out of this one's memory.

    This process cannot write its own files in /proc afterwards. A program that it starts inherits only the first part.
    macOS lets no process debug another without an administrator's consent anyway.

    Raises:
        OSError: the kernel refused.
    """
    import resource  # Windows lacks it, and imports this module for the command line

    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    if IS_LINUX:  # the limit alone does not hold if `core_pattern` names a program
        _prctl("PR_SET_DUMPABLE", _PR_SET_DUMPABLE, 0)
    _hardened.set()


def raise_open_files_limit() -> None:
    """Raise the soft limit of open files to the hard one. Shells and containers often set it to 1,024."""
    import resource

    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    for most in _OPEN_FILES:
        wanted = most if hard == resource.RLIM_INFINITY else min(most, hard)
        if soft == resource.RLIM_INFINITY or soft >= wanted:
            return
        with contextlib.suppress(ValueError, OSError):
            resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))
            return


def connection_limit() -> int:
    """Return how many gRPC connections of clients this process can accept, and still open files of its own."""
    import resource

    soft = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
    files = _OPEN_FILES[0] if soft == resource.RLIM_INFINITY else min(soft, _OPEN_FILES[0])
    return files - min(_OWN_FILES, files // 2)


def is_hardened() -> bool:
    """Return whether `harden_process` was called."""
    return _hardened.is_set()


def _watch_parent(parent_pid: int) -> None:
    while os.getppid() == parent_pid:
        time.sleep(_PARENT_POLL_S)
    os.kill(os.getpid(), signal.SIGKILL)


def uptime_s() -> float:
    """Read a steady clock that continues while the machine sleeps, which CLOCK_MONOTONIC does only on macOS."""
    return time.clock_gettime(time.CLOCK_BOOTTIME if IS_LINUX else time.CLOCK_MONOTONIC)


def boot_id() -> str:
    """Return an id of this run of the system's kernel, which containers share with their host on Linux."""
    if IS_LINUX:
        return Path("/proc/sys/kernel/random/boot_id").read_text(encoding="ascii").strip()
    return subprocess.check_output(["/usr/sbin/sysctl", "-n", "kern.bootsessionuuid"], text=True).strip()


def drop_cached(fd: int) -> None:
    """Drop a file from the page cache, so that it is read from the disk. Only on Linux."""
    if IS_LINUX:
        os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_DONTNEED)


def raise_oom_score() -> None:
    """Let the kernel kill this process first if memory runs out. Only on Linux."""
    with contextlib.suppress(OSError):
        Path("/proc/self/oom_score_adj").write_text(_OOM_SCORE, encoding="ascii")


def process_cpu_s(pid: int) -> float:
    """Return the CPU time used by a process, in seconds; 0 if unknown."""
    if IS_LINUX:
        with contextlib.suppress(OSError, ValueError, IndexError):
            fields = Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()
            return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")
    else:
        import psutil  # not installed on Linux

        with contextlib.suppress(psutil.Error):
            used = psutil.Process(pid).cpu_times()
            return float(used.user + used.system)
    return 0.0
