"""A file for a download that can be continued after an interruption.

- Until it is complete, the data are beside the target file, under a name with the payload's id. Existing data are used
  as far as their chunks match the manifest.
- The complete file is synced and then renamed, so the target is never incomplete.
"""

from __future__ import annotations

import hashlib
import os
from collections.abc import Sequence
from pathlib import Path
from typing import BinaryIO, Final

from tallystick._os.system import OPEN_OR_CREATE, sync_file, sync_folder
from tallystick.payloads.manifest import Chunk

_ID_CHARS: Final = 16


def partial_path(path: Path, payload_id: bytes) -> Path:
    """Return the path of the file until it is complete."""
    return path.with_name(f"{path.name}.{payload_id.hex()[:_ID_CHARS]}.part")


class PartialFile:
    """Writes a download to a file. All methods block."""

    def __init__(self, path: Path, payload_id: bytes) -> None:
        self._path = path
        self._part = partial_path(path, payload_id)
        self._file: BinaryIO | None = None

    def open(self, manifest: Sequence[Chunk]) -> int:
        """Open the file, and return the number of complete chunks in it. Writing continues after them."""
        descriptor = os.open(self._part, OPEN_OR_CREATE, 0o666)
        file = self._file = os.fdopen(descriptor, "r+b")
        begin = 0
        for count, chunk in enumerate(manifest):
            if hashlib.sha256(file.read(chunk.size_bytes)).digest() != chunk.hash:
                file.seek(begin)
                return count
            begin += chunk.size_bytes
        return len(manifest)

    def write(self, data: bytes) -> None:
        """Write the next chunk."""
        self._open_file().write(data)

    def finish(self, size_bytes: int) -> None:
        """Sync the complete file, and rename it to its final path."""
        file = self._open_file()
        file.flush()
        file.truncate(size_bytes)
        sync_file(file.fileno())
        self.close()
        self._part.replace(self._path)
        sync_folder(self._path.parent)

    def close(self) -> None:
        """Close the file, and keep it for a later attempt."""
        file, self._file = self._file, None
        if file is not None:
            file.close()

    def _open_file(self) -> BinaryIO:
        if self._file is None:
            raise RuntimeError("the payload is not open")
        return self._file
