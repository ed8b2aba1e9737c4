"""Presence data: which clients have a context open, and the state that each one publishes.

- A client's state is sent again every `HEARTBEAT_S`, under the replica's writer id. Nodes remove a client after 30 s
  without it.
- `changes` yields the current state. A slow reader misses intermediate states, but never the last one.
- A broken stream is opened again, at any node. Until a node answers, the last known states stay. A stream also leaves
  a node that has no contact with the leader, if another node has.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

import grpc

from tallystick._common.cancellation import cancel_all, cancel_and_wait, cancellations, raise_if_cancelled
from tallystick._connection.calls import AttemptError, Calls
from tallystick._connection.endpoint import Endpoint
from tallystick._connection.retry import ATTEMPT_S, Failure, failure_of, wait_s
from tallystick._model.json import JSON, JSONLike, decode, encode
from tallystick.contexts.leader_contact import LeaderContacts
from tallystick.contexts.limits import PRESENCE_BYTES
from tallystick.errors import Corrupt, Invalid, Reason, Refused, TallystickError, Unavailable
from tallystick.v1 import context_pb2

if TYPE_CHECKING:
    from grpc.aio import StreamStreamCall

    Call = StreamStreamCall[context_pb2.PresenceRequest, context_pb2.PresenceResponse]

HEARTBEAT_S: Final = 10.0


@dataclass(frozen=True, slots=True)
class Present:
    """A client that has the context open.

    Attributes:
        writer: its writer id; two clients of one actor have two.
        actor: empty for a client of another protocol.
        state: the state that it publishes.
    """

    writer: int
    actor: str
    state: JSON


class Presence:
    """Presence data of one context, from `Context.presence`. It connects on first use.

    A client's presence ends 30 seconds after its last sign of life.
    """

    def __init__(
        self,
        calls: Calls,
        ref: context_pb2.ContextRef,
        *,
        actor: str,
        writer: Callable[[], int | None],
        contacts: LeaderContacts | None = None,
    ) -> None:
        self._contacts = contacts or LeaderContacts(calls)
        self._calls, self._ref, self._actor, self._writer_now = calls, ref, actor, writer
        self._others: dict[int, Present] = {}
        self._clock = 0
        self._own = b""
        self._writer = 0
        self._changed = asyncio.Event()
        self._announced = asyncio.Event()
        self._joined = asyncio.Event()
        self._runner: asyncio.Task[None] | None = None
        self._error: TallystickError | None = None

    def set(self, state: Mapping[str, JSONLike]) -> None:
        """Publish this client's state, for example `{"doing": "task 3"}`, until it is replaced.

        Raises:
            Invalid: it is not JSON, or larger than 8 KiB.
            TallystickError: the presence was refused.
        """
        text = encode(dict(state))
        if len(text) > PRESENCE_BYTES:
            raise Invalid(
                f"the presence data has {len(text)} bytes",
                reason=Reason.TOO_LARGE,
                metadata={"limit": str(PRESENCE_BYTES)},
            )
        self._set_text(text)

    def leave(self) -> None:
        """Remove this client's state, so that others no longer see it."""
        if self._own:
            self._set_text(b"")

    async def others(self, *, timeout_s: float | None = None) -> tuple[Present, ...]:
        """Return the other clients. The first call waits for a node.

        Raises:
            Unavailable: no node answers in time.
        """
        self._start()
        try:
            async with asyncio.timeout(timeout_s or self._calls.timeout_s):
                await self._joined.wait()
        except TimeoutError:
            raise Unavailable("no node answers with the presence data") from None
        self._check()
        return tuple(self._others[writer] for writer in sorted(self._others))

    def changes(self) -> AsyncGenerator[tuple[Present, ...]]:
        """Iterate over the lists of other clients: the current one, and one after each change."""
        return self._changes()

    async def _changes(self) -> AsyncGenerator[tuple[Present, ...]]:
        seen: tuple[Present, ...] | None = None
        while True:
            changed = self._changed
            now = await self.others()
            if now != seen:
                seen = now
                yield now
            await changed.wait()

    async def close(self) -> None:
        """Disconnect."""
        runner, self._runner = self._runner, None
        if runner is not None:
            await cancel_and_wait(runner)

    def _set_text(self, text: bytes) -> None:
        self._check()
        self._own = text
        self._clock += 1
        self._announced.set()
        self._start()

    def _start(self) -> None:
        if self._runner is None and self._error is None:
            self._runner = asyncio.get_running_loop().create_task(self._run())

    def _check(self) -> None:
        if self._error is not None:
            raise self._error

    async def _run(self) -> None:
        calls, attempt = self._calls, 0
        while self._error is None:
            endpoint = calls.endpoints.for_any(calls.runtime.clock())
            try:
                calls.check_open()
                await self._join(endpoint)
            except AttemptError as failed:
                calls.failed(endpoint, failed.failure)
                if failed.failure.is_final and isinstance(failed.failure.error, Refused):
                    self._end(failed.failure.error)
                    return
                attempt = 0 if self._joined.is_set() else attempt + 1
            except Unavailable:
                attempt += 1
            await asyncio.sleep(wait_s(attempt, calls.runtime.rng))

    async def _join(self, endpoint: Endpoint) -> None:
        """Run one stream until it breaks."""
        await self._calls.ready(endpoint, ATTEMPT_S)
        self._writer = self._writer_now() or 0
        call: Call = endpoint.contexts.Presence(None)
        before = cancellations()
        opening = context_pb2.PresenceOpen(context=self._ref, actor=self._actor, writer=self._writer)
        tasks: list[asyncio.Task[None]] = []
        try:
            await call.write(context_pb2.PresenceRequest(open=opening))
            tasks += map(asyncio.create_task, (self._send_states(call), self._watch_node(endpoint, call)))
            is_first = True
            while True:
                response = await call.read()
                if not isinstance(response, context_pb2.PresenceResponse):
                    raise AttemptError(Failure(Unavailable(f"{endpoint.address} ended the presence stream")))
                self._take(response, is_first=is_first)
                is_first = False
                endpoint.succeeded()
        except grpc.aio.AioRpcError as rpc:
            raise_if_cancelled(before)
            raise AttemptError(failure_of(rpc, writes=False, endpoint=endpoint.address)) from rpc
        except asyncio.InvalidStateError:
            raise AttemptError(Failure(Unavailable(f"{endpoint.address} ended the presence stream"))) from None
        except asyncio.CancelledError:
            self._calls.raise_if_closed(writes=False)
            task = asyncio.current_task()
            if task is not None and not task.cancelling():  # one of the tasks cancelled the stream
                raise AttemptError(Failure(Unavailable("a new writer id or another node is in use"))) from None
            raise
        finally:
            call.cancel()
            await cancel_all(tasks)

    async def _watch_node(self, endpoint: Endpoint, call: Call) -> None:
        await self._contacts.until_better_node(endpoint)
        call.cancel()

    async def _send_states(self, call: Call) -> None:
        """Send this client's state when it changes, and every `HEARTBEAT_S`."""
        is_due = bool(self._own)
        while True:
            if self._own and (self._writer_now() or 0) != self._writer:
                call.cancel()  # the replica has a new writer id: open the stream again with it
                return
            if is_due and self._writer:
                state = context_pb2.PresenceState(writer=self._writer, clock=self._clock, state=self._own)
                try:
                    await call.write(context_pb2.PresenceRequest(state=state))
                except grpc.aio.AioRpcError, asyncio.InvalidStateError:
                    return  # `_join` reads the reason
            is_due = bool(self._own)
            self._announced.clear()
            with suppress(TimeoutError):
                async with asyncio.timeout(HEARTBEAT_S):
                    await self._announced.wait()
                    is_due = True

    def _take(self, response: context_pb2.PresenceResponse, *, is_first: bool) -> None:
        if is_first:
            self._others.clear()
        for state in response.states:
            if state.writer == self._writer:
                continue
            if state.state:
                self._others[state.writer] = Present(state.writer, state.actor, _decode_or_none(state.state))
            else:
                self._others.pop(state.writer, None)
        self._joined.set()
        self._wake()

    def _end(self, error: TallystickError) -> None:
        self._error = self._error or error
        self._joined.set()
        self._wake()

    def _wake(self) -> None:
        self._changed.set()
        self._changed = asyncio.Event()


class ReplicaPresence(Presence):
    """The presence data of an open context, with the methods that only `Context` uses."""

    @property
    def last_clock(self) -> int:
        """Number of the last state that was published."""
        return self._clock

    def continue_after(self, clock: int) -> None:
        """Number the states after those of an earlier replica with the same writer id."""
        self._clock += clock and clock + 1  # the node has numbered the removal of the last state too

    def end(self, error: TallystickError) -> None:
        """Raise this error from running iterators and all further calls."""
        self._end(error)


def _decode_or_none(text: bytes) -> JSON:
    try:
        return decode(text)
    except Corrupt:  # state of another protocol: the client is present, but its state is unreadable
        return None
