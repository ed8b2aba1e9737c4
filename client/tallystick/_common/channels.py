"""Open gRPC channels, for clients and for nodes.

After failed look-ups of a name, gRPC waits up to two minutes before the next one, and no option changes that. A
container that restarts has no name for a while. So a channel to a name is replaced while it cannot connect.
"""

from __future__ import annotations

import abc
import asyncio
import ipaddress
import math
import time
from collections.abc import Callable, Sequence
from functools import partial, partialmethod
from typing import Final, cast

import grpc

REOPEN_AFTER_S: Final = 3.0
"""Time without a connection after which a channel is replaced. Calls to a node that is stopping have ended by then."""


def open_channel(
    address: str, credentials: grpc.ChannelCredentials | None, options: Sequence[tuple[str, int | str]]
) -> grpc.aio.Channel:
    """Return a channel to `host:port` or a Unix socket, which connects when it is used."""
    if not _needs_look_up(address):
        return _open(address, credentials, options)
    return cast("grpc.aio.Channel", _ReopeningChannel(partial(_open, address, credentials, options)))


def _open(
    address: str, credentials: grpc.ChannelCredentials | None, options: Sequence[tuple[str, int | str]]
) -> grpc.aio.Channel:
    if credentials is None:
        return grpc.aio.insecure_channel(address, options=options)
    return grpc.aio.secure_channel(address, credentials, options=options)


def _needs_look_up(address: str) -> bool:
    try:
        ipaddress.ip_address(address.rpartition(":")[0].strip("[]"))
    except ValueError:
        return not address.startswith(("unix:", "localhost:"))
    return False


class ReplaceableChannel(abc.ABC):
    """The methods of `grpc.aio.Channel` that stubs use. Stubs stay valid when the channel is replaced."""

    def __init__(self, first: grpc.aio.Channel) -> None:
        self._channel = first
        self._is_closed = False
        self._replaced: dict[asyncio.Task[None], grpc.aio.Channel] = {}
        """The earlier channels that still have calls, by the task that closes each."""

    async def close(self, grace_s: float | None) -> None:
        """Close the channel, and those that it replaced."""
        self._is_closed = True
        replaced = dict(self._replaced)
        for task in replaced:
            task.cancel()
        for channel in (self._channel, *replaced.values()):
            await channel.close(grace_s)

    def _method(self, kind: str, *method: object, **serializers: object) -> Callable[..., object]:
        def call(*request: object, **options: object) -> object:
            return getattr(self._current(), kind)(*method, **serializers)(*request, **options)

        return call

    unary_unary = partialmethod(_method, "unary_unary")
    unary_stream = partialmethod(_method, "unary_stream")
    stream_unary = partialmethod(_method, "stream_unary")
    stream_stream = partialmethod(_method, "stream_stream")

    @abc.abstractmethod
    def _current(self) -> grpc.aio.Channel:
        """Return the channel for the next call, after replacing it if that is due."""

    def _replace(self, open_new: Callable[[], grpc.aio.Channel]) -> None:
        # Calls keep their channel until they end. Closing it under them would raise `CancelledError` in their tasks,
        # which would then end without a word.
        closing = asyncio.create_task(self._channel.close(math.inf))
        self._replaced[closing] = self._channel
        closing.add_done_callback(self._replaced.pop)
        self._channel = open_new()


class _ReopeningChannel(ReplaceableChannel):
    """A channel that is replaced once it has failed for too long."""

    def __init__(self, open_new: Callable[[], grpc.aio.Channel]) -> None:
        super().__init__(open_new())
        self._open_new = open_new
        self._reopen_at_s = math.inf

    def get_state(self, *, try_to_connect: bool = False) -> grpc.ChannelConnectivity:
        return self._current().get_state(try_to_connect)

    async def wait_for_state_change(self, state: grpc.ChannelConnectivity) -> None:
        await self._channel.wait_for_state_change(state)

    def _current(self) -> grpc.aio.Channel:
        """Return the channel, or a new one if it has failed for too long."""
        if self._is_closed or self._channel.get_state() is not grpc.ChannelConnectivity.TRANSIENT_FAILURE:
            self._reopen_at_s = math.inf
        elif time.monotonic() < self._reopen_at_s:
            self._reopen_at_s = min(self._reopen_at_s, time.monotonic() + REOPEN_AFTER_S)
        else:
            self._replace(self._open_new)
            self._reopen_at_s = math.inf
        return self._channel
