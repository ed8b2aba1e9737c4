"""Names in the folder of a store, and the checks before it is used. The node uses them too."""

from __future__ import annotations

import contextlib
import errno
import os
import socket
import stat
from collections.abc import Sequence
from pathlib import Path
from typing import Final
from urllib.parse import quote

from tallystick._common.private_files import ignore_in_git, make_private_folder
from tallystick._common.system import IS_WINDOWS, SOCKET_PATH_BYTES
from tallystick.errors import Invalid, Reason

CLIENTS_NAME: Final = "clients.lock"
START_NAME: Final = "start.lock"
HOLDERS_NAME: Final = "holders.lock"
SOCKET_NAME: Final = "socket"
FRAMES_NAME: Final = "frames"  # Clients take every `socket*` for the gRPC socket of some key.
NODE_NAME: Final = "node.lock"
ALIVE_NAME: Final = "node.alive"
LOG_NAME: Final = "node.log"
DATA_NAME: Final = "data"

_PREFIXES: Final = ("/", "./", "../", "~/")
_LINK_CHARS: Final = 16


def folder_from(endpoints: str | Path | Sequence[str]) -> Path | None:
    """Return the absolute path of a folder that was given in place of addresses, or None for addresses."""
    if isinstance(endpoints, Sequence) and not isinstance(endpoints, str) and len(endpoints) == 1:
        endpoints = endpoints[0]
    if isinstance(endpoints, str) and endpoints.strip().startswith(_PREFIXES):
        endpoints = Path(endpoints.strip())
    if not isinstance(endpoints, Path):
        return None
    folder = Path(os.path.abspath(endpoints.expanduser()))  # noqa: PTH100
    if IS_WINDOWS:
        raise refused(folder, "a store in a folder needs Linux or macOS: connect to the address of a node")
    return folder


def is_store(folder: Path) -> bool:
    """Return whether a folder has a store, or one that is being restored."""
    return any((folder / name).exists() for name in (CLIENTS_NAME, f"{DATA_NAME}/journal", f"{DATA_NAME}/restoring"))


def data_folder_of(folder: Path) -> Path:
    """Return the data folder of the node, given a store or the data folder itself."""
    return folder if (folder / "journal").exists() or not is_store(folder) else folder / DATA_NAME


def prepare_folder(folder: Path) -> None:
    """Create a store if the folder is missing or empty. Check that it belongs to this user.

    Raises:
        Invalid: `FOLDER_REFUSED`; the message says what to do.
    """
    try:
        make_private_folder(folder)
        owner = folder.stat().st_uid
        others = sorted(path.name for path in folder.iterdir() if not path.name.startswith("."))
    except FileExistsError as error:
        raise refused(folder, f"{error.filename} is a file; the store needs a folder") from error
    except OSError as error:
        raise unusable(folder, error) from error
    if owner != os.geteuid():
        problem = (
            f"{folder} belongs to the user {owner}, and this program runs as {os.geteuid()}, whose files would lock "
            "the owner out: run it as the owner, or name another folder"
        )
        raise refused(folder, problem)
    if others and others != ["lost+found"] and not is_store(folder):
        raise refused(folder, f"{folder} is no store, but contains {others[0]}: name a new or an empty folder")
    (folder / CLIENTS_NAME).touch(mode=0o600)  # the first file, by which other programs recognize the store
    ignore_in_git(folder)


def refused(folder: Path, problem: str) -> Invalid:
    """Return the error for a folder that cannot be used."""
    return Invalid(problem, reason=Reason.FOLDER_REFUSED, metadata={"folder": str(folder)})


def unusable(folder: Path, error: OSError) -> Invalid:
    """Return the error for a folder in which the system refuses an operation."""
    problem = f"{folder} cannot be used: {error.strerror}"
    if error.errno in (errno.EACCES, errno.EPERM, errno.EROFS):
        problem += ". A store needs a folder that can be written, even for reading"
        if os.path.exists(folder / DATA_NAME):  # noqa: PTH110 - it never raises
            problem += ": use a writable copy of this one"
    return refused(folder, problem)


def socket_name(key: bytes | None) -> str:
    """Return the name of the socket of a node with this store key.

    gRPC reconnects by itself, so a check of the key when a client connects would miss a node that replaced another.
    """
    if key is None:
        return SOCKET_NAME
    from tallystick._common.encryption.keys import derive  # loads cryptography, which few programs need

    return f"{SOCKET_NAME}-{derive(key, 'socket')[:6].hex()}"


def socket_names(folder: Path) -> list[str]:
    """Return the names of the sockets that nodes have made in a folder."""
    return [path.name for path in folder.glob(f"{SOCKET_NAME}*") if path.is_socket()]


def serving_socket(folder: Path) -> str | None:
    """Return the name of the socket at which the node accepts connections; None if none does. Raises OSError."""
    return next((name for name in socket_names(folder) if answers(socket_path(folder, name))), None)


def answers(path: str) -> bool:
    """Return whether a node accepts connections at this socket."""
    with socket.socket(socket.AF_UNIX) as probe:
        probe.settimeout(0)
        try:
            probe.connect(path)
        except BlockingIOError:  # other connections are waiting to be accepted
            return True
        except FileNotFoundError, ConnectionRefusedError:
            return False
        return True


def socket_path(folder: Path, name: str = SOCKET_NAME) -> str:
    """Return a path of the socket that is short enough for the system, through a symbolic link if necessary.

    Raises:
        OSError: the link cannot be created.
    """
    path = str(folder / name)
    return path if len(os.fsencode(path)) <= SOCKET_PATH_BYTES else str(_short_link(folder) / name)


def grpc_address(path: str) -> str:
    """Return the address of a Unix socket for gRPC, which decodes percent signs."""
    return f"unix:{quote(os.fsencode(path))}"


def _short_link(folder: Path) -> Path:
    """Create a link to the folder, below a folder of this user alone."""
    import hashlib  # Few paths are that long, and the start of a node waits for the imports of this module.
    import tempfile

    base = min(tempfile.gettempdir(), "/tmp", key=len)  # noqa: S108 - the folder is checked below
    links = Path(base) / f"tallystick-{os.geteuid()}"
    make_private_folder(links)
    found = links.lstat()
    if not stat.S_ISDIR(found.st_mode) or found.st_uid != os.geteuid() or found.st_mode & 0o022:
        raise refused(
            folder, f"{links} belongs to another user, or others can write there: remove it, or use a shorter path"
        )
    link = links / hashlib.sha256(os.fsencode(folder)).hexdigest()[:_LINK_CHARS]
    with contextlib.suppress(FileExistsError):  # its name is a hash of the path
        link.symlink_to(folder)
    return link


def is_at(path: Path, fd: int) -> bool:
    """Return whether an open file is still at its path. It is not if its folder was moved or deleted."""
    try:
        there, here = path.stat(), os.fstat(fd)
    except OSError:
        return False
    return (there.st_dev, there.st_ino) == (here.st_dev, here.st_ino)
