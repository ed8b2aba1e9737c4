"""Download a copy of a peer's state into a file.

- After any error or cancellation the file is removed; otherwise it is complete and synced.
- Parts are checked, hashed and written on threads, one after another, to keep the event loop free.
- The download has its own connection, so it does not delay Raft messages.
- An encrypted copy comes with its key, so one is requested only over TLS.
"""

from __future__ import annotations

import asyncio
import importlib.util
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final

import grpc
from msgspec import Struct

from tallystick._common.cancellation import raise_if_cancelled
from tallystick._common.shield import shield
from tallystick._generated.peer_pb2 import SnapshotRequest
from tallystick_node.host.interface import Host
from tallystick_node.peers.counters import Refusal
from tallystick_node.peers.grpc_setup import FETCH_METHOD, PEER_SERVICE, PeerCredentials, open_channel
from tallystick_node.peers.identity import LocalNode, to_metadata
from tallystick_node.peers.limits import SNAPSHOT_COPY_S, SNAPSHOT_STALL_S
from tallystick_node.peers.refusals import describe, refusal_of
from tallystick_node.snapshots.parts import BadPartError, PartDecoder
from tallystick_node.storage.encryption.data_keys import FileKey
from tallystick_node.storage.encryption.database_keys import keys_for
from tallystick_node.storage.files import AppendFile, FileSystem, RealFiles

type Progress = Callable[[int, int], None]
"""Called on the event loop after each part, with the received and the total bytes."""

type _Call = grpc.aio.UnaryStreamCall[SnapshotRequest, bytes]


class SnapshotError(Exception):
    """The download failed, and no file is left. `str()` describes the reason.

    Attributes:
        refusal: the peer's reason for refusing it, if it gave one.
    """

    def __init__(self, why: str, refusal: Refusal | None = None) -> None:
        super().__init__(why)
        self.refusal: Final = refusal


class DownloadedSnapshot(Struct, frozen=True):
    """A downloaded state: entry `index` of `term` is the last one applied. `key` is None if the file is plain."""

    index: int
    term: int
    size_bytes: int
    key: FileKey | None = None


class SnapshotTimeouts(Struct, frozen=True):
    """Timeouts for the first part, for which the peer has to copy its state, and for each further part."""

    copy_s: float = SNAPSHOT_COPY_S + SNAPSHOT_STALL_S
    stall_s: float = SNAPSHOT_STALL_S


async def fetch_snapshot(
    local: LocalNode,
    peer_id: str,
    endpoint: str,
    credentials: PeerCredentials | None,
    reach_index: int,
    target: Path,
    *,
    max_bytes: int,
    on_progress: Progress | None = None,
    timeouts: SnapshotTimeouts | None = None,
    host: Host,
) -> DownloadedSnapshot:
    """Download a state that includes entry `reach_index` into the file `target`, and sync it.

    Args:
        local: this node.
        peer_id, endpoint, credentials: the peer, as for a link.
        reach_index: index that the copy must include.
        target: path of the file. An existing one is replaced.
        max_bytes: a larger copy is refused before anything is written.
        on_progress: see `Progress`.
        patience: timeouts; None: those of `peers/limits.py`.
        host: opens the connection.

    Raises:
        SnapshotFailed: the peer refused, cannot be reached, stopped sending or sent an invalid copy, or the disk is
            full. `target` does not exist then.
    """
    timeouts = timeouts or SnapshotTimeouts()
    reads_encrypted = credentials is not None and importlib.util.find_spec("sqlcipher3") is not None
    request = SnapshotRequest(reach_index=reach_index, reads_encrypted=reads_encrypted)
    assembly = PartDecoder(
        reach_index, max_bytes, reads_encrypted=reads_encrypted, will_encrypt=keys_for(target) is not None
    )
    sink = _SnapshotFileWriter(RealFiles(), target, assembly)  # real files even in simulations, since SQLite needs them
    channel = open_channel(host, peer_id, endpoint, credentials)
    try:
        await sink.open()
        method: grpc.aio.UnaryStreamMultiCallable[SnapshotRequest, bytes] = channel.unary_stream(
            f"/{PEER_SERVICE}/{FETCH_METHOD}", SnapshotRequest.SerializeToString, None
        )
        call = method(request, metadata=to_metadata(local), wait_for_ready=False)
        try:
            await _receive(call, sink, assembly, timeouts, on_progress)
        finally:
            call.cancel()
        return await sink.finish()
    except BadPartError as error:
        raise SnapshotError(f"node {peer_id} sent an invalid copy of the state: {error}") from error
    except grpc.aio.AioRpcError as error:
        raise_if_cancelled()
        raise SnapshotError(
            f"node {peer_id} sent no copy of the state: {describe(error)}", refusal_of(error)
        ) from error
    except OSError as error:
        raise SnapshotError(f"cannot write {target}: {error.strerror}") from error
    finally:
        try:
            await sink.discard_unless_finished()
        finally:
            await channel.close(None)


async def _receive(
    call: _Call,
    sink: _SnapshotFileWriter,
    assembly: PartDecoder,
    timeouts: SnapshotTimeouts,
    on_progress: Progress | None,
) -> None:
    while (part := await _next_part(call, timeouts.copy_s if assembly.head is None else timeouts.stall_s)) is not None:
        await sink.take(part)
        if on_progress is not None and assembly.head is not None:
            on_progress(assembly.received_bytes, assembly.head.size_bytes)
    if not assembly.is_whole:
        raise BadPartError(f"it ended early, after {assembly.received_bytes} bytes")


async def _next_part(call: _Call, within_s: float) -> bytes | None:
    """Return the next part, or None at the end of the stream."""
    try:
        async with asyncio.timeout(within_s):
            part = await call.read()
    except TimeoutError:
        raise SnapshotError(f"the peer sent no data for {within_s} s") from None
    return part if isinstance(part, bytes) else None


class _SnapshotFileWriter:
    """Writes the file on threads, one job at a time. A cancellation does not interrupt a running job."""

    def __init__(self, files: FileSystem, target: Path, assembly: PartDecoder) -> None:
        self._files = files
        self._target = target
        self._assembly = assembly
        self._file: AppendFile | None = None
        self._job: asyncio.Future[None] | None = None
        self._finished = False

    async def open(self) -> None:
        """Create an empty file."""
        await self._run(self._open)

    async def take(self, part: bytes) -> None:
        """Check a part, and write its data."""
        await self._run(lambda: self._write(part))

    async def finish(self) -> DownloadedSnapshot:
        """Sync the file."""
        await self._run(self._sync)
        head = self._assembly.head
        if head is None:
            raise BadPartError("it has no header")
        self._finished = True
        return DownloadedSnapshot(head.index, head.term, head.size_bytes, self._assembly.key)

    async def discard_unless_finished(self) -> None:
        """Remove an incomplete file, even if the task is cancelled meanwhile."""
        if not self._finished:
            await shield(self._discard())

    async def _discard(self) -> None:
        if self._job is not None:
            await asyncio.wait({self._job})
        await asyncio.to_thread(self._remove)

    async def _run(self, job: Callable[[], None]) -> None:
        self._job = asyncio.ensure_future(asyncio.to_thread(job))
        await shield(self._job)

    def _open(self) -> None:
        self._file = self._files.open_append(self._target)
        self._file.truncate(0)

    def _write(self, part: bytes) -> None:
        data = self._assembly.take(part)
        if data and self._file is not None:
            self._file.write(data)

    def _sync(self) -> None:
        if self._file is not None:
            self._file.fdatasync()
            self._close()
        self._files.sync_folder(self._target.parent)

    def _remove(self) -> None:
        self._close()
        with suppress(OSError):  # the first error is the one to report
            self._files.remove(self._target)

    def _close(self) -> None:
        file, self._file = self._file, None
        if file is not None:
            file.close()
