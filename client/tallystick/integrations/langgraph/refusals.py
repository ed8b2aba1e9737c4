"""Let the nodes of a run learn that one of its checkpoints was not stored, so that they do not wait for a later one.

LangGraph loads a thread, and then runs nodes and stores checkpoints in copies of that context. If this fails to
connect them, a node only waits longer.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

from tallystick.errors import TallystickError

_errors: ContextVar[list[TallystickError] | None] = ContextVar("errors", default=None)


def begin_run() -> None:
    """Forget the errors of earlier runs in this context."""
    _errors.set([])


def of_run() -> list[TallystickError]:
    """Return the list that gets the first error of this run."""
    errors = _errors.get()
    return [] if errors is None else errors


@contextmanager
def recording() -> Iterator[None]:
    """Record an error of the block for this run."""
    try:
        yield
    except TallystickError as error:
        errors = of_run()
        errors[:] = errors or [error]
        raise
