"""Archives the payloads that a part of a log refers to, since they are deleted after their last reference.

    NAMESPACE/_payloads/ID.00000, ID.00001, ...     data in order
    NAMESPACE/_payloads/ID.manifest                 list of chunks, written last; ID is its hash

Only one file of a payload is in memory at a time. The same payload gives the same files on every node.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
from collections.abc import AsyncGenerator
from typing import Final

from tallystick_node.core.payloads import PayloadRecord, chunks_of, find_payload_ids
from tallystick_node.encoding.mutations import decode_mutation
from tallystick_node.services.replicated_log import ReplicatedLog
from tallystick_node.services.retention.archive.log_file import ArchivePart, path_part
from tallystick_node.storage.state.payloads import PayloadQueries

log = logging.getLogger(__name__)

FILE_BYTES: Final = 8 * 1024 * 1024
"""Size at which a file is complete. The last file may be smaller."""


class PayloadFiles:
    """Reads payloads for archives."""

    def __init__(self, log: ReplicatedLog, reads: PayloadQueries) -> None:
        self._log = log
        self._reads = reads

    async def list_ids(self, part: ArchivePart) -> list[bytes]:
        """Return the ids of payloads that a part of a log refers to, including those in its first state."""
        return await asyncio.to_thread(_find_ids, part)

    async def files(self, namespace: str, payload_id: bytes) -> AsyncGenerator[tuple[str, bytes]]:
        """Yield names and data of a payload's files, the manifest last, or nothing if the payload was deleted.

        A payload with references is never deleted. A state may also contain ids of payloads without references.
        """
        record = self._log.read_or_stop(lambda: self._reads.payload(namespace, payload_id))
        if record is None:
            log.info(
                "a payload was deleted before it could be archived",
                extra={"event": "payload_not_archived", "payload": payload_id.hex()},
            )
            return
        manifest = self._log.read_or_stop(lambda: self._reads.manifest(record))
        numbers = itertools.count()
        gathered: list[bytes] = []
        size_bytes = 0
        for chunk in chunks_of(manifest):
            content = self._content(record, chunk.hash)
            if content is None:
                return
            gathered.append(content)
            size_bytes += len(content)
            if size_bytes >= FILE_BYTES:
                yield f"{_stem(namespace, payload_id)}.{next(numbers):05d}", b"".join(gathered)
                gathered, size_bytes = [], 0
            await asyncio.sleep(0)
        if gathered:
            yield f"{_stem(namespace, payload_id)}.{next(numbers):05d}", b"".join(gathered)
        yield manifest_name(namespace, payload_id), manifest

    def _content(self, record: PayloadRecord, digest: bytes) -> bytes | None:
        chunk = self._log.read_or_stop(lambda: self._reads.chunk(record.namespace, digest))
        return self._log.read_or_stop(lambda: self._reads.content(chunk)) if chunk is not None else None


def _find_ids(part: ArchivePart) -> list[bytes]:
    texts = [text for taken in part.checkpoints for text in (taken.metadata, taken.pending_calls)]
    found = set(find_payload_ids(*texts, part.state))
    for mutation in part.mutations:
        found.update(decode_mutation(mutation.raw).payloads)
    return sorted(found)


def manifest_name(namespace: str, payload_id: bytes) -> str:
    """Return the name of the manifest, which exists if the whole payload is archived."""
    return f"{_stem(namespace, payload_id)}.manifest"


def _stem(namespace: str, payload_id: bytes) -> str:
    """Return the common start of a payload's file names. No agent's folder starts with `_`."""
    return f"{path_part(namespace)}/_payloads/{payload_id.hex()}"
