"""`python -m tests.power.client_files FOLDER`: cuts the power after acknowledged writes to a client's local files.

It runs in its own mount namespace, and prints each file's surviving content as JSON.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import sys
from pathlib import Path
from typing import Final

from tallystick import Mutation, TallystickError, ops
from tallystick.contexts.sqlite_store import SqliteStore
from tallystick.contexts.store import Row
from tallystick.outbox.entries import Base
from tallystick.outbox.storage import OutboxStorage
from tests.power.__main__ import CANNOT
from tests.power.disk import Disk, DiskError

EDITS: Final = 3


def outbox(disk: Disk) -> list[str]:
    """Keys of the entries that are there after the cut; each was added before it."""
    path = disk.place / "agent.outbox"
    file = OutboxStorage(path, "demo/agent/main")
    file.open(bytes(16))
    file.start_reconciliation(Base(1, b"{}"))
    disk.sync()  # only the appends themselves must not need it
    for number in range(EDITS):
        file.add((Mutation.of(ops.set("/n", number)),), f"key {number}", made_offline=True)
    disk.cut()
    with contextlib.suppress(TallystickError):
        file.close()
    _power_on(disk)
    file = OutboxStorage(path, "demo/agent/main")
    file.open(bytes(16))
    try:
        return [entry.key for entry in file.entries()]
    finally:
        file.close()


async def context(disk: Disk) -> list[str]:
    """Causes of the edits of a context that are there after the cut; `synced` had returned for each."""
    path = disk.place / "context.db"
    store = SqliteStore(path, owner="demo/plan/agent")
    await store.open()
    disk.sync()
    for number in range(1, EDITS + 1):
        store.add(Row(id=number, update=b"u", is_local=True, writer=7, epoch=1, time_unix_ms=0, cause=f"edit {number}"))
        await store.synced()
    disk.cut()
    with contextlib.suppress(TallystickError):
        await store.close()
    _power_on(disk)
    store = SqliteStore(path, owner="demo/plan/agent")
    try:
        return [row.cause for row in (await store.open()).rows]
    finally:
        await store.close()


def _power_on(disk: Disk) -> None:
    disk.unmount()
    disk.mount()


def main() -> int:
    """See the module."""
    folder = Path(sys.argv[1])
    try:
        disk = Disk(folder / "client.ext4", folder / "disk")
    except DiskError as error:
        print(f"disks to be cut off cannot be had: {error}", file=sys.stderr)
        return CANNOT
    try:
        print(json.dumps({"outbox": outbox(disk), "context": asyncio.run(context(disk))}))
    finally:
        disk.discard()
    return 0


if __name__ == "__main__":
    sys.exit(main())
