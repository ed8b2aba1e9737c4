"""Files of the journal.

    journal-<number, 8 digits>-<first index, 20 digits>
    file header   magic 8 | format version u32 | CRC u32 | number u64 | salt 8, or 16 if it is encrypted
    BASE (or RESTART), HARD_STATE   the state before the first entry, so that older segments can be removed
    ENTRY, HARD_STATE ...

- A segment is created by rename, after its start is synced, so it never has an incomplete start.
- All entries of a segment come after its base.
- A segment that starts with RESTART has format 2, all others format 1, because older versions must refuse RESTART.
  Encrypted ones have the formats 4 and 3. Their salt names the data key, and determines the segment's key.
"""

from __future__ import annotations

import contextlib
import re
import secrets
import struct
import zlib
from collections.abc import Iterable
from pathlib import Path
from typing import Final, NamedTuple

from msgspec import Struct

from tallystick_node.storage.encryption.data_keys import ID_BYTES, SALT_BYTES, DataKey, DataKeys
from tallystick_node.storage.encryption.errors import KeyUnavailableError
from tallystick_node.storage.errors import DiskFullError, JournalDamagedError, JournalFailedError, UnknownFormatError
from tallystick_node.storage.files import AppendFile, FileSystem
from tallystick_node.storage.journal.records import BaseRecord, HardState, Record, RecordCipher, ResetRecord, encode

FORMAT_VERSION: Final = 1
RESTART_FORMAT_VERSION: Final = 2
ENCRYPTED_FORMAT_VERSION: Final = 3
ENCRYPTED_RESTART_FORMAT_VERSION: Final = 4
PREFIX: Final = "journal-"
UNFINISHED: Final = ".new"
"""Suffix of a new segment until its start is synced."""

_MAGIC: Final = b"TLYJRNL\n"
_BEFORE_SALT: Final = struct.Struct("<8sIIQ")
_PLAIN_SALT_BYTES: Final = 8
_NAME: Final = re.compile(PREFIX + r"(\d{8})-(\d{20})")


class FileHeader(NamedTuple):
    """The header of a segment file; `data` is its bytes."""

    data: bytes
    version: int
    sequence: int
    salt: bytes

    @property
    def key(self) -> int:
        """The seed of the segment's CRCs."""
        return zlib.crc32(self.salt)

    @property
    def first_record(self) -> int:
        """Offset of the first record."""
        return len(self.data)

    @property
    def restarts(self) -> bool:
        """Whether the segment starts with a reset, which makes all older ones void."""
        return self.version in {RESTART_FORMAT_VERSION, ENCRYPTED_RESTART_FORMAT_VERSION}

    @property
    def data_key_id(self) -> bytes | None:
        """Id of the segment's data key, or None if it is plain."""
        return self.salt[:ID_BYTES] if self.version >= ENCRYPTED_FORMAT_VERSION else None

    def cipher(self, path: Path, data_keys: DataKeys | None) -> RecordCipher | None:
        """Return the cipher of the segment, or None if it is plain. Raises KeysError if its key is not given."""
        if self.data_key_id is None:
            return None
        if data_keys is None:
            raise KeyUnavailableError(
                f"{path} is encrypted, but no key is given: it needs the folder's keyring and its master key"
            )
        return RecordCipher(data_keys.file_key("journal", self.salt, path), self.data)


class SegmentInfo(Struct, frozen=True):
    """A segment: `key` seeds its CRCs, `size_bytes` is its written size, `cipher` is None if it is plain."""

    path: Path
    sequence: int
    base_index: int
    key: int
    size_bytes: int
    cipher: RecordCipher | None


def parse_name(path: Path) -> tuple[int, int]:
    """Return the number and the first index in a segment's name. Raises JournalDamagedError for other names."""
    match = _NAME.fullmatch(path.name)
    if match is None:
        raise JournalDamagedError(path, 0, "its name is not that of a segment")
    return int(match[1]), int(match[2])


def _file_header(version: int, sequence: int, salt: bytes) -> FileHeader:
    crc = zlib.crc32(_BEFORE_SALT.pack(_MAGIC, version, 0, sequence) + salt)
    return FileHeader(_BEFORE_SALT.pack(_MAGIC, version, crc, sequence) + salt, version, sequence, salt)


def new_file_header(
    sequence: int, data_key: DataKey | None, *, restarts: bool
) -> tuple[FileHeader, RecordCipher | None]:
    """Return header and cipher for a new segment. Without `data_key` it is plain."""
    if data_key is None:
        version = RESTART_FORMAT_VERSION if restarts else FORMAT_VERSION
        return _file_header(version, sequence, secrets.token_bytes(_PLAIN_SALT_BYTES)), None
    key = data_key.file_key("journal")
    version = ENCRYPTED_RESTART_FORMAT_VERSION if restarts else ENCRYPTED_FORMAT_VERSION
    header = _file_header(version, sequence, key.salt)
    return header, RecordCipher(key, header.data)


def read_file_header(path: Path, data: bytes) -> FileHeader:
    """Decode the header of a segment from the first bytes of the file.

    Raises:
        UnknownFormatError: it has another format version.
        JournalDamagedError: it is not a segment, or its name does not match.
    """
    if len(data) < _BEFORE_SALT.size + _PLAIN_SALT_BYTES:
        raise JournalDamagedError(path, len(data), "the file ends inside its header")
    magic: bytes
    version: int
    sequence: int
    magic, version, _, sequence = _BEFORE_SALT.unpack_from(data)
    if magic != _MAGIC:
        raise JournalDamagedError(path, 0, "it does not start like a segment")
    if not FORMAT_VERSION <= version <= ENCRYPTED_RESTART_FORMAT_VERSION:
        raise UnknownFormatError(
            f"{path} has journal format {version}, but this version reads only formats {FORMAT_VERSION} "
            f"to {ENCRYPTED_RESTART_FORMAT_VERSION}: run the version that wrote it, or a newer one"
        )
    end = _BEFORE_SALT.size + (SALT_BYTES if version >= ENCRYPTED_FORMAT_VERSION else _PLAIN_SALT_BYTES)
    header = _file_header(version, sequence, data[_BEFORE_SALT.size : end])
    if data[:end] != header.data:
        raise JournalDamagedError(path, 0, "the CRC does not match the file's header")
    if sequence != parse_name(path)[0]:
        raise JournalDamagedError(path, 0, f"its name and its header, {sequence}, have different segment numbers")
    return header


def peek_file_header(files: FileSystem, path: Path) -> FileHeader | None:
    """Read only the header of a segment. None if it is damaged or unknown: reading the segment raises the error."""
    try:
        return read_file_header(path, files.read_at(path, 0, _BEFORE_SALT.size + SALT_BYTES))
    except JournalDamagedError, UnknownFormatError:
        return None


def _encode_all(
    records: Iterable[Record], key: int, start: int, cipher: RecordCipher | None
) -> tuple[bytes, list[int]]:
    parts: list[bytes] = []
    offsets: list[int] = []
    end = start
    for record in records:
        offsets.append(end)
        parts.append(encode(record, key=key, offset=end, flush_start=start, cipher=cipher))
        end += len(parts[-1])
    return b"".join(parts), offsets


class ActiveSegment:
    """The segment that is being written. Only one thread may use it at a time.

    Attributes:
        info: the segment, with the size of its synced data.
    """

    def __init__(self, file: AppendFile, info: SegmentInfo) -> None:
        self._file = file
        self.info = info

    @classmethod
    def create(
        cls,
        files: FileSystem,
        folder: Path,
        sequence: int,
        base: BaseRecord | ResetRecord,
        hard_state: HardState,
        data_key: DataKey | None,
    ) -> ActiveSegment:
        """Create a segment and sync it. Without `data_key` it is plain.

        Raises:
            DiskFullError: nothing was created; retry later.
            JournalBroken: any other failure.
        """
        path = folder / f"{PREFIX}{sequence:08}-{base.index + 1:020}"
        unfinished = path.with_name(path.name + UNFINISHED)
        header, cipher = new_file_header(sequence, data_key, restarts=isinstance(base, ResetRecord))
        key, start = header.key, header.first_record
        records, _ = _encode_all([base, hard_state], key, start, cipher)
        try:
            file = write_unfinished(files, unfinished, header.data + records)
            files.replace(unfinished, path)
        except DiskFullError:
            _remove(files, unfinished)
            raise
        except OSError as error:
            raise JournalFailedError(f"creating {path} failed: {error}") from error
        try:
            files.sync_folder(folder)
        except OSError as error:
            raise JournalFailedError(f"syncing {folder} failed: {error}") from error
        return cls(file, SegmentInfo(path, sequence, base.index, key, start + len(records), cipher))

    def append(self, records: Iterable[Record]) -> list[int]:
        """Write and sync records, and return their offsets.

        Raises:
            DiskFullError: nothing was written; retry later.
            JournalBroken: it is unknown which of them are on disk.
        """
        info = self.info
        data, offsets = _encode_all(records, info.key, info.size_bytes, info.cipher)
        try:
            self._file.write(data)
        except DiskFullError:
            self._truncate_to_size()
            raise
        except OSError as error:
            raise JournalFailedError(f"writing {info.path} failed: {error}") from error
        try:
            self._file.fdatasync()
        except OSError as error:
            # A failed sync is never retried: the kernel may have dropped the pages and marked them as clean.
            raise JournalFailedError(f"syncing {info.path} failed: {error}") from error
        size_bytes = info.size_bytes + len(data)
        self.info = SegmentInfo(info.path, info.sequence, info.base_index, info.key, size_bytes, info.cipher)
        return offsets

    def close(self) -> None:
        """Close the file."""
        self._file.close()

    def _truncate_to_size(self) -> None:
        try:
            self._file.truncate(self.info.size_bytes)
        except OSError as error:
            raise JournalFailedError(f"truncating {self.info.path} failed: {error}") from error


def write_unfinished(files: FileSystem, path: Path, data: bytes) -> AppendFile:
    """Write and sync a segment that doesn't have its name yet, and return it open."""
    file = files.open_append(path)
    try:
        file.truncate(0)
        file.write(data)
        file.fdatasync()
    except OSError:
        file.close()
        raise
    return file


def _remove(files: FileSystem, path: Path) -> None:
    try:
        with contextlib.suppress(FileNotFoundError):
            files.remove(path)
    except OSError as error:
        raise JournalFailedError(f"removing {path} failed: {error}") from error
