"""Calls of the simulated `grpc.aio`, as the client sees them.

A call ends with its connection, and nothing is retried. As in gRPC, cancelling or closing raises CancelledError, and
other failures raise AioRpcError.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Generator, Sequence
from typing import Any, Final, Protocol, cast

import grpc

from tallystick_node.sim.frames import CANCEL, CREDIT, DATA, END, HALF, OPEN, Intake, Window
from tallystick_node.sim.network import Frame

Metadata = Sequence[tuple[str, str | bytes]]

_EOF: Final[object] = getattr(grpc.aio, "EOF")  # noqa: B009 - its stubs do not know it


class Wire(Protocol):
    """Connection of a call."""

    def send(self, frame: Frame) -> None:
        """Send a frame of a call."""

    def leave(self, number: int) -> None:
        """Remove a call that has ended."""


class Calls(Protocol):
    """Channel of a call."""

    def begin(self, call: Call[Any, Any]) -> None:
        """Start a call."""

    def left(self, call: Call[Any, Any]) -> None:
        """Remove a call that has ended."""


class Method[RequestT, ResponseT]:
    """Multi-callable: creates calls of one method."""

    def __init__(
        self,
        channel: Calls,
        name: str,
        serialize: Callable[[RequestT], bytes] | None,
        deserialize: Callable[[bytes], ResponseT] | None,
        *,
        takes_one: bool,
    ) -> None:
        self._channel = channel
        self.name = name
        self.serialize = serialize or cast("Callable[[RequestT], bytes]", lambda data: data)
        self.deserialize = deserialize or cast("Callable[[bytes], ResponseT]", lambda data: data)
        self.takes_one = takes_one

    def __call__(
        self,
        request: RequestT | None = None,
        *,
        timeout: float | None = None,
        metadata: Metadata = (),
        **_options: object,
    ) -> Call[RequestT, ResponseT]:
        call = Call(self, self._channel, request, timeout, metadata)
        self._channel.begin(call)
        return call


class Call[RequestT, ResponseT]:
    """Call of any kind."""

    def __init__(
        self,
        method: Method[RequestT, ResponseT],
        channel: Calls,
        request: RequestT | None,
        timeout_s: float | None,
        metadata: Metadata,
    ) -> None:
        self._method = method
        self._channel = channel
        self._request = request
        self._metadata = tuple(metadata)
        self._loop = asyncio.get_running_loop()
        self._ends_s = None if timeout_s is None else self._loop.time() + timeout_s
        self._timer = None if self._ends_s is None else self._loop.call_at(self._ends_s, self._time_out)
        self._link: Wire | None = None
        self._number = 0
        self._intake = Intake()
        self._window = Window()
        self._status: tuple[grpc.StatusCode, str, Metadata] | None = None
        self._was_cancelled = False
        self._opening: asyncio.Future[None] | None = None

    # Methods of grpc.aio's calls.

    def __await__(self) -> Generator[Any, None, ResponseT]:
        try:
            return (yield from self._one().__await__())
        except asyncio.CancelledError:  # as in gRPC
            self.cancel()
            raise

    async def read(self) -> ResponseT | object:
        """Return the next message or EOF. Raises the failure of the call."""
        data = await self._intake.take()
        if data is not None:
            self._send_credit()
            return self._method.deserialize(data)
        self._raise_failure()
        return _EOF

    async def write(self, request: RequestT) -> None:
        await self._opened()
        if self._status is not None or not await self._window.wait():
            self._raise_failure()
            raise asyncio.InvalidStateError("the call is over")
        self._send_data(self._method.serialize(request))

    async def done_writing(self) -> None:
        await self._opened()
        self._send((HALF, self._number, 0))

    def cancel(self) -> bool:
        if self._status is not None:
            return False
        self._was_cancelled = True
        self._send((CANCEL, self._number, 0))
        self.ended(grpc.StatusCode.CANCELLED, "cancelled here", ())
        return True

    def done(self) -> bool:
        return self._status is not None

    # Called by the channel.

    def opened(self, link: Wire, number: int) -> None:
        """Send the call on a connection."""
        self._link, self._number = link, number
        left_s = None if self._ends_s is None else max(0.0, self._ends_s - self._loop.time())
        link.send((OPEN, number, self._method.name, self._metadata, left_s, 0))
        if self._method.takes_one and self._request is not None:
            self._send_data(self._method.serialize(self._request))
            link.send((HALF, number, 0))
        if self._opening is not None and not self._opening.done():
            self._opening.set_result(None)

    def arrived(self, frame: Frame) -> None:
        """Handle a frame of this call."""
        kind = frame[0]
        if kind == DATA:
            self._intake.put(cast("bytes", frame[2]))
        elif kind == CREDIT:
            self._window.grant(cast("int", frame[2]))
        elif kind == END:
            self.ended(*cast("tuple[grpc.StatusCode, str, Metadata]", frame[2:5]))

    def ended(self, code: grpc.StatusCode, details: str, trailing: Metadata) -> None:
        """End the call with a status."""
        if self._status is not None:
            return
        self._status = (code, details, trailing)
        if self._timer is not None:
            self._timer.cancel()
        self._channel.left(self)
        if self._link is not None:
            self._link.leave(self._number)
        self._window.close()
        self._intake.close()
        if self._opening is not None and not self._opening.done():
            self._opening.set_result(None)

    async def _one(self) -> ResponseT:
        data = await self._intake.take()
        if data is None:
            self._raise_failure()
            raise _error(grpc.StatusCode.INTERNAL, "no answer came", ())
        if self._status is None:  # the status follows the response
            await self._intake.take()
        self._raise_failure()
        return self._method.deserialize(data)

    async def _opened(self) -> None:
        if self._link is None and self._status is None:
            self._opening = self._loop.create_future()
            await self._opening

    def _send(self, frame: Frame) -> None:
        if self._link is not None and self._status is None:
            self._link.send(frame)

    def _send_data(self, data: bytes) -> None:
        self._window.sent(len(data))
        self._send((DATA, self._number, data, len(data)))

    def _send_credit(self) -> None:
        taken = self._intake.pop_credit()
        if taken:
            self._send((CREDIT, self._number, taken, 0))

    def _time_out(self) -> None:
        if self._status is None:
            self._send((CANCEL, self._number, 0))
            self.ended(grpc.StatusCode.DEADLINE_EXCEEDED, "Deadline Exceeded", ())

    def _raise_failure(self) -> None:
        if self._status is None:
            return
        code, details, trailing = self._status
        if self._was_cancelled:
            raise asyncio.CancelledError
        if code is not grpc.StatusCode.OK:
            raise _error(code, details, trailing)


def _error(code: grpc.StatusCode, details: str, trailing: Metadata) -> grpc.aio.AioRpcError:
    return grpc.aio.AioRpcError(
        code, grpc.aio.Metadata(), grpc.aio.Metadata(*trailing), details=details, debug_error_string=details
    )
