"""Gives `ValueChanges` the contents of contexts, and the news of their edits."""

from __future__ import annotations

from collections.abc import Callable, Collection

from tallystick.v1 import context_pb2
from tallystick_node.contexts.hub.hub import DocumentHub
from tallystick_node.contexts.ids import Caller, ContextId
from tallystick_node.contexts.services.documents import DocumentService
from tallystick_node.contexts.services.queries import DocumentQueries
from tallystick_node.contexts.services.registry import ContextRegistry
from tallystick_node.contexts.services.run_edits import RunEditService
from tallystick_node.core.workflows.conditions import Source


class AwaitedValues:
    """Reads the contexts that runs wait for."""

    def __init__(
        self, registry: ContextRegistry, documents: DocumentService, hub: DocumentHub, runs: RunEditService
    ) -> None:
        self._registry, self._documents, self._hub, self._runs = registry, documents, hub, runs
        self._queries = DocumentQueries(hub)

    def listen(self, on_change: Callable[[str, str], None]) -> None:
        """Report the namespace and the name of each context that is edited."""

        def changed(guid: bytes) -> None:
            if (record := self._documents.following.record(guid)) is not None:
                on_change(record.namespace, record.name)

        self._hub.audience.on_change = changed

    async def read(self, source: Source, roots: Collection[str], majority_s: float | None) -> bytes:
        """Return roots of a context. See `ContextValues`."""
        if majority_s is None:
            record = self._registry.info(source.namespace, source.name)
            await self._documents.described(record)  # That gives a new document its initial content.
            return await self._queries.as_views(ContextId(record.guid, record.epoch), roots)
        ref, caller = context_pb2.ContextRef(namespace=source.namespace, name=source.name), Caller("", "", majority_s)
        async with self._runs.agreed(ref, caller) as record:
            return await self._queries.as_views(ContextId(record.guid, record.epoch), roots)
