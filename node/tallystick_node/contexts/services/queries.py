"""Reads documents from the worker, and fetches large answers in parts.

Close the generators after use: that releases an answer in the worker that was not read to its end.
"""

from __future__ import annotations

import contextlib
from collections.abc import AsyncGenerator, Collection
from typing import NamedTuple

from tallystick._generated import worker_pb2
from tallystick.errors import TallystickError
from tallystick.v1 import context_pb2
from tallystick_node.contexts.hub.hub import DocumentHub
from tallystick_node.contexts.ids import ContextId
from tallystick_node.contexts.limits import PART_BYTES


class ResponsePart(NamedTuple):
    """Part of an answer. Cursor and edits are complete in the last part."""

    data: bytes
    is_last: bool
    cursor: context_pb2.Cursor
    edits: list[context_pb2.Edit]


class DocumentQueries:
    """Requests to the worker about single documents."""

    def __init__(self, hub: DocumentHub) -> None:
        self._hub = hub

    async def describe(self, document: ContextId) -> worker_pb2.Described:
        """Return cursor and size of a document. Raises as `DocumentWorker.ask`."""
        request = worker_pb2.Request(describe=worker_pb2.Describe(id=document.to_proto()))
        return (await self._hub.ask(document.guid, request)).described

    async def size_bytes(self, document: ContextId) -> int:
        """Return the encoded size of a document. Raises as `DocumentWorker.ask`."""
        return (await self.describe(document)).size.document_bytes

    async def rebuilt(self, document: ContextId, *, receipts: str) -> AsyncGenerator[bytes]:
        """Yield the content as a new update of writer 1, in parts. Raises as `DocumentWorker.ask`."""
        rebuild = worker_pb2.Rebuild(id=document.to_proto(), receipts=receipts)
        request = worker_pb2.Request(rebuild=rebuild)
        async with contextlib.aclosing(self._parts(document, request)) as parts:
            async for part in parts:
                yield part.data

    def diff(
        self,
        document: ContextId,
        state_vector: bytes,
        *,
        at: context_pb2.At | None = None,
        with_edits: bool = False,
    ) -> AsyncGenerator[ResponsePart]:
        """Yield what a state vector lacks, now or at an earlier point. Raises as `DocumentWorker.ask`."""
        diff = worker_pb2.Diff(id=document.to_proto(), state_vector=state_vector, at=at, with_edits=with_edits)
        return self._parts(document, worker_pb2.Request(diff=diff))

    async def run_updates(self, document: ContextId, state_vector: bytes, after_number: int) -> list[ResponsePart]:
        """Return what a replica lacks as `RunUpdates`. It has this node's update log up to `after_number`."""
        diff = worker_pb2.Diff(id=document.to_proto(), state_vector=state_vector, after_number=after_number)
        async with contextlib.aclosing(self._parts(document, worker_pb2.Request(diff=diff))) as parts:
            return [part async for part in parts]

    def as_json(
        self, document: ContextId, *, at: context_pb2.At | None = None, content: bytes = b""
    ) -> AsyncGenerator[ResponsePart]:
        """Yield the document, or the update in `content`, as JSON text. Raises as `DocumentWorker.ask`."""
        as_json = worker_pb2.AsJson(id=document.to_proto(), at=at, content=content)
        return self._parts(document, worker_pb2.Request(as_json=as_json))

    async def as_views(self, document: ContextId, roots: Collection[str]) -> bytes:
        """Return these roots, or all if none are given, as `Context.to_json` has them."""
        as_json = worker_pb2.AsJson(id=document.to_proto(), as_views=True, roots=sorted(roots))
        async with contextlib.aclosing(self._parts(document, worker_pb2.Request(as_json=as_json))) as parts:
            return b"".join([part.data async for part in parts])

    async def _parts(self, document: ContextId, request: worker_pb2.Request) -> AsyncGenerator[ResponsePart]:
        first = (await self._hub.ask(document.guid, request)).data
        cursor = first.cursor
        cursor.node_id = self._hub.node_id
        edits, handle, offset = list(first.edits), first.handle, len(first.data)
        try:
            yield ResponsePart(first.data, offset >= first.size_bytes, cursor, edits)
            while offset < first.size_bytes:
                asked = worker_pb2.Request(part=worker_pb2.Part(handle=handle, offset=offset))
                part = (await self._hub.ask(document.guid, asked)).data
                if not part.data:
                    raise TallystickError("the document worker returned less data than announced")
                offset += len(part.data)
                yield ResponsePart(part.data, offset >= first.size_bytes, cursor, edits)
        finally:
            if handle and offset < first.size_bytes:
                drop = worker_pb2.Request(part=worker_pb2.Part(handle=handle, drop=True))
                with contextlib.suppress(TallystickError):  # the worker releases it after a while anyway
                    await self._hub.ask(document.guid, drop)


def split_response(data: bytes, cursor: context_pb2.Cursor) -> list[ResponsePart]:
    """Split data that is already in memory into parts of `PART_BYTES`."""
    pieces = [data[offset : offset + PART_BYTES] for offset in range(0, len(data), PART_BYTES)] or [b""]
    return [ResponsePart(piece, number == len(pieces), cursor, []) for number, piece in enumerate(pieces, 1)]
