"""Creates a backup on a running node: copies documents and state, and sends them as one file.

- The state is copied after the documents. If a document's generation were newer than the state knows, the document
  could never be read. If it is older, the restored node starts the newer generation itself.
- A backup contains everything that was acknowledged before it began. For this, the node first catches up with the log,
  and fetches edits of documents that only other nodes have.
- The copies are in the data folder while they are sent. If the node crashes, its next start removes them.
- An encrypted node sends its encrypted copies as they are. It verifies their rows, since the receiver has no key.
"""

from __future__ import annotations

import asyncio
import hashlib
import itertools
import logging
import threading
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Iterator
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager, closing, nullcontext, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from tallystick._common.shield import shield
from tallystick._generated import worker_pb2
from tallystick._version import __version__
from tallystick.errors import Corrupt, Overloaded, Reason, TallystickError, Unavailable
from tallystick_node.backups import file
from tallystick_node.backups.limits import BACKUP_COPY_S, BACKUP_EDITS_S
from tallystick_node.config.values import NodeConfig
from tallystick_node.consensus.members import Members, decode_members
from tallystick_node.contexts.documents.database_copy import check_copy, log_name_of_copy
from tallystick_node.contexts.interfaces import DocumentWorker
from tallystick_node.host.interface import Host
from tallystick_node.services.replicated_log import Consistency, ReadOptions, ReplicatedLog
from tallystick_node.snapshots.source import SnapshotCopies
from tallystick_node.storage.encryption.data_keys import DataKey
from tallystick_node.storage.errors import DatabaseDamagedError, DiskFullError, StorageError
from tallystick_node.storage.state.install import DOCUMENTS_EXPORT_PREFIX
from tallystick_node.storage.state.meta import load_members, load_meta
from tallystick_node.storage.state.sql_schema import open_read_only
from tallystick_node.storage.state.verify import verify

log = logging.getLogger(__name__)

_POLL_S: Final = 0.05
"""Interval at which the worker is asked whether its copy is complete."""


@dataclass(frozen=True, slots=True)
class Sources:
    """Sources of a backup.

    Attributes:
        copies: makes copies of the state.
        documents: worker process that stores the documents.
        has_contexts: returns whether the state contains any context.
        fetch_edits: fetches edits of documents that only other nodes have, within a timeout in seconds.
        size_bytes: returns the approximate size of state and documents on disk.
        data_key: the key that the copies get; None if they are plain.
        hold_run_edits: keeps workflows from finishing edits of contexts between the two copies.
    """

    copies: SnapshotCopies
    documents: DocumentWorker
    has_contexts: Callable[[], bool]
    fetch_edits: Callable[[float], Awaitable[None]]
    size_bytes: Callable[[], int]
    data_key: DataKey | None = None
    hold_run_edits: Callable[[Callable[[], bool]], AbstractAsyncContextManager[object]] = nullcontext


class Backups:
    """Creates backups of one node."""

    def __init__(
        self, config: NodeConfig, host: Host, log: ReplicatedLog, sources: Sources, unix_ms: Callable[[], int]
    ) -> None:
        self._config = config
        self._host = host
        self._unix_ms = unix_ms
        self._log = log
        self._sources = sources
        self._numbers = itertools.count(1)

    @property
    def is_encrypted(self) -> bool:
        """Whether the backups are encrypted."""
        return self._sources.data_key is not None

    @asynccontextmanager
    async def open(
        self, timeout_s: float, *, with_documents: bool = True, check: bool = True
    ) -> AsyncIterator[AsyncGenerator[bytes]]:
        """Open a backup, with everything acknowledged before this call, as an iterator of its parts.

        Args:
            timeout_s: maximum time to catch up with the log.
            with_documents: whether to include the documents of contexts.
            check: whether an encrypted node verifies every row of the copies.

        Raises:
            Unavailable: NO_LEADER, BEHIND or WORKER_DOWN; this node cannot copy everything that was acknowledged.
            Overloaded: DISK_FULL, there is no space for the copies.
            Corrupt: the check found damage.
        """
        begun_unix_ms = self._unix_ms()
        await self._log.ready(ReadOptions(Consistency.LINEARIZABLE, 0, timeout_s))
        self._check_space()
        files: dict[str, Path] = {}
        try:
            async with asyncio.timeout(BACKUP_COPY_S) as limit, AsyncExitStack() as held:
                if with_documents and self._config.contexts:
                    await held.enter_async_context(self._sources.hold_run_edits(self._may_have_run_edits))
                    files[file.DOCUMENTS_NAME] = await self._copy_documents()
                    # A run would make an edit again if the documents had it and the state didn't know of it.
                    if self._may_have_run_edits():
                        await self._log.ready(ReadOptions(Consistency.LINEARIZABLE, 0, timeout_s))
                elif with_documents and self._sources.has_contexts():
                    message = (
                        f"node {self._config.node_id} stores no documents, but the cluster has some: use another node"
                    )
                    raise Unavailable(message, reason=Reason.BEHIND)
                async with self._sources.copies.open(0) as state:
                    limit.reschedule(None)
                    await held.aclose()
                    files[file.STATE_NAME] = state.path
                    if check and self.is_encrypted:
                        await self._check(files)
                    info = await asyncio.to_thread(self._describe, files, begun_unix_ms)
                    extra = {"event": "backup_sending", "position": info.position, "size_bytes": _size(files)}
                    log.info("sending a backup", extra=extra)
                    yield _send(file.write_backup(info, files, self._sources.data_key))
        except DiskFullError as error:
            raise _disk_full_error() from error
        except TimeoutError as error:
            message = f"this node could not copy its data within {BACKUP_COPY_S:.0f} s"
            raise Unavailable(message, reason=Reason.BEHIND) from error
        except DatabaseDamagedError:
            raise
        except StorageError as error:  # the state is about to be replaced by a copy from a peer
            raise Unavailable(f"this node cannot copy its state now: {error}", reason=Reason.BEHIND) from error
        finally:
            if file.DOCUMENTS_NAME in files:
                _remove(files[file.DOCUMENTS_NAME])

    def _may_have_run_edits(self) -> bool:
        return self._sources.has_contexts()

    async def _check(self, files: dict[str, Path]) -> None:
        stop = threading.Event()
        try:
            await asyncio.to_thread(_check_rows, files, stop.is_set)
        except DatabaseDamagedError as error:
            raise Corrupt(f"node {self._config.node_id} has damaged data, use another node: {error}") from error
        finally:
            stop.set()

    def _check_space(self) -> None:
        """Refuse a backup whose copies would use the disk reserve, because the node would then refuse writes."""
        free_bytes = self._host.files.free_bytes(self._config.data_folder)
        if free_bytes - self._sources.size_bytes() < self._config.disk_reserve_bytes:
            raise _disk_full_error()

    async def _copy_documents(self) -> Path:
        await self._sources.fetch_edits(BACKUP_EDITS_S)
        target = self._config.data_folder.absolute() / f"{DOCUMENTS_EXPORT_PREFIX}{next(self._numbers)}"
        asked = worker_pb2.CopyDatabase(file=str(target))
        copied = False
        try:
            while True:
                answer = await self._sources.documents.ask(worker_pb2.Request(copy_database=asked))
                if not answer.done.more:
                    copied = True
                    return target
                await asyncio.sleep(_POLL_S)
        finally:
            if not copied:
                await shield(self._drop(target))

    async def _drop(self, target: Path) -> None:
        asked = worker_pb2.CopyDatabase(file=str(target), drop=True)
        with suppress(TallystickError):  # without a worker, nothing writes to the file
            await self._sources.documents.ask(worker_pb2.Request(copy_database=asked))
        _remove(target)

    def _describe(self, files: dict[str, Path], begun_unix_ms: int) -> file.BackupInfo:
        documents = files.get(file.DOCUMENTS_NAME)
        with closing(open_read_only(files[file.STATE_NAME])) as sql:
            position, stored = load_meta(sql).position, load_members(sql)
        members = decode_members(stored) if stored is not None else Members.of(())
        return file.BackupInfo(
            cluster_id=self._config.cluster_id,
            node_id=self._config.node_id,
            group=members.group,
            position=position,
            time_unix_ms=begun_unix_ms,
            version=__version__,
            members=members.node_ids or tuple(sorted(member.node_id for member in self._config.members)),
            # A digest, since the description is readable without a key, and effect keys are derived from this id.
            origin=hashlib.sha256(b"origin" + members.effects_id).hexdigest()[:16] if members.effects_id else "",
            documents_origin="" if documents is None else log_name_of_copy(documents).hex(),
        )


def _check_rows(files: dict[str, Path], should_stop: Callable[[], bool]) -> None:
    if file.DOCUMENTS_NAME in files:
        check_copy(files[file.DOCUMENTS_NAME])
    with closing(open_read_only(files[file.STATE_NAME])) as sql, sql.interruptible(should_stop):
        verify(sql)


async def _send(parts: Iterator[bytes]) -> AsyncGenerator[bytes]:
    """Yield the parts of a backup file, read in a thread."""
    while part := await asyncio.to_thread(next, parts, b""):
        yield part


def _remove(path: Path) -> None:
    with suppress(OSError):
        path.unlink()


def _size(files: dict[str, Path]) -> int:
    return sum(path.stat().st_size for path in files.values())


def _disk_full_error() -> Overloaded:
    return Overloaded("the disk of this node has no space for a copy of its data", reason=Reason.DISK_FULL)
