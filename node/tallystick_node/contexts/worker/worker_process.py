"""One run of the worker process, from start to exit.

- The event loop runs other tasks after a limited number of responses.
- Responses that the worker sent before a crash are handled before the crash is reported.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import socket
from collections.abc import Callable, Collection, Sequence
from typing import Final, Protocol, cast

from google.protobuf.message import DecodeError, Message

from tallystick._generated.worker_pb2 import Response
from tallystick_node.contexts.worker.frames import Frames, FrameTooLargeError, encode
from tallystick_node.contexts.worker.limits import ANSWERS_PER_TURN, ANSWERS_PER_TURN_BYTES, STDERR_END_BYTES
from tallystick_node.contexts.worker.request_queue import UnexpectedResponseError
from tallystick_node.host.system import process_cpu_s

_END_S: Final = 2.0


class WorkerSubprocess(asyncio.Protocol):
    """A worker in a subprocess.

    Args:
        on_answer: called for each response, in order.
        hidden_variables: names of environment variables that the worker doesn't get.
    """

    def __init__(self, on_answer: Callable[[Response], None], hidden_variables: Collection[str] = ()) -> None:
        self._hidden_variables = hidden_variables
        self._on_answer = on_answer
        self._loop = asyncio.get_running_loop()
        self._frames = Frames()
        self._transport: asyncio.Transport | None = None
        self._process: asyncio.subprocess.Process | None = None
        self._reading_words: asyncio.Task[None] | None = None
        self._has_turn = False
        self._is_lost = False
        self._words = b""
        self.ended: asyncio.Future[None] = self._loop.create_future()
        """Done when the connection has ended and all responses were handled."""
        self.protocol_error = ""
        """Protocol error in the worker's responses, or an empty string."""

    @property
    def pid(self) -> int:
        """Return the process id; 0 if there is no process."""
        return self._process.pid if self._process is not None else 0

    @property
    def stderr_tail(self) -> str:
        """Return the end of the worker's standard error."""
        return self._words.decode(errors="replace")

    async def start(self, command: Sequence[str]) -> None:
        """Start the process, with its end of the socket as standard input.

        Raises:
            OSError: it cannot be started.
        """
        started = False
        try:
            await self._start(command)
            started = True
        finally:
            if not started:
                self._give_up()

    async def _start(self, command: Sequence[str]) -> None:
        ours, theirs = socket.socketpair()
        with theirs:
            try:
                await self._make(command, theirs)
            except BaseException:
                ours.close()
                raise
        ours.settimeout(0.0)
        try:
            await self._loop.create_unix_connection(lambda: self, sock=ours)
        except BaseException:
            ours.close()
            raise
        self._reading_words = asyncio.create_task(self._read_words(), name="last words")

    async def _make(self, command: Sequence[str], wire: socket.socket) -> None:
        """Create the process. Cancellation waits until it exists, so that it can be killed."""
        environment = {name: value for name, value in os.environ.items() if name not in self._hidden_variables}
        making = asyncio.create_task(
            asyncio.create_subprocess_exec(
                *command,
                stdin=wire.fileno(),
                stdout=asyncio.subprocess.DEVNULL,
                stderr=asyncio.subprocess.PIPE,
                env=environment,
            )
        )
        try:
            await asyncio.wait((making,))
        finally:
            while not making.done():
                with contextlib.suppress(asyncio.CancelledError):
                    await asyncio.wait((making,))
            if making.exception() is None:
                self._process = making.result()
        making.result()

    def send(self, message: Message) -> None:
        """Send a message; it is lost if the process has ended."""
        if self._transport is not None and not self._is_lost:
            self._transport.write(encode(message))

    async def end(self) -> int:
        """Kill the process if it has not ended by itself shortly after the connection; return the exit code,
        negative for a signal."""
        if self._process is None:
            return 0
        if self.ended.done():
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(_END_S):
                    await self._process.wait()
        self.kill()
        code = await self._process.wait()
        await self._close()
        return code

    def kill(self) -> None:
        """Send SIGKILL if the process is running."""
        if self._process is not None and self._process.returncode is None:
            with contextlib.suppress(ProcessLookupError):
                self._process.send_signal(signal.SIGKILL)

    def cpu_s(self) -> float:
        """Return the CPU time used by the process, in seconds; 0 if unknown."""
        return process_cpu_s(self.pid)

    # Methods of asyncio.Protocol.

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Store the transport."""
        self._transport = cast("asyncio.Transport", transport)  # uvloop's transport does not declare this type
        if self.ended.done():  # the start was cancelled meanwhile
            self._transport.abort()

    def data_received(self, data: bytes) -> None:
        """Handle received bytes."""
        if self.protocol_error:
            return
        self._frames.feed(data)
        if not self._has_turn:
            self._handle_responses()

    def connection_lost(self, exc: Exception | None) -> None:
        """Handle the end of the connection, after the responses that were received."""
        del exc
        self._is_lost = True
        if not self._has_turn:
            self._handle_responses()

    # Private methods.

    def _handle_responses(self) -> None:
        """Handle some responses; if there are more, stop reading until they are handled."""
        self._has_turn = False
        try:
            has_more = self._handle_some_responses()
        except (FrameTooLargeError, DecodeError, UnexpectedResponseError) as error:
            self.protocol_error = f"{type(error).__name__}: {error}"
            self._frames = Frames()
            self.kill()
            return
        if has_more:
            self._has_turn = True
            self._loop.call_soon(self._handle_responses)
        self._let_read(may_read=not has_more)
        if self._is_lost and not has_more and not self.ended.done():
            self.ended.set_result(None)

    def _handle_some_responses(self) -> bool:
        before_bytes = self._frames.buffered_bytes
        for _ in range(ANSWERS_PER_TURN):
            data = self._frames.take()
            if data is None:
                return False
            self._on_answer(Response.FromString(data))
            if before_bytes - self._frames.buffered_bytes >= ANSWERS_PER_TURN_BYTES:
                break
        return self._frames.has_next

    def _let_read(self, *, may_read: bool) -> None:
        if self._transport is None or self._is_lost or self._transport.is_closing():
            return
        if may_read:
            self._transport.resume_reading()
        else:
            self._transport.pause_reading()

    def _give_up(self) -> None:
        """Mark the worker as ended after a cancelled start: uvloop reports no end of an incomplete connection."""
        if self._transport is not None:
            self._transport.abort()
        if not self.ended.done():
            self.ended.set_result(None)

    async def _read_words(self) -> None:
        assert self._process is not None and self._process.stderr is not None  # noqa: S101, PT018 - for the type
        while words := await self._process.stderr.read(STDERR_END_BYTES):
            self._words = (self._words + words)[-STDERR_END_BYTES:]

    async def _close(self) -> None:
        await (self._reading_words or self._read_words())  # After a cancelled start too, so that the pipe is closed.
        if self._transport is not None:
            await self.ended
            self._transport.close()
        elif not self.ended.done():
            self.ended.set_result(None)


class WorkerProcess(Protocol):
    """One run of a worker: a subprocess, or a substitute in the simulation.

    Attributes:
        ended: done when no more responses will arrive.
        protocol_error: protocol error in the worker's responses, or an empty string.
    """

    ended: asyncio.Future[None]
    protocol_error: str

    @property
    def pid(self) -> int:
        """Return the process id; 0 if there is no process."""
        ...

    @property
    def stderr_tail(self) -> str:
        """Return the end of the worker's standard error."""
        ...

    async def start(self, command: Sequence[str]) -> None:
        """Start the worker.

        Raises:
            OSError: it cannot be started.
        """
        ...

    def send(self, message: Message) -> None:
        """Send a request; it is lost if the worker has ended."""
        ...

    async def end(self) -> int:
        """Kill the worker if it is running; return the exit code, negative for a signal."""
        ...

    def kill(self) -> None:
        """Send SIGKILL if the worker is running."""
        ...

    def cpu_s(self) -> float:
        """Return the CPU time used by the worker, in seconds; 0 if unknown."""
        ...


MakeRunning = Callable[[Callable[[Response], None]], WorkerProcess]
"""Creates a worker that is not started yet; the argument is called with each response, in order."""
