"""Builds contexts from the arguments of `Client.context`."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from urllib.parse import quote

from msgspec import Struct

from tallystick._client_state.calls import ClientCalls
from tallystick._model.cursor import Cursor
from tallystick._model.json import JSONLike, decode, encode
from tallystick.contexts.context import Context
from tallystick.contexts.delivery import ClosingAck
from tallystick.contexts.registry import Contexts
from tallystick.contexts.seed import seed_of
from tallystick.contexts.sqlite_store import SqliteStore
from tallystick.contexts.store import MemoryStore, Store
from tallystick.contexts.sync_link import DocumentSource
from tallystick.contexts.writer_ids import WriterIdClient
from tallystick.v1 import context_pb2


class ContextFactory(Struct, frozen=True):
    """Objects and settings that all contexts of a client share."""

    calls: ClientCalls
    contexts: Contexts
    writers: WriterIdClient
    namespace: str
    actor: str
    data_folder: Path | None

    def context(
        self,
        name: str,
        *,
        create: bool,
        schema: Mapping[str, JSONLike] | None,
        seed: Mapping[str, JSONLike] | bytes | None,
        store: str | Path | None,
        after: Cursor | None,
        ack: ClosingAck,
        timeout_s: float | None,
    ) -> Context:
        """Return a context that is not open yet; see `Client.context`."""
        origin = DocumentSource(
            ref=context_pb2.ContextRef(namespace=self.namespace, name=name),
            actor=self.actor,
            create=create,
            schema=schema,
            seed=seed_of(seed, None if schema is None else decode(encode(schema))),
            after=after,
        )
        limit_s = self.calls.timeout_s if timeout_s is None else timeout_s
        return Context(
            self.calls, self.contexts, self.writers, origin, self._store(name, store), ack=ack, timeout_s=limit_s
        )

    def _store(self, name: str, path: str | Path | None) -> Store:
        if path is None and self.data_folder is not None:
            path = self.data_folder / "contexts" / quote(self.namespace, safe="") / f"{quote(name, safe='')}.db"
        if path is None:
            return MemoryStore()
        return SqliteStore(Path(path), owner=f"{self.namespace}/{name}/{self.actor}", keys=self.calls.store_keys)
