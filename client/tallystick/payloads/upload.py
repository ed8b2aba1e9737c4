"""Upload a payload: split it into chunks, send those that the nodes do not have, then send the manifest.

- The source is read once. At most `BATCHES_AT_ONCE` batches are being sent while another one is filled, each with
  `BATCH_BYTES` and up to a block more. Reading waits for them.
- Chunks and manifests are identified by their hashes, so sending them twice has one effect and needs no key.
- Splitting and hashing run on another thread.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncGenerator, AsyncIterable, AsyncIterator, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from typing import Final

from tallystick._connection.calls import Calls
from tallystick._connection.for_run import for_run
from tallystick._model.log import Consistency
from tallystick.errors import QuotaExceeded, Reason
from tallystick.payloads.chunking import BLOCK_BYTES, Chunker
from tallystick.payloads.manifest import PAYLOAD_BYTES, PAYLOAD_CHUNKS, Chunk, chunk_of, pack
from tallystick.payloads.values import PayloadInfo, Progress, info_of
from tallystick.v1 import payload_pb2

BATCH_BYTES: Final = 4 * 1024 * 1024
BATCHES_AT_ONCE: Final = 4

_REQUEST_BYTES: Final = 512 * 1024
"""Below the limit of the nodes, since concurrent requests share a connection, and each must finish within 3 s."""
_REQUEST_CHUNKS: Final = 64

type Source = bytes | bytearray | memoryview | str | os.PathLike[str] | AsyncIterable[bytes] | Iterable[bytes]
"""Bytes, the path of a file, or an iterable of bytes."""


_BYTES: Final = (bytes, bytearray, memoryview)


class Upload:
    """Uploads one payload. Can be used once."""

    def __init__(
        self, calls: Calls, *, namespace: str, actor: str, progress: Progress, timeout_s: float | None
    ) -> None:
        self._calls = calls
        self._namespace = namespace
        self._actor = actor
        self._for_run = for_run(calls, namespace)
        self._progress = progress
        self._timeout_s = timeout_s
        self._chunks: list[Chunk] = []
        self._size_bytes = 0
        self._seen: set[Chunk] = set()
        self._batch: dict[Chunk, bytes] = {}
        self._batch_bytes = 0
        self._sending: set[asyncio.Task[None]] = set()

    async def run(self, pieces: AsyncIterator[bytes]) -> PayloadInfo:
        """Upload the bytes.

        Raises:
            Conflict: `CHUNK_MISSING`, a chunk was deleted during the upload.
            QuotaExceeded: the payload is too large, or the namespace has no space.
            Exception: any exception of reading the source.
        """
        # The default pool may be full of steps that hang, or that wait for this very upload of their results.
        thread, loop, chunker = ThreadPoolExecutor(1, "tallystick-upload"), asyncio.get_running_loop(), Chunker()
        try:
            async for piece in pieces:
                await self._take(await loop.run_in_executor(thread, _complete_chunks, chunker, piece))
            await self._take(await loop.run_in_executor(thread, _complete_chunks, chunker, None))
            await self._send_batch()
            await self._wait_below(1)
        finally:
            thread.shutdown(wait=False)
            for task in self._sending:
                task.cancel()
            await asyncio.gather(*self._sending, return_exceptions=True)
        return await self._send_manifest()

    async def _take(self, chunks: Iterable[tuple[Chunk, bytes]]) -> None:
        for chunk, data in chunks:
            self._chunks.append(chunk)
            self._size_bytes += chunk.size_bytes
            if self._size_bytes > PAYLOAD_BYTES or len(self._chunks) > PAYLOAD_CHUNKS:
                raise QuotaExceeded(
                    f"more than {PAYLOAD_BYTES} bytes or {PAYLOAD_CHUNKS} chunks",
                    reason=Reason.PAYLOAD_QUOTA,
                    metadata={"limit": str(PAYLOAD_BYTES)},
                )
            if chunk in self._seen:
                await self._progress.add(chunk.size_bytes, has_moved=False)
                continue
            self._seen.add(chunk)
            self._batch[chunk] = data
            self._batch_bytes += chunk.size_bytes
            if self._batch_bytes >= BATCH_BYTES:
                await self._send_batch()

    async def _send_batch(self) -> None:
        """Send the batch in the background, once fewer than `BATCHES_AT_ONCE` are being sent."""
        batch, self._batch, self._batch_bytes = self._batch, {}, 0
        if batch:
            await self._wait_below(BATCHES_AT_ONCE)
            self._sending.add(asyncio.create_task(self._send(batch)))

    async def _wait_below(self, count: int) -> None:
        """Wait until fewer batches than this are being sent. Raises the exception of a failed one."""
        while len(self._sending) >= count:
            done, _ = await asyncio.wait(self._sending, return_when=asyncio.FIRST_COMPLETED)
            for task in done:
                task.result()
                self._sending.discard(task)

    async def _send(self, batch: dict[Chunk, bytes]) -> None:
        missing = await self._missing(batch)
        for request in _requests(data for chunk, data in batch.items() if chunk.hash in missing):
            request.namespace, request.actor, request.for_run = self._namespace, self._actor, self._for_run
            answer = await self._calls.write(
                lambda node: node.payloads.PutChunks, request, key="", timeout_s=self._timeout_s
            )
            self._calls.session.saw(answer.revision)
            await self._progress.add(sum(map(len, request.chunks)), has_moved=True)
        there_bytes = sum(chunk.size_bytes for chunk in batch if chunk.hash not in missing)
        if there_bytes:
            await self._progress.add(there_bytes, has_moved=False)

    async def _missing(self, batch: Iterable[Chunk]) -> set[bytes]:
        # Linearizable, since an old answer would cause chunks to be sent again.
        request = payload_pb2.FindMissingRequest(
            namespace=self._namespace,
            options=self._calls.session.read_options(Consistency.LINEARIZABLE),
            hashes=[chunk.hash for chunk in batch],
        )
        answer = await self._calls.read(
            lambda node: node.payloads.FindMissing,
            request,
            consistency=Consistency.LINEARIZABLE,
            timeout_s=self._timeout_s,
        )
        return set(answer.missing)

    async def _send_manifest(self) -> PayloadInfo:
        request = payload_pb2.PutPayloadRequest(
            namespace=self._namespace, manifest=pack(self._chunks), actor=self._actor, for_run=self._for_run
        )
        answer = await self._calls.write(
            lambda node: node.payloads.PutPayload, request, key="", timeout_s=self._timeout_s
        )
        self._calls.session.saw(answer.payload.revision)
        return info_of(answer.payload)


def _complete_chunks(chunker: Chunker, piece: bytes | None) -> list[tuple[Chunk, bytes]]:
    """Return the chunks that are complete after a piece; None: all remaining ones."""
    chunks = chunker.finish() if piece is None else chunker.feed(piece)
    return [(chunk_of(data), data) for data in chunks]


def _requests(chunks: Iterable[bytes]) -> Iterator[payload_pb2.PutChunksRequest]:
    """Pack chunks in order into as few requests as the limits allow."""
    request, size_bytes = payload_pb2.PutChunksRequest(), 0
    for data in chunks:
        if len(request.chunks) == _REQUEST_CHUNKS or size_bytes + len(data) > _REQUEST_BYTES:
            yield request
            request, size_bytes = payload_pb2.PutChunksRequest(), 0
        request.chunks.append(data)
        size_bytes += len(data)
    if request.chunks:
        yield request


def can_be_read_again(source: Source) -> bool:
    """Return whether the source can be read again, which an iterator cannot."""
    return isinstance(source, (*_BYTES, str, os.PathLike))


async def known_size_bytes(source: Source) -> int | None:
    """Return the size if it is known before reading, else None."""
    if isinstance(source, _BYTES):
        return memoryview(source).nbytes
    if isinstance(source, str | os.PathLike):
        return (await asyncio.to_thread(Path(source).stat)).st_size
    return None


async def read_pieces(source: Source) -> AsyncGenerator[bytes]:
    """Yield the bytes in order. Files and blocking iterators are read on another thread.

    Raises:
        OSError: the file cannot be read.
        Exception: any exception of the iterable.
    """
    if isinstance(source, _BYTES):
        view = memoryview(source).cast("B")
        for begin in range(0, len(view), BLOCK_BYTES):
            yield bytes(view[begin : begin + BLOCK_BYTES])
    elif isinstance(source, str | os.PathLike):
        with closing(await asyncio.to_thread(Path(source).open, "rb", 0)) as file:
            while piece := await asyncio.to_thread(file.read, BLOCK_BYTES):
                yield piece
    elif isinstance(source, AsyncIterable):
        async for piece in source:
            yield piece
    else:
        iterator = iter(source)
        while (piece := await asyncio.to_thread(_next, iterator)) is not None:
            yield piece


def _next(iterator: Iterator[bytes]) -> bytes | None:
    return next(iterator, None)
