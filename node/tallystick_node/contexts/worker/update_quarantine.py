"""Keeps updates that crashed the worker for inspection, as `<time>-<sha256>.bin` and `.json`.

The folder is limited by `KEPT_FILES` and `KEPT_BYTES`: the oldest updates are deleted. After a restart, the node
reads the hashes from it, and refuses these updates again. All methods block.

With data keys, both are encrypted files, which `tallystick keys open` reads.
"""

from __future__ import annotations

import contextlib
import json
import re
from pathlib import Path
from typing import Final

from tallystick._common.private_files import open_private
from tallystick_node.contexts.worker.crash_tracker import CrashCause
from tallystick_node.contexts.worker.limits import KEPT_BYTES, KEPT_FILES
from tallystick_node.storage.encryption.data_keys import DataKeys
from tallystick_node.storage.encryption.encrypted_file import encrypt

FOLDER_NAME: Final = "aside"
_NAME: Final = re.compile(r"[0-9]+-([0-9a-f]{64})\.json")


class UpdateQuarantine:
    """The folder of quarantined updates."""

    def __init__(self, folder: Path, data_keys: DataKeys | None = None) -> None:
        self.folder = folder / FOLDER_NAME
        self._data_keys = data_keys

    def sums(self) -> list[bytes]:
        """Return the hashes of the updates, oldest first."""
        return [bytes.fromhex(found[1]) for path in self._records() if (found := _NAME.fullmatch(path.name))]

    def put(self, cause: CrashCause, how: str, unix_ms: int) -> Path:
        """Store an update; return the path of its record.

        Raises:
            OSError: it cannot be written.
        """
        self.folder.mkdir(parents=True, exist_ok=True, mode=0o700)
        merge = cause.request.merge
        record = self.folder / f"{unix_ms:015d}-{cause.sum.hex()}.json"
        self._write(record.with_suffix(".bin"), merge.update)  # empty if the update was uploaded in chunks
        edit = merge.edit
        self._write(
            record,
            json.dumps(
                {
                    "guid": cause.document.guid.hex(),
                    "epoch": cause.document.epoch,
                    "sha256": cause.sum.hex(),
                    "size_bytes": len(merge.update),
                    "origin": int(merge.origin),
                    "actor": edit.actor,
                    "cause": edit.cause,
                    "node_id": edit.node_id,
                    "writer": edit.writer,
                    "time_unix_ms": unix_ms,
                    "how": how,
                }
            ).encode(),
        )
        self._prune()
        return record

    def _write(self, path: Path, content: bytes) -> None:
        with open_private(path, "wb") as file:
            file.write(content if self._data_keys is None else encrypt(content, self._data_keys.newest))

    def _records(self) -> list[Path]:
        return sorted(self.folder.glob("*.json")) if self.folder.is_dir() else []

    def _prune(self) -> None:
        size_bytes = 0
        for count, record in enumerate(reversed(self._records()), start=1):
            update = record.with_suffix(".bin")
            with contextlib.suppress(FileNotFoundError):
                size_bytes += update.stat().st_size
            if count > KEPT_FILES or size_bytes > KEPT_BYTES:
                update.unlink(missing_ok=True)
                record.unlink()
