"""The methods of `Client` for shared contexts."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Mapping
from pathlib import Path
from typing import TYPE_CHECKING

from tallystick._model.json import JSONLike, check_text
from tallystick._model.listings import ContextInfo
from tallystick._model.log import Consistency, Revision
from tallystick._rpc.calls import Calls
from tallystick.contexts.node_records import Verified
from tallystick.contexts.registry import Contexts
from tallystick.contexts.writer_ids import WriterIdClient
from tallystick.v1 import context_pb2

if TYPE_CHECKING:
    from tallystick._model.cursor import Cursor
    from tallystick.contexts.context import Context
    from tallystick.contexts.stored_context import StoredContext


class ContextMethods:
    """Shared contexts of one namespace. `Client` sets the attributes."""

    _calls: Calls
    _namespace: str
    _actor: str
    _contexts: Contexts
    _writers: WriterIdClient
    _data_folder: Path | None

    def context(
        self,
        name: str,
        *,
        create: bool = True,
        schema: Mapping[str, JSONLike] | None = None,
        seed: Mapping[str, JSONLike] | bytes | None = None,
        store: str | Path | None = None,
        after: Cursor | None = None,
        timeout_s: float | None = None,
    ) -> Context:
        """Return a shared document as a local replica: `async with client.context("plan") as plan: ...`.

        Opening waits for a node. If the local store already holds the document, it waits 2 s at most and then works
        offline.

        Args:
            create: create the context if it does not exist.
            schema: see `create_context`. An existing context gets the roots that its schema lacks; other differences
                are logged as a warning.
            seed: initial content of a new context: roots by name (an object becomes a map, an array a list, a string a
                text), or a Yjs update of client id 1.
            store: file of the local copy, which outlives the process; None: a file in the client's `data_folder`, or
                memory if it has none.
            after: a cursor that the replica must have reached before opening returns, for example one from another
                agent.
            timeout_s: time limit of opening, and the default of later calls; None: the client's.

        Raises, when it is opened:
            Unavailable: no node answers in time.
            NotFound: the context does not exist and `create` is False, or it was deleted since the local copy was made.
            Conflict: another process has the store open.
        """
        check_text(context=name)
        from tallystick.contexts.open_context import ContextFactory  # imports pycrdt, which few programs need

        opener = ContextFactory(
            self._calls, self._contexts, self._writers, self._namespace, self._actor, self._data_folder
        )
        return opener.context(
            name, create=create, schema=schema, seed=seed, store=store, after=after, timeout_s=timeout_s
        )

    def contexts(
        self, *, prefix: str = "", consistency: Consistency | None = None, timeout_s: float | None = None
    ) -> AsyncGenerator[ContextInfo, None]:
        """Yield the contexts with this name prefix, ordered by name. `timeout_s` limits the fetch of each page."""
        return self._contexts.list(prefix, consistency, timeout_s)

    async def describe_context(
        self, name: str, *, consistency: Consistency | None = None, timeout_s: float | None = None
    ) -> ContextInfo:
        """Return the name, guid and other stored data of a context, without its content.

        Raises:
            NotFound: the context does not exist.
        """
        return await self._contexts.describe(name, consistency=consistency, timeout_s=timeout_s)

    async def create_context(
        self,
        name: str,
        *,
        schema: Mapping[str, JSONLike] | None = None,
        seed: bytes = b"",
        guid: bytes | None = None,
        exist_ok: bool = False,
        timeout_s: float | None = None,
    ) -> ContextInfo:
        """Create a shared context: a new document with this name.

        Args:
            schema: the roots, their types and a JSON Schema of each:
                `{"roots": {"tasks": {"type": "map", "schema": {...}}}, "strict": True}`.
            seed: the initial content: a Yjs update (v1) of client id 1 alone.
            guid: 16 random bytes; made by the client if None. A second call with the same guid has no further effect.
            exist_ok: if the name is taken, return the existing context.

        Raises:
            AlreadyExists: another document has the name.
            NotFound: the document with this guid was deleted.
            Invalid: the name, the schema or the seed breaks a rule or a limit.
        """
        return await self._contexts.create(
            name, schema=schema, seed=seed, guid=guid, exist_ok=exist_ok, timeout_s=timeout_s
        )

    async def delete_context(self, name: str, *, guid: bytes | None = None, timeout_s: float | None = None) -> Revision:
        """Delete a document permanently. Its name can be used again.

        Args:
            guid: guid of the document; None: looked up by name.

        Raises:
            NotFound: the context does not exist, or the name now belongs to another document.
        """
        return await self._contexts.delete(name, guid=guid, timeout_s=timeout_s)

    def stored_context(self, name: str) -> StoredContext:
        """Return a context as the nodes store it, without a local replica, to inspect and maintain it."""
        check_text(context=name)
        from tallystick.contexts.stored_context import StoredContext

        ref = context_pb2.ContextRef(namespace=self._namespace, name=name)
        return StoredContext(self._calls, self._contexts, self._writers, ref, actor=self._actor)

    async def verify_contexts(
        self, name: str = "", *, everywhere: bool = False, deep: bool = False, timeout_s: float | None = None
    ) -> Verified:
        """Check whether all voters hold identical documents. Documents that are being edited can differ briefly.

        Args:
            name: check only this context; "": all of them.
            everywhere: check the contexts of all namespaces.
            deep: compare the content of every context. Otherwise that is done for the compacted ones and for 200
                others, and the rest are compared by their stored digests.
        """
        return await self._contexts.verify(name, everywhere=everywhere, deep=deep, timeout_s=timeout_s)
