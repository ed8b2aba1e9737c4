"""Delays, reorders and duplicates Raft messages. Raft must tolerate this, although TCP does less."""

from __future__ import annotations

import contextvars
import random
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Final
from unittest.mock import patch

from tallystick._generated.peer_pb2 import RaftMessage
from tallystick_node.consensus.runner import Runner
from tallystick_node.sim.cluster import SimCluster

_RAFT: Final = frozenset(
    ("append_entries", "append_reply", "vote_request", "vote_reply", "pre_vote_request", "pre_vote_reply")
)


class MessageFaults:
    """Message faults of a cluster, by sender and receiver.

    Attributes:
        end_s: time after which no message is late any more.
    """

    def __init__(self, cluster: SimCluster) -> None:
        self._cluster = cluster
        self._rng = random.Random(f"messages {cluster.seed}")
        self._late: dict[tuple[str, str], tuple[float, float]] = {}
        self._twice: dict[tuple[str, str], float] = {}
        self.end_s = 0.0

    def delay(self, source: str, target: str, for_s: float, most_s: float) -> None:
        """Deliver what is sent for a while up to `most_s` later, even to the next process of the receiver."""
        until_s = self._cluster.now_s + for_s
        self._late[source, target] = (until_s, most_s)
        self.end_s = max(self.end_s, until_s + most_s)

    def repeat(self, source: str, target: str, for_s: float) -> None:
        """Deliver what is sent for a while twice."""
        self._twice[source, target] = self._cluster.now_s + for_s
        self.end_s = max(self.end_s, self._twice[source, target])

    @contextmanager
    def injected(self) -> Iterator[None]:
        """Take the messages of all nodes."""
        receive = Runner.receive

        def take(runner: Runner[Any], peer_id: str, message: RaftMessage) -> None:
            link, now_s = (peer_id, runner._replica.node_id), self._cluster.now_s
            is_raft = message.WhichOneof("body") in _RAFT
            until_s, most_s = self._late.get(link, (0.0, 0.0))
            for _ in range(1 + (is_raft and now_s < self._twice.get(link, 0.0))):
                if is_raft and now_s < until_s:
                    late_s = self._rng.uniform(0.0, most_s)
                    self._cluster.loop.call_later(late_s, arrive, link, message, context=contextvars.Context())
                else:
                    receive(runner, peer_id, message)

        def arrive(link: tuple[str, str], message: RaftMessage) -> None:
            node = self._cluster.nodes[link[1]]
            if node._process is not None and node._node is not None:
                runner, context = node._node._parts.runner, node._process.context()
                self._cluster.loop.call_soon(receive, runner, link[0], message, context=context)

        with patch.object(Runner, "receive", take):
            yield
