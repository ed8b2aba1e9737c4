"""List, create, describe, verify and delete shared contexts.

- Requests name a document by its guid, so that a retry has no second effect. `create` draws the guid before its first
  attempt; `delete` looks it up by name.
- Revisions of contexts also raise `contexts_session`: a node that has not applied them may still have a deleted
  document of the same name, so a new replica does not start there (`sync_link.py`).
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Mapping
from typing import Final, cast

from tallystick._client_state.calls import ClientCalls
from tallystick._connection.undecided_advice import if_undecided
from tallystick._model import convert
from tallystick._model.json import JSONLike, check_text, encode
from tallystick._model.listings import ContextInfo
from tallystick._model.log import Consistency, Revision
from tallystick.agents.reads import PAGE
from tallystick.contexts import node_records
from tallystick.contexts.leader_contact import LeaderContacts
from tallystick.errors import AlreadyExists, Invalid, Reason
from tallystick.v1 import common_pb2, context_pb2

_WITH_GUID: Final = 'Repeat the call with `guid=bytes.fromhex(error.metadata["guid"])`.'
MAX_DELETED: Final = 1000
"""Number of deleted documents that a client remembers; the oldest are forgotten first."""


class Contexts:
    """The contexts of a namespace, as used by `Client`."""

    def __init__(self, calls: ClientCalls, *, namespace: str, actor: str, consistency: Consistency) -> None:
        self._calls = calls
        self._namespace = namespace
        self._actor = actor
        self._consistency = consistency
        self._deleted: dict[bytes, None] = {}  # guids, oldest first
        self.contacts = LeaderContacts(calls)

    async def list(
        self, prefix: str, consistency: Consistency | None, timeout_s: float | None
    ) -> AsyncGenerator[ContextInfo]:
        """Iterate over the contexts with this name prefix, by name; see `Client.contexts`."""
        check_text(prefix=prefix)
        consistency = consistency or self._consistency
        request = context_pb2.ListContextsRequest(namespace=self._namespace, prefix=prefix, limit=PAGE)
        while True:
            request.options.CopyFrom(self._calls.session.read_options(consistency))
            page = await self._calls.read(
                lambda node: node.contexts.ListContexts, request, consistency=consistency, timeout_s=timeout_s
            )
            for message in page.contexts:
                self._calls.contexts_session.saw(message.revision)
                yield convert.context_info(message)
            if not (page.more and page.contexts):
                return
            request.after = page.contexts[-1].context.name

    async def describe(
        self, name: str, *, consistency: Consistency | None = None, timeout_s: float | None = None
    ) -> ContextInfo:
        """Return a context's record; see `Client.describe_context`."""
        consistency = consistency or self._consistency
        request = context_pb2.DescribeContextRequest(
            context=self._ref(name), options=self._calls.session.read_options(consistency)
        )
        answer = await self._calls.read(
            lambda node: node.contexts.DescribeContext, request, consistency=consistency, timeout_s=timeout_s
        )
        self._calls.contexts_session.saw(answer.info.revision)
        return convert.context_info(answer.info)

    async def measure(self, name: str, *, timeout_s: float | None = None) -> node_records.ContextMeasure:
        """Return a context's size on a node that is as recent as this client; see `StoredContext.measure`."""
        request = context_pb2.DescribeContextRequest(
            context=self._ref(name), options=self._calls.session.read_options(Consistency.SESSION)
        )
        answer = await self._calls.read(
            lambda node: node.contexts.DescribeContext, request, consistency=Consistency.SESSION, timeout_s=timeout_s
        )
        return node_records.measure(answer)

    async def verify(
        self, name: str = "", *, everywhere: bool = False, deep: bool = False, timeout_s: float | None = None
    ) -> node_records.Verified:
        """Compare the voters' documents; see `Client.verify_contexts`."""
        check_text(context=name)
        request = context_pb2.VerifyContextsRequest(
            namespace="" if everywhere else self._namespace, name="" if everywhere else name, deep=deep
        )
        answer = await self._calls.read(
            lambda node: node.contexts.VerifyContexts, request, consistency=Consistency.LOCAL, timeout_s=timeout_s
        )
        return node_records.verified(answer)

    async def create(
        self,
        name: str,
        *,
        schema: Mapping[str, JSONLike] | None = None,
        seed: bytes = b"",
        guid: bytes | None = None,
        exist_ok: bool = False,
        timeout_s: float | None = None,
    ) -> ContextInfo:
        """Create a context; see `Client.create_context`."""
        if isinstance(cast("object", seed), Mapping):
            raise Invalid("this seed must be a Yjs update. For JSON, open client.context(name, seed=...) instead")
        request = context_pb2.CreateContextRequest(
            context=self._ref(name),
            guid=guid if guid is not None else bytes.fromhex(self._calls.runtime.new_key()),
            actor=self._actor,
            schema=b"" if schema is None else encode(schema),
            seed=seed,
        )
        try:
            with if_undecided(_WITH_GUID, guid=request.guid.hex()):
                answer = await self._calls.write(
                    lambda node: node.contexts.CreateContext, request, key=request.guid.hex(), timeout_s=timeout_s
                )
        except AlreadyExists as error:
            if not exist_ok or error.reason is not Reason.CONTEXT_EXISTS:
                raise
            return await self.describe(name, consistency=Consistency.LINEARIZABLE, timeout_s=timeout_s)
        self._saw(answer.info.revision)
        return convert.context_info(answer.info)

    async def delete(self, name: str, *, guid: bytes | None = None, timeout_s: float | None = None) -> Revision:
        """Delete a context; see `Client.delete_context`."""
        if guid is None:
            found = await self.describe(name, consistency=Consistency.LINEARIZABLE, timeout_s=timeout_s)
            guid = found.guid
        request = context_pb2.DeleteContextRequest(context=self._ref(name), guid=guid, actor=self._actor)
        with if_undecided(_WITH_GUID, guid=guid.hex()):
            answer = await self._calls.write(
                lambda node: node.contexts.DeleteContext, request, key=guid.hex(), timeout_s=timeout_s
            )
        self._saw(answer.revision)
        self._deleted[guid] = None
        if len(self._deleted) > MAX_DELETED:
            del self._deleted[next(iter(self._deleted))]
        return convert.revision(answer.revision)

    def has_deleted(self, guid: bytes) -> bool:
        """Return whether this client deleted the document."""
        return guid in self._deleted

    def _saw(self, revision: common_pb2.Revision) -> None:
        self._calls.session.saw(revision)
        self._calls.contexts_session.saw(revision)

    def _ref(self, name: str) -> context_pb2.ContextRef:
        check_text(context=name)
        return context_pb2.ContextRef(namespace=self._namespace, name=name)
