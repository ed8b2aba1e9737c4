"""Stores payloads of any size as chunks, and reads them back.

Other tasks run between two chunks of a read, so a payload may be deleted while it is read.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable, Iterator, Sequence
from functools import partial
from typing import Final, NamedTuple

from tallystick.errors import Invalid
from tallystick_node.core import limits
from tallystick_node.core.checks import check_name
from tallystick_node.core.payloads import (
    ChunkRef,
    ChunksResult,
    PayloadRecord,
    PayloadResult,
    PutChunks,
    PutPayload,
    check_hashes,
    chunks_of,
    payload_not_found,
)
from tallystick_node.services.replicated_log import ReadOptions, ReplicatedLog, page_items
from tallystick_node.storage.pages import Page
from tallystick_node.storage.state.payloads import PayloadQueries

LOOKED_UP_AT_ONCE: Final = 2000
"""Chunks looked up before other tasks run."""


class Part(NamedTuple):
    """Bytes of a payload, starting at `offset`."""

    offset: int
    data: bytes


class PayloadService:
    """Use cases of payloads.

    Args:
        clock_ms: Unix time in milliseconds, for the timestamps of commands.
    """

    def __init__(self, log: ReplicatedLog, reads: PayloadQueries, clock_ms: Callable[[], int]) -> None:
        self._log = log
        self._reads = reads
        self._clock_ms = clock_ms

    async def missing(self, namespace: str, hashes: Sequence[bytes], read_from: ReadOptions) -> list[bytes]:
        """Return the hashes whose chunks the namespace lacks, each once, in order.

        Raises:
            Invalid: a name or hash is invalid.
            Unavailable, Undecided: this node cannot provide the requested consistency.
        """
        check_name("namespace", namespace)
        check_hashes("hashes", hashes, limits.PAYLOAD_CHUNKS)
        await self._log.ready(read_from)
        wanted = list(dict.fromkeys(hashes))
        missing: list[bytes] = []
        for first in range(0, len(wanted), LOOKED_UP_AT_ONCE):
            some = wanted[first : first + LOOKED_UP_AT_ONCE]
            missing += self._log.read_or_stop(partial(self._reads.missing, namespace, some))
            await asyncio.sleep(0)
        return missing

    async def put_chunks(
        self, namespace: str, chunks: Sequence[bytes], *, actor: str, timeout_s: float
    ) -> ChunksResult:
        """Store chunks.

        Raises:
            Refused: QuotaExceeded (`PAYLOAD_QUOTA`), Invalid.
            Unavailable, Undecided: as `ReplicatedLog.submit`; retrying is safe.
        """
        command = PutChunks(self._clock_ms(), namespace, tuple(chunks), actor)
        return await self._log.submit(command, timeout_s, ChunksResult)

    async def put(self, namespace: str, manifest: bytes, *, actor: str, timeout_s: float) -> PayloadResult:
        """Create a payload of stored chunks. If it exists, restart the time for which it is kept without a reference.

        Raises:
            Refused: Conflict (`CHUNK_MISSING`), QuotaExceeded (`PAYLOAD_QUOTA`), Invalid.
            Unavailable, Undecided: as `ReplicatedLog.submit`; retrying is safe.
        """
        command = PutPayload(self._clock_ms(), namespace, manifest, actor)
        return await self._log.submit(command, timeout_s, PayloadResult)

    async def describe(self, namespace: str, payload_id: bytes, read_from: ReadOptions) -> tuple[PayloadRecord, bytes]:
        """Return a payload's record and manifest.

        Raises:
            NotFound: `PAYLOAD_NOT_FOUND`.
            Unavailable, Undecided, Invalid: as `missing`.
        """
        check_name("namespace", namespace)
        check_hashes("id", [payload_id], 1)
        await self._log.ready(read_from)
        record = self._log.read_or_stop(lambda: self._reads.payload(namespace, payload_id))
        if record is None:
            raise payload_not_found(namespace, payload_id, {})
        return record, self._log.read_or_stop(lambda: self._reads.manifest(record))

    async def payloads(
        self, namespace: str, after: bytes, limit: int, read_from: ReadOptions
    ) -> tuple[Page[PayloadRecord], int]:
        """Return a page of a namespace's payloads, by id, and the bytes that count for its quota.

        Raises as `missing`.
        """
        check_name("namespace", namespace)
        if after:
            check_hashes("after", [after], 1)
        await self._log.ready(read_from)
        items = page_items("limit", limit)
        page = self._log.read_or_stop(lambda: self._reads.payloads(namespace, after, items))
        return page, self._log.read_or_stop(lambda: self._reads.usage(namespace)).stored_bytes

    async def get(
        self, namespace: str, payload_id: bytes, offset: int, length: int | None, read_from: ReadOptions
    ) -> AsyncGenerator[Part, None]:
        """Yield up to `length` bytes of a payload from an offset on, in at least one part, which may be empty.

        Raises:
            NotFound: `PAYLOAD_NOT_FOUND`, also if the payload is deleted while it is read.
            Invalid: the offset is past the end.
            Unavailable, Undecided: as `missing`.
        """
        record, manifest = await self.describe(namespace, payload_id, read_from)
        if offset > record.size_bytes:
            raise Invalid(
                f"offset {offset} is past the end of the payload at {record.size_bytes}",
                metadata={"field": "offset", "limit": str(record.size_bytes)},
            )
        end = record.size_bytes if length is None else min(record.size_bytes, offset + length)
        is_first = True
        for chunk, begins in _overlapping(chunks_of(manifest), offset, end):
            content = self._content(record, chunk.hash)
            first, last = max(offset - begins, 0), min(end - begins, chunk.size_bytes)
            is_first = False
            yield Part(begins + first, content[first:last])
        if is_first:
            yield Part(offset, b"")

    def _content(self, record: PayloadRecord, digest: bytes) -> bytes:
        chunk = self._log.read_or_stop(lambda: self._reads.chunk(record.namespace, digest))
        if chunk is None:
            raise payload_not_found(record.namespace, record.id, {})
        return self._log.read_or_stop(lambda: self._reads.content(chunk))


def _overlapping(chunks: Sequence[ChunkRef], offset: int, end: int) -> Iterator[tuple[ChunkRef, int]]:
    """Yield the chunks with bytes between `offset` and `end`, each with the offset at which it starts."""
    begins = 0
    for chunk in chunks:
        if begins >= end:
            return
        if begins + chunk.size_bytes > offset:
            yield chunk, begins
        begins += chunk.size_bytes
