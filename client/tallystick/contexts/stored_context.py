"""Read and manage a shared context on the nodes, without a local replica."""

from __future__ import annotations

import asyncio
import hashlib
import re
from collections.abc import AsyncGenerator, Iterable, Sequence
from contextlib import nullcontext
from datetime import datetime
from typing import Any, Final

import grpc

from tallystick._client_state.calls import ClientCalls
from tallystick._common.cancellation import cancellations, raise_if_cancelled
from tallystick._connection.calls import AttemptError
from tallystick._connection.endpoint import Endpoint
from tallystick._connection.retry import Failure, failure_of
from tallystick._connection.undecided_advice import if_undecided
from tallystick._model.cursor import Cursor
from tallystick._model.json import JSON, check_text, decode, to_unix_ms
from tallystick._model.log import Consistency
from tallystick.agents.reads import PAGE
from tallystick.contexts.limits import DOCUMENT_BYTES
from tallystick.contexts.node_records import (
    BlameLine,
    Compaction,
    ContextMeasure,
    Edit,
    LateEdit,
    LateEdits,
    NodeTrim,
    Overlap,
    RootContent,
    Version,
    blame_line,
    compaction,
    edit,
    late_edit,
    node_trim,
    overlap,
    version,
)
from tallystick.contexts.presence import Presence
from tallystick.contexts.registry import Contexts
from tallystick.contexts.writer_ids import draw
from tallystick.errors import Compacted, Corrupt, Invalid, TallystickError, Unavailable, Undecided
from tallystick.v1 import common_pb2, context_pb2

FOLLOW_S: Final = 0.3
"""Pause between requests for new edits in `history(follow=True)`."""

# Advice after `Undecided` while some nodes are too old for idempotency keys.
_SAVE_WITHOUT_KEY: Final = (
    "Repeat the call as it is. If the first call saved the version and the document was edited since, it raises "
    "`AlreadyExists`; `versions` shows who saved it and when."
)
_COMPACT_WITHOUT_KEY: Final = (
    "Look at the `epoch` of `describe_context` first: if it has risen, the context was compacted, and a repetition "
    "would compact it again."
)

At = int | datetime | str
"""An earlier state: a number of a node's update log, a time, or the name of a version."""


class StoredContext:
    """A shared document on the nodes. Created by `Client.stored_context`; only its methods send requests.

    Sizes, edit numbers, history and overlaps are those of the node that answers; other nodes have other numbers. Calls
    stay with one node as long as it answers.

    Raises, from each method:
        NotFound: there is no such context.
        Unavailable: no node answers.
    """

    def __init__(
        self,
        calls: ClientCalls,
        contexts: Contexts,
        ref: context_pb2.ContextRef,
        *,
        actor: str,
    ) -> None:
        self._calls, self._contexts = calls, contexts
        self._ref, self._actor = ref, actor
        self._past = SnapshotReader(calls, ref)

    def __repr__(self) -> str:
        return f"StoredContext({self.name!r}, namespace={self._ref.namespace!r})"

    @property
    def name(self) -> str:
        """Name of the context."""
        return self._ref.name

    async def measure(
        self, *, consistency: Consistency | None = None, timeout_s: float | None = None
    ) -> ContextMeasure:
        """Return the context's size, its number of writers, and what the answering node has stored.

        Args:
            consistency: of the context's record; None: the client's. `LOCAL` needs no leader.
        """
        # The next node must be as recent.
        await self._contexts.describe(self.name, consistency=consistency, timeout_s=timeout_s)
        return await self._contexts.measure(self.name, timeout_s=timeout_s)

    async def show(self, at: At | None = None, *, after: Cursor | None = None, timeout_s: float | None = None) -> JSON:
        """Return the content as JSON: now, or at a number, a time or a version.

        Args:
            after: cursor that the node must have reached before it answers.

        Raises:
            NotFound: that state is not stored.
        """
        return await self._past.show(at, after, timeout_s)

    async def to_json(
        self, at: At | None = None, *, after: Cursor | None = None, timeout_s: float | None = None
    ) -> JSON:
        """Do the same as `show`, in the form of `Context.to_json`: a counter is its sum, a set a list."""
        from tallystick.contexts.seed import as_json  # loads pycrdt

        return as_json(await self._past.document(at, timeout_s, after))

    async def roots(self, at: At | None = None, *, timeout_s: float | None = None) -> dict[str, RootContent]:
        """Return the roots of `to_json` by name, each with its kind. A thread decodes the document.

        Example:
            boards = [name for name, root in (await stored.roots()).items() if root.kind == "board"]
        """
        from tallystick.contexts.seed import as_roots  # loads pycrdt

        return await asyncio.to_thread(as_roots, await self._past.document(at, timeout_s))

    async def history(
        self, *, after_number: int = 0, actor: str = "", follow: bool = False, timeout_s: float | None = None
    ) -> AsyncGenerator[Edit]:
        """Iterate over the edits after a number, oldest first; only those of `actor`, if given.

        Args:
            follow: wait for new edits at the end, without limit.

        Raises:
            Unavailable: the node that answered first is unreachable, and only it knows these numbers.
        """
        check_text(actor=actor)
        request = context_pb2.HistoryRequest(context=self._ref, after_number=after_number, limit=PAGE, actor=actor)
        node_id = ""
        while True:
            page = await self._calls.read(
                lambda node: node.contexts.History, request, consistency=Consistency.LOCAL, timeout_s=timeout_s
            )
            if node_id and page.header.node_id != node_id:
                raise Unavailable(f"{node_id} is unreachable, and only it knows these update numbers")
            node_id = page.header.node_id
            for message in page.edits:
                yield edit(message)
                request.after_number = message.number
            if page.more and page.edits:
                continue
            if not follow:
                return
            await asyncio.sleep(FOLLOW_S)

    async def blame(
        self, root: str = "", *, limit: int | None = None, timeout_s: float | None = None
    ) -> Sequence[BlameLine]:
        """Return the author of each part of the content; only of one root, if given.

        Parts that are edited between two pages may be missing or appear twice.

        Args:
            limit: return only the first lines, at most this many; None: all.

        Raises:
            Invalid: `limit` is below 1.
            Unavailable: the node that answered first is unreachable, and only it knows these numbers.
        """
        check_text(root=root)
        if limit is not None and limit < 1:
            raise Invalid("limit must be greater than 0", metadata={"field": "limit"})
        request = context_pb2.BlameRequest(context=self._ref, root=root)
        lines: list[BlameLine] = []
        node_id = ""
        while True:
            page = await self._calls.read(
                lambda node: node.contexts.Blame, request, consistency=Consistency.LOCAL, timeout_s=timeout_s
            )
            if node_id and page.header.node_id != node_id:
                raise Unavailable(f"{node_id} is unreachable, and only it knows these update numbers")
            node_id = page.header.node_id
            lines += [blame_line(message) for message in page.lines]
            if not (page.more and page.next and page.lines) or (limit is not None and len(lines) >= limit):
                return lines[:limit]
            request.after = page.next

    async def overlaps(self, *, after_number: int = 0, timeout_s: float | None = None) -> AsyncGenerator[Overlap]:
        """Iterate over concurrent edits of the same key or range that the node found, oldest first."""
        request = context_pb2.ListOverlapsRequest(context=self._ref, after_number=after_number, limit=PAGE)
        while True:
            page = await self._calls.read(
                lambda node: node.contexts.ListOverlaps, request, consistency=Consistency.LOCAL, timeout_s=timeout_s
            )
            for message in page.overlaps:
                yield overlap(message)
            if not (page.more and page.overlaps):
                return
            request.after_number = page.overlaps[-1].number

    async def versions(
        self, *, consistency: Consistency = Consistency.LINEARIZABLE, timeout_s: float | None = None
    ) -> AsyncGenerator[Version]:
        """Iterate over the named versions, by name."""
        request = context_pb2.ListVersionsRequest(context=self._ref, limit=PAGE)
        while True:
            request.options.CopyFrom(self._calls.session.read_options(consistency))
            page = await self._calls.read(
                lambda node: node.contexts.ListVersions, request, consistency=consistency, timeout_s=timeout_s
            )
            for message in page.versions:
                yield version(message)
            if not (page.more and page.versions):
                return
            request.after = page.versions[-1].name

    async def save_version(
        self,
        name: str,
        *,
        agent: str = "",
        checkpoint: str = "",
        branch: str = "",
        after: Cursor | None = None,
        idempotency_key: str | None = None,
        timeout_s: float | None = None,
    ) -> Version:
        """Save the answering node's current document as a permanent named version.

        Args:
            idempotency_key: if the version was saved with this key, the call returns it, even after further edits.

        Raises:
            AlreadyExists: another state has this name.
            Undecided: the version may have been saved: repeat the call with `metadata["idempotency_key"]`.
        """
        check_text(version=name, agent=agent, branch=branch, checkpoint=checkpoint)
        request = context_pb2.SaveVersionRequest(context=self._ref, name=name, actor=self._actor, checkpoint=checkpoint)
        if agent:
            request.agent.CopyFrom(common_pb2.AgentRef(namespace=self._ref.namespace, agent=agent, branch=branch))
        if after is not None:
            request.after.CopyFrom(after.message())
        request.idempotency_key = key = self._calls.key(idempotency_key)
        with nullcontext() if key else if_undecided(_SAVE_WITHOUT_KEY):
            answer = await self._calls.write(
                lambda node: node.contexts.SaveVersion, request, key=key, timeout_s=timeout_s
            )
        self._calls.session.saw(answer.version.revision)
        return version(answer.version)

    async def restore(
        self, at: At, *, cause: str = "", idempotency_key: str | None = None, timeout_s: float | None = None
    ) -> tuple[bool, Cursor]:
        """Restore an earlier content by a new edit. Return whether anything changed, and the node's cursor after it.

        A majority has the edit then.

        Args:
            idempotency_key: if one of the last 32 restores had this key and this `at`, the call changes nothing and
                returns whether that one did. Otherwise every node must answer, since any of them may be the only one
                that has such a restore. The key is stored by an edit, even if the content stays the same.

        Raises:
            NotFound: that state is not stored.
            Unavailable: no majority answers, or with a key not every node; this call restored nothing.
            Undecided: the content may have been restored: repeat the call with `metadata["idempotency_key"]`.
        """
        changed, cursor, _ = await self._restore(at, cause, idempotency_key, timeout_s)
        return changed, cursor

    async def _restore(
        self, at: At, cause: str, given: str | None, timeout_s: float | None
    ) -> tuple[bool, Cursor, str]:
        """Do the same as `restore`, and also return the idempotency key."""
        check_text(cause=cause)
        point = _at_message(at)
        key = self._calls.key(given)
        request = context_pb2.RestoreContextRequest(
            context=self._ref, at=point, writer=writer_of(key, point), actor=self._actor, cause=cause or "restore"
        )
        request.may_repeat = bool(given)

        def method(node: Endpoint) -> Any:
            async def send(message: context_pb2.RestoreContextRequest, **options: Any) -> object:
                try:
                    return await node.contexts.RestoreContext(message, **options)
                except grpc.aio.AioRpcError as rpc:  # the next attempt may go to another node
                    request.may_repeat |= failure_of(rpc, writes=True, endpoint=node.address).maybe_applied
                    raise

            return send

        answer = await self._calls.write(
            method,
            request,
            key=key,
            timeout_s=timeout_s,
            to_leader=not isinstance(at, int),  # numbers are those of the node that returned the history
        )
        return answer.changed, Cursor.of(answer.cursor), key

    async def trim(self, *, timeout_s: float | None = None) -> Sequence[NodeTrim]:
        """Drop the document's stored history on every node, and return what that did on each.

        The content keeps its ids, so edits continue meanwhile, and an edit that arrives late merges as any other does.
        Earlier states, authors and overlaps are gone afterwards; named versions stay. A node that does not answer has
        an `error` in the result: trim again when it is back.

        Example:
            for node in await client.stored_context("plan").trim():
                print(node.node_id, node.error or node.size_after_bytes)
        """
        request = context_pb2.TrimContextRequest(context=self._ref)
        answer = await self._calls.read(
            lambda node: node.contexts.TrimContext, request, consistency=Consistency.LOCAL, timeout_s=timeout_s
        )
        return [node_trim(message) for message in answer.nodes]

    async def compact(self, *, idempotency_key: str | None = None, timeout_s: float | None = None) -> Compaction:
        """Rebuild the document as a new generation (`epoch`), without its history, deleted keys and writer ids.

        Edits wait until it is done. An edit that was made before and arrives afterwards may be handed back to its
        author, so prefer `trim` unless a quota is reached or deleted keys must go.

        Args:
            idempotency_key: if one of the last 8 compactions had this key, the call returns its epoch and sizes.

        Raises:
            QuotaExceeded: the content is too large for the replicated log.
            Unavailable: the voters' documents are not identical yet, or there is no majority.
            Undecided: the context may have been compacted: repeat the call with `metadata["idempotency_key"]`.
        """
        request = context_pb2.CompactContextRequest(context=self._ref, actor=self._actor)
        request.idempotency_key = key = self._calls.key(idempotency_key)
        with nullcontext() if key else if_undecided(_COMPACT_WITHOUT_KEY):
            answer = await self._calls.write(
                lambda node: node.contexts.CompactContext, request, key=key, timeout_s=timeout_s
            )
        self._calls.session.saw(answer.info.revision)
        self._calls.contexts_session.saw(answer.info.revision)
        return compaction(answer)

    async def late_edits(self, *, timeout_s: float | None = None) -> LateEdits:
        """Return the edits that nodes kept aside at a compaction, because they could not convert them.

        Example:
            for edit in (await stored.late_edits()).edits:
                print(edit.actor, edit.changes)
        """
        request = context_pb2.ListLateEditsRequest(context=self._ref)
        edits: list[LateEdit] = []
        unanswered: set[str] = set()
        while True:
            page = await self._calls.read(
                lambda node: node.contexts.ListLateEdits, request, consistency=Consistency.LOCAL, timeout_s=timeout_s
            )
            unanswered.update(page.unanswered)
            if not page.edits:
                return LateEdits(tuple(edits), tuple(sorted(unanswered)))
            edits += map(late_edit, page.edits)
            request.after_node_id, request.after_number = edits[-1].node_id, edits[-1].number

    async def discard_late_edits(self, edits: Iterable[LateEdit], *, timeout_s: float | None = None) -> None:
        """Delete these late edits, and those that their nodes kept aside before them.

        Raises:
            Unavailable: a node did not answer, and may still have its edits.
        """
        request = context_pb2.DiscardLateEditsRequest(context=self._ref)
        for each in edits:
            request.through_numbers[each.node_id] = max(request.through_numbers[each.node_id], each.number)
        answer = await self._calls.read(
            lambda node: node.contexts.DiscardLateEdits, request, consistency=Consistency.LOCAL, timeout_s=timeout_s
        )
        if answer.unanswered:
            raise Unavailable(
                f"late edits of {self.name!r} stay on {', '.join(answer.unanswered)}, which did not answer"
            )

    def presence(self) -> Presence:
        """Return the presence data, read-only. Close it after use."""
        return Presence(self._calls, self._ref, actor=self._actor, writer=lambda: None)


class SnapshotReader:
    """Reader of one context's content. Numbers in `At` are those of the node that answers."""

    def __init__(self, calls: ClientCalls, ref: context_pb2.ContextRef) -> None:
        self._calls, self._ref = calls, ref

    async def show(self, at: At | None, after: Cursor | None, timeout_s: float | None) -> JSON:
        """Return the current or an earlier content as JSON, from any node.

        Args:
            after: cursor that the node must have reached before it answers.

        Raises:
            Refused: the node refused the request.
            Unavailable: no node answered.
        """
        return decode(await self._pull(self._request(at, after, as_json=True), timeout_s))

    async def document(self, at: At | None, timeout_s: float | None, after: Cursor | None = None) -> bytes:
        """Return the current or an earlier document as one update, from any node. Raises as `show`."""
        return await self._pull(self._request(at, after, as_json=False), timeout_s)

    async def document_at(self, cursor: Cursor, timeout_s: float | None) -> bytes:
        """Return the document at a cursor as one update, from the cursor's node.

        Raises:
            Compacted: the node no longer has it, or is unreachable.
        """
        request = context_pb2.PullRequest(context=self._ref, at=context_pb2.At(number=cursor.number))
        calls = self._calls
        limit_s = calls.timeout_s if timeout_s is None else timeout_s
        why: TallystickError | None = None
        for endpoint in calls.endpoints.all() if cursor.node_id and cursor.number else ():
            try:
                return await self._pull_once(endpoint, request, limit_s, node_id=cursor.node_id)
            except AttemptError as attempt:
                why = attempt.failure.error
        raise Compacted(
            f"the content of {self._ref.name!r} at that cursor is not stored here, and "
            f"{cursor.node_id!r} is unreachable"
        ) from why

    def _request(self, at: At | None, after: Cursor | None, *, as_json: bool) -> context_pb2.PullRequest:
        request = context_pb2.PullRequest(context=self._ref, as_json=as_json)
        if at is not None:
            request.at.CopyFrom(_at_message(at))
        if after is not None:
            request.after.CopyFrom(after.message())
        return request

    async def _pull(self, request: context_pb2.PullRequest, timeout_s: float | None) -> bytes:
        calls, retry = self._calls, self._calls.retry(timeout_s)
        while True:
            calls.check_open()
            endpoint = calls.endpoints.for_any(calls.runtime.clock())
            try:
                return await self._pull_once(endpoint, request, retry.deadline_s - calls.runtime.clock())
            except AttemptError as attempt:
                calls.failed(endpoint, attempt.failure)
                pause_s = retry.after(attempt.failure, calls.runtime.clock())
            await asyncio.sleep(pause_s)

    async def _pull_once(
        self, endpoint: Endpoint, request: context_pb2.PullRequest, timeout_s: float, node_id: str = ""
    ) -> bytes:
        await self._calls.ready(endpoint, timeout_s)
        call = endpoint.contexts.Pull(request, timeout=max(0.001, timeout_s))
        data = bytearray()
        before = cancellations()
        try:
            while True:
                part = await call.read()
                if not isinstance(part, context_pb2.PullResponse):
                    break
                if node_id and part.HasField("header") and part.header.node_id != node_id:
                    raise AttemptError(Failure(Unavailable(f"{endpoint.address} is not {node_id}")))
                data += part.data
                if len(data) > DOCUMENT_BYTES:
                    raise AttemptError(Failure(Corrupt(f"{endpoint.address} sent an incomplete document")))
        except grpc.aio.AioRpcError as rpc:
            raise_if_cancelled(before)
            raise AttemptError(failure_of(rpc, writes=False, endpoint=endpoint.address)) from rpc
        except asyncio.CancelledError:
            self._calls.raise_if_closed(writes=False)
            raise
        finally:
            call.cancel()
        if not data:
            raise AttemptError(Failure(Unavailable(f"{endpoint.address} sent no data")))
        return bytes(data)


def _at_message(at: At) -> context_pb2.At:
    """Return the message for an earlier state.

    Raises:
        Invalid: a time without a time zone, or a number below 1.
    """
    if isinstance(at, datetime):
        return context_pb2.At(time_unix_ms=to_unix_ms(at))
    if isinstance(at, str):
        check_text(version=at)
        return context_pb2.At(version=at)
    if isinstance(at, bool) or at < 1:
        raise Invalid("an update number must be greater than 0", metadata={"field": "at"})
    return context_pb2.At(number=at)


class RestoreNotReceived(Undecided, Unavailable):
    """A restore was made, but has not reached the replica. Programs catch it as either of its bases."""


def writer_of(key: str, at: context_pb2.At) -> int:
    """Return the writer id by which nodes recognize a repeated restore. A key has another one for another `at`."""
    check_text(idempotency_key=key)
    # A key from the error of an earlier release names its id, and must not restore a second time.
    made = re.fullmatch(rf"restore-([0-9]{{1,16}})-{_digest('', at)[:8]}", key)
    return int(made[1]) if made else draw(lambda: _digest(key, at))


def _digest(key: str, at: context_pb2.At) -> str:
    return hashlib.sha256(f"{at.SerializeToString().hex()}/{key}".encode()).hexdigest()[:32]
