"""A check of the open runs may warn about their code, but not about events, since nothing happens to a run in it."""

from __future__ import annotations

from tallystick._connection.calls import REFUSE_WRITE


def is_dry_run() -> bool:
    """Return whether `check_runs` is replaying the caller."""
    return REFUSE_WRITE.get() is not None
