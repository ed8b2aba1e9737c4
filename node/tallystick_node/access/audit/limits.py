"""Limits of the audit log."""

from __future__ import annotations

from typing import Final

FILE_BYTES: Final = 64 * 1024 * 1024
"""One file of the audit log; a quarter of `audit_kept_bytes` if that is less."""

NAMES_PER_LINE: Final = 128
"""Names of agents and contexts in one line; `more_names` counts the others."""

TEXT_CHARS: Final = 256
"""A name or other text in a line. A longer one is cut, and ends with `...`."""

LINE_BYTES: Final = 512 * 1024
"""A line that is read. No line that a node writes is as long."""

QUEUE_BYTES: Final = 16 * 1024 * 1024
"""Lines that wait to be written, about 50,000. Beyond it calls get `AUDIT_FAILED`. Calls that are running may fill as
much again; further lines are only counted."""

BATCH_LINES: Final = 256
"""Lines in one write."""

WRITE_EVERY_S: Final = 0.02
"""Time between writes. A killed node loses the lines of this time, and of a sync that is running."""

SYNC_EVERY_S: Final = 1.0
"""Time between syncs. A power cut loses the lines of this time."""

RETRY_EVERY_S: Final = 1.0
"""Time between attempts while the audit log cannot be written."""

STALL_S: Final = 10.0
"""Time for a write or sync, after which calls get `AUDIT_FAILED` until it ends."""

CLOSE_S: Final = 5.0
"""Time for which a stopping node waits for its last lines to be written."""

HEAD_EVERY_S: Final = 3600.0
"""Time between the events `audit_head` in the node's log."""

PROBLEMS_SHOWN: Final = 100
"""Problems that `tallystick verify audit` describes; it counts the others."""
