"""Builds the headers of responses, and converts global positions to the revisions that clients use, and back.

Position 0 is valid in every group of revisions, because released clients start a watch with `Revision(1, 0)`.
"""

from __future__ import annotations

from collections.abc import Iterable
from contextvars import ContextVar
from typing import Final, NamedTuple, Protocol

from msgspec import Struct

from tallystick._common.call_limits import CUT_OFF_S
from tallystick.errors import Reason, Unavailable
from tallystick.v1 import common_pb2
from tallystick_node.consensus.members import FIRST_GROUP
from tallystick_node.services.replicated_log import other_history


class History(Protocol):
    """History of a cluster."""

    @property
    def group(self) -> int:
        """Number of the history."""
        ...

    @property
    def position(self) -> int:
        """Newest global position that this node has applied."""
        ...

    @property
    def is_begun(self) -> bool:
        """Whether this node has applied anything. Before that, it does not know the group."""
        ...


class NoHistory(Struct, frozen=True):
    """History of a server without a cluster."""

    group: int = FIRST_GROUP
    position: int = 0
    is_begun: bool = True


_NO_HISTORY: Final = NoHistory()

_history: Final[ContextVar[History]] = ContextVar("history")
"""The history of the current call. It is the same in all responses, so `calls` sets it once per call."""


class NodePosition(NamedTuple):
    """State of a node that each response header contains."""

    position: int
    leader_endpoint: str
    age_ms: int
    epoch_floor: int = 0


class PositionSource(Protocol):
    """What the headers need of `runtime.status.NodeStatus`."""

    def node_position(self) -> NodePosition:
        """Return the node's state at this moment."""
        ...


class Headers:
    """Builds the headers of a node's responses.

    Attributes:
        history: history to which the revisions in its responses belong.
    """

    def __init__(self, node_id: str, node: PositionSource, history: History = _NO_HISTORY) -> None:
        self.history: Final = history
        self._node_id = node_id
        self._node = node

    def is_cut_off(self) -> bool:
        """Return whether this node has had no leader for so long that clients look for another node."""
        return self._node.node_position().age_ms >= CUT_OFF_S * 1000

    def make(self) -> common_pb2.ResponseHeader:
        """Return the header of a response that is sent now."""
        now = self._node.node_position()
        return common_pb2.ResponseHeader(
            revision=revision(now.position),
            node_id=self._node_id,
            leader_endpoint=now.leader_endpoint,
            age_ms=now.age_ms,
            epoch_floor=now.epoch_floor,
        )


def revisions_are_of(history: History) -> None:
    """Set the history of revisions for the current call."""
    _history.set(history)


def revision(position: int) -> common_pb2.Revision:
    """Return the revision of a global position."""
    return common_pb2.Revision(group=_history.get().group, position=position)


def position_of(seen: common_pb2.Revision) -> int:
    """Return the global position from which a client continues.

    Raises:
        Compacted: the revision belongs to another history.
        Unavailable: this node has applied nothing yet.
    """
    history = _history.get()
    if seen.position and not history.is_begun:
        raise Unavailable("this node has not applied any entry yet", reason=Reason.BEHIND)
    if seen.position and seen.group != history.group:
        raise other_history((seen.group, seen.position), (history.group, history.position))
    return seen.position


def position_in(session: Iterable[common_pb2.Revision]) -> int:
    """Return the newest global position that a client has seen in this cluster's history.

    Raises:
        Compacted: the client has seen only other histories.
        Unavailable: this node has applied nothing yet.
    """
    seen = [each for each in session if each.position]
    ours = [each.position for each in seen if each.group == _history.get().group]
    return max(ours) if ours else max(map(position_of, seen), default=0)


def has_reached(history: History, session: Iterable[common_pb2.Revision]) -> bool:
    """Return whether a node has applied all revisions that a client has seen, and they belong to its history."""
    group, position = history.group, history.position
    return all(seen.group == group and seen.position <= position for seen in session)
