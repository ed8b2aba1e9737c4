"""Determines the outcome of unanswered writes from the agents' logs, once the cluster is idle.

Only writes with a unique element can be found in a log; increments stay undecided. The recorded history does not
change: the checks use the resolved copy.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Final

from tallystick.testing.history import JSON, History, Operation

Places = Mapping[tuple[str, str], int]
"""Position of the mutation, by agent and element."""

_KINDS: Final = ("append", "cas")


def resolve_undecided(history: History, places: Places, *, at_s: float) -> History:
    """Return a copy of the history in which each unanswered write has its revision from the log, or else has failed.

    Args:
        places: all elements in the logs of all agents, read after the last operation.
        at_s: time of that read.
    """
    return History(_settled(operation, places, at_s) for operation in history)


def _settled(operation: Operation, places: Places, at_s: float) -> Operation:
    if operation.outcome != "undecided" or operation.kind not in _KINDS:
        return operation
    revision = places.get((operation.key, _element(operation)))
    if revision is not None:
        return replace(operation, revision=revision)
    return replace(operation, outcome="failed", returned_s=at_s)


def _element(operation: Operation) -> str:
    handed_in: JSON = operation.argument
    return str(handed_in[1] if operation.kind == "cas" and isinstance(handed_in, list) else handed_in)
