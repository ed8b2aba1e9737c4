"""The consistency of reads. `connect` needs it before the rest of the client is loaded."""

from __future__ import annotations

import enum


class Consistency(enum.StrEnum):
    """Consistency of a read."""

    LINEARIZABLE = "linearizable"
    """Includes every write that was acknowledged before the read began."""
    SESSION = "session"
    """Includes at least what this client has written and read. Any node that has applied that can answer."""
    LOCAL = "local"
    """Some earlier state, returned at once by any node."""
