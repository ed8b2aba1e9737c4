"""Start a replaced node with an empty data folder, and keep its old content in a subfolder.

    replaced.json        format, data_id: the folder that the cluster no longer accepts
    replaced-DATA_ID/    its content; operators may remove it

identity.json is moved last. Until then the folder has its old identity, and the next start continues the move.
"""

from __future__ import annotations

import contextlib
import json
from pathlib import Path
from typing import Final

from tallystick_node.storage.files import FileSystem, write_whole

FORMAT_VERSION: Final = 1
REPLACED_NAME: Final = "replaced.json"
KEPT_PREFIX: Final = "replaced-"
UNKNOWN_DATA_ID: Final = "unknown"
"""Stands for the former folder, if any, of a node that joined with an empty one."""

_JOURNAL_NAME: Final = "journal"
_STAYING: Final = frozenset({"LOCK", "identity.json"})


def is_of_replacement(name: str) -> bool:
    """Return whether a name in a data folder is one of these."""
    return name.startswith((REPLACED_NAME, KEPT_PREFIX))


def is_of_audit(name: str) -> bool:
    """Return whether a name in a data folder belongs to the audit log, which outlasts the node's data."""
    return name == "audit" or name.startswith(("audit-", ".audit."))


def mark_replaced(files: FileSystem, folder: Path, data_id: str) -> None:
    """Make the next start begin with an empty folder, if the folder still has this id.

    Raises:
        DiskFullError, OSError: the file could not be written.
    """
    content = {"format": FORMAT_VERSION, "data_id": data_id}
    write_whole(files, folder / REPLACED_NAME, json.dumps(content).encode() + b"\n")


def replaced_data_id(files: FileSystem, folder: Path) -> str:
    """Return the id of the folder that was replaced last, or an empty string."""
    try:
        found: object = json.loads(files.read(folder / REPLACED_NAME))
    except FileNotFoundError, ValueError:
        return ""
    return str(found.get("data_id", "")) if isinstance(found, dict) else ""


def move_replaced_data(files: FileSystem, folder: Path, data_id: str) -> Path:
    """Move the content of the data folder into a subfolder, and return that. This process must have locked the folder.

    Raises:
        OSError: the disk refuses an operation; a later call continues the move.
    """
    kept = folder / f"{KEPT_PREFIX}{data_id}"
    files.make_folder(kept)
    for name in files.list_names(folder):
        if name not in _STAYING and not is_of_replacement(name) and not is_of_audit(name):
            files.replace(folder / name, kept / name)
    with contextlib.suppress(FileNotFoundError):  # the simulated disk has the journal in a separate folder
        for name in files.list_names(folder / _JOURNAL_NAME):
            files.replace(folder / _JOURNAL_NAME / name, kept / _JOURNAL_NAME / name)
        files.sync_folder(folder / _JOURNAL_NAME)
        files.sync_folder(kept / _JOURNAL_NAME)
    files.sync_folder(kept)
    files.replace(folder / "identity.json", kept / "identity.json")
    files.sync_folder(folder)
    return kept
