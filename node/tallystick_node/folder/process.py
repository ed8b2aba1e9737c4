"""Run the node of a folder until its last client is gone."""

from __future__ import annotations

import asyncio
import contextlib
import os
import secrets
import socket
from pathlib import Path

import uvloop

from tallystick._folder.files import DATA_NAME, grpc_address, socket_name, socket_names, socket_path
from tallystick._store_keys import NO_KEYS, StoreKeys
from tallystick.errors import Reason, Unavailable
from tallystick_node.config.values import Member, NodeConfig
from tallystick_node.folder.keys import check_encrypted, decrypt_if_asked, master_keys
from tallystick_node.folder.log_file import LogFile
from tallystick_node.folder.sign_of_life import SignOfLife
from tallystick_node.folder.watch import FolderWatch
from tallystick_node.runtime.node import Node
from tallystick_node.runtime.serving import serve
from tallystick_node.storage.identity import FOLDER_NODE_ID, stored_cluster_id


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
    data, masters = folder / DATA_NAME, master_keys(keys)
    decrypt_if_asked(data, keys)
    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        loop = runner.get_loop()

        def watch(node: Node) -> None:
            if masters is not None:
                check_encrypted(data)
            FolderWatch(folder, sign, log_file, lambda: loop.call_soon_threadsafe(node.stop)).start()

        config = _config(data, grpc_address(address))
        runner.run(serve(config, on_open=watch, master_keys=None if masters is None else lambda: masters))


def _config(data: Path, address: str) -> NodeConfig:
    """Return the settings of a node without peers and ports. No address is stored, since the folder may be moved."""
    return NodeConfig(
        node_id=FOLDER_NODE_ID,
        cluster_id=stored_cluster_id(data) or f"folder-{secrets.token_hex(8)}",
        data_folder=data,
        members=(Member(FOLDER_NODE_ID, "", ""),),
        client_address=address,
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
