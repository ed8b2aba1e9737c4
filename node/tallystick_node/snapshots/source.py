"""Create temporary copies of the state for peers and backups."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from pathlib import Path

from msgspec import Struct

from tallystick._common.shield import shield
from tallystick_node.storage.encryption.data_keys import FileKey
from tallystick_node.storage.encryption.database_keys import keys_for
from tallystick_node.storage.encryption.databases import database_key
from tallystick_node.storage.errors import DatabaseDamagedError, DiskFailedError, DiskFullError, StorageError
from tallystick_node.storage.state.database import Database
from tallystick_node.storage.state.install import EXPORT_PREFIX
from tallystick_node.versions import NEWEST_VERSION, Since


class StateCopy(Struct, frozen=True):
    """A copy of the state in a file that does not change. Entry `index` of `term` is the last one applied.

    `key` opens this file and no other; it is None if the file is plain.
    """

    path: Path
    index: int
    term: int
    size_bytes: int
    key: FileKey | None = None


class SnapshotCopies:
    """Creates copies of the node's database, one at a time.

    Args:
        on_damage: called when the database is damaged, or may be.
        version: returns the newest peer version that every member reads, which decides the format of the copies.
    """

    def __init__(
        self,
        folder: Path,
        database: Database,
        on_damage: Callable[[StorageError], None],
        version: Callable[[], int] = lambda: NEWEST_VERSION,
    ) -> None:
        self._folder = folder
        self._database = database
        self._on_damage = on_damage
        self._version = version
        self._numbers = itertools.count(1)

    @property
    def is_encrypted(self) -> bool:
        """Whether the copies are encrypted."""
        return keys_for(self._folder / EXPORT_PREFIX) is not None

    def _copy(self, path: Path, version: int) -> StateCopy:
        made = self._database.export(path, is_for_older=version < Since.STATE_FORMAT_7)
        return StateCopy(
            path, made.index, made.term, made.size_bytes, database_key(path) if self.is_encrypted else None
        )

    @asynccontextmanager
    async def open(self, reach_index: int) -> AsyncIterator[StateCopy]:
        """Create a consistent copy on entering, and remove it on leaving or cancellation.

        If the state ends before `reach_index`, nothing is copied, so the caller must check the `index` of the result.

        Raises:
            DiskFullError: there is no space for a copy.
            ExportStopped: this node's own state is about to be replaced.
            DatabaseDamagedError: the state is damaged. `on_damage` was called.
            DiskFailedError: the disk or the system refused an operation. `on_damage` was called if the state may be
                damaged.
        """
        path = self._folder / f"{EXPORT_PREFIX}{next(self._numbers)}"
        if self._database.applied_index < reach_index:
            yield StateCopy(path, self._database.applied_index, self._database.applied_term, 0)
            return
        with suppress(DiskFullError):  # then the copy ends at the last commit
            self._database.commit()
        making = asyncio.ensure_future(asyncio.to_thread(self._copy, path, self._version()))
        try:
            yield await shield(making)
        except DatabaseDamagedError as error:
            self._on_damage(error)
            raise
        except DiskFailedError as error:
            if error.is_content_unsure:
                self._on_damage(error)
            raise
        finally:
            if not making.done():
                await asyncio.wait((making,))  # the thread cannot be cancelled, and its file must be removed
            with suppress(OSError):
                path.unlink()
