"""The scope of the running code. It is apart from `scope`, so that decorating a step does not load the whole client."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import TYPE_CHECKING, Final, Literal

if TYPE_CHECKING:
    from tallystick.runs.scope import Scope
    from tallystick.secrets.guard import Guard


class CurrentScope:
    """A context variable whose scope an adapter can narrow, if its framework offers no place to enter a scope."""

    def __init__(self) -> None:
        self.variable: Final[ContextVar[Scope | None]] = ContextVar("tallystick_run", default=None)
        self.get: Callable[[], Scope | None] = self.variable.get
        self.set, self.reset = self.variable.set, self.variable.reset
        self._narrow: ContextVar[Callable[[Scope], Scope] | None] = ContextVar("tallystick_narrow", default=None)

    @property
    def is_narrowed(self) -> bool:
        """Whether the running code is within `narrowed_by`."""
        return self._narrow.get() is not None

    @property
    def is_decided(self) -> bool:
        """Whether the running code has a scope, or has none on purpose, as within `outside_runs` and `as_it_is`."""
        return self.variable.get(False) is not False

    @contextmanager
    def as_it_is(self) -> Iterator[None]:
        """Within the block, count the present scope or its lack as intended."""
        token = self.set(self.variable.get())
        try:
            yield
        finally:
            self.reset(token)

    @contextmanager
    def narrowed_by(self, narrow: Callable[[Scope], Scope]) -> Iterator[None]:
        """Within the block, let `get` return what a function returns for the scope that the code has entered."""
        self.get = self._narrowed  # Only programs that need this pay for it.
        self._narrow.set(narrow)
        try:
            yield
        finally:
            self._narrow.set(None)

    def _narrowed(self) -> Scope | None:
        scope, narrow = self.variable.get(), self._narrow.get()
        return narrow(scope) if scope and narrow else scope


CURRENT: Final = CurrentScope()
"""The scope of the running code; None outside a run."""

FRAMEWORK_LOOPS: Final[ContextVar[tuple[object, ...]]] = ContextVar("tallystick_framework_loops", default=())
"""The durable loops of frameworks' agents that the current code is in, the outermost first."""

IN_ADAPTER: Final = ContextVar("tallystick_in_adapter", default=False)
"""Whether the current code is an adapter that stores a framework's data, and not the user's tool."""

IN_NAMED_STEP: Final[ContextVar[Scope | None]] = ContextVar("tallystick_in_named_step", default=None)
"""Within `agent.step`, the scope that has called it. In a plain run, such a step has no scope of its own."""

RUN_GUARD: Final[ContextVar[Guard | None]] = ContextVar("tallystick_run_guard", default=None)
"""Redacts the secrets of the run around the current code. Unlike `CURRENT`, it stays set within `outside_runs`."""

OWN_COUNTS: Final[ContextVar[tuple[set[str], ...]]] = ContextVar("tallystick_own_counts", default=())
"""For each watched tool or graph around the current code, what its code has passed to `note_own_count`."""


def note_own_count(kind: Literal["usage", "permit"]) -> None:
    """Record that the code reports usage or takes a permit by itself, so its model calls need no adapter."""
    for each in OWN_COUNTS.get():
        each.add(kind)
