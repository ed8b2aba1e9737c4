"""Errors of the storage.

OSError
└── DiskFullError            no free space: retry once there is some
StorageError
├── JournalDamagedError      the journal does not match its checksums, or is incomplete: the node refuses to start
├── JournalFailedError       a write or sync failed, or the journal is closed: open the journal again
├── DatabaseDamagedError     the state database does not match its checksums: the node stops
├── DiskFailedError          the disk or the system refuses an operation, and no file is known to be damaged
├── QuarantinedError         the node was taken out of service because its state differed from the other replicas
├── BackupDamagedError       a backup file does not match its checksums: nothing is restored from it
├── UnknownFormatError       written by a newer version
├── WrongDataFolderError     the folder belongs to another cluster or node
├── DataFolderInUseError     another process has locked the folder
└── IdentityDamagedError     identity.json cannot be read
"""

from __future__ import annotations

from pathlib import Path


class DiskFullError(OSError):
    """The disk or the quota has no free space. Nothing was lost; the same write can be retried."""


class StorageError(Exception):
    """Base class of all storage errors except those of the operating system."""


class JournalDamagedError(StorageError):
    """The journal contains damaged data, or data is missing.

    Attributes:
        file: the damaged segment.
        offset: position of the damage in the file, in bytes.
        what: description of the damage.
    """

    def __init__(self, file: Path, offset: int, what: str) -> None:
        super().__init__(f"{file} is damaged at byte {offset}: {what}")
        self.file = file
        self.offset = offset
        self.what = what


class JournalFailedError(StorageError):
    """Writing, syncing or removing failed, so the content of the disk is unknown until the journal is opened again."""


class DatabaseDamagedError(StorageError):
    """The database contains damaged data, or cannot be read although the disk works.

    Attributes:
        path: the database.
        what: description of the damage.
        is_certain: False if only SQLite reports the damage: it reports the same after a single failed read.
            `disk_failures.diagnose` finds out.
    """

    def __init__(self, path: Path, what: str, *, is_certain: bool = True) -> None:
        super().__init__(f"{path} is damaged: {what}")
        self.path = path
        self.what = what
        self.is_certain = is_certain


class DiskFailedError(StorageError):
    """The disk or the system refuses an operation of the database, whose content is not known to be damaged.

    Examples are a read-only file system, a missing folder, too many open files, and a lock of another program.

    Attributes:
        path: the database.
        why: the refused operation.
        is_content_unsure: a read or sync failed, so the database must be closed and read from the disk again.
    """

    def __init__(self, path: Path, why: str, *, is_content_unsure: bool = False) -> None:
        super().__init__(f"{path} cannot be used: {why}. The file is kept: fix the cause and start the node again")
        self.path = path
        self.why = why
        self.is_content_unsure = is_content_unsure


class BackupDamagedError(StorageError):
    """The file is not a backup, or does not match its checksums."""

    def __init__(self, path: Path, what: str) -> None:
        super().__init__(f"{path} is not a complete backup: {what}")


class UnsuitableLibraryError(StorageError):
    """A library on which stored data depends has an unsuitable version."""


class UnknownFormatError(StorageError):
    """This version does not read the format of a file."""


class WrongDataFolderError(StorageError):
    """The data folder belongs to another cluster or node, or contains data but no identity."""


class DataFolderInUseError(StorageError):
    """Another process uses the data folder."""


class IdentityDamagedError(StorageError):
    """The data folder's identity.json cannot be read."""


class QuarantinedError(StorageError):
    """The data folder was closed because the node's state differed from the other replicas."""
