"""Check that an address can be bound before gRPC does, whose error does not name the cause."""

from __future__ import annotations

import asyncio
import socket
import time
from typing import Final

from tallystick_node.config.parsers import split_address

_PORT_WAIT_S: Final = 2.0
"""Time for which a port may still be in use at startup."""
_PORT_RETRY_S: Final = 0.1


class PortInUseError(OSError):
    """Another process listens on the address."""


async def wait_for_port(address: str) -> None:
    """Return once the address can be bound. A previous process of this node may hold it for a moment.

    Raises:
        PortInUse: the address could not be bound in time.
    """
    deadline_s = time.monotonic() + _PORT_WAIT_S
    while (error := _bind_error(address)) is not None:
        if time.monotonic() >= deadline_s:
            sentence = (
                f"cannot listen on {address}: {error.strerror}; stop the program that uses it, or choose "
                "another address"
            )
            raise PortInUseError(error.errno, sentence) from error
        await asyncio.sleep(_PORT_RETRY_S)


def _bind_error(address: str) -> OSError | None:
    host, port = split_address(address)
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    with socket.socket(family, socket.SOCK_STREAM) as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind((host, port))
        except OSError as error:
            return error
    return None
