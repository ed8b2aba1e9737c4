"""Read the journal when it is opened, and distinguish an incomplete write from damage.

docs/architecture.md lists the tests in their order.

- Only the end of the last segment can be an incomplete write, from a power failure. Everything else is damage.
- Data that may have been acknowledged is never removed: if the two cases look the same, it is damage.
- All data is synced before it is used.
- Segments older than the newest one that starts with a reset are void. They are not read, and some may be missing.
- A missing key is noticed before any file changes.
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Final

from msgspec import Struct

from tallystick_node.storage.encryption.data_keys import DataKeys
from tallystick_node.storage.errors import JournalDamagedError, StorageError
from tallystick_node.storage.files import FileSystem
from tallystick_node.storage.journal.entry_index import EntryIndex
from tallystick_node.storage.journal.records import (
    ALIGNMENT,
    HEADER,
    BadRecordError,
    BaseRecord,
    Entry,
    HardState,
    Header,
    Record,
    RecordCipher,
    ResetRecord,
    decode,
    decode_header,
)
from tallystick_node.storage.journal.segment import (
    PREFIX,
    UNFINISHED,
    ActiveSegment,
    FileHeader,
    SegmentInfo,
    parse_name,
    peek_file_header,
    read_file_header,
)

SECTOR_BYTES: Final = 512
"""Size that a disk writes atomically; larger sectors are multiples of it."""

UNDECIDABLE: Final = "it is unknown whether it was written completely"
"""Damage, or a write that a power failure interrupted. This is very rare, and the node must not guess."""


class RecoveredJournal(Struct):
    """Content of the journal. `void` lists the segments to remove after a reset, oldest first."""

    index: EntryIndex
    hard_state: HardState
    segments: list[SegmentInfo]
    torn_bytes_cut: int
    void: list[Path]


def recover_journal(
    files: FileSystem, folder: Path, data_keys: DataKeys | None = None
) -> tuple[RecoveredJournal, ActiveSegment]:
    """Read the journal of a folder, or create one. Removes an incomplete write at its end.

    Raises:
        KeysError: a segment is encrypted with none of `data_keys`.
        JournalDamagedError, UnknownFormatError: the journal must not be used.
        DiskFullError, OSError: the disk refuses an operation.
    """
    files.make_folder(folder)
    void, paths = _segment_paths(files, folder, data_keys)
    result = RecoveredJournal(EntryIndex(0, 0), HardState(0, None), [], 0, void)
    if not paths:
        data_key = None if data_keys is None else data_keys.newest
        active = ActiveSegment.create(files, folder, 1, BaseRecord(0, 0), result.hard_state, data_key)
        result.segments.append(active.info)
        return result, active
    last = files.open_append(paths[-1])
    try:
        # A killed process may have left unsynced data. It is used from here on, so a power failure must not lose it.
        last.fdatasync()
        files.sync_folder(folder)
        for path in paths:
            torn_bytes = _replay_segment(result, path, files.read(path), data_keys, is_last=path == paths[-1])
            if torn_bytes:
                last.truncate(result.segments[-1].size_bytes)
                last.fdatasync()
                result.torn_bytes_cut = torn_bytes
    except OSError, StorageError:
        last.close()
        raise
    return result, ActiveSegment(last, result.segments[-1])


def _segment_paths(files: FileSystem, folder: Path, data_keys: DataKeys | None) -> tuple[list[Path], list[Path]]:
    """Return the void segments and the valid ones. Removes unfinished files."""
    paths = [folder / name for name in files.list_names(folder) if name.startswith(PREFIX)]
    unfinished = [path for path in paths if path.name.endswith(UNFINISHED)]
    paths = [path for path in paths if not path.name.endswith(UNFINISHED)]
    newest_restart = _first_valid(files, paths, data_keys)
    for path in unfinished:
        files.remove(path)
    void, paths = paths[:newest_restart], paths[newest_restart:]
    expected = parse_name(paths[0])[0] if paths else 0
    for path in paths:
        sequence, _ = parse_name(path)
        if sequence != expected:
            raise JournalDamagedError(path, 0, f"segment {expected} is missing")
        expected += 1
    return void, paths


def _first_valid(files: FileSystem, paths: list[Path], data_keys: DataKeys | None) -> int:
    """Return the position of the newest reset, or 0. Raises KeysError if a segment from there on lacks its key."""
    for at in reversed(range(len(paths))):
        header = peek_file_header(files, paths[at])
        if header is not None:
            header.cipher(paths[at], data_keys)
            if header.restarts:
                return at
    return 0


def read_records(path: Path, data: bytes, data_keys: DataKeys | None) -> tuple[FileHeader, list[Record]]:
    """Return header and records of a segment that has no incomplete write. Raises as `recover_journal` does."""
    header = read_file_header(path, data)
    found = _records(data, header.first_record, header.key, header.cipher(path, data_keys))
    try:
        return header, [record for _, _, record in found]
    except _Unreadable as bad:
        raise JournalDamagedError(path, bad.offset, bad.what) from bad


def _replay_segment(
    result: RecoveredJournal, path: Path, data: bytes, data_keys: DataKeys | None, *, is_last: bool
) -> int:
    """Read one segment into the result, and return the size of the incomplete write at its end."""
    file_header = read_file_header(path, data)
    key, cipher = file_header.key, file_header.cipher(path, data_keys)
    sequence, first_index = parse_name(path)
    end = _replay_head(result, path, data, file_header, cipher)
    base_index = first_index - 1
    try:
        for offset, header, record in _records(data, end, key, cipher):
            _take(result, path, offset, record, sequence, base_index)
            end = offset + header.size_bytes
    except _Unreadable as bad:
        end = bad.offset
        damage = _damage_at(data, end, key) if is_last else "a newer segment follows"
        if damage is not None:
            raise JournalDamagedError(path, end, f"{bad.what}; {damage}") from bad
    result.segments.append(SegmentInfo(path, sequence, base_index, key, end, cipher))
    return len(data) - end


class _Unreadable(Exception):
    def __init__(self, offset: int, what: str) -> None:
        super().__init__(what)
        self.offset = offset
        self.what = what


def _records(data: bytes, start: int, key: int, cipher: RecordCipher | None) -> Iterator[tuple[int, Header, Record]]:
    offset = start
    while offset < len(data):
        try:
            header, record = decode(data, offset, key=key, offset=offset, cipher=cipher)
        except BadRecordError as bad:
            raise _Unreadable(offset, str(bad)) from bad
        yield offset, header, record
        offset += header.size_bytes


def _replay_head(
    result: RecoveredJournal, path: Path, data: bytes, header: FileHeader, cipher: RecordCipher | None
) -> int:
    """Read the base and the hard state of a segment, and return the offset after them."""
    key, start = header.key, header.first_record
    try:
        base_header, base = decode(data, start, key=key, offset=start, cipher=cipher)
        state_at = start + base_header.size_bytes
        state_header, state = decode(data, state_at, key=key, offset=state_at, cipher=cipher)
    except BadRecordError as bad:
        raise JournalDamagedError(path, start, f"the start of the segment: {bad}") from bad
    if not isinstance(base, ResetRecord if header.restarts else BaseRecord) or not isinstance(state, HardState):
        raise JournalDamagedError(path, start, "the segment starts with unexpected records")
    if base.index + 1 != parse_name(path)[1]:
        raise JournalDamagedError(path, start, f"the first index in its name differs from its content, {base.index}")
    _take_base(result, path, start, BaseRecord(base.index, base.term))
    result.hard_state = state
    return state_at + state_header.size_bytes


def _take_base(result: RecoveredJournal, path: Path, offset: int, base: BaseRecord) -> None:
    if not result.segments or base.index < result.index.base_index:
        # This is the first segment, or it replaces all entries of the older ones.
        result.index = EntryIndex(base.index, base.term)
        return
    if base.index > result.index.last_index:
        what = f"it continues after entry {base.index}, but the segment before ends at {result.index.last_index}"
        raise JournalDamagedError(path, offset, what)
    if base.term != result.index.term_at(base.index):
        raise JournalDamagedError(path, offset, f"its base and entry {base.index} have different terms")
    result.index.cut_after(base.index)


def _take(result: RecoveredJournal, path: Path, offset: int, record: Record, sequence: int, base_index: int) -> None:
    match record:
        case HardState():
            result.hard_state = record
        case Entry(index=index, term=term):
            if not base_index < index <= result.index.last_index + 1:
                what = f"entry {index} follows {result.index.last_index} in a segment that starts after {base_index}"
                raise JournalDamagedError(path, offset, what)
            result.index.put(index, term)
            result.index.place(index, sequence, offset)
        case BaseRecord() | ResetRecord():
            raise JournalDamagedError(path, offset, "a base record in the middle of a segment")


def _damage_at(data: bytes, offset: int, key: int) -> str | None:
    """Return why the unreadable bytes at `offset` are damage, or None if they are an incomplete write."""
    later = _synced_later(data, offset, key)
    if later is not None:
        return f"it was synced before the record at byte {later} was written"
    header = decode_header(data, offset, key=key, offset=offset)
    if header is None and len(data) - offset < HEADER.size:
        return None
    end = offset + (HEADER.size if header is None else header.size_bytes)
    if end > len(data):
        return None
    if not _has_hole(data, offset, end):
        return "it was written completely"
    if header is not None and header.has_zeros:
        return UNDECIDABLE
    return None


def _synced_later(data: bytes, offset: int, key: int) -> int | None:
    """Return the offset of the first valid header after `offset` whose flush started later, or None. The bytes at
    `offset` were synced before that flush."""
    for at in range(offset + ALIGNMENT, len(data), ALIGNMENT):
        header = decode_header(data, at, key=key, offset=at)
        if header is not None and header.flush_start > offset:
            return at
    return None


def _has_hole(data: bytes, start: int, end: int) -> bool:
    """Return whether a sector of the record, from `start` on, has only zeros: it was never written."""
    low = start
    while low < end:
        high = min((low // SECTOR_BYTES + 1) * SECTOR_BYTES, len(data))
        if not data[low:high].strip(b"\0"):
            return True
        low = high
    return False
