"""Implements `tallystick.v1.CausalityService`: causal order of mutations, and changes since a client's last read.

It only reads: the client passes what it has seen, and mutations carry what their writers had seen.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Sequence
from collections.abc import Set as AbstractSet
from types import TracebackType
from typing import Final, NamedTuple, Self

from tallystick.errors import Invalid
from tallystick.v1 import causality_pb2, causality_pb2_grpc, common_pb2
from tallystick_node.api import calls, messages
from tallystick_node.api.calls import Context, read_options
from tallystick_node.api.headers import Headers
from tallystick_node.contexts.on_demand import ContextsOnDemand
from tallystick_node.core import limits
from tallystick_node.core.branches import BranchDeletedEvent, ForkedEvent
from tallystick_node.core.causality import ObservedLog
from tallystick_node.core.checks import check_name, check_target
from tallystick_node.core.contexts import ContextEvent
from tallystick_node.core.logs import DeletedEvent, MutationEvent
from tallystick_node.core.state_machine import Event
from tallystick_node.core.types import Target
from tallystick_node.encoding.mutations import admit_observed
from tallystick_node.feed.feed import EventFilter, Feed
from tallystick_node.services.replicated_log import Consistency, ReadOptions, ReplicatedLog
from tallystick_node.storage.state.causality import Found, ObservationEdge, QueriedMutation
from tallystick_node.storage.state.queries import StateQueries

CHANGED_PAUSE_S: Final = 0.05
"""Minimum pause between two checks of a watch, so that a burst of edits is reported once."""


class CausalityServicer(calls.StoreServicer, causality_pb2_grpc.CausalityServiceServicer):
    """Implements `tallystick.v1.CausalityService`."""

    add_to = causality_pb2_grpc.add_CausalityServiceServicer_to_server

    def __init__(
        self, log: ReplicatedLog, reads: StateQueries, headers: Headers, feed: Feed, contexts: ContextsOnDemand
    ) -> None:
        super().__init__(log, reads, headers)
        self._feed = feed
        self._contexts = contexts

    @calls.unary
    async def Compare(self, request: causality_pb2.CompareRequest, context: Context) -> causality_pb2.CompareResponse:
        """Return whether one of two mutations happened before the other. Seq 0 means the newest one of its log."""
        a, b = messages.target(request.a.agent), messages.target(request.b.agent)
        check_target(a)
        check_target(b)
        if a.namespace != b.namespace:
            raise Invalid("cannot compare two namespaces", metadata={"field": "namespace"})
        await self._log.ready(read_options(request.options, context))
        first = self._log.read_or_stop(lambda: self._reads.causality.point(a, request.a.seq))
        second = self._log.read_or_stop(lambda: self._reads.causality.point(b, request.b.seq))
        if first.place[:2] == second.place[:2]:
            found, relation = Found(is_before=False), causality_pb2.CAUSAL_RELATION_SAME
        else:
            if first.place.position < second.place.position:
                found, relation = await self._search(first, second), causality_pb2.CAUSAL_RELATION_BEFORE
            else:
                found, relation = await self._search(second, first), causality_pb2.CAUSAL_RELATION_AFTER
            if not found.is_before:
                relation = causality_pb2.CAUSAL_RELATION_CONCURRENT
        return causality_pb2.CompareResponse(
            header=self._headers.make(),
            relation=relation,
            a=_point(first),
            b=_point(second),
            path=[_evidence(edge) for edge in found.path],
            has_gaps=found.has_gaps,
        )

    @calls.unary
    async def Changed(self, request: causality_pb2.ChangedRequest, context: Context) -> causality_pb2.ChangedResponse:
        read_from = read_options(request.options, context)
        check_name("namespace", request.namespace)
        seen = admit_observed(request.observed)
        await self._log.ready(read_from)
        logs, contexts = await self._changes(request.namespace, seen, request.observed.contexts, read_from)
        return causality_pb2.ChangedResponse(header=self._headers.make(), logs=logs, contexts=contexts)

    @calls.streaming
    async def WatchChanged(
        self, request: causality_pb2.WatchChangedRequest, context: Context
    ) -> AsyncIterator[causality_pb2.ChangedResponse]:
        """Yield the changes since the logs and contexts were read, first at once and then after each further change.

        While this node is cut off, it also yields without changes, so that the client can move to another node.
        """
        namespace, observed, read_from = request.namespace, request.observed, read_options(request.options, context)
        check_name("namespace", namespace)
        seen = admit_observed(observed)
        agents = {each.agent for each in seen}
        reported: dict[str, bytes] = {}
        await self._log.ready(read_from)
        waking = _ChangeNotifier(
            self._feed, namespace, agents, {each.name for each in observed.contexts}, self._headers
        )
        with self._contexts.get().observed.listen(namespace, observed.contexts, waking.wake):
            async with waking:
                first = True
                while True:
                    waking.clear()
                    changes = await self._changes(namespace, seen, observed.contexts, read_from)
                    news = _unreported_changes(changes, reported)
                    if first or news.logs or news.contexts or self._headers.is_cut_off():
                        yield causality_pb2.ChangedResponse(
                            header=self._headers.make(), logs=news.logs, contexts=news.contexts
                        )
                    first = False
                    await waking.wait()
                    await asyncio.sleep(CHANGED_PAUSE_S)

    async def _search(self, earlier: QueriedMutation, later: QueriedMutation) -> Found:
        if earlier.place.log != later.place.log:
            self._log.read_or_stop(lambda: self._reads.causality.check_kept(later))
        search = self._reads.causality.search(earlier.place, later.place, limits.COMPARED_OBSERVATIONS)
        return await self._log.read_in_steps(search)

    async def _changes(
        self,
        namespace: str,
        seen: Sequence[ObservedLog],
        contexts: Sequence[common_pb2.ObservedContext],
        read_from: ReadOptions,
    ) -> _Changes:
        may_lag = read_from.consistency is Consistency.LOCAL
        logs = self._log.read_or_stop(lambda: [self._changed_log(namespace, each, may_lag) for each in seen])
        asked = [await self._contexts.get().observed.changed(namespace, each, read_from.timeout_s) for each in contexts]
        return _Changes([each for each in logs if each is not None], [each for each in asked if each is not None])

    def _changed_log(self, namespace: str, seen: ObservedLog, may_lag: bool) -> causality_pb2.ChangedLog | None:
        log = self._reads.causality.log(Target(namespace, seen.agent, seen.branch))
        changed = causality_pb2.ChangedLog(agent=seen.agent, branch=seen.branch, seen_seq=seen.seq)
        if log is None:
            changed.change = causality_pb2.CHANGE_KIND_GONE
            return changed if seen.seq else None
        changed.head_seq, changed.hash = log.seq, log.hash
        changed.change = causality_pb2.CHANGE_KIND_MORE
        if log.seq < seen.seq:
            changed.change = causality_pb2.CHANGE_KIND_ANOTHER
            return None if may_lag else changed
        if seen.seq and seen.hash:
            place = self._reads.causality.place(log, seen.seq)
            if place is not None and place.hash != seen.hash:
                changed.change = causality_pb2.CHANGE_KIND_ANOTHER
                return changed
        return changed if log.seq > seen.seq else None


class _Changes(NamedTuple):
    """Logs and contexts that changed since they were read."""

    logs: list[causality_pb2.ChangedLog]
    contexts: list[causality_pb2.ChangedContext]


class _ChangeNotifier:
    """Waits for changes of named agents and contexts of a namespace. Use it with `async with`.

    While the node is cut off, the feed's progress reports end a wait too.
    """

    def __init__(
        self,
        feed: Feed,
        namespace: str,
        agents: AbstractSet[str],
        contexts: AbstractSet[str],
        headers: Headers,
    ) -> None:
        self._headers = headers
        self._feed = feed
        self._namespace = namespace
        self._agents = agents
        self._contexts = contexts
        self._woken = asyncio.Event()
        self._following: asyncio.Task[None] | None = None

    async def __aenter__(self) -> Self:
        # Follow the feed from the current position, so that changes before the caller's first check wake it too.
        self._following = asyncio.create_task(self._follow(), name="follow changes")
        await asyncio.sleep(0)
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if self._following is not None:
            self._following.cancel()
            await asyncio.gather(self._following, return_exceptions=True)

    def wake(self) -> None:
        """Wake the waiting caller."""
        self._woken.set()

    def clear(self) -> None:
        """Reset the notifier. Call it before checking for changes."""
        self._woken.clear()

    async def wait(self) -> None:
        """Wait until something may have changed.

        Raises:
            Overloaded, Unavailable, DatabaseDamagedError: the feed ended.
        """
        await self._woken.wait()
        if self._following is not None and self._following.done():
            self._following.result()

    async def _follow(self) -> None:
        try:
            async with contextlib.aclosing(self._feed.watch(EventFilter(self._namespace))) as batches:
                async for batch in batches:
                    if any(map(self._counts, batch.events)) if batch.events else self._headers.is_cut_off():
                        self.wake()
        finally:
            self.wake()

    def _counts(self, event: Event) -> bool:
        match event:
            case ContextEvent():
                return event.name in self._contexts
            case MutationEvent() | DeletedEvent() | ForkedEvent() | BranchDeletedEvent():
                return event.target.agent in self._agents
            case _:
                return False


def _unreported_changes(changes: _Changes, reported: dict[str, bytes]) -> _Changes:
    """Return the changes that differ from those reported before, and record them in `reported`.

    `reported` has at most one entry per observed log or context.
    """

    def is_new(name: str, message: causality_pb2.ChangedLog | causality_pb2.ChangedContext) -> bool:
        encoded = message.SerializeToString(deterministic=True)
        before = reported.get(name)
        reported[name] = encoded
        return before != encoded

    logs = [each for each in changes.logs if is_new(f"log {each.agent} {each.branch}", each)]
    contexts = [each for each in changes.contexts if is_new(f"context {each.name}", each)]
    return _Changes(logs, contexts)


def _point(asked: QueriedMutation) -> causality_pb2.CausalPoint:
    return causality_pb2.CausalPoint(
        agent=messages.agent_ref(asked.target),
        seq=asked.point.seq,
        hash=asked.point.hash,
        time_unix_ms=asked.point.time_unix_ms,
        revision=messages.revision(asked.point.position),
    )


def _evidence(edge: ObservationEdge) -> causality_pb2.Evidence:
    return causality_pb2.Evidence(
        at=causality_pb2.LogPoint(agent=messages.agent_ref(edge.target), seq=edge.seq),
        observed=causality_pb2.LogPoint(agent=messages.agent_ref(edge.other), seq=edge.other_seq),
    )
