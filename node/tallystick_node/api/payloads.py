"""Implements `tallystick.v1.PayloadService`: stores and reads payloads in chunks."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterator, Sequence
from functools import partial
from typing import Final

from tallystick.errors import Invalid
from tallystick.v1 import payload_pb2, payload_pb2_grpc
from tallystick_node.api import calls, messages
from tallystick_node.api.calls import Context, read_options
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
from tallystick_node.services.replicated_log import ReadOptions, page_items

LOOKED_UP_AT_ONCE: Final = 2000
"""Chunks looked up before other tasks run."""


class PayloadServicer(calls.StoreServicer, payload_pb2_grpc.PayloadServiceServicer):
    """Implements `tallystick.v1.PayloadService`."""

    add_to = payload_pb2_grpc.add_PayloadServiceServicer_to_server

    @calls.unary
    async def FindMissing(
        self, request: payload_pb2.FindMissingRequest, context: Context
    ) -> payload_pb2.FindMissingResponse:
        check_name("namespace", request.namespace)
        check_hashes("hashes", request.hashes, limits.PAYLOAD_CHUNKS)
        await self._log.ready(read_options(request.options, context))
        wanted = list(dict.fromkeys(request.hashes))
        missing: list[bytes] = []
        for first in range(0, len(wanted), LOOKED_UP_AT_ONCE):
            some = wanted[first : first + LOOKED_UP_AT_ONCE]
            missing += self._log.read_or_stop(partial(self._reads.payloads.missing, request.namespace, some))
            await asyncio.sleep(0)
        return payload_pb2.FindMissingResponse(header=self._headers.make(), missing=missing)

    @calls.unary
    async def PutChunks(self, request: payload_pb2.PutChunksRequest, context: Context) -> payload_pb2.PutChunksResponse:
        actor, timeout_s = calls.actor(context, request.actor), calls.timeout_s(context)
        command = PutChunks(self._log.unix_ms(), request.namespace, tuple(request.chunks), actor, request.for_run)
        done = await self._log.submit(command, timeout_s, ChunksResult)
        return payload_pb2.PutChunksResponse(
            header=self._headers.make(), stored=done.stored, revision=messages.revision(done.position)
        )

    @calls.unary
    async def PutPayload(
        self, request: payload_pb2.PutPayloadRequest, context: Context
    ) -> payload_pb2.PutPayloadResponse:
        """Create a payload of stored chunks. If it exists, restart the time for which it is kept unreferenced."""
        actor, timeout_s = calls.actor(context, request.actor), calls.timeout_s(context)
        command = PutPayload(self._log.unix_ms(), request.namespace, request.manifest, actor, request.for_run)
        done = await self._log.submit(command, timeout_s, PayloadResult)
        return payload_pb2.PutPayloadResponse(
            header=self._headers.make(), payload=_info(done.record), replayed=done.replayed
        )

    @calls.unary
    async def DescribePayload(
        self, request: payload_pb2.DescribePayloadRequest, context: Context
    ) -> payload_pb2.DescribePayloadResponse:
        how = read_options(request.options, context)
        record, manifest = await self._describe(request.namespace, request.id, how)
        return payload_pb2.DescribePayloadResponse(
            header=self._headers.make(),
            payload=_info(record),
            manifest=manifest if request.with_manifest else b"",
        )

    @calls.unary
    async def ListPayloads(
        self, request: payload_pb2.ListPayloadsRequest, context: Context
    ) -> payload_pb2.ListPayloadsResponse:
        namespace, payloads = request.namespace, self._reads.payloads
        check_name("namespace", namespace)
        if request.after:
            check_hashes("after", [request.after], 1)
        await self._log.ready(read_options(request.options, context))
        items = page_items("limit", request.limit)
        page = self._log.read_or_stop(lambda: payloads.payloads(namespace, request.after, items))
        return payload_pb2.ListPayloadsResponse(
            header=self._headers.make(),
            payloads=[_info(record) for record in page.items],
            more=page.more,
            stored_bytes=self._log.read_or_stop(lambda: payloads.usage(namespace)).stored_bytes,
        )

    @calls.streaming
    async def GetPayload(
        self, request: payload_pb2.GetPayloadRequest, context: Context
    ) -> AsyncIterator[payload_pb2.GetPayloadResponse]:
        """Yield at least one part. Other tasks run between two chunks, so the payload may be deleted meanwhile."""
        record, manifest = await self._describe(request.namespace, request.id, read_options(request.options, context))
        offset = request.offset
        if offset > record.size_bytes:
            raise Invalid(
                f"offset {offset} is past the end of the payload at {record.size_bytes}",
                metadata={"field": "offset", "limit": str(record.size_bytes)},
            )
        end = min(record.size_bytes, offset + request.length) if request.HasField("length") else record.size_bytes
        is_first = True
        for chunk, begins in _overlapping(chunks_of(manifest), offset, end):
            first, last = max(offset - begins, 0), min(end - begins, chunk.size_bytes)
            data = self._content(record, chunk.hash)[first:last]
            header = self._headers.make() if is_first else None
            is_first = False
            yield payload_pb2.GetPayloadResponse(header=header, offset=begins + first, data=data)
        if is_first:
            yield payload_pb2.GetPayloadResponse(header=self._headers.make(), offset=offset)

    async def _describe(self, namespace: str, payload_id: bytes, read_from: ReadOptions) -> tuple[PayloadRecord, bytes]:
        """Return a payload's record and manifest."""
        check_name("namespace", namespace)
        check_hashes("id", [payload_id], 1)
        await self._log.ready(read_from)
        record = self._log.read_or_stop(lambda: self._reads.payloads.payload(namespace, payload_id))
        if record is None:
            raise payload_not_found(namespace, payload_id, {})
        return record, self._log.read_or_stop(lambda: self._reads.payloads.manifest(record))

    def _content(self, record: PayloadRecord, digest: bytes) -> bytes:
        chunk = self._log.read_or_stop(lambda: self._reads.payloads.chunk(record.namespace, digest))
        if chunk is None:
            raise payload_not_found(record.namespace, record.id, {})
        return self._log.read_or_stop(lambda: self._reads.payloads.content(chunk))


_info: Final = messages.fields(PayloadRecord, payload_pb2.PayloadInfo, omit=("namespace",))


def _overlapping(chunks: Sequence[ChunkRef], offset: int, end: int) -> Iterator[tuple[ChunkRef, int]]:
    """Yield the chunks with bytes between `offset` and `end`, each with the offset at which it starts."""
    begins = 0
    for chunk in chunks:
        if begins >= end:
            return
        if begins + chunk.size_bytes > offset:
            yield chunk, begins
        begins += chunk.size_bytes
