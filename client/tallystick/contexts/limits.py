"""Limits of shared contexts in the client. They may change between releases."""

from __future__ import annotations

from typing import Final

UPDATE_BYTES: Final = 1024 * 1024
"""Size of an update. A transaction that makes a larger one is undone and refused."""

OUTBOX_BYTES: Final = 64 * 1024 * 1024
"""Size of all edits that no majority has acknowledged. Further edits are refused as `OVERLOADED`."""

OUTBOX_UPDATES: Final = 500_000
"""Number of edits that no majority has acknowledged."""

REFUSED_EDITS: Final = 500_000
"""Number of refused edits that a replica keeps until the program forgets them. The oldest are dropped first."""

REFUSED_BYTES: Final = 128 * 1024 * 1024
"""Size of their updates."""

GROUP_UPDATES: Final = 500
"""Number of waiting edits that are sent as one update."""

GROUP_BYTES: Final = 128 * 1024
"""Size of such an update."""

GROUP_SPAN_MS: Final = 1000
"""Time between the first and the last edit of such an update."""

UNANSWERED: Final = 256
"""Number of updates on a stream that the node has not acknowledged. Others wait in the outbox."""

BACKLOG_BYTES: Final = 16 * 1024 * 1024
"""Size of the updates that wait for the store's disk. Beyond it none are received, and edits are refused."""

PRESENCE_BYTES: Final = 8 * 1024
"""Size of one client's presence data, as JSON."""

CHANGES_QUEUED: Final = 10_000
"""Number of changes that wait for one iterator. Further ones replace the oldest, and are reported as `Lagged`."""

CALLBACK_ROUNDS: Final = 100
"""Number of times in a row that callbacks of `observe` may edit because of each other's edits."""

LOG_BYTES: Final = 8 * 1024 * 1024
"""Size of the updates that a store keeps beside its base. Then they are merged into it."""

LOG_UPDATES: Final = 100_000
"""Number of such updates."""

UNDO_STEPS: Final = 200
"""Number of transactions that can be undone."""

DOCUMENT_BYTES: Final = 80 * 1024 * 1024
"""Size of a document from a node. A larger one is treated as damaged."""
