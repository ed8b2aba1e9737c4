"""Simulated `grpc.aio.Server`, which runs the real servicers.

A call runs in the process that serves it. As in gRPC, it is cancelled when its client cancels, its deadline passes or
its connection breaks.
"""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import logging
from collections.abc import AsyncIterator, Mapping, Sequence
from typing import Any, Final, NoReturn, cast

import grpc

from tallystick_node.sim.calls import Metadata
from tallystick_node.sim.frames import CANCEL, CREDIT, DATA, END, GOAWAY, HALF, OPEN, Intake, Window
from tallystick_node.sim.network import CLIENT, SERVER, Connection, End, Frame, Network

log = logging.getLogger(__name__)

_OK: Final = (grpc.StatusCode.OK, "", ())


class _Details:
    """`grpc.HandlerCallDetails`."""

    def __init__(self, method: str, metadata: Metadata) -> None:
        self.method = method
        self.invocation_metadata = metadata


class SimServer:
    """`grpc.aio.Server` at one place of the network."""

    def __init__(self, network: Network, place: str, max_concurrent_calls: int | None) -> None:
        self._network = network
        self.place = place
        self.context = contextvars.copy_context()
        self._max_calls = max_concurrent_calls
        self._handlers: list[grpc.GenericRpcHandler[Any, Any]] = []
        self._addresses: list[str] = []
        self._links: dict[_Link, None] = {}
        self._accepted = 0
        self.tasks: dict[asyncio.Task[None], None] = {}
        self.is_stopping = False

    # Methods of `grpc.aio.Server`.

    def add_generic_rpc_handlers(self, handlers: Sequence[grpc.GenericRpcHandler[Any, Any]]) -> None:
        self._handlers.extend(handlers)

    def add_registered_method_handlers(self, _service: str, _handlers: Mapping[str, object]) -> None:
        """Do nothing: the generic handlers include the same methods."""

    def add_insecure_port(self, address: str) -> int:
        self._addresses.append(address)
        return int(address.rpartition(":")[2])

    def add_secure_port(self, _address: str, _credentials: object) -> NoReturn:
        """Raise an error, since the simulated network has no TLS."""
        raise NotImplementedError("the simulated network has no TLS")

    async def start(self) -> None:
        for address in self._addresses:
            self._network.listen(address, self)

    async def stop(self, grace: float | None) -> None:
        for address in self._addresses:
            self._network.unlisten(address, self)
        self.is_stopping = True
        for link in self._links:
            link.send((GOAWAY, 0))
        if grace and self.tasks:
            await asyncio.wait(list(self.tasks), timeout=grace)
        tasks = list(self.tasks)
        for task in tasks:
            task.cancel()
        if tasks:
            await asyncio.wait(tasks)
        links, self._links = self._links, {}
        for link in links:
            link.close()

    def accept(self, connection: Connection) -> End:
        """Accept a connection; see `Listener`."""
        self._accepted += 1
        link = _Link(self, connection, f"sim:{connection.places[CLIENT]}:{self._accepted}")
        self._links[link] = None
        return link

    def lost(self, link: _Link) -> None:
        """Remove a broken connection."""
        self._links.pop(link, None)

    def find(self, method: str, metadata: Metadata) -> grpc.RpcMethodHandler[Any, Any] | None:
        """Return the handler of a method, or None."""
        details = cast("grpc.HandlerCallDetails", _Details(method, metadata))
        for handler in self._handlers:
            found = handler.service(details)
            if found is not None:
                return found
        return None

    @property
    def is_full(self) -> bool:
        """Whether the limit of concurrent calls is reached."""
        return self._max_calls is not None and len(self.tasks) >= self._max_calls


class _Link:
    """Server end of one connection."""

    def __init__(self, server: SimServer, connection: Connection, peer: str) -> None:
        self.peer = peer
        self._server = server
        self._connection = connection
        self._calls: dict[int, _Call] = {}

    @property
    def identity(self) -> str:
        """The client's identity, or empty."""
        return self._connection.identity

    def send(self, frame: Frame) -> None:
        """Send a frame to the client."""
        self._connection.send(CLIENT, frame)

    def close(self) -> None:
        """Close the connection."""
        self._connection.close(SERVER)

    def arrived(self, frame: Frame) -> None:
        kind, number = frame[0], cast("int", frame[1])
        if kind == OPEN:
            self._open(number, *cast("tuple[str, Metadata, float | None]", frame[2:5]))
            return
        call = self._calls.get(number)
        if call is None:
            return
        if kind == DATA:
            call.intake.put(cast("bytes", frame[2]))
        elif kind == CREDIT:
            call.window.grant(cast("int", frame[2]))
        elif kind == HALF:
            call.intake.close()
        elif kind == CANCEL:
            call.abandon()

    def broke(self, _why: str) -> None:
        self._server.lost(self)
        for call in list(self._calls.values()):
            call.abandon()

    def _open(self, number: int, method: str, metadata: Metadata, left_s: float | None) -> None:
        handler = self._server.find(method, metadata)
        if handler is None:
            self.send((END, number, grpc.StatusCode.UNIMPLEMENTED, method, (), 0))
        elif self._server.is_stopping:
            self.send((END, number, grpc.StatusCode.UNAVAILABLE, "the server is stopping", (), 0))
        elif self._server.is_full:
            self.send((END, number, grpc.StatusCode.RESOURCE_EXHAUSTED, "too many calls", (), 0))
        else:
            call = _Call(self, number, metadata, left_s)
            self._calls[number] = call
            call.task = asyncio.get_running_loop().create_task(call.serve(handler))
            self._server.tasks[call.task] = None
            call.task.add_done_callback(lambda task: self._done(number, task))

    def _done(self, number: int, task: asyncio.Task[None]) -> None:
        self._calls.pop(number, None)
        self._server.tasks.pop(task, None)


class _Call:
    """Running call, and its `ServicerContext`."""

    def __init__(self, link: _Link, number: int, metadata: Metadata, left_s: float | None) -> None:
        self._link = link
        self._number = number
        self._metadata = metadata
        self._loop = asyncio.get_running_loop()
        self._ends_s = None if left_s is None else self._loop.time() + left_s
        self._timer = None if self._ends_s is None else self._loop.call_at(self._ends_s, self.abandon)
        self._serialize: Any = None
        self._status: tuple[grpc.StatusCode, str, Metadata] | None = None
        self.intake = Intake()
        self.window = Window()
        self.task: asyncio.Task[None] | None = None
        self._is_abandoned = False

    # Methods of `grpc.aio.ServicerContext` that our servicers use.

    def time_remaining(self) -> float | None:
        return None if self._ends_s is None else max(0.0, self._ends_s - self._loop.time())

    def peer(self) -> str:
        """Return the client's address, which is equal for all calls of a connection."""
        return self._link.peer

    def auth_context(self) -> Mapping[str, Sequence[bytes]]:
        """Return a certificate that has only a common name, if the client has an identity."""
        identity = self._link.identity
        return {"x509_pem_cert": [b""], "x509_common_name": [identity.encode()]} if identity else {}

    def invocation_metadata(self) -> Metadata:
        return self._metadata

    async def abort(self, code: grpc.StatusCode, details: str = "", trailing_metadata: Metadata = ()) -> NoReturn:
        self._status = (code, details, tuple(trailing_metadata))
        raise grpc.aio.AbortError

    async def write(self, message: object) -> None:
        if not await self.window.wait():
            raise asyncio.CancelledError
        data = self._serialize(message)
        self.window.sent(len(data))
        self._link.send((DATA, self._number, data, len(data)))

    def abandon(self) -> None:
        """Cancel the call, because its client no longer waits."""
        self._is_abandoned = True
        self.window.close()
        if self.task is not None:
            self.task.cancel()

    async def serve(self, handler: grpc.RpcMethodHandler[Any, Any]) -> None:
        """Run the handler, and send the status."""
        self._serialize = handler.response_serializer or (lambda data: data)
        status: tuple[grpc.StatusCode, str, Metadata] | None = _OK
        try:
            await self._run(handler)
        except grpc.aio.AbortError:
            status = self._status
        except asyncio.CancelledError:
            status = (grpc.StatusCode.UNAVAILABLE, "the server is stopping", ())
        except Exception:
            log.exception("a simulated call failed")
            status = (grpc.StatusCode.UNKNOWN, "the handler raised", ())
        finally:
            if self._timer is not None:
                self._timer.cancel()
        if not self._is_abandoned and status is not None:
            self._link.send((END, self._number, *status, 0))

    async def _run(self, handler: grpc.RpcMethodHandler[Any, Any]) -> None:
        parse = handler.request_deserializer or (lambda data: data)
        requests: Any = self._requests(parse)
        async with contextlib.aclosing(requests):
            request = requests if handler.request_streaming else await anext(requests)
            behaviour = _behaviour(handler)
            if not handler.response_streaming:
                await self.write(await behaviour(request, self))
                return
            answers = behaviour(request, self)
            if not hasattr(answers, "__aiter__"):
                await answers  # it writes its responses to the context
                return
            async with contextlib.aclosing(answers):
                async for answer in answers:
                    await self.write(answer)

    async def _requests(self, parse: Any) -> AsyncIterator[Any]:
        while (data := await self.intake.take()) is not None:
            taken = self.intake.pop_credit()
            if taken:
                self._link.send((CREDIT, self._number, taken, 0))
            yield parse(data)


def _behaviour(handler: grpc.RpcMethodHandler[Any, Any]) -> Any:
    if handler.request_streaming:
        return handler.stream_stream if handler.response_streaming else handler.stream_unary
    return handler.unary_stream if handler.response_streaming else handler.unary_unary
