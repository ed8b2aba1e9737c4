"""What a test needs to call a servicer without a server."""

from __future__ import annotations

from types import SimpleNamespace

from tallystick_node.api.calls import KnownContext
from tallystick_node.api.headers import Headers, NodePosition

HEADERS = Headers("a", SimpleNamespace(node_position=lambda: NodePosition(1, "", 0)))


class AbortedError(Exception):
    """The servicer ended the call with an error."""

    def __init__(self, reason: str, message: str) -> None:
        super().__init__(message)
        self.reason = reason


class Context(KnownContext):
    """The context of a call that has no identity and a second left."""

    def time_remaining(self) -> float:
        return 1.0

    def auth_context(self) -> dict[str, list[bytes]]:
        return {}

    async def abort(self, _code: object, details: str, _trailers: object) -> None:
        raise AbortedError(self.reason, details)
