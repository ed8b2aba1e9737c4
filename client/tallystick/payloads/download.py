"""Download a payload, verifying each chunk.

- If a stream fails, stops or sends wrong data, the download continues at another node after the last complete chunk. So
  a damaged copy on one node does no harm.
- At most one chunk and one part are held in memory, and a slow reader slows down the node.
"""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import AsyncGenerator, Sequence
from contextlib import aclosing
from typing import TYPE_CHECKING, Final

from tallystick._model.log import Consistency
from tallystick._rpc.calls import AttemptError, Calls
from tallystick._rpc.endpoint import Endpoint
from tallystick._rpc.retry import ATTEMPT_S, Failure
from tallystick._rpc.watch import stream_errors
from tallystick.errors import Corrupt, Unavailable
from tallystick.payloads.manifest import Chunk
from tallystick.v1 import payload_pb2

if TYPE_CHECKING:
    from grpc.aio import UnaryStreamCall

    Call = UnaryStreamCall[payload_pb2.GetPayloadRequest, payload_pb2.GetPayloadResponse]

STALL_S: Final = 10.0
"""How long a stream may send nothing."""


async def chunks(
    calls: Calls, namespace: str, payload_id: bytes, manifest: Sequence[Chunk], *, first: int, timeout_s: float | None
) -> AsyncGenerator[bytes, None]:
    """Yield the chunks of a manifest, beginning with number `first`.

    Args:
        timeout_s: how long to retry without receiving a chunk.

    Raises:
        NotFound: the payload was deleted.
        Unavailable: no node sends it.
        Corrupt: no node has an undamaged copy.
    """
    at, retry = first, calls.retry(timeout_s)
    while at < len(manifest):
        calls.check_open()
        endpoint = calls.endpoints.for_any(calls.outside.clock())
        request = payload_pb2.GetPayloadRequest(
            namespace=namespace,
            options=calls.session.read_options(Consistency.SESSION),
            id=payload_id,
            offset=sum(chunk.size_bytes for chunk in manifest[:at]),
        )
        try:
            async with aclosing(_read_from_node(calls, endpoint, request, manifest[at:])) as stream:
                async for data in stream:
                    at += 1
                    yield data
                    retry = calls.retry(timeout_s)
        except AttemptError as attempt:
            calls.failed(endpoint, attempt.failure)
            await asyncio.sleep(retry.after(attempt.failure, calls.outside.clock()))


async def _read_from_node(
    calls: Calls, endpoint: Endpoint, request: payload_pb2.GetPayloadRequest, wanted: Sequence[Chunk]
) -> AsyncGenerator[bytes, None]:
    """Yield the chunks that one node sends.

    Raises:
        AttemptError: the stream failed, or sent wrong data.
    """
    await calls.ready(endpoint, ATTEMPT_S)
    call: Call = endpoint.payloads.GetPayload(request)
    held = bytearray()
    with stream_errors(calls, endpoint, call):
        for chunk in wanted:
            while len(held) < chunk.size_bytes:
                held += await _part(call, endpoint.address)
            data = bytes(held[: chunk.size_bytes])
            del held[: chunk.size_bytes]
            if hashlib.sha256(data).digest() != chunk.hash:
                raise AttemptError(
                    Failure(Corrupt(f"{endpoint.address} sent a chunk that does not belong to the payload"))
                )
            endpoint.succeeded()
            yield data


async def _part(call: Call, address: str) -> bytes:
    try:
        async with asyncio.timeout(STALL_S):
            part = await call.read()
    except TimeoutError:
        raise AttemptError(Failure(Unavailable(f"{address} stopped sending"))) from None
    if not isinstance(part, payload_pb2.GetPayloadResponse):
        raise AttemptError(Failure(Unavailable(f"{address} ended the stream before the payload was complete")))
    return part.data
