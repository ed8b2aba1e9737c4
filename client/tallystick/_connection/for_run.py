"""Names the run on whose behalf a write is made, so that the nodes can refuse it once that run has been erased."""

from __future__ import annotations

import logging
from collections.abc import Callable
from contextvars import ContextVar
from typing import Final

from msgspec import Struct, field

from tallystick._connection.calls import Calls
from tallystick._warnings import WarningCode, warn
from tallystick.errors import TallystickError

logger = logging.getLogger(__name__)


class Writer(Struct):
    """A run of a workflow. `token` is "" once it has ended or was suspended, for the tasks that it leaves behind.

    Attributes:
        refusal: returns what the run's code gets for a refusal, as in `runs/refusals.py`.
        unchecked: what it has done that no node can refuse for it, each with whether a warning has said so.
    """

    calls: Calls
    namespace: str
    token: str
    has_lost_lease: Callable[[], bool]
    refusal: Callable[[TallystickError], BaseException]
    unchecked: dict[str, bool] = field(default_factory=dict)

    def warn_of_unchecked(self) -> None:
        """Warn once of each kind of write that may outlast the erasure of the run."""
        for what in [what for what, was_warned in list(self.unchecked.items()) if not was_warned]:
            self.unchecked[what] = True
            warn(
                logger,
                "a run in namespace %s that %s has lost its lease. Those writes are kept, so if the run's agent was "
                "erased, look for its data there",
                self.namespace,
                what,
                code=WarningCode.ERASURE_INCOMPLETE,
            )


WRITER: Final[ContextVar[Writer | None]] = ContextVar("tallystick_writer", default=None)


def for_run(calls: Calls, namespace: str) -> str:
    """Return the token of the calling code's run, or "" if it has none in this namespace of this cluster."""
    writer = WRITER.get()
    is_own = writer and writer.namespace == namespace and calls.endpoints.overlap(writer.calls.endpoints)
    return writer.token if writer and is_own else ""


def record_unchecked(what: str) -> None:
    """Record a write that is merged or queued with those of others, and warn if the calling code's run may be gone."""
    if (writer := WRITER.get()) and writer.token:
        writer.unchecked.setdefault(what, False)
        if writer.has_lost_lease():
            writer.warn_of_unchecked()
