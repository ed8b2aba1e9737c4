"""Start the node. Until it serves, it reports to the client that started it why it cannot; later to `node.log`."""

from __future__ import annotations

import contextlib
import errno
import fcntl
import gc
import importlib
import json
import logging
import os
import sys
import time
from pathlib import Path
from typing import Final

from tallystick._common.encryption.store_keys import NO_KEYS, StoreKeys
from tallystick._connection.folder.files import DATA_NAME, NODE_NAME, serving_socket
from tallystick._connection.folder.limits import START_S
from tallystick._connection.folder.lock_file import LockFile
from tallystick._connection.folder.node_process import KEYS_FLAG
from tallystick.errors import Reason, TallystickError

_POLL_S: Final = 0.01
_KEYRING_NAME: Final = "keyring.json"  # its module is not imported before the claim of a plain store

log = logging.getLogger(__name__)


def main() -> None:
    """Run the node of the folder that is the first argument. The client's process is not its parent."""
    if os.fork():
        os._exit(0)
    gc.disable()  # Imports create many objects, and hardly any garbage.
    os.umask(0o077)
    os.environ.setdefault("GRPC_VERBOSITY", "ERROR")  # gRPC reads them when it is loaded
    os.environ.setdefault("GRPC_ENABLE_FORK_SUPPORT", "0")
    folder, reports = Path(sys.argv[1]), os.dup(1)
    code = 0
    try:
        keys = StoreKeys.decode(sys.stdin.buffer.read()) if KEYS_FLAG in sys.argv[2:] else NO_KEYS
        lock = _lock(folder)
        if lock is not None:
            _run(folder, keys)
    except Exception as error:  # the client raises it
        log.critical("the node cannot run", exc_info=error, extra={"event": "node_failed", "why": str(error)})
        with contextlib.suppress(OSError):  # the client is gone
            os.write(reports, json.dumps(_report(error)).encode())
        code = 1
    os._exit(code)  # the locks end with the process, and nothing is left to do


def _lock(folder: Path) -> LockFile | None:
    """Return the lock that one node of this machine can have, or None if another node serves the folder already."""
    lock, end_s = LockFile(folder / NODE_NAME), time.monotonic() + START_S
    while not lock.try_lock(fcntl.LOCK_EX):
        with contextlib.suppress(OSError):
            if serving_socket(folder) is not None:
                return None
        if time.monotonic() > end_s:
            raise TimeoutError(errno.ETIMEDOUT, f"the former node has not ended in {START_S:.0f} s")
        time.sleep(_POLL_S)
    return lock


def _run(folder: Path, keys: StoreKeys) -> None:
    from tallystick_node.folder.sign_of_life import SignOfLife

    if (folder / DATA_NAME / _KEYRING_NAME).exists():  # first, so that a wrong key changes no file
        from tallystick_node.folder.keys import check_keys

        check_keys(folder, keys)
    sign = SignOfLife(folder)
    sign.claim()
    # The import takes most of the time until the node serves. It comes after the claim, so that of two nodes that start
    # on different machines, one sees the other's sign.
    _import_raft_without_cryptography()
    from tallystick_node.folder.process import LogFile, run
    from tallystick_node.runtime import logs

    gc.freeze()
    gc.enable()
    log_file = LogFile(folder)
    log_file.open()
    logs.set_up("info", "json")
    run(folder, sign, log_file, keys)
    sign.remove()


def _import_raft_without_cryptography() -> None:
    """Keep PySyncObj from loading that optional package for its own transport, which no node uses."""
    if "cryptography" not in sys.modules:
        sys.modules["cryptography"] = None  # type: ignore[assignment]  # This makes its import fail.
        importlib.import_module("tallystick_node.consensus.pysyncobj_patches")
        del sys.modules["cryptography"]


def _report(error: Exception) -> dict[str, str]:
    """Return the reason and the message for the client."""
    from tallystick_node.storage.errors import (
        DatabaseDamagedError,
        DiskFullError,
        IdentityDamagedError,
        JournalDamagedError,
    )

    reason = Reason.NODE_NOT_STARTED
    if isinstance(error, TallystickError):
        return {"reason": error.reason, "message": error.message}
    if isinstance(error, (JournalDamagedError, DatabaseDamagedError, IdentityDamagedError)):
        reason = Reason.CORRUPT
    elif isinstance(error, DiskFullError) or (isinstance(error, OSError) and error.errno == errno.ENOSPC):
        reason = Reason.DISK_FULL
    return {"reason": reason, "message": f"the node of {sys.argv[1]} could not start: {error}"}


if __name__ == "__main__":
    main()
