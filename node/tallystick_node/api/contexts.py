"""Implements `tallystick.v1.ContextService` for shared contexts. The package `contexts` does the work."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator
from functools import partial

from tallystick.errors import Invalid, TallystickError
from tallystick.v1 import context_pb2, context_pb2_grpc
from tallystick_node.api import calls, messages
from tallystick_node.api.calls import Context, read_options
from tallystick_node.api.headers import Headers
from tallystick_node.contexts.ids import Caller
from tallystick_node.contexts.on_demand import ContextsOnDemand
from tallystick_node.core.checks import check_name


class ContextServicer(calls.Servicer, context_pb2_grpc.ContextServiceServicer):
    """Implements `tallystick.v1.ContextService`."""

    add_to = context_pb2_grpc.add_ContextServiceServicer_to_server

    def __init__(self, contexts: ContextsOnDemand, headers: Headers) -> None:
        self._contexts = contexts.get
        self._headers = headers

    # Records of contexts in the replicated log

    @calls.unary
    async def CreateContext(
        self, request: context_pb2.CreateContextRequest, context: Context
    ) -> context_pb2.CreateContextResponse:
        record = await self._contexts().registry.create(
            request.context.namespace,
            request.context.name,
            request.guid,
            actor=calls.actor(context, request.actor),
            schema=request.schema,
            seed=request.seed,
            timeout_s=calls.timeout_s(context),
        )
        return context_pb2.CreateContextResponse(header=self._headers.make(), info=messages.context_info(record))

    @calls.unary
    async def ListContexts(
        self, request: context_pb2.ListContextsRequest, context: Context
    ) -> context_pb2.ListContextsResponse:
        how = read_options(request.options, context)
        rights = partial(calls.permissions, context)
        page = await self._contexts().registry.contexts(
            request.namespace, request.prefix, request.after, request.limit, how, rights
        )
        listed = [messages.context_info(record) for record in page.items]
        return context_pb2.ListContextsResponse(header=self._headers.make(), contexts=listed, more=page.more)

    @calls.unary
    async def DeleteContext(
        self, request: context_pb2.DeleteContextRequest, context: Context
    ) -> context_pb2.DeleteContextResponse:
        deleted = await self._contexts().registry.delete(
            request.context.namespace,
            request.context.name,
            request.guid,
            actor=calls.actor(context, request.actor),
            timeout_s=calls.timeout_s(context),
        )
        return context_pb2.DeleteContextResponse(
            header=self._headers.make(), revision=messages.revision(deleted.position), replayed=deleted.replayed
        )

    @calls.unary
    async def AllocateWriters(
        self, request: context_pb2.AllocateWritersRequest, context: Context
    ) -> context_pb2.AllocateWritersResponse:
        given = await self._contexts().registry.allocate_writers(
            request.namespace,
            request.count,
            actor=calls.actor(context, request.actor),
            timeout_s=calls.timeout_s(context),
        )
        return context_pb2.AllocateWritersResponse(header=self._headers.make(), first=given.first, count=given.count)

    @calls.unary
    async def ListVersions(
        self, request: context_pb2.ListVersionsRequest, context: Context
    ) -> context_pb2.ListVersionsResponse:
        ref, how = request.context, read_options(request.options, context)
        page = await self._contexts().registry.versions(ref.namespace, ref.name, request.after, request.limit, how)
        listed = [messages.version_info(version) for version in page.items]
        return context_pb2.ListVersionsResponse(header=self._headers.make(), versions=listed, more=page.more)

    # Documents

    @calls.streaming
    async def Sync(
        self, requests: AsyncIterator[context_pb2.SyncRequest], context: Context
    ) -> AsyncIterator[context_pb2.SyncResponse]:
        opening = (await _first(requests)).open
        caller = _caller(context, opening.actor)
        async with contextlib.aclosing(
            self._contexts().merged.sync(opening, requests, caller, self._headers.make, messages.context_info)
        ) as responses:
            async for response in responses:
                yield response

    @calls.streaming
    async def Presence(
        self, requests: AsyncIterator[context_pb2.PresenceRequest], context: Context
    ) -> AsyncIterator[context_pb2.PresenceResponse]:
        opening = (await _first(requests)).open
        caller = _caller(context, opening.actor)
        async with contextlib.aclosing(self._contexts().merged.presence(opening, requests, caller)) as changes:
            async for states in changes:
                yield context_pb2.PresenceResponse(states=states)

    @calls.unary
    async def DescribeContext(
        self, request: context_pb2.DescribeContextRequest, context: Context
    ) -> context_pb2.DescribeContextResponse:
        """Return the committed record, with the document's size and cursor if this node can read them now."""
        ref = request.context
        record = await self._contexts().registry.describe(
            ref.namespace, ref.name, read_options(request.options, context)
        )
        response = context_pb2.DescribeContextResponse(
            header=self._headers.make(),
            info=messages.context_info(record),
            subscribers=self._contexts().merged.subscribers(record),
            takes_keys=True,
        )
        with contextlib.suppress(TallystickError):
            described = await self._contexts().merged.described(record)
            response.size.CopyFrom(described.size)
            response.cursor.CopyFrom(described.cursor)
        return response

    @calls.streaming
    async def Pull(self, request: context_pb2.PullRequest, context: Context) -> AsyncIterator[context_pb2.PullResponse]:
        is_first = True
        async with contextlib.aclosing(self._contexts().merged.pull(request, _caller(context, ""))) as parts:
            async for record, part in parts:
                response = context_pb2.PullResponse(data=part.data)
                if is_first:
                    response.header.CopyFrom(self._headers.make())
                    response.info.CopyFrom(messages.context_info(record))
                if part.is_last:
                    response.cursor.CopyFrom(part.cursor)
                is_first = False
                yield response

    @calls.streaming
    async def ReadForRun(
        self, request: context_pb2.ReadForRunRequest, context: Context
    ) -> AsyncIterator[context_pb2.PullResponse]:
        record, parts, turn = await self._contexts().run_edits.read(request, _caller(context, ""))
        yield context_pb2.PullResponse(header=self._headers.make(), info=messages.context_info(record), turn=turn)
        for part in parts:
            yield context_pb2.PullResponse(data=part.data, cursor=part.cursor if part.is_last else None)

    @calls.unary
    async def EditForRun(
        self, request: context_pb2.EditForRunRequest, context: Context
    ) -> context_pb2.EditForRunResponse:
        outcome = await self._contexts().run_edits.edit(request, _caller(context, request.actor))
        return context_pb2.EditForRunResponse(header=self._headers.make(), outcome=outcome)

    @calls.unary
    async def History(self, request: context_pb2.HistoryRequest, context: Context) -> context_pb2.HistoryResponse:
        response = await self._contexts().merged.history(request, _caller(context, ""))
        response.header.CopyFrom(self._headers.make())
        return response

    @calls.unary
    async def Blame(self, request: context_pb2.BlameRequest, context: Context) -> context_pb2.BlameResponse:
        response = await self._contexts().merged.blame(request, _caller(context, ""))
        response.header.CopyFrom(self._headers.make())
        return response

    @calls.unary
    async def ListOverlaps(
        self, request: context_pb2.ListOverlapsRequest, context: Context
    ) -> context_pb2.ListOverlapsResponse:
        response = await self._contexts().merged.overlaps(request, _caller(context, ""))
        response.header.CopyFrom(self._headers.make())
        return response

    @calls.unary
    async def RestoreContext(
        self, request: context_pb2.RestoreContextRequest, context: Context
    ) -> context_pb2.RestoreContextResponse:
        changed, cursor = await self._contexts().merged.restore(request, _caller(context, request.actor))
        return context_pb2.RestoreContextResponse(header=self._headers.make(), cursor=cursor, changed=changed)

    @calls.unary
    async def SaveVersion(
        self, request: context_pb2.SaveVersionRequest, context: Context
    ) -> context_pb2.SaveVersionResponse:
        version = await self._contexts().merged.save_version(request, _caller(context, request.actor))
        return context_pb2.SaveVersionResponse(header=self._headers.make(), version=messages.version_info(version))

    # Calls that involve all voters

    @calls.unary
    async def VerifyContexts(
        self, request: context_pb2.VerifyContextsRequest, _context: Context
    ) -> context_pb2.VerifyContextsResponse:
        if request.namespace:
            check_name("namespace", request.namespace)
        if request.name:
            if not request.namespace:
                raise Invalid("a context needs a namespace", metadata={"field": "namespace"})
            found = await self._contexts().verifying.one(
                self._contexts().registry.info(request.namespace, request.name)
            )
        else:
            found = await self._contexts().verifying.all(request.namespace, deep=request.deep)
        return context_pb2.VerifyContextsResponse(
            header=self._headers.make(),
            nodes=found.nodes,
            equal=found.equal,
            different=[
                context_pb2.ContextRef(namespace=record.namespace, name=record.name) for record in found.different
            ],
        )

    @calls.unary
    async def CompactContext(
        self, request: context_pb2.CompactContextRequest, context: Context
    ) -> context_pb2.CompactContextResponse:
        done = await self._contexts().compacting.compact(
            self._contexts().registry.info(request.context.namespace, request.context.name),
            actor=calls.actor(context, request.actor),
            timeout_s=calls.timeout_s(context),
            key=request.idempotency_key,
        )
        return context_pb2.CompactContextResponse(
            header=self._headers.make(),
            info=messages.context_info(done.record),
            bytes_before=done.bytes_before,
            bytes_after=done.bytes_after,
        )

    # What each member stores for a document by itself

    @calls.unary
    async def TrimContext(
        self, request: context_pb2.TrimContextRequest, context: Context
    ) -> context_pb2.TrimContextResponse:
        record = await self._contexts().merged.find(request.context, calls.timeout_s(context))
        nodes = await self._contexts().maintenance.trim(record, calls.timeout_s(context))
        return context_pb2.TrimContextResponse(header=self._headers.make(), nodes=nodes)

    @calls.unary
    async def ListLateEdits(
        self, request: context_pb2.ListLateEditsRequest, context: Context
    ) -> context_pb2.ListLateEditsResponse:
        record = await self._contexts().merged.find(request.context, calls.timeout_s(context))
        edits, unanswered = await self._contexts().maintenance.late_edits(
            record, request.after_node_id, request.after_number, calls.timeout_s(context)
        )
        return context_pb2.ListLateEditsResponse(header=self._headers.make(), edits=edits, unanswered=unanswered)

    @calls.unary
    async def DiscardLateEdits(
        self, request: context_pb2.DiscardLateEditsRequest, context: Context
    ) -> context_pb2.DiscardLateEditsResponse:
        record = await self._contexts().merged.find(request.context, calls.timeout_s(context))
        unanswered = await self._contexts().maintenance.discard(
            record, request.through_numbers, calls.timeout_s(context)
        )
        return context_pb2.DiscardLateEditsResponse(header=self._headers.make(), unanswered=unanswered)


def _caller(context: Context, claimed: str) -> Caller:
    return Caller(calls.actor(context, claimed), context.peer(), calls.timeout_s(context))


async def _first[Request: (context_pb2.SyncRequest, context_pb2.PresenceRequest)](
    requests: AsyncIterator[Request],
) -> Request:
    """Return the request that opens a stream.

    Raises:
        Invalid: the first request is of another kind, or there is none.
    """
    first = await anext(aiter(requests), None)
    if first is None or first.WhichOneof("body") != "open":
        raise Invalid("the first request of a stream must open the context", metadata={"field": "body"})
    return first
