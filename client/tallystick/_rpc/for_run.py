"""Names the run on whose behalf a write is made, so that the nodes can refuse it once that run has been erased."""

from __future__ import annotations

import logging
from collections.abc import Callable
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Final

from tallystick._rpc.calls import Calls

logger = logging.getLogger(__name__)


@dataclass(slots=True)
class Writer:
    """A run of a workflow. `token` is "" once it has ended or was suspended, for the tasks that it leaves behind."""

    calls: Calls
    namespace: str
    token: str
    has_lost_lease: Callable[[], bool]
    was_warned: bool = False


WRITER: Final[ContextVar[Writer | None]] = ContextVar("tallystick_writer", default=None)


def for_run(calls: Calls, namespace: str) -> str:
    """Return the token of the calling code's run, or "" if it has none in this namespace of this cluster."""
    writer = WRITER.get()
    return writer.token if writer and writer.namespace == namespace and is_same_cluster(calls, writer.calls) else ""


def warn_of_late_edit() -> None:
    """Warn once if the calling code's run may be gone. Edits of a context merge, so no node can refuse just these."""
    if (writer := WRITER.get()) and writer.token and not writer.was_warned and writer.has_lost_lease():
        writer.was_warned = True
        logger.warning(
            "a run in namespace %s edits a shared context after it has lost its lease. The edit is kept, so if the "
            "run's agent was erased, look for its data in the context",
            writer.namespace,
        )


def is_same_cluster(one: Calls, other: Calls) -> bool:
    """Return whether two clients share a node."""
    return not {each.address for each in one.endpoints.all()}.isdisjoint(each.address for each in other.endpoints.all())
