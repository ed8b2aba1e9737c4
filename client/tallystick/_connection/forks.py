"""Refuse to use gRPC where it hangs or aborts: in a fork of a process that used it, and without real threads."""

from __future__ import annotations

import os
import sys
from typing import Final

from tallystick.errors import Reason, Refused

_users: Final[list[int]] = []
"""The process that used gRPC first, by its id. A fork has a copy."""


def check_not_forked() -> None:
    """Record that this process uses gRPC.

    Raises:
        Refused: `FORKED`; this process is a fork of one that used it.
    """
    if not _users:
        _users.append(os.getpid())
        # gRPC reads this with its first channel. Its fork handlers support only threads of its own, and sometimes abort
        # the fork. Programs that want them set the variable themselves.
        os.environ.setdefault("GRPC_ENABLE_FORK_SUPPORT", "0")
    if _users[0] != os.getpid():
        raise forked_error()


def forked_error() -> Refused:
    """Return the error for a client in such a fork."""
    message = (
        "this process was forked from one that had used a Tallystick client, and gRPC does not work in a fork. "
        'Start it with the method `spawn`: `multiprocessing.get_context("spawn")`'
    )
    return Refused(message, reason=Reason.FORKED)


def check_real_threads() -> None:
    """Raise `Refused` if gevent or eventlet has replaced threads by greenlets, all of which gRPC would block."""
    gevent, eventlet = sys.modules.get("gevent.monkey"), sys.modules.get("eventlet.patcher")
    if gevent is not None and gevent.is_module_patched("threading"):
        library = "gevent"
    elif eventlet is not None and eventlet.is_monkey_patched("thread"):
        library = "eventlet"
    else:
        return
    raise Refused(
        f"the client needs real threads, but {library} has replaced them with greenlets in this process",
        advice="Use workers with threads or processes, such as `celery -P threads` or `gunicorn -k gthread`.",
    )
