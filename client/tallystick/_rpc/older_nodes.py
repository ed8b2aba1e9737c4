"""The error of a call that not all members support."""

from __future__ import annotations

from tallystick.errors import Reason, Unavailable


def upgrade_needed(message: str, advice: str | None = None) -> Unavailable:
    """Return the error for a call that a node is too old for."""
    return Unavailable(message, reason=Reason.BEHIND, metadata={"why": "version"}, advice=advice)
