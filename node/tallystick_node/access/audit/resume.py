"""Finds the end of the chain when a node starts.

- The chain continues from the newest file, or from the saved position if that is further: lines that were removed
  while the node was stopped then show as a gap.
- Only a line that a crash left incomplete is removed. A file with other damage stays as it is, and the next one starts.
"""

from __future__ import annotations

import os
from pathlib import Path
from typing import NamedTuple

from tallystick_node.access.audit import limits
from tallystick_node.access.audit.files import Position, numbered_files
from tallystick_node.access.audit.lines import FORMAT, HASH_MEMBER, Head, Header, head_of, header_of
from tallystick_node.storage.errors import UnknownFormatError, WrongDataFolderError


class Resumed(NamedTuple):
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


def resume(folder: Path, saved: Position, *, cluster_id: str, node_id: str) -> Resumed:
    """Return the end of the chain in a locked folder.

    Raises:
        WrongDataFolderError: the files are those of another node.
        UnknownFormatError: a newer version wrote them.
        OSError: the disk refuses an operation.
    """
    files = numbered_files(folder)
    torn_bytes = _remove_unfinished(files, saved)
    if not files:
        return Resumed(saved, None, torn_bytes, "all files were moved or deleted" if saved.file else "")
    number, path = files.popitem()
    header = own_header(path, node_id)
    head, rest = _end(path)
    deleted = max(saved.deleted, header.deleted if header else 0)
    if head is None or head.n < saved.head.n or (head.n == saved.head.n and head != saved.head):
        position = Position(saved.head, max(number, saved.file), deleted)
        return Resumed(position, None, torn_bytes, f"{path.name} does not end with the last line that was written")
    position = Position(head, number, deleted)
    if header is None or rest is None:
        return Resumed(position, None, torn_bytes, f"{path.name} is damaged")
    _mend(path, rest)
    torn_bytes += len(rest) if head_of(rest.rstrip(b"\0")) is None else 0
    if header.cluster != cluster_id:  # as after a restore
        return Resumed(position, None, torn_bytes, f"the files so far are of cluster {header.cluster}")
    return Resumed(position, path, torn_bytes)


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


def own_header(path: Path, node_id: str) -> Header | None:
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
