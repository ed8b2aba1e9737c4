"""Run the node of a folder until its last client is gone."""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import logging
import os
import secrets
import socket
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Final

import uvloop

from tallystick._common.encryption.store_keys import NO_KEYS, StoreKeys
from tallystick._connection.folder.files import (
    CLIENTS_NAME,
    DATA_NAME,
    FRAMES_NAME,
    LOG_NAME,
    grpc_address,
    socket_name,
    socket_names,
    socket_path,
)
from tallystick._connection.folder.limits import LOG_BYTES, RENEW_S, SILENT_S
from tallystick._connection.folder.lock_file import LockFile
from tallystick.errors import Reason, Unavailable
from tallystick_node.config.values import Member, NodeConfig
from tallystick_node.folder.sign_of_life import SignOfLife
from tallystick_node.runtime.node import Node
from tallystick_node.runtime.serving import serve
from tallystick_node.storage.identity import FOLDER_NODE_ID, stored_cluster_id

log = logging.getLogger(__name__)

_LOOK_EVERY_S: Final = 0.1


def run(folder: Path, sign: SignOfLife, log_file: LogFile, keys: StoreKeys = NO_KEYS) -> None:
    """Run the node.

    Raises:
        StorageError, OSError: the data cannot be opened. The message says what to do.
        Unavailable: another machine uses the folder, or it cannot have a socket.
    """
    address = socket_path(folder, socket_name(keys.key))
    _check_socket(folder, address)
    if not sign.is_own:  # nodes that started on two machines at once: the last to write its sign has the folder
        raise sign.taken_error()
    data, masters = folder / DATA_NAME, None
    if keys.opening:
        from tallystick_node.folder.keys import check_encrypted, decrypt_if_asked, master_keys  # loads cryptography

        masters = master_keys(keys)
        decrypt_if_asked(data, keys)
    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        loop = runner.get_loop()

        def watch(node: Node) -> None:
            if masters is not None:
                check_encrypted(data)
            _FolderWatch(folder, sign, log_file, lambda: loop.call_soon_threadsafe(node.stop)).start()

        config = _config(data, grpc_address(address), socket_path(folder, FRAMES_NAME))
        runner.run(serve(config, on_open=watch, master_keys=None if masters is None else lambda: masters))


def _config(data: Path, address: str, frames_path: str) -> NodeConfig:
    """Return the settings of a node without peers and ports. No address is stored, since the folder may be moved."""
    return NodeConfig(
        node_id=FOLDER_NODE_ID,
        cluster_id=stored_cluster_id(data) or f"folder-{secrets.token_hex(8)}",
        data_folder=data,
        members=(Member(FOLDER_NODE_ID, "", ""),),
        client_address=address,
        client_frames_address=f"unix:{frames_path}",
        peer_address=None,
        advertise_client="",
        advertise_peer="",
    )


def _check_socket(folder: Path, path: str) -> None:
    """Remove the socket of an earlier node, and check that the file system can have one: gRPC does not say why not."""
    for name in socket_names(folder):
        (folder / name).unlink(missing_ok=True)
    with contextlib.suppress(FileNotFoundError):
        os.unlink(path)  # noqa: PTH108 - as text
    with socket.socket(socket.AF_UNIX) as probe:
        try:
            probe.bind(path)
        except OSError as error:
            message = (
                f"no Unix socket can be created in {folder} ({error.strerror}): use a folder on a local disk; in a "
                "container, one of a volume"
            )
            raise Unavailable(message, reason=Reason.NODE_NOT_STARTED) from error
    os.unlink(path)  # noqa: PTH108 - as text


class _FolderWatch:
    """Ends the node after its last client, and at once if the folder was moved, deleted or taken by another node.

    It watches on threads, since a network disk can block.

    In the latter cases the process exits without closing its files: it could write to a folder that is no longer its
    own. No acknowledged write is lost, as after a crash.

    Args:
        stop: makes the node close its files and end; called on one of them.
    """

    def __init__(self, folder: Path, sign: SignOfLife, log_file: LogFile, stop: Callable[[], object]) -> None:
        self._folder = folder
        self._sign = sign
        self._log_file = log_file
        self._stop = stop
        self._clients = LockFile(folder / CLIENTS_NAME)
        self._renewed_s = time.monotonic()

    def start(self) -> None:
        """Start the threads."""
        threading.Thread(target=self._stop_after_clients, name="clients", daemon=True).start()
        threading.Thread(target=self._run, name="folder", daemon=True).start()

    def _stop_after_clients(self) -> None:
        # Once this node has the lock alone, it keeps it until its process is gone, and new clients wait.
        fcntl.flock(self._clients.fd, fcntl.LOCK_EX)
        self._check_place()
        self._stop()

    def _check_place(self) -> None:
        if not self._clients.is_at_its_path:
            self._exit("it was moved or deleted")

    def _run(self) -> None:
        while True:
            time.sleep(_LOOK_EVERY_S)
            self._check_place()
            self._renew_if_due()
            self._log_file.limit()

    def _renew_if_due(self) -> None:
        now_s = time.monotonic()
        if now_s < self._renewed_s + RENEW_S:
            return
        try:
            if not self._sign.renew():
                self._exit("a node on another machine uses it")
            self._renewed_s = now_s
        except OSError as error:
            if now_s > self._renewed_s + SILENT_S / 2:
                self._exit(f"the sign of life cannot be written: {error.strerror}")

    def _exit(self, why: str) -> None:
        log.critical("this node can no longer use its folder", extra={"event": "folder_lost", "why": why})
        os._exit(1)


class LogFile:
    """Takes everything that this process writes to its standard output and standard error, up to a limited size."""

    def __init__(self, folder: Path) -> None:
        self._path = folder / LOG_NAME

    def open(self) -> None:
        """Write all further output to the file."""
        fd = os.open(self._path, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)
        os.dup2(fd, 1)
        os.dup2(fd, 2)
        os.close(fd)

    def limit(self) -> None:
        """Start a new file if the size is above the limit."""
        if os.fstat(2).st_size > LOG_BYTES:
            self._path.replace(self._path.with_name(f"{LOG_NAME}.old"))
            self.open()
