"""Counters of links and snapshots, for status and logs. They start at 0 with the process and never decrease."""

from __future__ import annotations

import enum
from collections import Counter

from msgspec import Struct, field


class Refusal(enum.StrEnum):
    """Reason for which this node refused or ended a stream, or a request for a snapshot."""

    BAD_METADATA = "bad_metadata"
    OTHER_CLUSTER = "other_cluster"
    OTHER_VERSION = "other_version"
    OWN_NODE_ID = "own_node_id"
    UNKNOWN_NODE = "unknown_node"
    REMOVED = "removed"
    WRONG_CERTIFICATE = "wrong_certificate"
    NOT_ENCRYPTED = "not_encrypted"
    OLD_INCARNATION = "old_incarnation"
    OTHER_DATA_FOLDER = "other_data_folder"
    LOST_DATA = "lost_data"
    REPLACED = "replaced"
    SUPERSEDED = "superseded"
    FRAME_TOO_LARGE = "frame_too_large"
    BAD_FRAME = "bad_frame"
    OVERLOADED = "overloaded"
    BEHIND = "behind"
    STALLED = "stalled"
    STOPPING = "stopping"


class IncomingCounters(Struct):
    """Counters of all incoming streams."""

    accepted: int = 0
    frames: int = 0
    messages: int = 0
    refused: Counter[Refusal] = field(default_factory=Counter)


class SnapshotCounters(Struct):
    """Counters of the snapshots that other nodes requested."""

    begun: int = 0
    sent: int = 0
    size_bytes: int = 0
    refused: Counter[Refusal] = field(default_factory=Counter)


class LinkCounters(Struct):
    """Counters of the outgoing link to one peer."""

    connects: int = 0
    tcp_connects: int = 0
    """Those of `connects` that use TCP for messages."""
    failed_dials: int = 0
    overflows: int = 0
    frames: int = 0
    messages: int = 0
    size_bytes: int = 0
    dropped: int = 0
    """Messages dropped because the link was down or its queue full."""
    oversized: int = 0
    """Messages that were larger than a frame, which is a bug of the sender."""
