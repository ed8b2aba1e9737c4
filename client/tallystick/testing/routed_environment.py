"""An environment for a client of a local cluster that has links of its own, or reaches only one node."""

from __future__ import annotations

from collections.abc import Callable, Sequence

import grpc

from tallystick._rpc.environment import SystemEnvironment


class RoutedEnvironment(SystemEnvironment):
    """An environment whose connections go to other addresses than those that the nodes report.

    Args:
        route: returns where to connect in place of an address, for gRPC and for TCP.
    """

    def __init__(self, route: Callable[[str], str]) -> None:
        super().__init__()
        self._route = route

    def route(self, address: str) -> str:
        """Return where to connect in place of this address."""
        return self._route(address)

    def open_channel(
        self, address: str, credentials: grpc.ChannelCredentials | None, options: Sequence[tuple[str, int]]
    ) -> grpc.aio.Channel:
        """Open a channel to the replacement of the address."""
        return super().open_channel(self.route(address), credentials, options)
