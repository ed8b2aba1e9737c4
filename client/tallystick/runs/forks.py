"""Ends a process that the code of a workflow has forked, before it can continue as a copy of the worker."""

from __future__ import annotations

import os
import sys
from types import TracebackType


class EndingForks:
    """Lets a forked child exit when it leaves the block, with the code that a script would have.

    It is a class because `contextmanager` can't pass on a frozen error.
    """

    def __enter__(self) -> None:
        self._pid = os.getpid()

    def __exit__(self, kind: object, error: BaseException | None, trace: TracebackType | None) -> None:
        if os.getpid() != self._pid:
            end_fork(error, trace)


def end_fork(error: BaseException | None, trace: TracebackType | None) -> None:
    """Exit from a forked child that leaves such a block with this error, or without one."""
    if type(error) is GeneratorExit:  # A child may collect its parent's coroutines as garbage.
        return
    code = error.code if isinstance(error, SystemExit) else error
    try:
        if error is not None and not isinstance(code, int | None):
            sys.excepthook(type(error), error, trace)
        sys.stdout.flush()
        sys.stderr.flush()
    finally:
        os._exit(code % 256 if isinstance(code, int) else int(code is not None))
