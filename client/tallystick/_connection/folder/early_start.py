"""Start the node of a folder in `connect`, so that it loads its code while the client does.

This only saves time. If anything is in the way, nothing is raised here: the first call starts the node, and says why it
cannot.
"""

from __future__ import annotations

import fcntl
import os
from pathlib import Path

from tallystick._connection.folder.files import CLIENTS_NAME, prepare_folder, serving_socket
from tallystick._connection.folder.lock_file import LockFile
from tallystick._connection.folder.node_process import NodeStart
from tallystick._connection.forks import check_real_threads
from tallystick.errors import TallystickError


class EarlyStart:
    """A node that was started before the first call. Dropping this object lets the node end.

    Attributes:
        lock: the shared lock of clients, which keeps the node running until the first call.
    """

    def __init__(self, lock: LockFile, node: NodeStart) -> None:
        self.lock = lock
        self.node = node
        self._pid = os.getpid()

    @property
    def is_running(self) -> bool:
        """Whether the node is starting or serves. False in a fork, which must not take the node's report away."""
        return os.getpid() == self._pid and self.node.failure() is None


def start_early(folder: Path) -> EarlyStart | None:
    """Start the node of a store without keys. Return None if one serves or is ending, or if it cannot be started."""
    try:
        check_real_threads()
        prepare_folder(folder)
        lock = LockFile(folder / CLIENTS_NAME)
        if serving_socket(folder) is None and lock.try_lock(fcntl.LOCK_SH):
            return EarlyStart(lock, NodeStart(folder))
    except OSError, TallystickError:
        pass
    return None
