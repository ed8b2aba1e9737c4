"""Which data key each file of a folder has, and which leftovers stay plain. Needs no key."""

from __future__ import annotations

import contextlib
from collections.abc import Collection
from pathlib import Path
from typing import Final

from tallystick._sqlcipher import PLAIN_START
from tallystick_node.storage.encryption.data_keys import ID_BYTES, SALT_BYTES
from tallystick_node.storage.encryption.databases import DATABASE_NAMES, KEPT_PATTERNS
from tallystick_node.storage.encryption.encrypted_file import MAGIC
from tallystick_node.storage.encryption.keyring import KEYRING_NAME
from tallystick_node.storage.files import RealFiles
from tallystick_node.storage.journal.segment import PREFIX, UNFINISHED, peek_file_header
from tallystick_node.storage.replaced_folder import KEPT_PREFIX

JOURNAL_NAME: Final = "journal"


def key_ids_of_files(folder: Path) -> dict[Path, bytes | None]:
    """Return the id of the data key of each database and journal segment; None for a plain one.

    This process must have none of the databases open, since closing a file releases its locks.
    """
    found: dict[Path, bytes | None] = {}
    for path in (folder / name for name in DATABASE_NAMES):
        salt = _start(path, SALT_BYTES)
        if len(salt) == SALT_BYTES and any(salt):
            found[path] = None if salt == PLAIN_START else salt[:ID_BYTES]
    for path in sorted(folder.glob(f"{JOURNAL_NAME}/{PREFIX}*")):
        with contextlib.suppress(FileNotFoundError):  # a running node has removed it
            header = None if path.name.endswith(UNFINISHED) else peek_file_header(RealFiles(), path)
            if header is not None:
                found[path] = header.data_key_id
    return found


def _start(path: Path, size_bytes: int) -> bytes:
    try:
        with path.open("rb") as file:
            return file.read(size_bytes)
    except FileNotFoundError:
        return b""


def plain_kept_files(folder: Path, key_ids: Collection[bytes]) -> list[Path]:
    """Return the damaged databases and quarantined updates that are not encrypted."""
    kept = (path for pattern in KEPT_PATTERNS for path in folder.glob(pattern))
    files = (path for path in kept if path.is_file() and not path.name.endswith(("-wal", "-shm")))
    return [path for path in files if _start(path, ID_BYTES) not in {b"", MAGIC, *key_ids}]


def replaced_folders(folder: Path) -> list[Path]:
    """Return the folders with content from before the node was replaced. Each has its own keyring, or is plain."""
    return sorted(filter(Path.is_dir, folder.glob(f"{KEPT_PREFIX}*")))


def plain_leftovers(folder: Path) -> list[Path]:
    """Return the replaced folders that are not encrypted. The node never reads them, and doesn't convert them."""
    return [
        kept
        for kept in replaced_folders(folder)
        if not (kept / KEYRING_NAME).exists() or None in key_ids_of_files(kept).values()
    ]
