"""The payloads of a namespace: put, get, describe and list.

An interrupted upload or download to a file can be repeated, and then transfers only the missing parts.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Sequence
from contextlib import aclosing
from os import PathLike
from pathlib import Path
from typing import Final

from tallystick._connection.calls import Calls
from tallystick._model.json import JSON, PayloadRef
from tallystick._model.log import Consistency
from tallystick.errors import Conflict, Reason
from tallystick.payloads import download
from tallystick.payloads.download import PartialFile
from tallystick.payloads.manifest import Chunk, unpack
from tallystick.payloads.upload import Source, Upload, can_be_read_again, known_size_bytes, read_pieces
from tallystick.payloads.values import OnPayloadProgress, PayloadInfo, Progress, info_of
from tallystick.v1 import payload_pb2

PAGE: Final = 500


class Payloads:
    """Values of up to 1 GiB, stored once as bytes and referenced from logs. Created by `Client.payloads`.

    A payload is kept while a log refers to it (`PayloadRef` in an operation, an event, a result or a checkpoint's
    metadata), and for a time after it was last put; that time is a setting of the nodes (24 h).

    Every method may raise `Unavailable` (nothing happened). `timeout_s` limits each call to the nodes, retries
    included, but not the whole transfer.

    A transfer from or to a file keeps at most 24 MiB of the payload in memory.
    """

    def __init__(self, calls: Calls, *, namespace: str, actor: str, consistency: Consistency) -> None:
        self._calls = calls
        self._namespace = namespace
        self._actor = actor
        self._consistency = consistency

    async def put(
        self, source: Source, *, progress: OnPayloadProgress | None = None, timeout_s: float | None = None
    ) -> PayloadRef:
        """Store bytes, and return a reference to them. Chunks that the namespace already has are not sent again.

        Example:
            report = await client.payloads.put(Path("report.pdf"))
            await agent.append(ops.set("/report", report))

        Args:
            source: bytes, the path of a file, or an (asynchronous) iterable of bytes, which is read once.
            progress: called with the progress after each transferred part.

        Raises:
            QuotaExceeded: `PAYLOAD_QUOTA`, the payload is larger than 1 GiB, or the namespace has no space.
            Undecided: it may have been stored; put it again.
            OSError: the file cannot be read.
        """
        try:
            return (await self._upload_payload(source, progress, timeout_s)).ref
        except Conflict as error:
            if error.reason is not Reason.CHUNK_MISSING or not can_be_read_again(source):
                raise
            return (
                await self._upload_payload(source, progress, timeout_s)
            ).ref  # deleted during the upload: try once more

    async def get(
        self, ref: PayloadRef | JSON, *, progress: OnPayloadProgress | None = None, timeout_s: float | None = None
    ) -> bytes:
        """Return all bytes of a payload.

        Args:
            ref: the reference that `put` returned, or the same as JSON from a state.

        Raises:
            NotFound: `PAYLOAD_NOT_FOUND`, it was never stored, or was deleted since nothing referred to it.
            Invalid: the reference is not valid.
            Corrupt: no node has an undamaged copy.
        """
        name = PayloadRef.of(ref)
        async with aclosing(self._chunks(name, progress, timeout_s)) as chunks:
            return b"".join([data async for data in chunks])

    def open(self, ref: PayloadRef | JSON, *, timeout_s: float | None = None) -> AsyncGenerator[bytes]:
        """Yield the bytes of a payload in order, in verified chunks of at most 256 KiB.

        Raises: as `get`.
        """
        return self._chunks(PayloadRef.of(ref), None, timeout_s)

    async def save(
        self,
        ref: PayloadRef | JSON,
        path: str | PathLike[str],
        *,
        progress: OnPayloadProgress | None = None,
        timeout_s: float | None = None,
    ) -> None:
        """Download a payload to a file, which appears when it is complete. A repeated call continues the download.

        Until then, the data are in `<name>.<id>.part` beside it.

        Raises: as `get`; OSError: the file cannot be written.
        """
        name = PayloadRef.of(ref)
        manifest = await self._manifest(name, timeout_s)
        size_bytes = sum(chunk.size_bytes for chunk in manifest)
        reporter = Progress(progress, size_bytes)
        payload_id = bytes.fromhex(name.id)
        file = PartialFile(Path(path), payload_id)
        try:
            first = await asyncio.to_thread(file.open, manifest)
            await reporter.add(sum(chunk.size_bytes for chunk in manifest[:first]), has_moved=False)
            stream = download.chunks(
                self._calls, self._namespace, payload_id, manifest, first=first, timeout_s=timeout_s
            )
            async with aclosing(stream) as chunks:
                async for data in chunks:
                    await asyncio.to_thread(file.write, data)
                    await reporter.add(len(data), has_moved=True)
            await asyncio.to_thread(file.finish, size_bytes)
        finally:
            await asyncio.to_thread(file.close)

    async def describe(
        self, ref: PayloadRef | JSON, *, consistency: Consistency | None = None, timeout_s: float | None = None
    ) -> PayloadInfo:
        """Return the size of a payload, its number of references, and when it was stored.

        Raises:
            NotFound: the payload does not exist.
        """
        answer = await self._describe(PayloadRef.of(ref), consistency or self._consistency, timeout_s)
        return info_of(answer.payload)

    def list(
        self, *, consistency: Consistency | None = None, timeout_s: float | None = None
    ) -> AsyncGenerator[PayloadInfo]:
        """Yield the payloads of the namespace, ordered by id. `timeout_s` limits the fetch of each page."""
        return self._list(consistency or self._consistency, timeout_s)

    async def stored_bytes(self, *, consistency: Consistency | None = None, timeout_s: float | None = None) -> int:
        """Return the total size of the namespace's payloads, each chunk counted once; at most 16 GiB."""
        page = await self._page(b"", 1, consistency or self._consistency, timeout_s)
        return page.stored_bytes

    async def _upload_payload(
        self, source: Source, progress: OnPayloadProgress | None, timeout_s: float | None
    ) -> PayloadInfo:
        reporter = Progress(progress, await known_size_bytes(source))
        upload = Upload(
            self._calls, namespace=self._namespace, actor=self._actor, progress=reporter, timeout_s=timeout_s
        )
        async with aclosing(read_pieces(source)) as pieces:
            return await upload.run(pieces)

    async def _chunks(
        self, name: PayloadRef, progress: OnPayloadProgress | None, timeout_s: float | None
    ) -> AsyncGenerator[bytes]:
        manifest = await self._manifest(name, timeout_s)
        reporter = Progress(progress, sum(chunk.size_bytes for chunk in manifest))
        stream = download.chunks(
            self._calls, self._namespace, bytes.fromhex(name.id), manifest, first=0, timeout_s=timeout_s
        )
        async with aclosing(stream) as chunks:
            async for data in chunks:
                await reporter.add(len(data), has_moved=True)
                yield data

    async def _manifest(self, name: PayloadRef, timeout_s: float | None) -> Sequence[Chunk]:
        answer = await self._describe(name, self._consistency, timeout_s, with_manifest=True)
        return unpack(answer.manifest, bytes.fromhex(name.id))

    async def _describe(
        self, name: PayloadRef, consistency: Consistency, timeout_s: float | None, *, with_manifest: bool = False
    ) -> payload_pb2.DescribePayloadResponse:
        request = payload_pb2.DescribePayloadRequest(
            namespace=self._namespace,
            options=self._calls.session.read_options(consistency),
            id=bytes.fromhex(name.id),
            with_manifest=with_manifest,
        )
        return await self._calls.read(
            lambda node: node.payloads.DescribePayload, request, consistency=consistency, timeout_s=timeout_s
        )

    async def _list(self, consistency: Consistency, timeout_s: float | None) -> AsyncGenerator[PayloadInfo]:
        after = b""
        while True:
            page = await self._page(after, PAGE, consistency, timeout_s)
            for message in page.payloads:
                yield info_of(message)
            if not (page.more and page.payloads):
                return
            after = page.payloads[-1].id

    async def _page(
        self, after: bytes, limit: int, consistency: Consistency, timeout_s: float | None
    ) -> payload_pb2.ListPayloadsResponse:
        request = payload_pb2.ListPayloadsRequest(
            namespace=self._namespace,
            options=self._calls.session.read_options(consistency),
            after=after,
            limit=limit,
        )
        return await self._calls.read(
            lambda node: node.payloads.ListPayloads, request, consistency=consistency, timeout_s=timeout_s
        )
