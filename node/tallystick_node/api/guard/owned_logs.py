"""Rights to the logs and leases that the client keeps for an agent under reserved names: questions and pauses."""

from __future__ import annotations

from typing import Any, Final

from tallystick_node.access.needs import Need

RESERVED: Final = "tallystick."
"""Start of the names that `need_for` is asked about."""


def need_for(need: Need, _request: Any) -> Need:
    """Return the need of a request, or of a part of one, that names a reserved agent or prefix."""
    return need
