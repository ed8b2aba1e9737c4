"""Guards streams: checks each message, and ends a stream when its access is revoked or its token expires.

The method runs in a task of its own, since a handler whose own task is cancelled sends no status.
"""

from __future__ import annotations

import asyncio
import contextlib
import inspect
from collections.abc import AsyncIterator, Callable
from typing import Any, NoReturn

import grpc
from google.protobuf.message import DecodeError

from tallystick._shield import shield
from tallystick.errors import Denied, Reason, TallystickError
from tallystick_node.access import limits as guard_limits
from tallystick_node.access.active_rules import RECHECK
from tallystick_node.access.audit.log import OK
from tallystick_node.access.guard import CANCELLED, Admission, Guard, Requirement
from tallystick_node.api import calls
from tallystick_node.api.calls import Context
from tallystick_node.api.guard.callers import GrpcContext
from tallystick_node.api.guard.rights import Row, identity_only


class GuardedStream(GrpcContext):
    """One stream, and the context that its method gets."""

    def __init__(self, guard: Guard, context: Context, name: str, row: Row) -> None:
        super().__init__(guard, context)
        self._name = name
        self._row = row
        self._first_write: asyncio.Future[None] | None = None
        self._status: tuple[grpc.StatusCode, str, Any] | None = None
        self._unanswered = 0
        """Messages less responses. It has a meaning only if each message gets one response."""
        self._answered = asyncio.Event()

    async def serve(self, method: Callable[[Any, Any], Any], request: Any, *, has_messages: bool) -> None:
        """Run a method, which yields or writes its responses. With `has_messages`, `request` is the client's stream."""
        requirement = (
            Requirement(identity_only, self._row.is_always_enforced) if has_messages else self._row.requirement
        )
        call = self._call = Admission(self.principal, self._name, requirement, request)
        result = CANCELLED
        try:
            try:
                if has_messages:
                    await self._admit_sender(request)
                else:
                    await call.admit()
                    call.open()
                await self._run_until_revoked(method, self._checked(request) if has_messages else request)
            except TallystickError as error:
                await calls.abort(self, error)
            result = OK
        except grpc.aio.AbortError:
            result = self.reason or result
            if self._status is None:
                raise
        finally:
            call.end(result)
        if self._status is not None:
            await self._send_status(*self._status)

    async def write(self, message: Any) -> None:
        """Send a response."""
        if self._first_write is None:  # gRPC notes only after a write that it has sent the headers, so it must finish
            self._first_write = asyncio.ensure_future(self._context.write(message))
            self._first_write.add_done_callback(lambda ended: ended.cancelled() or ended.exception())
            await shield(self._first_write)
        else:
            await self._context.write(message)
        if self._call.stream is not None:
            self._call.stream.sent += 1

    async def abort(self, code: grpc.StatusCode, details: str = "", trailing_metadata: Any = ()) -> NoReturn:
        """End the method. The status is sent after that, so a client that reads nothing holds none of its resources."""
        self._status = (code, details, trailing_metadata)
        raise grpc.aio.AbortError

    async def _admit_sender(self, messages: AsyncIterator[Any]) -> None:
        try:
            await self._call.admit()
        except TallystickError:
            await _drain(messages)
            raise

    async def _send_status(self, code: grpc.StatusCode, details: str, trailing_metadata: Any) -> None:
        if self._first_write is not None:
            await asyncio.wait((self._first_write,))
        await self._context.abort(code, details, trailing_metadata)

    async def _run_until_revoked(self, method: Callable[[Any, Any], Any], request: Any) -> None:
        revoked = asyncio.create_task(self._call.revoked(), name="until revoked")
        running = asyncio.create_task(self._run(method, request), name=self._name)
        running.add_done_callback(lambda ended: ended.cancelled() or ended.exception())  # avoids an asyncio warning
        try:
            await asyncio.wait((running, revoked), return_when=asyncio.FIRST_COMPLETED)
            if running.done():
                return running.result()
            raise revoked.result()
        finally:
            revoked.cancel()
            running.cancel()
            await asyncio.wait((running, revoked))

    async def _run(self, method: Callable[[Any, Any], Any], request: Any) -> None:
        RECHECK.set(self._call.recheck)
        responses = method(request, self)
        if inspect.isawaitable(responses):
            await responses
            return
        async with contextlib.aclosing(responses):
            async for response in responses:
                self._call.recheck()  # the task that waits for a revocation may not have run yet
                await self.write(response)
                self._unanswered -= 1
                self._answered.set()

    async def _checked(self, messages: AsyncIterator[Any]) -> AsyncIterator[Any]:
        """Yield the messages that are allowed."""
        row, requirement, first = self._row, self._row.requirement, None
        async for message in messages:
            try:
                is_refused = row.refusal is not None and not self.principal.may(requirement, message)
                if is_refused and await self._answer_refusal(message):
                    continue
                if first is None:
                    first = message
                    await self._open_with(message)
                else:
                    await self._call.admit_more(row.later(first, message))
            except TallystickError:
                await _drain(messages)
                raise
            self._unanswered += 1
            yield message

    async def _answer_refusal(self, message: Any) -> bool:
        """Refuse one request, after the responses to the earlier ones. Return False if newer rules allow it."""
        alone = Admission(self.principal, self._name, self._row.requirement, message)
        try:
            await alone.admit()
        except Denied as error:
            alone.end(error.reason)
            if error.reason is not Reason.DENIED or self._row.refusal is None:
                raise
            while self._unanswered:
                self._answered.clear()
                await self._answered.wait()
            await self.write(self._row.refusal(error))
            return True
        return False

    async def _open_with(self, first: Any) -> None:
        """The first audit line waits for the first message, which names the object."""
        if self._row.trim is not None:
            self._row.trim(first, self.principal)
        await self._call.admit_more(self._row.needs(first))
        self._call.open()
        if self._call.stream is not None:
            self._call.stream.received = 1


async def _drain(messages: AsyncIterator[Any]) -> None:
    """Drop messages until the client pauses. A gRPC client whose write fails reports that in place of the status."""
    with contextlib.suppress(TimeoutError, StopAsyncIteration, DecodeError):
        async with asyncio.timeout(guard_limits.DRAIN_S):
            while True:
                async with asyncio.timeout(guard_limits.DRAIN_PAUSE_S):
                    await anext(aiter(messages))
