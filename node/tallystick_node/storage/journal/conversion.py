"""Convert a journal that is not open: encrypt it, make it plain, or give it another key.

Each segment is replaced by a rename and names its key in its header. So after a crash the journal has all its entries,
and the next conversion continues.
"""

from __future__ import annotations

import contextlib
import os
from pathlib import Path

from tallystick_node.storage.encryption.data_keys import DataKey, DataKeys
from tallystick_node.storage.files import FileSystem, RealFiles
from tallystick_node.storage.journal.records import encode
from tallystick_node.storage.journal.recovery import read_records, recover_journal
from tallystick_node.storage.journal.segment import (
    PREFIX,
    UNFINISHED,
    new_file_header,
    peek_file_header,
    write_unfinished,
)


def convert_journal(files: FileSystem, folder: Path, data_keys: DataKeys | None, *, target: DataKey | None) -> None:
    """Write each segment again that doesn't have `target`. Needs free space for one segment.

    If all have it, only their headers are read. A missing or empty folder stays as it is.

    Args:
        data_keys: the keys that segments may have now, in addition to `target`.
        target: None makes them plain.

    Raises:
        KeysError: a segment has none of the keys. No file has changed.
        JournalDamagedError, UnknownFormatError: the journal must not be used. No segment was converted.
        DiskFullError, OSError: the disk refuses an operation. Call it again.
    """
    try:
        paths = [folder / name for name in files.list_names(folder) if name.startswith(PREFIX)]
    except FileNotFoundError:
        return
    segments = [path for path in paths if not path.name.endswith(UNFINISHED)]
    if not segments:
        return
    if segments == paths and all(_has_key(files, path, target) for path in paths):
        files.sync_folder(folder)  # a killed process may have left its last rename unsynced
        return
    if target is not None:
        data_keys = DataKeys((*(data_keys.keys if data_keys else ()), target))
    recovered, active = recover_journal(files, folder, data_keys)
    active.close()
    for path in recovered.void:
        files.remove(path)
        files.sync_folder(folder)
    for segment in recovered.segments:
        if not _has_key(files, segment.path, target):
            _replace(files, segment.path, _converted(files, segment.path, data_keys, target))


def _has_key(files: FileSystem, path: Path, key: DataKey | None) -> bool:
    header = peek_file_header(files, path)
    return header is not None and header.data_key_id == (None if key is None else key.stored.key_id)


def _converted(files: FileSystem, path: Path, data_keys: DataKeys | None, target: DataKey | None) -> bytes:
    old, records = read_records(path, files.read(path), data_keys)
    header, cipher = new_file_header(old.sequence, target, restarts=old.restarts)
    key, parts, end = header.key, [header.data], header.first_record
    for record in records:
        # All are synced before the file gets its name. As flushes of their own, none but the last can look torn.
        parts.append(encode(record, key=key, offset=end, flush_start=end, cipher=cipher))
        end += len(parts[-1])
    return b"".join(parts)


def _replace(files: FileSystem, path: Path, data: bytes) -> None:
    unfinished = path.with_name(path.name + UNFINISHED)
    try:
        write_unfinished(files, unfinished, data).close()
        if isinstance(files, RealFiles) and os.geteuid() == 0:  # the node may run as another user
            old = path.stat()
            os.chown(unfinished, old.st_uid, old.st_gid)
        files.replace(unfinished, path)
    except OSError:
        with contextlib.suppress(OSError):  # the first error is the one to report
            files.remove(unfinished)
        raise
    files.sync_folder(path.parent)
