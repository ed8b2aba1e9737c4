"""Compacts a document: rebuilds it without its edit history and starts a new epoch with the result.

    make read-only -> wait until all voters have the same content -> rebuild -> start the epoch
                                                                 \\-> or make writable again

- While the document is read-only, nodes merge only edits of their peers, so their copies converge.
- All voters must confirm. If one does not answer at all, the compaction does not start; if one does not confirm in
  time, the document becomes writable again, unchanged.
- If the compacting node fails, the leader makes the document writable again (`StaleSealTask`), by its own clock.
- A node whose copy has edits beyond the new base, such as a learner or one that was offline, carries them over itself,
  or keeps them aside.
- The base has the receipts of the last compactions. It is part of the replicated log, so every node recognizes a
  repeated request by its idempotency key.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import re
from collections.abc import AsyncGenerator, Callable
from copy import replace
from typing import Final, NamedTuple, Protocol

from msgspec import Struct

from tallystick._common.shield import shield
from tallystick._generated import peer_pb2
from tallystick.errors import Conflict, QuotaExceeded, Reason, TallystickError, Unavailable
from tallystick_node.access.active_rules import RECHECK
from tallystick_node.contexts.ids import ContextId
from tallystick_node.contexts.interfaces import Comparison
from tallystick_node.contexts.limits import BASE_BYTES
from tallystick_node.contexts.services.registry import ContextRegistry, key_digest
from tallystick_node.core.contexts import ContextChange, ContextEvent, ContextRecord
from tallystick_node.host import periodic
from tallystick_node.services.replicated_log import Consistency, ReadOptions

log = logging.getLogger(__name__)

EQUAL_S: Final = 10.0
"""Time in which all voters must reach the same content."""
SEALED_S: Final = 30.0
"""Time after which the leader makes a read-only document writable again."""
KEPT_RECEIPTS: Final = 8
"""Number of compactions of a document whose repetition is recognized."""
_RECEIPTS_PREFIX: Final = "receipts of compactions:"
_RECEIPT: Final = re.compile(rb" ([0-9a-f]{32})/([0-9]{1,20})/([0-9]{1,20})/([0-9]{1,20})")
_LOOK_EVERY_S: Final = 0.2
_WATCH_EVERY_S: Final = 3.0
_DECIDE_S: Final = 5.0
_ACTOR: Final = "node:"


class Documents(Protocol):
    """Reads of this node's documents."""

    async def size_bytes(self, document: ContextId) -> int:
        """Return the encoded size of a document. Raises as `DocumentWorker.ask`."""
        ...

    def rebuilt(self, document: ContextId, *, receipts: str) -> AsyncGenerator[bytes]:
        """Yield the content as a new update of writer 1, in parts. Raises as `DocumentWorker.ask`."""
        ...


class Compacted(Struct, frozen=True):
    """Result of a compaction: the record with its new epoch, and both sizes."""

    record: ContextRecord
    bytes_before: int
    bytes_after: int


class _Receipt(NamedTuple):
    """The result of a compaction, under the digest of its key. `bytes_after` is 0 in the base that it made."""

    key_digest: str
    epoch: int
    bytes_before: int
    bytes_after: int


def _read_receipts(base: bytes) -> list[_Receipt]:
    """Return the receipts in a base, newest first."""
    # Only the worker may decode a document. Yjs stores a string as plain UTF-8, and this one after all content.
    _, found, rest = base.rpartition(_RECEIPTS_PREFIX.encode())
    matches = _RECEIPT.findall(rest.partition(b";")[0])[:KEPT_RECEIPTS] if found else []
    return [_Receipt(key.decode(), int(epoch), int(old), int(new) or len(base)) for key, epoch, old, new in matches]


def _format_receipts(receipts: list[_Receipt]) -> str:
    return _RECEIPTS_PREFIX + "".join(" " + "/".join(map(str, each)) for each in receipts[:KEPT_RECEIPTS]) + ";"


class EpochCompaction:
    """Compacts single documents.

    Args:
        voters: returns the ids of the current voters.
        equal_s: time in which all voters must reach the same content.
    """

    def __init__(
        self,
        registry: ContextRegistry,
        documents: Documents,
        compare: Comparison,
        voters: Callable[[], frozenset[str]],
        equal_s: float = EQUAL_S,
    ) -> None:
        self._registry = registry
        self._documents = documents
        self._compare = compare
        self._voters = voters
        self._equal_s = equal_s

    async def compact(self, record: ContextRecord, *, actor: str, timeout_s: float, key: str = "") -> Compacted:
        """Start the next epoch of a document, unless a recent compaction had this idempotency key.

        Raises:
            QuotaExceeded: CONTEXT_QUOTA, the content exceeds the maximum for a new epoch.
            NotFound: the document was deleted meanwhile.
            Unavailable: CONTEXT_SEALED, another compaction is running; BEHIND, a voter does not answer or its content
                still differs; or no majority.
            Undecided: the outcome is unknown; retry.
        """
        if not key:
            return await self._compact(record, actor, timeout_s, digest="")
        digest = key_digest(key).hex()
        newest = ReadOptions(Consistency.LINEARIZABLE, 0, timeout_s)
        record = await self._registry.describe(record.namespace, record.name, newest)
        if (earlier := self._earlier_result(record.guid, digest)) is not None:
            return earlier
        try:
            return await self._compact(record, actor, timeout_s, digest)
        except Conflict:  # another compaction has ended meanwhile, which may be an earlier attempt of this one
            if (earlier := self._earlier_result(record.guid, digest)) is None:
                raise
            return earlier

    def _earlier_result(self, guid: bytes, digest: str) -> Compacted | None:
        record = self._registry.info_by_guid(guid)
        for receipt in _read_receipts(self._registry.base(guid)):
            if record is not None and receipt.key_digest == digest:
                return Compacted(replace(record, epoch=receipt.epoch), receipt.bytes_before, receipt.bytes_after)
        return None

    async def _compact(self, record: ContextRecord, actor: str, timeout_s: float, digest: str) -> Compacted:
        document = ContextId(record.guid, record.epoch)
        if record.is_sealed:
            raise Unavailable(
                f"context {record.name!r} is read-only until its new epoch starts", reason=Reason.CONTEXT_SEALED
            )
        for held in await self._read_all_digests(record):
            if isinstance(held, str):
                raise Unavailable(
                    f"cannot compact context {record.name!r}, not all voters answer: {held}", reason=Reason.BEHIND
                )
        bytes_before = await self._documents.size_bytes(document)
        sealed = await self._registry.seal(record.guid, record.epoch, actor=actor, timeout_s=timeout_s)
        begun: ContextRecord | None = None
        try:
            await self._until_equal(sealed, min(self._equal_s, timeout_s))
            receipts = [_Receipt(digest, record.epoch + 1, bytes_before, 0)] if digest else []
            receipts += _read_receipts(self._registry.base(record.guid))
            base = await self._rebuilt(document, _format_receipts(receipts) if receipts else "")
            begun = await self._registry.start_epoch(
                record.guid, record.epoch + 1, sealed.seal, base, actor=actor, timeout_s=timeout_s
            )
        finally:
            if begun is None:
                await shield(undo_seal(self._registry, sealed, actor))
        extra = {"event": "context_epoch_started", "guid": record.guid.hex(), "epoch": begun.epoch}
        log.info("a context started a new epoch", extra=extra)
        bytes_after = len(base)
        with contextlib.suppress(TallystickError):  # the epoch has started anyway
            bytes_after = await self._documents.size_bytes(ContextId(record.guid, begun.epoch))
        return Compacted(begun, bytes_before, bytes_after)

    async def _until_equal(self, sealed: ContextRecord, within_s: float) -> None:
        """Wait until all voters have made the document read-only and have the same content.

        Raises:
            Unavailable: BEHIND, the time limit passed.
        """
        why = "no voter was asked"
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(within_s):
                while True:
                    why = await self._why_not_equal(sealed)
                    if not why:
                        return
                    await asyncio.sleep(_LOOK_EVERY_S)
        raise Unavailable(f"context {sealed.name!r} differs between voters: {why}", reason=Reason.BEHIND)

    async def _why_not_equal(self, sealed: ContextRecord) -> str:
        asked = await self._read_all_digests(sealed)
        for held in asked:
            if isinstance(held, str):
                return held
        return "" if len(set(asked)) == 1 else "their content differs"

    async def _read_all_digests(self, record: ContextRecord) -> list[str | tuple[tuple[int, bytes, bytes], ...]]:
        return await asyncio.gather(*(self._read_digests(voter, record) for voter in sorted(self._voters())))

    async def _read_digests(self, voter: str, sealed: ContextRecord) -> str | tuple[tuple[int, bytes, bytes], ...]:
        """Return epoch and digests of a voter's copy, or an error message."""
        try:
            reply = await self._compare(voter, peer_pb2.CompareContextsRequest(guid=sealed.guid))
        except TallystickError as error:
            return error.message
        if reply.seal != sealed.seal:
            return f"node {voter} has not applied the start of the new epoch"
        return tuple((held.id.epoch, held.digest, held.content_digest) for held in reply.documents)

    async def _rebuilt(self, document: ContextId, receipts: str) -> bytes:
        pieces: list[bytes] = []
        size_bytes = 0
        rebuilt = self._documents.rebuilt(document, receipts=receipts)
        async with contextlib.aclosing(rebuilt) as parts:
            async for part in parts:
                size_bytes += len(part)
                if size_bytes > BASE_BYTES:
                    message = f"the content exceeds {BASE_BYTES} bytes, the maximum for a new epoch"
                    metadata = {"limit": str(BASE_BYTES)}
                    raise QuotaExceeded(message, reason=Reason.CONTEXT_QUOTA, metadata=metadata)
                pieces.append(part)
        return b"".join(pieces)


async def undo_seal(registry: ContextRegistry, sealed: ContextRecord, actor: str) -> None:
    """Make a document writable again in its old epoch. If no majority answers, `StaleSealTask` does it later."""
    caller = RECHECK.set(None)  # also if the compaction ends because its caller has lost the right to it
    try:
        await registry.start_epoch(sealed.guid, sealed.epoch + 1, sealed.seal, b"", actor=actor, timeout_s=_DECIDE_S)
    except Conflict:
        return  # it is writable already, or the new epoch has started
    except TallystickError as error:
        extra = {"event": "context_seal_stays", "guid": sealed.guid.hex(), "why": error.reason.value}
        log.warning("could not make a context writable again", extra=extra)
    finally:
        RECHECK.reset(caller)


class StaleSealTask:
    """Makes documents writable again whose compaction was abandoned; runs on the leader. A `ContextListener`.

    Args:
        node_id: id of this node.
        leads: returns whether this node is the leader.
        clock: monotonic seconds.
    """

    def __init__(
        self, registry: ContextRegistry, *, node_id: str, leads: Callable[[], bool], clock: Callable[[], float]
    ) -> None:
        self._registry = registry
        self._actor = _ACTOR + node_id
        self._leads = leads
        self._clock = clock
        self._since_s: dict[bytes, tuple[int, float]] = {}
        self._needs_look = True
        registry.listen(self)

    def context_decided(self, event: ContextEvent) -> None:
        """Record when a document became read-only; see `ContextListener`."""
        match event.change:
            case ContextChange.SEALED:
                self._since_s[event.guid] = (event.position, self._clock())
            case ContextChange.UNSEALED | ContextChange.EPOCH_STARTED | ContextChange.DELETED:
                self._since_s.pop(event.guid, None)
            case ContextChange.CREATED | ContextChange.VERSION_SAVED | ContextChange.SCHEMA_EXTENDED:
                pass

    def contexts_replaced(self) -> None:
        """Request a scan of all documents; see `ContextListener`."""
        self._needs_look = True

    async def run(self) -> None:
        """Check periodically until cancelled."""
        while True:
            await periodic.sleep(_WATCH_EVERY_S)
            if self._needs_look:
                await self._scan()
            if self._leads():
                await self.undo_old()

    async def undo_old(self) -> None:
        """End every read-only state older than `SEALED_S`."""
        oldest_s = self._clock() - SEALED_S
        for guid in [guid for guid, (_, since_s) in self._since_s.items() if since_s < oldest_s]:
            record = self._registry.info_by_guid(guid)
            if record is None or not record.is_sealed:
                self._since_s.pop(guid, None)
            elif self._leads():
                await undo_seal(self._registry, record, self._actor)

    async def _scan(self) -> None:
        """Find read-only documents after a start or a snapshot."""
        self._needs_look = False
        after_guid = b""
        while True:
            page = self._registry.all_documents(after_guid)
            for record in page.items:
                if record.is_sealed:
                    self._since_s.setdefault(record.guid, (record.seal, self._clock()))
            if not page.more:
                return
            after_guid = page.items[-1].guid
            await asyncio.sleep(0)
