"""Builds response headers, and reads the consistency that a request asks for."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from tallystick._rpc.call_limits import CUT_OFF_S
from tallystick.v1 import common_pb2
from tallystick_node.api import messages
from tallystick_node.api.calls import Context, timeout_s
from tallystick_node.api.revisions import History, NoHistory, position_in
from tallystick_node.services.replicated_log import Consistency, ReadOptions

_CONSISTENCIES: Final = {
    common_pb2.CONSISTENCY_SESSION: Consistency.SESSION,
    common_pb2.CONSISTENCY_LOCAL: Consistency.LOCAL,
}

_NO_HISTORY: Final = NoHistory()


@dataclass(frozen=True, slots=True)
class NodePosition:
    """State of a node that each response header contains."""

    position: int
    leader_endpoint: str
    age_ms: int
    epoch_floor: int = 0


class Headers:
    """Builds the headers of a node's responses.

    Attributes:
        history: history to which the revisions in its responses belong.
    """

    def __init__(self, node_id: str, node_position: Callable[[], NodePosition], history: History = _NO_HISTORY) -> None:
        self.history: Final = history
        self._node_id = node_id
        self._node_position = node_position

    def is_cut_off(self) -> bool:
        """Return whether this node has had no leader for so long that clients look for another node."""
        return self._node_position().age_ms >= CUT_OFF_S * 1000

    def make(self) -> common_pb2.ResponseHeader:
        """Return the header of a response that is sent now."""
        now = self._node_position()
        return common_pb2.ResponseHeader(
            revision=messages.revision(now.position),
            node_id=self._node_id,
            leader_endpoint=now.leader_endpoint,
            age_ms=now.age_ms,
            epoch_floor=now.epoch_floor,
        )


def consistency_of(options: common_pb2.ReadOptions) -> Consistency:
    """Return the consistency that a read request asks for."""
    return _CONSISTENCIES.get(options.consistency, Consistency.LINEARIZABLE)


def read_options(options: common_pb2.ReadOptions, context: Context) -> ReadOptions:
    """Return the consistency and time limit of a read request."""
    return ReadOptions(consistency_of(options), position_in(options.session), timeout_s(context))
