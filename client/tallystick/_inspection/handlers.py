"""Finds out from a stack's bytecode whether an exception would meet anything but `finally` blocks on its way out."""

from __future__ import annotations

import dis
import functools
import inspect
import threading
from collections.abc import Callable
from types import CodeType
from typing import Any, Final, cast

from tallystick._inspection.stacks import calling_frame, is_of_client, outward

_CATCHING: Final = frozenset({"CHECK_EXC_MATCH", "CHECK_EG_MATCH", "WITH_EXCEPT_START"})
"""Instructions of an `except` clause, and of the end of a `with` block."""


def may_catch(outermost: Callable[..., object], thread: threading.Thread | None = None) -> bool:
    """Return whether a caller below `outermost` is within a `try` that has `except`, or within a `with` block.

    The client's own frames don't count, since they pass errors on. `thread` is the caller of the blocking client.
    """
    for frame in outward(inspect.currentframe() if thread is None else calling_frame(thread)):
        if frame.f_code is outermost.__code__:
            return False
        if not is_of_client(frame) and _has_handler(frame.f_code, frame.f_lasti):
            return True
    return True


@functools.lru_cache(maxsize=1000)
def _has_handler(code: CodeType, offset: int) -> bool:
    bytecode = dis.Bytecode(code)
    entries, instructions = cast("Any", bytecode).exception_entries, list(bytecode)

    def handler_of(at: int) -> int | None:
        return next((entry.target for entry in entries if entry.start <= at < entry.end), None)

    seen = set[int]()
    while (target := handler_of(offset)) is not None and target not in seen:
        seen.add(target)
        following = [each for each in instructions if each.offset >= target]
        if following[0].opname == "PUSH_EXC_INFO":  # Other handlers only tidy up the stack, and raise again.
            body = [each.opname for each in following if handler_of(each.offset) == handler_of(target)]
            # A bare `except`, and a `finally` with `return`, `break` or `continue`, drop the exception unseen.
            if body[1:2] == ["POP_TOP"] or "RERAISE" not in body or not _CATCHING.isdisjoint(body):
                return True
        offset = target
    return False
