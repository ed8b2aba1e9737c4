"""The replica on which the runs of a worker make their edits. Between edits, it has only what a majority has."""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, closing, contextmanager
from functools import partial
from typing import Any, Final, cast

import pycrdt

from tallystick._client_state.calls import ClientCalls
from tallystick._connection.endpoint import Endpoint
from tallystick._model.json import JSON, decode
from tallystick._model.log import Consistency
from tallystick._model.serialize import to_json
from tallystick.contexts.edit_changes import first_id
from tallystick.contexts.lib0 import read_state_vector
from tallystick.contexts.limits import DOCUMENT_BYTES, UPDATE_BYTES
from tallystick.contexts.replica import NO_WRITER, too_large
from tallystick.contexts.typed_document import Document, KeyIndex, convert_panics
from tallystick.contexts.views.root import DELETED, leave_mark
from tallystick.contexts.views.views import Views
from tallystick.contexts.writer_ids import KeptWriter, draw
from tallystick.errors import Corrupt, Invalid
from tallystick.v1 import context_pb2

BACKUP_PAUSE_S: Final = 0.5
"""The pause before a request that a backup or another's turn has delayed is sent again. The nodes limit both."""


class Draft(Views):
    """A context as the function of `Agent.edit_context` gets it. It can be used only until that function returns.

    It has these methods of `Context`: `map`, `list`, `text`, `counter`, `set`, `register`, `board` and `to_json`.
    """


class RunReplica:
    """A copy of one context, which changes only by `refresh` and `edit`. Discard it if either of them raises."""

    def __init__(self, calls: ClientCalls, ref: context_pb2.ContextRef) -> None:
        self._calls, self._ref = calls, ref
        self._doc = Document(NO_WRITER)
        self._indexes: dict[str, KeyIndex] = {}
        self._cursor, self._own_update = context_pb2.Cursor(), b""
        self.info = context_pb2.ContextInfo()
        self.turn = b""
        """The token of the turn that the last refresh has begun. Nodes of 0.4.0 give none."""

    @property
    def writer(self) -> int:
        """The id under which `edit` writes."""
        return self._doc.client_id

    async def refresh(self, timeout_s: float, *, turn_holder: str = "") -> None:
        """Fetch what a majority has now, in a new turn if there is a holder. Raises `NotFound` without a context."""
        while True:
            request = context_pb2.ReadForRunRequest(
                context=self._ref, guid=self.info.guid, epoch=self.info.epoch, state_vector=self._doc.get_state()
            )
            request.log, request.number = self._cursor.log, self._cursor.number
            request.turn_holder = turn_holder
            answer: context_pb2.PullResponse = await self._calls.read(
                lambda node: cast("Any", partial(self._download, node)),
                request,
                consistency=Consistency.LINEARIZABLE,
                timeout_s=timeout_s,
            )
            if not answer.HasField("cursor"):
                await asyncio.sleep(BACKUP_PAUSE_S)
                continue
            if is_whole := (answer.info.guid, answer.info.epoch) != (request.guid, request.epoch):
                self._doc, self._indexes, self._own_update = Document(NO_WRITER), {}, b""
            with convert_panics(), self._indexing():
                for update in context_pb2.RunUpdates.FromString(answer.data).updates:
                    if update != self._own_update:  # After any update, the views check their lists again.
                        self._doc.apply_update(update)
            if is_whole or self._clocks() == read_state_vector(answer.cursor.state_vector):
                self.info, self._cursor, self.turn = answer.info, answer.cursor, answer.turn
                return
            self.info = context_pb2.ContextInfo()  # This copy has more than the cluster, which was restored.

    def take_writer(self, kept: KeptWriter | None) -> None:
        """Continue under a kept id if the document has exactly its edits, and otherwise under a new one."""
        clocks = self._clocks()
        if kept is not None and kept.fits(self.info.guid, self.info.epoch, clocks):
            writer = kept.writer
        else:
            writer = draw(self._calls.runtime.new_key, clocks)
        if writer != self.writer:
            with convert_panics():
                content, self._doc, self._indexes = self._doc.get_update(), Document(writer), {}
                self._doc.apply_update(content)

    def kept_writer(self) -> KeptWriter:
        """Return the writer id with its current clock."""
        clock = self._clocks().get(self.writer, 0)
        return KeptWriter.now(self._calls, self.info.guid, self.info.epoch, self.writer, clock)

    def edit(self, function: Callable[[Draft], object]) -> tuple[bytes, JSON]:
        """Call a function, and return its edits as one update, which is empty if it made none, and its result."""
        made: list[bytes] = []
        access = _Access(self._calls, self._doc, decode(self.info.schema))
        subscription = self._doc.observe(lambda event: made.append(event.update))
        try:
            with closing(access), closing(Draft(access)) as draft, self._indexing(), self._doc.transaction("edit"):
                returned = function(draft)
                if inspect.iscoroutine(returned):
                    returned.close()
                    raise Invalid("the function of agent.edit_context cannot wait: write it with `def` or `lambda`")
                result = to_json(returned)
            if made and first_id(made[0]) is None:
                with self._doc.transaction("edit"):
                    leave_mark(self._doc, DELETED)
        finally:
            self._doc.unobserve(subscription)
        update = pycrdt.merge_updates(*made) if len(made) > 1 else b"".join(made)
        if len(update) > UPDATE_BYTES:
            raise too_large(len(update))
        self._own_update = update
        return update, result

    @contextmanager
    def _indexing(self) -> Iterator[None]:
        """Keep the sorted keys of maps current. No observer outlives the block, since any thread may free a replica."""
        for name, index in self._indexes.items():
            index.observe(cast("Any", self._doc.typed[name]))
        self._doc.indexes = self._indexes
        try:
            yield
        finally:
            self._indexes = dict(self._doc.indexes)
            self._doc.close_indexes()

    def _clocks(self) -> dict[int, int]:
        return read_state_vector(self._doc.get_state())

    async def _download(
        self, node: Endpoint, request: context_pb2.ReadForRunRequest, **options: Any
    ) -> context_pb2.PullResponse:
        if not request.guid:  # A whole document can take longer than the attempt at an ordinary call.
            options["timeout"] = self._calls.timeout_s
        call, whole, data = node.contexts.ReadForRun(request, **options), context_pb2.PullResponse(), bytearray()
        try:
            while isinstance(part := await call.read(), context_pb2.PullResponse):
                whole.MergeFrom(part)
                data += part.data
                if len(data) > DOCUMENT_BYTES:
                    raise Corrupt(f"{node.address} sent a document of more than {DOCUMENT_BYTES} bytes")
        finally:
            call.cancel()
        whole.data = bytes(data)
        return whole


class _Access:
    """The `ReplicaAccess` of one draft."""

    def __init__(self, calls: ClientCalls, doc: Document, schema: JSON) -> None:
        self._doc: Document | None = doc
        self.actor, self.writer, self.schema = calls.actor, doc.client_id, schema
        self.unix_ms = calls.runtime.unix_ms

    @property
    def doc(self) -> Document:
        if self._doc is None:
            raise Invalid("the context of agent.edit_context can be used only until the function returns")
        return self._doc

    def transaction(self, cause: str = "") -> AbstractContextManager[object]:
        del cause
        return self.doc.transaction()

    def close(self) -> None:
        self._doc = None
