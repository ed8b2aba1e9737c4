"""Adds lines to the chain of a folder: finds its end, starts files, deletes the oldest, and continues after failures.

One thread at a time uses it. A call that raises has lost nothing, and can be repeated.
"""

from __future__ import annotations

import contextlib
import logging
import os
from collections.abc import Sequence
from pathlib import Path
from typing import Final, NamedTuple

from tallystick_node.access.audit import limits
from tallystick_node.access.audit.files import (
    FolderLock,
    LineFile,
    Position,
    file_name,
    load_position,
    numbered_files,
    save_position,
)
from tallystick_node.access.audit.lines import (
    FILE_STARTED,
    FORMAT,
    HASH_MEMBER,
    Head,
    Header,
    chain,
    event_body,
    head_of,
    header_of,
)
from tallystick_node.storage.errors import UnknownFormatError, WrongDataFolderError

log: Final = logging.getLogger(__name__)

_FEWEST_FILES: Final = 4


class ChainWriter:
    """The writing end of a chain. All methods may raise `OSError` and `StorageError`.

    Args:
        head_path: the file for the position, outside of `folder`.

    Attributes:
        synced: the last line that is on the disk.
    """

    def __init__(self, folder: Path, head_path: Path, *, cluster_id: str, node_id: str, kept_bytes: int) -> None:
        self.folder: Final = folder
        self._head_path = head_path
        self._cluster_id = cluster_id
        self._node_id = node_id
        self._kept_bytes = kept_bytes
        self._file_bytes = min(limits.FILE_BYTES, kept_bytes // _FEWEST_FILES)
        self._lock = FolderLock(folder)
        self._file: LineFile | None = None
        self._position = self.synced = Position()
        self._torn_bytes: int | None = None
        self._is_open = False

    def open(self) -> None:
        """Lock the folder, find the end of its chain, and add the event `started`. Does nothing once it succeeded."""
        if self._is_open:
            return
        if self._torn_bytes is None:
            self._torn_bytes = self._resume()
        if self._file is not None and self._surplus(self._file_bytes - self._file.size_bytes):
            self._end_file()  # `audit_kept_bytes` was lowered
        self.write([event_body("started", {"torn_bytes": self._torn_bytes} if self._torn_bytes else {})])
        self._is_open = True

    def write(self, bodies: Sequence[bytes]) -> int:
        """Add the first of these lines, and as many others as fit into its file. Return their number."""
        self._leave_moved_file()
        before = self._position.head
        lines, head = chain(before, bodies, self._file_bytes - self._file.size_bytes) if self._file else (b"", before)
        if self._file is None or not lines:
            self._end_file()
            self._file = self._start_file()
            before = self._position.head
            lines, head = chain(before, bodies, self._file_bytes - self._file.size_bytes)
            if not lines:
                lines, head = chain(before, bodies[:1], limits.LINE_BYTES)
        self._file.append(lines)
        self._position = self._position._replace(head=head)
        return head.n - before.n

    def sync(self) -> None:
        """Return once all lines are on the disk."""
        if self._file is not None and not self._file.is_synced:
            self._leave_moved_file()
        if self._file is not None and not self._file.is_synced:
            self._file.sync()
        if self.synced != self._position:
            self.synced = self._position
            self._save(self.synced)

    def close(self) -> None:
        """Close the file without a sync, and unlock the folder."""
        if self._file is not None:
            self._file.close()
        self._lock.release()

    def _resume(self) -> int:
        self._lock.take()
        saved = load_position(self._head_path)
        found = resume(self.folder, saved, cluster_id=self._cluster_id, node_id=self._node_id)
        self._position = self.synced = found.position
        self._file = LineFile(found.path) if found.path is not None else None
        if found.surprise:
            self._warn(found.surprise)
        return found.torn_bytes

    def _leave_moved_file(self) -> None:
        if self._file is not None and not self._file.is_in_place():
            self._warn(f"another program moved, deleted or changed {self._file.path.name}")
            self._file.leave()
            self._file = None

    def _end_file(self) -> None:
        self.sync()
        if self._file is not None:
            self._file.close()
            self._file = None

    def _start_file(self) -> LineFile:
        """Start the next file. Its first line names the files that are deleted for it, so it is written before."""
        self._lock.take()
        files = numbered_files(self.folder)
        if files:  # the folder may be another one than at the start
            _own_header(files[max(files)], self._node_id)
        number = max([self._position.file, *files]) + 1
        surplus = self._surplus(self._file_bytes)
        self._position = self._position._replace(deleted=max([self._position.deleted, *surplus]))
        head, _, deleted = self._position
        header = Header(FORMAT, number, self._cluster_id, self._node_id, deleted, head.h)
        line, head = chain(head, [event_body(FILE_STARTED, header._asdict())], limits.LINE_BYTES)
        try:
            file = LineFile.create(self.folder / file_name(number), line)
            self._position = self.synced = Position(head, number, deleted)
        finally:  # also on a full disk, to which this gives space
            self._save(self._position)
            self._delete(surplus)
        return file

    def _surplus(self, needed_bytes: int) -> dict[int, Path]:
        """Return the oldest files, which leave no space for so many more bytes."""
        files, surplus = numbered_files(self.folder), {}
        for number, path in reversed(files.items()):
            with contextlib.suppress(FileNotFoundError):
                needed_bytes += path.stat().st_size
            if needed_bytes > self._kept_bytes:
                surplus[number] = path
        return surplus

    def _delete(self, files: dict[int, Path]) -> None:
        """Delete files, oldest first. A failure stops no calls: their lines can still be written."""
        try:
            for number in sorted(files):
                files[number].unlink(missing_ok=True)
        except OSError as error:
            extra = {"event": "audit_not_deleted", "why": str(error)}
            log.warning("could not delete an old file of the audit log", extra=extra)

    def _save(self, position: Position) -> None:
        with contextlib.suppress(OSError):  # it only matters if the newest file is gone too
            save_position(self._head_path, position)

    def _warn(self, why: str) -> None:
        extra = {"event": "audit_files_changed", "folder": str(self.folder), "why": why}
        log.warning("the audit log continues in a new file", extra=extra)


class _ChainEnd(NamedTuple):
    """The place at which a node continues.

    Attributes:
        path: the file to append to; None if a new one is needed.
        torn_bytes: size of the incomplete line that was removed.
        surprise: for the node's log, if the folder is not as this node left it.
    """

    position: Position
    path: Path | None = None
    torn_bytes: int = 0
    surprise: str = ""


def is_torn(rest: bytes) -> bool:
    """Return whether a crash can leave this after the last line end: a part of a line, and zeros after a power cut."""
    written = rest.rstrip(b"\0")
    ending = HASH_MEMBER.search(written)
    return b'{"n":'.startswith(written[:5]) and (ending is None or ending.end() == len(written))


def resume(folder: Path, saved: Position, *, cluster_id: str, node_id: str) -> _ChainEnd:
    """Return the end of the chain in a locked folder.

    - The chain continues from the newest file, or from the saved position if that is further: lines that were removed
      while the node was stopped then show as a gap.
    - Only a line that a crash left incomplete is removed. A file with other damage stays as it is, and the next one
      starts.

    Raises:
        WrongDataFolderError: the files are those of another node.
        UnknownFormatError: a newer version wrote them.
        OSError: the disk refuses an operation.
    """
    files = numbered_files(folder)
    torn_bytes = _remove_unfinished(files, saved)
    if not files:
        return _ChainEnd(saved, None, torn_bytes, "all files were moved or deleted" if saved.file else "")
    number, path = files.popitem()
    header = _own_header(path, node_id)
    head, rest = _end(path)
    deleted = max(saved.deleted, header.deleted if header else 0)
    if head is None or head.n < saved.head.n or (head.n == saved.head.n and head != saved.head):
        position = Position(saved.head, max(number, saved.file), deleted)
        return _ChainEnd(position, None, torn_bytes, f"{path.name} does not end with the last line that was written")
    position = Position(head, number, deleted)
    if header is None or rest is None:
        return _ChainEnd(position, None, torn_bytes, f"{path.name} is damaged")
    _mend(path, rest)
    torn_bytes += len(rest) if head_of(rest.rstrip(b"\0")) is None else 0
    if header.cluster != cluster_id:  # as after a restore
        return _ChainEnd(position, None, torn_bytes, f"the files so far are of cluster {header.cluster}")
    return _ChainEnd(position, path, torn_bytes)


def _remove_unfinished(files: dict[int, Path], saved: Position) -> int:
    """Remove the newest file if a crash came before its first line was complete. Return its size."""
    number = max(files, default=0)
    if number <= saved.file or files[number].stat().st_size > limits.LINE_BYTES:
        return 0
    content = files[number].read_bytes()
    if b"\n" in content or not is_torn(content):
        return 0
    files.pop(number).unlink()
    return len(content)


def _own_header(path: Path, node_id: str) -> Header | None:
    """Return the first line of a file of this node; None if it is damaged. Raises as `resume`."""
    with path.open("rb") as file:
        header = header_of(file.readline(limits.LINE_BYTES))
    if header is not None and header.format != FORMAT:
        raise UnknownFormatError(f"{path} has format {header.format}, but this version writes only {FORMAT}")
    if header is not None and header.node != node_id:
        raise WrongDataFolderError(
            f"{path.parent} has the audit log of node {header.node!r}, but this is node {node_id!r}: give each node an "
            "audit_folder of its own, or move the files away"
        )
    return header


def _end(path: Path) -> tuple[Head | None, bytes | None]:
    """Return the last line that has a hash, and the bytes after the last line end; None for those if it is damaged."""
    with path.open("rb") as file:
        file.seek(max(0, file.seek(0, os.SEEK_END) - 2 * limits.LINE_BYTES))
        *lines, rest = file.read().split(b"\n")
    heads = (head_of(line.rstrip(b"\0\r")) for line in reversed([*lines, rest]))
    is_sound = bool(lines) and head_of(lines[-1]) is not None and is_torn(rest)
    return next(filter(None, heads), None), rest if is_sound else None


def _mend(path: Path, rest: bytes) -> None:
    """Remove an incomplete last line, or complete one that lacks only its line end."""
    if not rest:
        return
    line = rest.rstrip(b"\0")
    is_complete = head_of(line) is not None
    os.truncate(path, path.stat().st_size - len(rest) + (len(line) if is_complete else 0))
    if is_complete:
        with path.open("ab") as file:
            file.write(b"\n")
