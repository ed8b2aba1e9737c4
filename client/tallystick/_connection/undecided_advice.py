"""Advice after `Undecided` for calls that take no idempotency key, although their requests may have one.

It is apart from `retry`, because the worker process of a node imports the views of contexts, and must not load gRPC.
"""

from __future__ import annotations

from collections.abc import Generator
from contextlib import contextmanager
from typing import Final

from tallystick.errors import Undecided

AS_IT_IS: Final = "Repeat the call as it is: it has no second effect."


@contextmanager
def if_undecided(advice: str = AS_IT_IS, **metadata: str) -> Generator[None]:
    """Give an `Undecided` that leaves the block this advice in place of its own, and add to its metadata."""
    try:
        yield
    except Undecided as error:
        error.__notes__ = [advice, *(note for note in error.__notes__ if note != error.advice)]
        error._advice = advice  # noqa: SLF001
        error.metadata.update(metadata)
        raise
