"""Forwards committed changes of contexts to the hub, and compares the worker's documents with the registry.

- Changes are forwarded at once and in order (`context_decided`). A full comparison runs after a start, after a
  snapshot, and when the hub's task table was full.
- A document of the worker is removed only if its deletion is committed. A document missing in the registry may not have
  been applied here yet.
"""

from __future__ import annotations

import asyncio
import logging
from collections import OrderedDict

from tallystick._generated import worker_pb2
from tallystick.errors import Conflict, NotFound, Reason, TallystickError, Unavailable
from tallystick_node.contexts.hub.hub import DocumentHub
from tallystick_node.contexts.ids import ContextId
from tallystick_node.contexts.services.limits import LOOK_PAGE, RECORDS_CACHED, RETRY_EVERY_S
from tallystick_node.contexts.services.registry import ContextRegistry
from tallystick_node.core.contexts import FIRST_EPOCH, ContextChange, ContextEvent, ContextRecord
from tallystick_node.host import periodic

log = logging.getLogger(__name__)


class ContextReconciler:
    """Keeps the documents of the worker in step with the replicated registry; a `ContextListener`."""

    def __init__(self, registry: ContextRegistry, hub: DocumentHub) -> None:
        self._registry = registry
        self._hub = hub
        self._records: OrderedDict[bytes, ContextRecord] = OrderedDict()

    # `ContextListener`.

    def context_decided(self, event: ContextEvent) -> None:
        """Forward a committed change; see `ContextListener`."""
        self._records.pop(event.guid, None)
        match event.change:
            case ContextChange.CREATED | ContextChange.EPOCH_STARTED:
                # Events arrive after all entries of their batch are applied: a later entry may have ended this epoch.
                record = self.record(event.guid)
                if record is not None and record.epoch == event.epoch:
                    self.create_document(record)
            case ContextChange.DELETED:
                self._hub.on_deleted(event.guid)
            case (
                ContextChange.SEALED
                | ContextChange.UNSEALED
                | ContextChange.VERSION_SAVED
                | ContextChange.SCHEMA_EXTENDED
            ):
                pass

    def contexts_replaced(self) -> None:
        """Request a full comparison; see `ContextListener`."""
        self._records.clear()
        self._hub.worker_tasks.needs_full_scan = True

    def record(self, guid: bytes) -> ContextRecord | None:
        """Return the registry record of a document as this node has applied it, from a cache."""
        record = self._records.get(guid)
        if record is None:
            record = self._registry.info_by_guid(guid)
            if record is not None:
                self._records[guid] = record
                if len(self._records) > RECORDS_CACHED:
                    self._records.popitem(last=False)
        return record

    def check_merge(self, document: ContextId, origin: worker_pb2.Origin.ValueType) -> None:
        """Raise if the registry does not allow a merge into this document now.

        Raises:
            NotFound: the document was deleted, or is not known here yet.
            Conflict: EPOCH_CONFLICT, it is in a newer epoch.
            Unavailable: CONTEXT_SEALED, for edits of clients; BEHIND, the epoch is not known here yet.
        """
        record = self.record(document.guid)
        if record is None:
            raise NotFound("the context does not exist", reason=Reason.CONTEXT_NOT_FOUND)
        if record.epoch != document.epoch:
            message = f"context {record.name!r} is in epoch {record.epoch}, not in {document.epoch}"
            if record.epoch < document.epoch:
                raise Unavailable(message, reason=Reason.BEHIND)
            raise Conflict(message, reason=Reason.EPOCH_CONFLICT, metadata={"epoch": str(record.epoch)})
        if record.is_sealed and origin != worker_pb2.ORIGIN_PEER:
            raise Unavailable(
                f"context {record.name!r} is read-only until its new epoch starts", reason=Reason.CONTEXT_SEALED
            )

    def create_document(self, record: ContextRecord) -> None:
        """Have the worker create a document, or start its epoch.

        Does nothing if the epoch has ended meanwhile: the next event or comparison handles the one after it.
        """
        document = ContextId(record.guid, record.epoch)
        base = self._registry.base_of(record.guid, record.epoch)
        if base is None:
            return
        if record.epoch > FIRST_EPOCH:
            self._hub.start_epoch(document, base, record.schema)
        else:
            self._hub.create_document(document, base)

    def create_if_missing(self, guid: bytes) -> None:
        """Call `create_document`, unless the document has pending tasks or was deleted."""
        record = self.record(guid)
        if record is not None and self._hub.worker_tasks.is_idle(guid):
            self.create_document(record)

    # Full comparison.

    async def run(self) -> None:
        """Run a full comparison whenever one is needed, until cancelled."""
        while True:
            await periodic.sleep(RETRY_EVERY_S)
            if not (self._hub.worker_tasks.needs_full_scan and self._hub.is_up):
                continue
            self._hub.worker_tasks.needs_full_scan = False
            try:
                await self.compare_all()
            except TallystickError as error:
                self._hub.worker_tasks.needs_full_scan = True
                log.info(
                    "could not compare contexts with other nodes",
                    extra={"event": "contexts_not_compared", "why": str(error)},
                )

    async def compare_all(self) -> None:
        """Compare all documents of the worker with the registry, both sorted by guid.

        Raises:
            Unavailable: the worker does not answer.
        """
        after = b""
        while True:
            listed, until = await self._list_documents(after)
            for guid, epoch in listed.items():
                record = self.record(guid)
                if record is None:  # a starting node may not have applied its creation yet
                    if self._registry.was_deleted(guid):
                        self._hub.on_deleted(guid)
                elif epoch < record.epoch:
                    self.create_document(record)
            await self._create_missing(listed, after, until)
            if until is None:
                return
            after = until

    async def _list_documents(self, after: bytes) -> tuple[dict[bytes, int], bytes | None]:
        """Return a page of the worker's documents (guid to epoch) and its last guid, or None if the page is empty."""
        asked = worker_pb2.ListDocuments(after_guid=after, limit=LOOK_PAGE)
        response = await self._hub.ask(b"", worker_pb2.Request(list_documents=asked))
        listed = {each.guid: each.epoch for each in response.documents.ids}
        return listed, max(listed, default=None)

    async def _create_missing(self, listed: dict[bytes, int], after: bytes, until: bytes | None) -> None:
        """Create the documents of the registry in a range of guids that the worker does not have."""
        while True:
            page = self._registry.all_documents(after)
            for record in page.items:
                if until is not None and record.guid > until:
                    return
                if record.guid not in listed and self._registry.base(record.guid):
                    self.create_document(record)
            if not page.more:
                return
            after = page.items[-1].guid
            await asyncio.sleep(0)
