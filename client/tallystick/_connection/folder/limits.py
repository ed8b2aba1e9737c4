"""Limits of a store in a folder."""

from __future__ import annotations

from typing import Final

START_S: Final = 60.0
"""Time that the node gets to start, and the one before it to end. Timeouts don't include a client's first wait."""

END_S: Final = 5.0
"""How long the last client waits for the node to end when it is closed."""

RENEW_S: Final = 0.5
"""Interval at which the node renews its sign of life in `node.alive`, for other machines."""

SILENT_S: Final = 3.0
"""How long a node must have been silent before another machine can use its folder."""

LOG_BYTES: Final = 1 << 20
"""Size at which `node.log` is renamed to `node.log.old`, which replaces the one before."""

DECLARED_HOLDERS: Final = 65_536
"""Entries of the table of lease holders in `holders.lock`. The lease of a killed holder without one has to expire."""
