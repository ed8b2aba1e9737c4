"""Names the run on whose behalf a write is made, so that the nodes can refuse it once that run has been erased."""

from __future__ import annotations

from contextvars import ContextVar
from dataclasses import dataclass
from typing import Final

from tallystick._rpc.calls import Calls


@dataclass(slots=True)
class Writer:
    """A run of a workflow. `token` is "" once it has ended or was suspended, for the tasks that it leaves behind."""

    calls: Calls
    namespace: str
    token: str


WRITER: Final[ContextVar[Writer | None]] = ContextVar("tallystick_writer", default=None)


def for_run(calls: Calls, namespace: str) -> str:
    """Return the token of the calling code's run, or "" if it has none in this namespace of this cluster."""
    writer = WRITER.get()
    return writer.token if writer and writer.namespace == namespace and is_same_cluster(calls, writer.calls) else ""


def is_same_cluster(one: Calls, other: Calls) -> bool:
    """Return whether two clients share a node."""
    return not {each.address for each in one.endpoints.all()}.isdisjoint(each.address for each in other.endpoints.all())
