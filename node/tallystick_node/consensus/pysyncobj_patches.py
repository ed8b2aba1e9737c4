"""Replacements for pysyncobj's poller, pickle, nodes, serializer and match indexes.

Importing this module patches pysyncobj for the entire process, since it has no other way to replace these parts.
"""

from __future__ import annotations

import _socket
import logging
import socket
import zlib
from collections.abc import Callable
from typing import Final, NoReturn

import pysyncobj.pickle as engine_pickle
import pysyncobj.syncobj as engine
from pysyncobj.node import Node
from pysyncobj.version import VERSION

PINNED_VERSION: Final = "0.3.17"
if VERSION != PINNED_VERSION:
    raise ImportError(
        f"pysyncobj {PINNED_VERSION} is required, but {VERSION} is installed: this version of "
        "Tallystick depends on its internals"
    )

# pysyncobj replaces this function on every system by one that works only on Windows, which breaks other libraries.
socket.inet_ntop = _socket.inet_ntop


class _NoPoller:
    """Replaces pysyncobj's poller, since the transport has its own sockets."""

    def poll(self, timeout_s: float) -> None:
        """Return at once."""


def _refuse_pickle(*_: object, **__: object) -> NoReturn:
    raise RuntimeError("pickle is never used")


class _TentativeDeletion(logging.Filter):
    """Suppresses pysyncobj's warning about truncated entries. Deletions are tentative here, see `log.py`."""

    def filter(self, record: logging.LogRecord) -> bool:
        return not str(record.msg).startswith("truncating already-applied")


class Peer(Node):  # type: ignore[misc]
    """A node with the same hash in every process, so that sets of nodes have a reproducible order."""

    def __init__(self, node_id: str) -> None:
        super().__init__(node_id)
        self._hash = zlib.crc32(node_id.encode())

    def __hash__(self) -> int:
        return self._hash


class DisabledSerializer:
    """Replaces pysyncobj's serializer, since states are never pickled, sent or loaded by it."""

    def getTransmissionData(self, _node: Node) -> None:  # noqa: N802
        return None

    def setTransmissionData(self, _data: object) -> bool:  # noqa: N802
        return False

    def cancelTransmisstion(self, _node: Node) -> None:  # noqa: N802
        return None


class DurableMatchIndex(dict[Node, int]):
    """Last index on each follower's disk, limited to the last index on this leader's disk.

    pysyncobj counts the leader for every entry that it has written, synced or not. With the limit, no entry that is not
    synced here is committed (fault 3 of pysyncobj). Within a term the values never decrease.
    """

    def __init__(self, durable_index: Callable[[], int]) -> None:
        super().__init__()
        self._durable_index = durable_index

    def __getitem__(self, node: Node) -> int:
        return min(super().__getitem__(node), self._durable_index())

    def __setitem__(self, node: Node, index: int) -> None:
        super().__setitem__(node, max(index, self.get(node, 0)) if index else 0)


engine.logger.addFilter(_TentativeDeletion())
engine.createPoller = lambda _kind: _NoPoller()
engine.PIPE_NOTIFIER_ENABLED = False
for _name in ("load", "loads", "dump", "dumps"):
    setattr(engine_pickle, _name, _refuse_pickle)
