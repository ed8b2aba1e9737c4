"""Count what subagents add to a framework's own record of usage, so that a replay which skips them has the sum."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any, Final

from tallystick._util.context_variables import setting

_TALLIES: Final[ContextVar[tuple[tuple[object, Callable[[Any], None]], ...]]] = ContextVar(
    "tallystick_tool_usage", default=()
)
"""For each tool around the code, its agent's usage, and a function that counts what subagents add to it."""


@contextmanager
def tallying(shared: object, count: Callable[[Any], None]) -> Iterator[None]:
    """Pass to `count` what subagents in the block add to an agent's usage. A replay skips them, but needs the sum."""
    with setting(_TALLIES, (*_TALLIES.get(), (shared, count))):
        yield


def tally(shared: object, added: object) -> None:
    """Report to the tools around the caller that something was added to an agent's usage."""
    for each, count in _TALLIES.get():
        if each is shared:
            count(added)
