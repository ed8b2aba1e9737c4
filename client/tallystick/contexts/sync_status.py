"""State of a replica's synchronization that outlives a single stream."""

from __future__ import annotations

from dataclasses import dataclass

from tallystick._model.cursor import Cursor
from tallystick.contexts.full_resync import FullResync
from tallystick.errors import TallystickError
from tallystick.v1 import context_pb2


@dataclass(slots=True)
class SyncStatus:
    """State of a replica's synchronization.

    Attributes:
        after: cursor that the next node must have reached; None: any node will do.
        cursor: what the replica contains, as last reported by a node.
        exchange: set if the full document must be fetched.
        failure: why no node is connected.
        resend_failure: why the cluster did not accept edits that it had lost; see `resend.py`.
        failures: number of failed connections in a row.
        is_online: a node is connected, and the replica has caught up with it.
        has_caught_up: the replica has caught up at least once.
        node_may_lag: a stream has resumed at a node that isn't known to have all that the replica had then. Its cursors
            may leave out edits that another node has acknowledged.
        is_draining: edits of the previous generation are being sent; updates of others are ignored.
    """

    after: Cursor | None
    cursor: Cursor | None = None
    exchange: FullResync | None = None
    failure: TallystickError | None = None
    resend_failure: TallystickError | None = None
    failures: int = 0
    is_online: bool = False
    has_caught_up: bool = False
    node_may_lag: bool = False
    is_draining: bool = False

    def caught_up(self, cursor: context_pb2.Cursor) -> None:
        """Record that the replica has all edits of the node."""
        self.failures = 0
        self.is_online = self.has_caught_up = True
        self.after = self.failure = None
        self.record_cursor(cursor)

    def record_cursor(self, cursor: context_pb2.Cursor) -> None:
        """Store the cursor that a node reported."""
        if cursor.guid:
            self.cursor = Cursor.of(cursor)
