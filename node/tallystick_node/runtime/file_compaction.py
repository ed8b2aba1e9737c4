"""Give the free space in a node's databases back to the file system.

A running node stops serving for that, and starts again in the same process. So nothing else uses the files, and clients
go to other nodes instead of waiting for this one.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from pathlib import Path

from tallystick.v1.maintenance_pb2 import CompactFilesResponse
from tallystick_node.contexts.documents.sql_schema import FILE_NAME, FOLDER_NAME
from tallystick_node.storage.errors import StorageError
from tallystick_node.storage.identity import lock_folder
from tallystick_node.storage.quarantine import check_not_quarantined
from tallystick_node.storage.state.install import DOCUMENTS_EXPORT_PREFIX, EXPORT_PREFIX, STATE_NAME
from tallystick_node.storage.vacuum import stored_bytes, vacuum

log = logging.getLogger(__name__)


def compact_folder(folder: Path, should_stop: Callable[[], bool] = lambda: False) -> tuple[int, int]:
    """Compact the databases of a stopped node. Return their size before and after, in bytes.

    Raises:
        StorageError, OSError: the folder is in use, damaged or no data folder, or as `vacuum`.
    """
    if not (folder / STATE_NAME).exists():
        raise StorageError(f"{folder} is neither the data folder of a node nor a store")
    check_not_quarantined(folder)
    # The next start removes copies with these prefixes that a crash left.
    prefixes = {folder / STATE_NAME: EXPORT_PREFIX, folder / FOLDER_NAME / FILE_NAME: DOCUMENTS_EXPORT_PREFIX}
    with lock_folder(folder):
        before_bytes = sum(map(stored_bytes, prefixes))
        for path in filter(Path.exists, prefixes):
            vacuum(path, folder / f"{prefixes[path]}compact", should_stop)
        return before_bytes, sum(map(stored_bytes, prefixes))


async def compact_between_runs(folder: Path, should_stop: Callable[[], bool]) -> CompactFilesResponse:
    """Compact the databases on a thread. An error is part of the result, since the node starts again in any case."""
    log.info("compacting the databases; the node does not serve meanwhile", extra={"event": "files_compacting"})
    try:
        before_bytes, after_bytes = await asyncio.to_thread(compact_folder, folder, should_stop)
    except (StorageError, OSError) as error:
        log.warning("could not compact the databases", extra={"event": "files_not_compacted", "why": str(error)})
        return CompactFilesResponse(done=True, error=str(error))
    extra = {"event": "files_compacted", "before_bytes": before_bytes, "after_bytes": after_bytes}
    log.info("compacted the databases", extra=extra)
    return CompactFilesResponse(done=True, before_bytes=before_bytes, after_bytes=after_bytes)
