"""Implements `tallystick.v1.CallService`, which carries unary calls of all services over one stream."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Any

from tallystick.v1 import calls_pb2, calls_pb2_grpc
from tallystick_node.access.guard import Guard
from tallystick_node.api import limits
from tallystick_node.api.call_dispatch import CallDispatch, Methods
from tallystick_node.api.call_frames import CallPort, FrameCalls
from tallystick_node.api.call_methods import Caller
from tallystick_node.api.calls import Context
from tallystick_node.api.guard.callers import principal_of


class CallServicer(calls_pb2_grpc.CallServiceServicer):
    """Implements `tallystick.v1.CallService`.

    Args:
        port: port for TCP connections, or None if clients must keep to their gRPC streams.
        guard: identifies the clients for `methods`, which check each call.
    """

    def __init__(self, methods: Methods, port: CallPort | None = None, guard: Guard | None = None) -> None:
        self._guard = guard
        self._methods = methods
        self._port = port
        self._streams: dict[_Stream, asyncio.Task[Any] | None] = {}  # ordered, for simulations

    async def Calls(  # type: ignore[override]
        self, requests: AsyncIterator[calls_pb2.CallsRequest], context: Context
    ) -> None:
        principal = None if self._guard is None else principal_of(self._guard, context)
        # The TCP port asks for a client certificate, which the callers on the port for tokens do not have.
        port = None if principal is not None and principal.needs_token else self._port
        stream = _Stream(self._methods, context, Caller(context, principal), port)
        self._streams[stream] = asyncio.current_task()
        try:
            await stream.serve(requests)
        finally:
            del self._streams[stream]

    def close(self) -> None:
        """Refuse new calls. The streams end after the running ones."""
        for stream in self._streams:
            stream.close()

    async def wait_ended(self) -> None:
        """Wait until the streams of a stopped server have ended. Otherwise gRPC logs an error for each."""
        tasks = [task for task in self._streams.values() if task is not None]
        if tasks:
            await asyncio.wait(tasks, timeout=limits.END_S)
        await asyncio.sleep(0)


class _Stream:
    """The stream of one client, with its TCP connection if it has one."""

    def __init__(self, methods: Methods, context: Context, caller: Caller, port: CallPort | None) -> None:
        self._methods = methods
        self._context = context
        self._port = port
        self._caller = caller
        self._has_results = asyncio.Event()
        self._has_capacity = asyncio.Event()
        self._calls = CallDispatch(methods, self._caller, self._has_results.set)
        self._frames: FrameCalls | None = None
        self._notices: list[calls_pb2.CallsResponse] = []
        """Messages to send before further results."""
        self._has_more = True

    async def serve(self, requests: AsyncIterator[calls_pb2.CallsRequest]) -> None:
        """Run until the client has ended the stream and received its responses."""
        writing = asyncio.get_running_loop().create_task(self._write())
        try:
            async for message in requests:
                if message.wants_frames:
                    self._offer_frames()
                self._calls.start(message)
                while self._calls.is_full:
                    self._has_capacity.clear()
                    await self._has_capacity.wait()
            self._has_more = False
            self._has_results.set()
            await writing
        finally:
            writing.cancel()
            self._calls.cancel()
            if self._frames is not None:
                self._frames.end()

    def close(self) -> None:
        """Refuse new calls, and notify the client."""
        self._calls.close()
        if self._frames is not None:
            self._frames.close()
        self._notices.append(calls_pb2.CallsResponse(closing=True))
        self._has_results.set()

    def _offer_frames(self) -> None:
        if self._port is None or self._frames is not None:
            return
        frames = FrameCalls(self._methods, self._caller)
        named = self._port.issue(frames)
        if named is not None:
            self._frames = frames
            self._notices.append(calls_pb2.CallsResponse(frames=named))
            self._has_results.set()

    async def _write(self) -> None:
        while self._has_more or self._notices or not self._calls.is_idle:
            await self._has_results.wait()
            self._has_results.clear()
            while self._notices or self._calls.has_results:
                await self._context.write(self._notices.pop(0) if self._notices else self._calls.next_message())
                self._has_capacity.set()
