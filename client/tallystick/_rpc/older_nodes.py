"""Errors of methods that older nodes do not have."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from tallystick.errors import Invalid, Reason, TallystickError, Unavailable


def needs_upgrade(error: TallystickError) -> bool:
    """Return whether a node is too old for a call. One that only has to catch up gives the same reason."""
    return error.reason is Reason.BEHIND and any(each in error.message for each in ("are upgraded", "a newer node"))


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
            raise Unavailable(message, reason=Reason.BEHIND, advice=error.advice) from error
        message = f"{what} works only once all nodes are upgraded to the version of this client"
        raise Unavailable(message, reason=Reason.BEHIND) from error
