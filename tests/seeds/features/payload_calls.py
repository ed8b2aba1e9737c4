"""Single RPCs for payloads, for tests that use them differently from the client library."""

from __future__ import annotations

import hashlib
from collections.abc import Sequence

import grpc

from tallystick import Client, Consistency
from tallystick._connection.calls import AttemptError, Calls
from tallystick._connection.retry import failure_of
from tallystick.v1 import payload_pb2
from tallystick_node.core.payloads import ChunkRef, manifest_of


class PayloadCalls:
    """Calls of a client; each raises TallystickError."""

    def __init__(self, client: Client) -> None:
        self._calls: Calls = client._calls
        self._namespace = client.namespace

    async def missing(self, chunks: Sequence[bytes]) -> list[bytes]:
        """Return the chunks that are not stored."""
        by_hash = {hashlib.sha256(chunk).digest(): chunk for chunk in chunks}
        how = Consistency.LINEARIZABLE
        request = payload_pb2.FindMissingRequest(
            namespace=self._namespace, options=self._calls.session.read_options(how), hashes=by_hash
        )
        found = await self._calls.read(lambda node: node.payloads.FindMissing, request, consistency=how, timeout_s=None)
        return [by_hash[each] for each in found.missing]

    async def put_chunks(self, chunks: Sequence[bytes]) -> int:
        """Store chunks; return how many were new."""
        request = payload_pb2.PutChunksRequest(namespace=self._namespace, chunks=chunks)
        return (await self._calls.write(lambda node: node.payloads.PutChunks, request, key="-", timeout_s=None)).stored

    async def put_payload(self, chunks: Sequence[bytes]) -> payload_pb2.PutPayloadResponse:
        """Create a payload from stored chunks."""
        manifest = manifest_of(ChunkRef(hashlib.sha256(chunk).digest(), len(chunk)) for chunk in chunks)
        request = payload_pb2.PutPayloadRequest(namespace=self._namespace, manifest=manifest)
        return await self._calls.write(lambda node: node.payloads.PutPayload, request, key="-", timeout_s=None)

    async def put(self, chunks: Sequence[bytes]) -> bytes:
        """Store missing chunks and the payload; return its id."""
        missing = await self.missing(chunks)
        if missing:
            await self.put_chunks(missing)
        return (await self.put_payload(chunks)).payload.id

    async def describe(self, payload_id: bytes, how: Consistency) -> payload_pb2.DescribePayloadResponse:
        """Return a payload with its manifest."""
        request = payload_pb2.DescribePayloadRequest(
            namespace=self._namespace,
            options=self._calls.session.read_options(how),
            id=payload_id,
            with_manifest=True,
        )
        return await self._calls.read(
            lambda node: node.payloads.DescribePayload, request, consistency=how, timeout_s=None
        )

    async def list_all(self, how: Consistency, *, page: int = 100) -> tuple[list[payload_pb2.PayloadInfo], int]:
        """Return all payloads, and the bytes that count toward the namespace's quota."""
        found: list[payload_pb2.PayloadInfo] = []
        while True:
            request = payload_pb2.ListPayloadsRequest(
                namespace=self._namespace,
                options=self._calls.session.read_options(how),
                after=found[-1].id if found else b"",
                limit=page,
            )
            answer = await self._calls.read(
                lambda node: node.payloads.ListPayloads, request, consistency=how, timeout_s=None
            )
            found += answer.payloads
            if not answer.more:
                return found, answer.stored_bytes

    async def get(
        self, payload_id: bytes, how: Consistency, *, offset: int = 0, length: int | None = None
    ) -> list[payload_pb2.GetPayloadResponse]:
        """Return the parts of a payload from one node, without retries."""
        endpoint = self._calls.endpoints.for_any(self._calls.runtime.clock())
        try:
            await self._calls.ready(endpoint, self._calls.timeout_s)
        except AttemptError as attempt:
            self._calls.failed(endpoint, attempt.failure)
            raise attempt.failure.error from attempt
        request = payload_pb2.GetPayloadRequest(
            namespace=self._namespace,
            options=self._calls.session.read_options(how),
            id=payload_id,
            offset=offset,
            length=length,
        )
        call = endpoint.payloads.GetPayload(request, timeout=self._calls.timeout_s)
        parts: list[payload_pb2.GetPayloadResponse] = []
        try:
            while isinstance(part := await call.read(), payload_pb2.GetPayloadResponse):
                parts.append(part)
        except grpc.aio.AioRpcError as rpc:
            failure = failure_of(rpc, writes=False, endpoint=endpoint.address)
            self._calls.failed(endpoint, failure)
            raise failure.error from rpc
        finally:
            call.cancel()
        return parts
