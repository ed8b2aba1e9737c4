"""Refuses the operation ADD while the cluster has a node that would stop at it."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Final

from tallystick.errors import Invalid, Reason
from tallystick.v1 import state_pb2
from tallystick_node.services.replicated_log import Consistency, ReadOptions, ReplicatedLog

ADD_VERSION: Final = 3


async def catch_up_for_adds(
    log: ReplicatedLog, version: Callable[[], int], operations: Iterable[state_pb2.Operation], timeout_s: float
) -> None:
    """Apply all committed entries if `check_adds` would refuse now: one of them may raise the version.

    Raises:
        Unavailable: no majority answered.
    """
    if version() < ADD_VERSION and _has_add(operations):
        await log.ready(ReadOptions(Consistency.LINEARIZABLE, 0, timeout_s))


def check_adds(version: int, operations: Iterable[state_pb2.Operation]) -> None:
    """Raise `Invalid`, as older nodes do, if there is an ADD that a member cannot read."""
    if version < ADD_VERSION and _has_add(operations):
        raise Invalid(
            "the operation `add` can be used only once all nodes are upgraded to this version",
            reason=Reason.INVALID_OPERATION,
            metadata={"field": "kind"},
        )


def _has_add(operations: Iterable[state_pb2.Operation]) -> bool:
    return any(operation.kind == state_pb2.OPERATION_KIND_ADD for operation in operations)
