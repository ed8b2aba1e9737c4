"""The clock, randomness, keys and channels of a client.

`SystemEnvironment` uses those of the machine. Simulations run the same client with another `Environment`.
"""

from __future__ import annotations

import enum
import os
import socket
import time
from collections.abc import Sequence
from random import Random
from typing import Final, Protocol, runtime_checkable

import grpc

from tallystick._common.channels import open_channel
from tallystick._connection.forks import check_not_forked, check_real_threads
from tallystick.errors import Invalid

TRANSPORT_VARIABLE: Final = "TALLYSTICK_TRANSPORT"


class Transport(enum.Enum):
    """How unary calls are sent to a node. If the node does not support a method, the next one is used."""

    TCP = "tcp"
    """Combined, over a TCP or TLS connection."""
    STREAM = "grpc-stream"
    """Combined, over a gRPC stream."""
    GRPC = "grpc"
    """Each as a separate gRPC call."""


class Environment(Protocol):
    """What a client needs from its machine."""

    @property
    def rng(self) -> Random:
        """Random numbers for jitter and the choice of a node, not for secrets."""

    @property
    def transport(self) -> Transport:
        """How unary calls are sent."""

    def clock(self) -> float:
        """Return the steady time in seconds, which never decreases. The starting point is arbitrary."""

    def unix_ms(self) -> int:
        """Return the wall clock time in milliseconds since 1970, for records and for the expiry of claims."""

    def process(self) -> tuple[str, int]:
        """Return the name of the host and the id of the process."""

    def stored_path(self, path: str) -> str:
        """Return how a stored error names the source file at this path."""

    def new_key(self) -> str:
        """Return a new idempotency key with 128 random bits."""

    def open_channel(
        self, address: str, credentials: grpc.ChannelCredentials | None, options: Sequence[tuple[str, int]]
    ) -> grpc.aio.Channel:
        """Return a gRPC channel, which connects when it is used."""


@runtime_checkable
class Routing(Protocol):
    """An `Environment` that leads TCP connections for calls elsewhere, as the test kit does for a named client."""

    def route(self, address: str) -> str:
        """Return the `host:port` to connect to in place of this one."""


class SystemEnvironment:
    """The `Environment` of a normal process.

    Raises:
        Invalid: the variable TALLYSTICK_TRANSPORT has an unknown value.
    """

    def __init__(self) -> None:
        self.rng = Random()
        self.transport = _transport()

    def clock(self) -> float:
        """Return the time of the system's steady clock."""
        return time.monotonic()

    def unix_ms(self) -> int:
        """Return the time of the system's wall clock."""
        return time.time_ns() // 1_000_000

    def process(self) -> tuple[str, int]:
        """Return the name of this host and the id of this process."""
        return socket.gethostname(), os.getpid()

    def stored_path(self, path: str) -> str:
        """Return the whole path."""
        return path

    def new_key(self) -> str:
        """Return a new random key."""
        return os.urandom(16).hex()

    def open_channel(
        self, address: str, credentials: grpc.ChannelCredentials | None, options: Sequence[tuple[str, int]]
    ) -> grpc.aio.Channel:
        """Return a gRPC channel. Raises `Refused` in a fork of a process that had one."""
        check_not_forked()
        check_real_threads()
        return open_channel(address, credentials, options)


def _transport() -> Transport:
    name = os.environ.get(TRANSPORT_VARIABLE) or Transport.TCP.value
    try:
        return Transport(name)
    except ValueError:
        known = ", ".join(transport.value for transport in Transport)
        raise Invalid(f"{TRANSPORT_VARIABLE} is {name!r}; use one of {known}") from None
