"""Limits of connections between nodes."""

from __future__ import annotations

from typing import Final

FRAME_BYTES: Final = 16 * 1024 * 1024
"""One frame of a link: the messages in one gRPC message."""

JOIN_BYTES: Final = 1024 * 1024
"""Messages are combined in one frame up to this size; a larger message is sent alone. The receiver handles a frame only
when it is complete, so large frames would delay answers on slow links."""

QUEUE_BYTES: Final = 16 * 1024 * 1024
"""Messages waiting for one peer, serialized. Beyond it, the connection is reset."""

QUEUE_MESSAGES: Final = 10_000
"""Messages waiting for one peer. Beyond it, the connection is reset."""

HANDSHAKE_S: Final = 2.0
"""Timeout for connecting to a peer, handshake included."""

TCP_CONNECT_S: Final = 1.0
"""Timeout for connecting to a peer's port for messages over TCP. After it, the link uses gRPC."""

KEEPALIVE_S: Final = 2.0
"""Idle time after which a peer is pinged, and timeout for its answer."""

JOIN_CALL_S: Final = 5.0
"""With `auto_join`: timeout of an empty node's request to another node, and of each change of the members."""

JOIN_RETRY_S: Final = 0.5
"""With `auto_join`: interval between requests to be accepted or promoted."""

JOIN_TURN_S: Final = 60.0
"""With `auto_join`: time for which a new learner that is not connected keeps other empty nodes waiting."""

FORM_AFTER_S: Final = 5.0
"""With `auto_join`: time before empty nodes form a cluster, in which members that are not listed can reach them."""

REMOVED_KEPT: Final = 1000
"""Removed nodes that are remembered: their connections are refused with that reason, those of older ones as unknown."""

SNAPSHOTS_AT_ONCE: Final = 1
"""Copies of the state that a node makes or sends at the same time. Further requests are refused, and retried later."""

SNAPSHOT_PART_BYTES: Final = 256 * 1024
"""One part of a copy of the state. Small, so that Raft messages are not delayed."""

SNAPSHOT_COPY_S: Final = 300.0
"""Timeout for copying the state before it is sent."""

SNAPSHOT_STALL_S: Final = 10.0
"""Time without progress after which both sides abort the transfer of a state."""

SNAPSHOTS_GIVEN_UP: Final = 8
"""Aborted transfers that gRPC still holds, since their callers neither read nor disconnect. Beyond it, all requests are
refused."""

REFUSED_LOGGED: Final = 30
"""Refused callers that are logged in a minute; others are only counted."""

PLAIN_MEMBER_S: Final = 3600.0
"""Time after which an encrypted node raises the alarm `UNENCRYPTED` for a member that is not encrypted."""
