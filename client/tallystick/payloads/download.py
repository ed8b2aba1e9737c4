"""Download a payload, verifying each chunk.

- If a stream fails, stops or sends wrong data, the download continues at another node after the last complete chunk. So
  a damaged copy on one node does no harm.
- At most one chunk and one part are held in memory, and a slow reader slows down the node.
"""

from __future__ import annotations

import asyncio
import hashlib
import os
from collections.abc import AsyncGenerator, Sequence
from contextlib import aclosing
from pathlib import Path
from typing import TYPE_CHECKING, BinaryIO, Final

from tallystick._common.system import OPEN_OR_CREATE, sync_file, sync_folder
from tallystick._connection.calls import AttemptError, Calls
from tallystick._connection.endpoint import Endpoint
from tallystick._connection.retry import ATTEMPT_S, Failure
from tallystick._connection.watch import StreamErrors
from tallystick._model.log import Consistency
from tallystick.errors import Corrupt, Unavailable
from tallystick.payloads.manifest import Chunk
from tallystick.v1 import payload_pb2

if TYPE_CHECKING:
    from grpc.aio import UnaryStreamCall

    Call = UnaryStreamCall[payload_pb2.GetPayloadRequest, payload_pb2.GetPayloadResponse]

STALL_S: Final = 10.0
"""How long a stream may send nothing."""

_ID_CHARS: Final = 16


async def chunks(
    calls: Calls, namespace: str, payload_id: bytes, manifest: Sequence[Chunk], *, first: int, timeout_s: float | None
) -> AsyncGenerator[bytes]:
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
        endpoint = calls.endpoints.for_any(calls.runtime.clock())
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
            await asyncio.sleep(retry.after(attempt.failure, calls.runtime.clock()))


async def _read_from_node(
    calls: Calls, endpoint: Endpoint, request: payload_pb2.GetPayloadRequest, wanted: Sequence[Chunk]
) -> AsyncGenerator[bytes]:
    """Yield the chunks that one node sends.

    Raises:
        AttemptError: the stream failed, or sent wrong data.
    """
    await calls.ready(endpoint, ATTEMPT_S)
    call: Call = endpoint.payloads.GetPayload(request)
    held = bytearray()
    with StreamErrors(calls, endpoint, call):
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


def partial_path(path: Path, payload_id: bytes) -> Path:
    """Return the path of the file until it is complete."""
    return path.with_name(f"{path.name}.{payload_id.hex()[:_ID_CHARS]}.part")


class PartialFile:
    """Writes a download to a file, so that it can be continued after an interruption. All methods block.

    Until it is complete, the data are beside the target file, under a name with the payload's id. Existing data are
    used as far as their chunks match the manifest.
    """

    def __init__(self, path: Path, payload_id: bytes) -> None:
        self._path = path
        self._part = partial_path(path, payload_id)
        self._file: BinaryIO | None = None

    def open(self, manifest: Sequence[Chunk]) -> int:
        """Open the file, and return the number of complete chunks in it. Writing continues after them."""
        descriptor = os.open(self._part, OPEN_OR_CREATE, 0o666)
        file = self._file = os.fdopen(descriptor, "r+b")
        begin = 0
        for count, chunk in enumerate(manifest):
            if hashlib.sha256(file.read(chunk.size_bytes)).digest() != chunk.hash:
                file.seek(begin)
                return count
            begin += chunk.size_bytes
        return len(manifest)

    def write(self, data: bytes) -> None:
        """Write the next chunk."""
        self._open_file().write(data)

    def finish(self, size_bytes: int) -> None:
        """Sync the complete file, and rename it to its final path, so that the target is never incomplete."""
        file = self._open_file()
        file.flush()
        file.truncate(size_bytes)
        sync_file(file.fileno())
        self.close()
        self._part.replace(self._path)
        sync_folder(self._path.parent)

    def close(self) -> None:
        """Close the file, and keep it for a later attempt."""
        file, self._file = self._file, None
        if file is not None:
            file.close()

    def _open_file(self) -> BinaryIO:
        if self._file is None:
            raise RuntimeError("the payload is not open")
        return self._file
