"""Send copies of this node's state to peers.

- Peers are admitted as for links. A peer that is removed from the cluster gets no further part.
- An encrypted copy is sent with its key, so only over TLS, and only to a peer that says that it reads such copies.
- At most `SNAPSHOTS_AT_ONCE` copies are made or sent at a time. The transfer to a peer that stops reading is aborted.
- Copying, reading and hashing run on threads, and the event loop serves other tasks between parts, so that Raft is not
  delayed.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncGenerator
from contextlib import AsyncExitStack, aclosing
from pathlib import Path
from typing import Final

import grpc

from tallystick._common.extras import install_advice
from tallystick._generated.peer_pb2 import SnapshotRequest
from tallystick_node.peers.admission import PeerAdmission
from tallystick_node.peers.counters import Refusal, SnapshotCounters
from tallystick_node.peers.grpc_setup import FETCH_METHOD, PEER_SERVICE
from tallystick_node.peers.identity import PeerIdentity
from tallystick_node.peers.limits import (
    SNAPSHOT_COPY_S,
    SNAPSHOT_PART_BYTES,
    SNAPSHOT_STALL_S,
    SNAPSHOTS_AT_ONCE,
    SNAPSHOTS_GIVEN_UP,
)
from tallystick_node.peers.refusals import PeerRefusedError, stopping
from tallystick_node.snapshots.parts import PartEncoder
from tallystick_node.snapshots.source import SnapshotCopies, StateCopy
from tallystick_node.storage.errors import DiskFullError, StorageError
from tallystick_node.storage.files import FileSystem, RealFiles

_log: Final = logging.getLogger(__name__)

type _Context = grpc.aio.ServicerContext[SnapshotRequest, bytes]


def _cannot_read_encrypted(node_id: str) -> PeerRefusedError:
    return PeerRefusedError(
        Refusal.OTHER_VERSION,
        f"This node's state is encrypted. To get a copy, node {node_id} needs TLS between the nodes "
        f"and sqlcipher3: {install_advice('encryption')}.",
    )


class SnapshotServer:
    """Implements `PeerService.FetchSnapshot`.

    Attributes:
        counters: counters of transfers.

    Args:
        admission: checks callers; the same object as for links, so that it has the current members.
        source: creates the copies.
        copy_s: timeout for creating a copy.
        stall_s: time that a peer may take to read a part.
    """

    def __init__(
        self,
        admission: PeerAdmission,
        source: SnapshotCopies,
        *,
        copy_s: float = SNAPSHOT_COPY_S,
        stall_s: float = SNAPSHOT_STALL_S,
    ) -> None:
        self._admission = admission
        self._source = source
        self._files: FileSystem = RealFiles()  # real files even in simulations, since SQLite needs them
        self._copy_s = copy_s
        self._stall_s = stall_s
        self._in_flight = 0
        self._refusing = 0
        self._closed = False
        self.counters = SnapshotCounters()

    def add_to(self, server: grpc.aio.Server) -> None:
        """Register the method with a server."""
        handler = grpc.unary_stream_rpc_method_handler(
            self._fetch, request_deserializer=SnapshotRequest.FromString, response_serializer=None
        )
        server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler(PEER_SERVICE, {FETCH_METHOD: handler}),))

    def close(self) -> None:
        """Refuse further requests. A running transfer ends before its next part."""
        self._closed = True

    async def _fetch(self, request: SnapshotRequest, context: _Context) -> None:
        checked = self._admission.check(context)
        refused = checked if isinstance(checked, PeerRefusedError) else await self._serve(checked, request, context)
        if refused is not None:
            self._record_refusal(context, refused)
            self._refusing += 1
            try:
                await refused.abort(context)
            finally:  # if the peer does not read, this is reached only when it disconnects
                self._refusing -= 1

    async def _serve(
        self, caller: PeerIdentity, request: SnapshotRequest, context: _Context
    ) -> PeerRefusedError | None:
        """Create and send a copy, or return the reason for refusing it."""
        if self._closed:
            return stopping()
        if self._source.is_encrypted and not (request.reads_encrypted and self._admission.has_tls):
            return _cannot_read_encrypted(caller.node_id)
        reach_index = request.reach_index
        if self._in_flight >= SNAPSHOTS_AT_ONCE or self._refusing >= SNAPSHOTS_GIVEN_UP:
            return PeerRefusedError(
                Refusal.OVERLOADED, "This node is already sending a copy of its state: retry later."
            )
        self._in_flight += 1
        try:
            async with AsyncExitStack() as stack:
                try:
                    async with asyncio.timeout(self._copy_s):
                        file = await stack.enter_async_context(self._source.open(reach_index))
                except TimeoutError:
                    return PeerRefusedError(
                        Refusal.OVERLOADED, f"This node could not copy its state within {self._copy_s} s."
                    )
                except DiskFullError:
                    return PeerRefusedError(
                        Refusal.OVERLOADED, "This node's disk has no space for a copy of its state."
                    )
                except StorageError as error:
                    return PeerRefusedError(Refusal.OVERLOADED, f"This node could not copy its state: {error}.")
                if file.index < reach_index:
                    return PeerRefusedError(
                        Refusal.BEHIND, f"This node has applied entry {file.index}, not {reach_index}."
                    )
                return await self._send(caller, file, context)
        finally:
            self._in_flight -= 1

    async def _send(self, caller: PeerIdentity, file: StateCopy, context: _Context) -> PeerRefusedError | None:
        about = {"peer_id": caller.node_id, "index": file.index, "size_bytes": file.size_bytes}
        self.counters.begun += 1
        self._admission.refused_callers.accepted(caller.node_id)
        _log.info("sending a copy of the state to a peer", extra={"event": "snapshot_sending", **about})
        async with aclosing(self._parts(file)) as parts:
            async for part in parts:
                ended = stopping() if self._closed else self._admission.check_member(caller.node_id)
                if ended is not None:
                    return ended
                try:
                    async with asyncio.timeout(self._stall_s):
                        await context.write(part)
                except TimeoutError:
                    return PeerRefusedError(
                        Refusal.STALLED, f"Node {caller.node_id} read no data for {self._stall_s} s."
                    )
                except grpc.aio.InternalError:  # the peer disconnected, and gRPC has not cancelled this task yet
                    return None
                self.counters.size_bytes += len(part)
        self.counters.sent += 1
        _log.info("sent a copy of the state to a peer", extra={"event": "snapshot_sent", **about})
        return None

    async def _parts(self, file: StateCopy) -> AsyncGenerator[bytes]:
        """Yield all encoded parts. Each is created on a thread, so that other tasks can run."""
        cutter, offset = PartEncoder(), 0
        yield cutter.head(file.index, file.term, file.size_bytes, file.key)
        while offset < file.size_bytes:
            size_bytes = min(SNAPSHOT_PART_BYTES, file.size_bytes - offset)
            yield await asyncio.to_thread(self._read, cutter, file.path, offset, size_bytes)
            offset += size_bytes
        yield cutter.end()

    def _read(self, cutter: PartEncoder, path: Path, offset: int, size_bytes: int) -> bytes:
        data = self._files.read_at(path, offset, size_bytes)
        if len(data) != size_bytes:
            raise RuntimeError(f"{path} ends after {offset + len(data)} bytes: its source announced more")
        return cutter.data(data)

    def _record_refusal(self, context: _Context, refused: PeerRefusedError) -> None:
        self.counters.refused[refused.refusal] += 1
        about = self._admission.refused_callers.describe_new(context, "snapshot", refused.refusal, refused.sentence)
        if about is not None:
            _log.warning("could not send a copy of the state to a peer", extra={"event": "snapshot_refused", **about})
