"""Errors of methods that older nodes do not have."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from tallystick.errors import Invalid, Reason, TallystickError, Unavailable


def upgrade_needed(message: str, advice: str | None = None) -> Unavailable:
    """Return the error for a call that a node is too old for."""
    return Unavailable(message, reason=Reason.BEHIND, metadata={"why": "version"}, advice=advice)


def needs_upgrade(error: TallystickError) -> bool:
    """Return whether a node is too old for a call. One that only has to catch up gives the same reason."""
    is_of_released_node = "once all nodes are upgraded to this version" in error.message  # Up to 0.3.0 it has no `why`.
    return error.reason is Reason.BEHIND and (error.metadata.get("why") == "version" or is_of_released_node)


@contextmanager
def needs_upgraded_nodes(what: str) -> Iterator[None]:
    """Report a node without the method as an upgraded node reports such a member: as `Unavailable` (`BEHIND`)."""
    try:
        yield
    except Invalid as error:
        if error.metadata.get("grpc_status") != "UNIMPLEMENTED":
            raise
        if "folder" in error.metadata:
            message = f"{what} needs a newer node than the one that runs for {error.metadata['folder']}"
            raise upgrade_needed(message, error.advice) from error
        message = f"{what} works only once all nodes are upgraded to the version of this client"
        raise upgrade_needed(message) from error
