"""The scope of the running code. It is apart from `scope`, so that decorating a step does not load the whole client."""

from __future__ import annotations

from contextvars import ContextVar
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from tallystick.runs.scope import Scope

CURRENT: Final[ContextVar[Scope | None]] = ContextVar("tallystick_run", default=None)
"""The scope of the running code; None outside a run."""

FRAMEWORK_LOOPS: Final[ContextVar[tuple[object, ...]]] = ContextVar("tallystick_framework_loops", default=())
"""The durable loops of frameworks' agents that the current code is in, the outermost first."""
