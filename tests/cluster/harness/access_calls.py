"""Calls any method with any credentials, in each way that a node accepts, without the client library."""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import importlib
import pkgutil
import secrets
import ssl
from collections.abc import AsyncIterator, Sequence
from typing import NamedTuple

import grpc
from google.protobuf import message_factory
from google.protobuf.descriptor import MethodDescriptor
from google.protobuf.message import Message
from google.rpc.error_details_pb2 import ErrorInfo
from google.rpc.status_pb2 import Status

import tallystick.v1
from tallystick._common.call_limits import FRAME_BYTES
from tallystick._common.frames import FrameConnection, open_frames
from tallystick.v1 import calls_pb2, calls_pb2_grpc, state_pb2
from tests.cluster.harness.access import AccessCluster

WAIT_S = 30.0
SINGLE, SHARED, TCP = "a gRPC call", "the shared stream", "its TCP connection"

METHODS: dict[str, MethodDescriptor] = {
    method.name: method
    for module in pkgutil.iter_modules(tallystick.v1.__path__)
    if module.name.endswith("_pb2")
    for service in importlib.import_module(f"tallystick.v1.{module.name}").DESCRIPTOR.services_by_name.values()
    for method in service.methods
    if method.name != "Calls"  # it only carries others
}
"""All methods for clients, by name."""


def path_of(name: str) -> str:
    return f"/{METHODS[name].containing_service.full_name}/{name}"


def request_of(method: str, /, **fields: object) -> Message:
    return message_factory.GetMessageClass(METHODS[method].input_type)(**fields)


def _parser(method: str):
    return message_factory.GetMessageClass(METHODS[method].output_type).FromString


def new_token(name: str, **members: object) -> tuple[str, dict]:
    """A token, and its entry for `tokens` in the rules."""
    token_id = secrets.token_hex(4)
    text = f"tly_{token_id}_{secrets.token_urlsafe(32)}"
    return text, {token_id: {"name": name, "sha256": hashlib.sha256(text.encode()).hexdigest(), **members}}


class Answer(NamedTuple):
    """The end of a call; all fields are empty if it succeeded."""

    code: int = 0
    reason: str = ""
    message: str = ""
    metadata: dict[str, str] = {}  # noqa: RUF012

    @classmethod
    def of(cls, code: int, message: str, details: bytes) -> Answer:
        info = ErrorInfo()
        for detail in Status.FromString(details).details:
            detail.Unpack(info)
        return cls(code, info.reason, message, dict(info.metadata))

    @classmethod
    def of_error(cls, error: grpc.aio.AioRpcError) -> Answer:
        details = dict(tuple(error.trailing_metadata() or ())).get("grpc-status-details-bin", b"")
        return cls.of(error.code().value[0], error.details() or "", details)

    @property
    def summary(self) -> str:
        """`served`, whatever the method made of it; or the refusal, such as `DENIED read`."""
        if self.code in (grpc.StatusCode.PERMISSION_DENIED.value[0], grpc.StatusCode.UNAUTHENTICATED.value[0]):
            return f"{self.reason} {self.metadata.get('right') or self.metadata.get('why')}"
        return "served" if not self.code or self.reason not in ("", "INTERNAL") else f"failed: {self}"


async def end_of(stream) -> Answer:
    """Reads a stream to its end, or to the refusal of an append."""
    try:
        while (response := await stream.read()) is not grpc.aio.EOF:
            if isinstance(response, state_pb2.AppendStreamResponse) and response.error.reason == "DENIED":
                stream.cancel()
                code = grpc.StatusCode.PERMISSION_DENIED.value[0]
                return Answer(code, "DENIED", response.error.message, dict(response.error.metadata))
    except grpc.aio.AioRpcError as error:
        return Answer.of_error(error)
    return Answer()


class RawClient:
    """One caller's connections to one node.

    Attributes:
        ways: for unary calls. The port for tokens offers no TCP connection.
    """

    def __init__(self, channel: grpc.aio.Channel, token: str | None) -> None:
        self.channel = channel
        self.metadata = () if token is None else (("authorization", f"Bearer {token}"),)
        self.ways = [SINGLE, SHARED]
        self._shared = calls_pb2_grpc.CallServiceStub(channel).Calls(metadata=self.metadata)
        self._frames: asyncio.Queue[bytes] = asyncio.Queue()
        self._tcp = FrameConnection(FRAME_BYTES, self._frames.put_nowait)
        self._last_id = 0

    async def ask_for_tcp(self, tls: ssl.SSLContext) -> None:
        """An unknown method is answered at once, after the offer if there is one."""
        unknown = calls_pb2.Call(method="/none")
        await self._shared.write(calls_pb2.CallsRequest(wants_frames=True, calls=[unknown]))
        while not (message := await self._shared.read()).results:
            port = int(message.frames.address.rpartition(":")[2])
            await open_frames(self._tcp, "127.0.0.1", port, message.frames.ticket, tls=tls, timeout_s=WAIT_S)
            await asyncio.wait_for(self._frames.get(), WAIT_S)
            self.ways.append(TCP)

    def close(self) -> None:
        self._shared.cancel()
        self._tcp.abort("the test has ended")

    async def call(self, method: str, request: Message, way: str = SINGLE) -> Answer:
        """A unary call."""
        if way != SINGLE:
            return (await self.together([(method, request)], way))[0]
        try:
            call = self.channel.unary_unary(path_of(method))
            await call(request.SerializeToString(), metadata=self.metadata, timeout=WAIT_S)
        except grpc.aio.AioRpcError as error:
            return Answer.of_error(error)
        return Answer()

    async def together(self, calls: Sequence[tuple[str, Message]], way: str = SHARED) -> list[Answer]:
        """Unary calls in one message."""
        message, answers = calls_pb2.CallsRequest(), {}
        for method, request in calls:
            self._last_id += 1
            data = request.SerializeToString()
            message.calls.add(id=self._last_id, method=path_of(method), request=data, timeout_ms=int(WAIT_S * 1000))
        if way == TCP:
            self._tcp.send(message.SerializeToString(), at_once=True)
        else:
            await self._shared.write(message)
        while len(answers) < len(calls):
            got = (
                calls_pb2.CallsResponse.FromString(await self._frames.get())
                if way == TCP
                else await self._shared.read()
            )
            ended = (each for each in got.results if not each.more)
            answers |= {each.id: Answer.of(each.status, each.message, each.status_details) for each in ended}
        return [answers[call_id] for call_id in sorted(answers)]

    async def open(self, method: str, *requests: Message):
        """A stream that has sent these messages."""
        path, options = path_of(method), {"metadata": self.metadata, "timeout": WAIT_S}
        parse = _parser(method)
        if not METHODS[method].client_streaming:
            return self.channel.unary_stream(path, None, parse)(requests[0].SerializeToString(), **options)

        async def send() -> AsyncIterator[bytes]:
            for request in requests:
                yield request.SerializeToString()
            await asyncio.Event().wait()

        return self.channel.stream_stream(path, None, parse)(send(), **options)

    async def stream(self, method: str, requests: Sequence[Message]) -> Answer:
        """The end of a stream that sends these messages. One that only receives is left after its first response."""
        if METHODS[method].client_streaming:
            data = iter([request.SerializeToString() for request in requests])
            return await end_of(
                self.channel.stream_stream(path_of(method), None, _parser(method))(
                    data, metadata=self.metadata, timeout=WAIT_S
                )
            )
        stream = await self.open(method, *requests)
        try:
            await stream.read()
        except grpc.aio.AioRpcError as error:
            return Answer.of_error(error)
        stream.cancel()
        return Answer()

    async def in_all_ways(self, method: str, requests: Sequence[Message]) -> dict[str, Answer]:
        if METHODS[method].server_streaming:
            return {SINGLE: await self.stream(method, requests)}
        return {way: await self.call(method, requests[0], way) for way in self.ways}


@contextlib.asynccontextmanager
async def raw_client(
    cluster: AccessCluster, endpoint: str, name: str | None, token: str | None = None
) -> AsyncIterator[RawClient]:
    """A caller with the certificate of this name, or with none. It receives little that it has not read yet."""
    tls = ssl.create_default_context(cafile=cluster.certs / "ca.pem")
    tls.verify_flags &= ~ssl.VERIFY_X509_STRICT
    cert, key = (None, None) if name is None else cluster.certificate(name)
    if cert is not None:
        tls.load_cert_chain(cert, key)
    pems = (path and path.read_bytes() for path in (cluster.certs / "ca.pem", key, cert))
    options = [("grpc.http2.bdp_probe", 0), ("grpc.use_local_subchannel_pool", 1)]
    async with grpc.aio.secure_channel(endpoint, grpc.ssl_channel_credentials(*pems), options) as channel:
        client = RawClient(channel, token)
        try:
            await client.ask_for_tcp(tls)
            yield client
        finally:
            client.close()
