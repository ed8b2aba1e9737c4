"""Identity and lock of a data folder.

    identity.json   format, cluster_id, node_id, created, data_id, incarnation; in format 2 keyring_id, converting
    LOCK            locked with flock while a process uses the folder; contains its pid

- The first start binds a folder to one cluster and one node permanently. A copy of the folder has the same `data_id`.
- `incarnation` is on disk before it is used, so no two runs on a folder have the same.
- A folder with data but without an identity is refused, because its owner is unknown.
- Only an encrypted folder has format 2, so that older versions refuse it instead of taking its files for damaged.
"""

from __future__ import annotations

import contextlib
import fcntl
import json
import os
import secrets
from collections.abc import Iterator
from dataclasses import asdict, dataclass, replace
from datetime import UTC, datetime
from pathlib import Path
from types import TracebackType
from typing import Final

from tallystick_node.storage.errors import (
    DataFolderInUseError,
    IdentityDamagedError,
    UnknownFormatError,
    WrongDataFolderError,
)
from tallystick_node.storage.files import RealFiles, write_whole
from tallystick_node.storage.quarantine import check_not_quarantined
from tallystick_node.storage.replaced_folder import is_of_audit, is_of_replacement

FORMAT_VERSION: Final = 1
ENCRYPTED_FORMAT_VERSION: Final = 2
IDENTITY_NAME: Final = "identity.json"
LOCK_NAME: Final = "LOCK"
FOLDER_NODE_ID: Final = "local"
"""Node id of the only node of a store in a folder."""

_UNFINISHED_NAME: Final = IDENTITY_NAME + ".new"
REFUSED_PIN_NAME: Final = "refused-pin.json"
"""Says that a hardware token has refused a PIN. It may be written before the folder has an identity."""
RESTORING_NAME: Final = "restoring"
"""The folder in which a restore makes its files. It is removed last."""
_NOT_DATA: Final = frozenset({LOCK_NAME, REFUSED_PIN_NAME, _UNFINISHED_NAME, "lost+found"})
_MAX_LOCK_BYTES: Final = 32


@dataclass(frozen=True, slots=True)
class StoredIdentity:
    """Content of identity.json, in the order of the file.

    Attributes:
        keyring_id: empty for a plain folder.
        converting: some files may be plain, although the folder has a keyring.
    """

    cluster_id: str
    node_id: str
    created: str
    data_id: str
    incarnation: int
    keyring_id: str = ""
    converting: bool = False


class Identity:
    """A data folder, locked by this process until `close`.

    Attributes:
        cluster_id: the cluster that the folder belongs to.
        node_id: the node that the folder belongs to.
        created: when the folder was created, ISO 8601 in UTC.
        data_id: 16 random bytes in hex, generated with the folder.
        incarnation: number of times that the folder was opened.
    """

    def __init__(self, stored: StoredIdentity, lock_fd: int) -> None:
        self.cluster_id: str = stored.cluster_id
        self.node_id: str = stored.node_id
        self.created: str = stored.created
        self.data_id: str = stored.data_id
        self.incarnation: int = stored.incarnation
        self._lock_fd: int | None = lock_fd

    def close(self) -> None:
        """Unlock the folder. Further calls do nothing."""
        if self._lock_fd is not None:
            os.close(self._lock_fd)
            self._lock_fd = None

    def __enter__(self) -> Identity:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()


def open_identity(folder: Path, *, cluster_id: str, node_id: str) -> Identity:
    """Lock the folder for this process. A new folder is created and bound to the cluster and node.

    Raises:
        DataFolderInUseError: another process has locked it.
        WrongDataFolderError: it belongs to another cluster or node, or contains data but no identity.
        Quarantined: it was closed because its state differed from the other replicas.
        IdentityDamagedError, UnknownFormatError: identity.json cannot be read.
        DiskFullError, OSError: the disk refuses an operation.
    """
    files = RealFiles()
    files.make_folder(folder)
    lock_fd = _lock(folder)
    with contextlib.ExitStack() as undo:
        undo.callback(os.close, lock_fd)
        stored = _read(folder / IDENTITY_NAME)
        if stored is None:
            _check_empty(files, folder)
            stored = _new(cluster_id, node_id)
        _check_owner(folder, stored, cluster_id, node_id)
        check_not_quarantined(folder)
        stored = replace(stored, incarnation=stored.incarnation + 1)
        _write(files, folder, stored)
        undo.pop_all()
    return Identity(stored, lock_fd)


def stored_cluster_id(folder: Path) -> str | None:
    """Return the cluster that a data folder belongs to, or None for a new folder. Takes no lock.

    Raises:
        IdentityDamagedError, UnknownFormatError: identity.json cannot be read.
    """
    stored = _read(folder / IDENTITY_NAME)
    return stored.cluster_id if stored is not None else None


def read_identity(folder: Path) -> StoredIdentity | None:
    """Return the content of identity.json, or None for a new folder. Takes no lock. Raises as `stored_cluster_id`."""
    return _read(folder / IDENTITY_NAME)


def set_keyring(folder: Path, keyring_id: str, *, converting: bool = False) -> None:
    """Name the keyring in the identity of a locked folder; an empty id makes it that of a plain folder."""
    stored = read_identity(folder)
    if stored is None:
        raise WrongDataFolderError(f"{folder} has no {IDENTITY_NAME}: it is not the data folder of a node")
    _write(RealFiles(), folder, replace(stored, keyring_id=keyring_id, converting=converting))


def _lock(folder: Path) -> int:
    path = folder / LOCK_NAME
    fd = os.open(path, os.O_RDWR | os.O_CREAT, 0o600)
    try:
        fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        os.ftruncate(fd, 0)
        os.pwrite(fd, f"{os.getpid()}\n".encode(), 0)
    except BlockingIOError:
        pid = os.pread(fd, _MAX_LOCK_BYTES, 0).decode(errors="replace").strip() or "unknown"
        os.close(fd)
        raise DataFolderInUseError(
            f"{folder} is in use by another process (pid {pid}): stop it, or give this node a folder of its own"
        ) from None
    except OSError:
        os.close(fd)
        raise
    return fd


def _check_empty(files: RealFiles, folder: Path) -> None:
    names = (name for name in files.list_names(folder) if name not in _NOT_DATA)
    data = [name for name in names if not is_of_replacement(name) and not is_of_audit(name)]
    if RESTORING_NAME in data:
        raise WrongDataFolderError(f"a restore into {folder} was interrupted: run the same `tallystick restore` again")
    if data:
        raise WrongDataFolderError(
            f"{folder} contains {data[0]} but no {IDENTITY_NAME}, so it is unknown to which node the "
            f"data belongs. Restore {IDENTITY_NAME}, or start with an empty folder"
        )


def _check_owner(folder: Path, stored: StoredIdentity, cluster_id: str, node_id: str) -> None:
    if (stored.cluster_id, stored.node_id) != (cluster_id, node_id):
        raise WrongDataFolderError(
            f"{folder} belongs to node {stored.node_id!r} of cluster {stored.cluster_id!r}, but this is "
            f"node {node_id!r} of cluster {cluster_id!r}: use another data folder, or set the ids of "
            "this one"
        )


def _new(cluster_id: str, node_id: str) -> StoredIdentity:
    created = datetime.now(UTC).isoformat(timespec="seconds")
    return StoredIdentity(cluster_id, node_id, created, secrets.token_hex(16), 0)


def _read(path: Path) -> StoredIdentity | None:
    try:
        found: object = json.loads(path.read_bytes())
    except FileNotFoundError:
        return None
    except ValueError as error:
        raise IdentityDamagedError(f"{path} is not JSON: {error}") from error
    if not isinstance(found, dict):
        raise IdentityDamagedError(f"{path} does not contain an object")
    if found.get("format") not in (FORMAT_VERSION, ENCRYPTED_FORMAT_VERSION):
        raise UnknownFormatError(
            f"{path} has format {found.get('format')!r}, but this version reads only {FORMAT_VERSION} and "
            f"{ENCRYPTED_FORMAT_VERSION}"
        )

    def text(name: str) -> str:
        value: object = found.get(name)
        if not isinstance(value, str) or not value:
            raise IdentityDamagedError(f"{path} has no {name}")
        return value

    incarnation: object = found.get("incarnation")
    if not isinstance(incarnation, int) or incarnation < 1:
        raise IdentityDamagedError(f"{path} has no incarnation")
    stored = StoredIdentity(text("cluster_id"), text("node_id"), text("created"), text("data_id"), incarnation)
    if found["format"] == FORMAT_VERSION:
        return stored
    return replace(stored, keyring_id=text("keyring_id"), converting=found.get("converting") is not False)


def _write(files: RealFiles, folder: Path, stored: StoredIdentity) -> None:
    content = {"format": ENCRYPTED_FORMAT_VERSION if stored.keyring_id else FORMAT_VERSION, **asdict(stored)}
    if not stored.keyring_id:
        del content["keyring_id"], content["converting"]
    write_whole(files, folder / IDENTITY_NAME, json.dumps(content, indent=2).encode() + b"\n")


@contextlib.contextmanager
def lock_folder(folder: Path) -> Iterator[None]:
    """Lock a folder, created if missing, so that no node starts on it. Does not check its owner.

    Raises:
        DataFolderInUseError: another process has locked it.
    """
    RealFiles().make_folder(folder)
    lock_fd = _lock(folder)
    try:
        yield
    finally:
        os.close(lock_fd)


def bind_folder(folder: Path, *, cluster_id: str, node_id: str, keyring_id: str = "") -> None:
    """Write a new identity, with a new `data_id`, for a folder that has data and is locked with `lock_folder`."""
    _write(RealFiles(), folder, replace(_new(cluster_id, node_id), incarnation=1, keyring_id=keyring_id))
