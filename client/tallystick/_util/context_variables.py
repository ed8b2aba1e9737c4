"""Set a context variable for a block, without a token, which is refused if the garbage collector ends that block."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any


@contextmanager
def setting(variable: ContextVar[Any], value: object) -> Iterator[None]:
    """Give a context variable this value within the block."""
    before = variable.get()
    variable.set(value)
    try:
        yield
    finally:
        variable.set(before)
