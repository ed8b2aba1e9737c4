"""Compares mutations by causal order, and reports which logs and contexts changed since a client read them.

It only reads: the client passes what it has seen, and mutations carry what their writers had seen.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncGenerator, Callable, Sequence
from collections.abc import Set as AbstractSet
from contextlib import AbstractContextManager
from dataclasses import dataclass
from types import TracebackType
from typing import Final, Protocol, Self

from tallystick.errors import Invalid
from tallystick.v1 import causality_pb2, common_pb2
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
from tallystick_node.storage.state.causality import CausalityQueries, Found, QueriedMutation


class ChangeNotifier:
    """Waits for changes of named agents and contexts of a namespace. Use it with `async with`.

    Args:
        is_cut_off: while it returns True, the feed's progress reports end a wait too.
    """

    def __init__(
        self,
        feed: Feed,
        namespace: str,
        agents: AbstractSet[str],
        contexts: AbstractSet[str],
        is_cut_off: Callable[[], bool],
    ) -> None:
        self._is_cut_off = is_cut_off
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
                    if any(map(self._counts, batch.events)) if batch.events else self._is_cut_off():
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


CHANGED_PAUSE_S: Final = 0.05
"""Minimum pause between two checks of a watch, so that a burst of edits is reported once."""


class ContextChanges(Protocol):
    """Changes of shared contexts, which are CRDT documents and not part of the replicated log."""

    async def changed(
        self, namespace: str, seen: common_pb2.ObservedContext, timeout_s: float
    ) -> causality_pb2.ChangedContext | None:
        """Return how a context changed since it was read, or None if it did not.

        Raises:
            Unavailable: this node cannot determine it.
        """
        ...

    def listen(
        self, namespace: str, seen: Sequence[common_pb2.ObservedContext], wake: Callable[[], None]
    ) -> AbstractContextManager[None]:
        """Call `wake` whenever this node merges an edit into one of the contexts, until the context manager exits."""
        ...


@dataclass(frozen=True, slots=True)
class ComparisonResult:
    """Two mutations, their causal relation, and the search result that proves it."""

    a: QueriedMutation
    b: QueriedMutation
    relation: causality_pb2.CausalRelation.ValueType
    found: Found


@dataclass(frozen=True, slots=True)
class Changes:
    """Logs and contexts that changed since they were read."""

    logs: list[causality_pb2.ChangedLog]
    contexts: list[causality_pb2.ChangedContext]


class CausalityService:
    """Use cases of causal order."""

    def __init__(self, log: ReplicatedLog, reads: CausalityQueries, feed: Feed, contexts: ContextChanges) -> None:
        self._log = log
        self._reads = reads
        self._feed = feed
        self._contexts = contexts

    async def compare(self, a: tuple[Target, int], b: tuple[Target, int], read_from: ReadOptions) -> ComparisonResult:
        """Return whether one of two mutations happened before the other. Seq 0 means the newest mutation of the log.

        Raises:
            NotFound: the log or the mutation does not exist.
            Compacted: retention removed one of the mutations.
            Invalid: they are in different namespaces.
            Unavailable, Undecided: this node cannot provide the requested consistency.
        """
        check_target(a[0])
        check_target(b[0])
        if a[0].namespace != b[0].namespace:
            raise Invalid("cannot compare two namespaces", metadata={"field": "namespace"})
        await self._log.ready(read_from)
        first = self._log.read_or_stop(lambda: self._reads.point(*a))
        second = self._log.read_or_stop(lambda: self._reads.point(*b))
        if first.place[:2] == second.place[:2]:
            return ComparisonResult(first, second, causality_pb2.CAUSAL_RELATION_SAME, Found(is_before=False))
        if first.place.position < second.place.position:
            found = await self._search(first, second)
            relation = causality_pb2.CAUSAL_RELATION_BEFORE
        else:
            found = await self._search(second, first)
            relation = causality_pb2.CAUSAL_RELATION_AFTER
        if not found.is_before:
            relation = causality_pb2.CAUSAL_RELATION_CONCURRENT
        return ComparisonResult(first, second, relation, found)

    async def _search(self, earlier: QueriedMutation, later: QueriedMutation) -> Found:
        if earlier.place.log != later.place.log:
            self._log.read_or_stop(lambda: self._reads.check_kept(later))
        search = self._reads.search(earlier.place, later.place, limits.COMPARED_OBSERVATIONS)
        with contextlib.closing(search):
            while True:
                try:
                    self._log.read_or_stop(lambda: next(search))
                except StopIteration as ended:
                    found: Found = ended.value
                    return found
                await asyncio.sleep(0)

    async def changed(self, namespace: str, observed: common_pb2.Observed, read_from: ReadOptions) -> Changes:
        """Return the logs and contexts that changed since they were read.

        Raises:
            Invalid: a name or length is invalid.
            Unavailable, Undecided: as `compare`.
        """
        check_name("namespace", namespace)
        seen = admit_observed(observed)
        await self._log.ready(read_from)
        return await self._changes(namespace, seen, observed.contexts, read_from)

    async def watch_changed(
        self, namespace: str, observed: common_pb2.Observed, read_from: ReadOptions, is_cut_off: Callable[[], bool]
    ) -> AsyncGenerator[Changes, None]:
        """Yield the changes since the logs and contexts were read, first at once and then after each further change.

        While `is_cut_off` returns True, it also yields without changes, so that the client can move to another node.

        Raises as `changed`, and:

        Raises:
            Overloaded: there are too many watches.
            Unavailable: this node is stopping.
        """
        check_name("namespace", namespace)
        seen = admit_observed(observed)
        agents = {each.agent for each in seen}
        reported: dict[str, bytes] = {}
        await self._log.ready(read_from)
        waking = ChangeNotifier(self._feed, namespace, agents, {each.name for each in observed.contexts}, is_cut_off)
        with self._contexts.listen(namespace, observed.contexts, waking.wake):
            async with waking:
                first = True
                while True:
                    waking.clear()
                    changes = await self._changes(namespace, seen, observed.contexts, read_from)
                    news = _unreported_changes(changes, reported)
                    if first or news.logs or news.contexts or is_cut_off():
                        yield news
                    first = False
                    await waking.wait()
                    await asyncio.sleep(CHANGED_PAUSE_S)

    async def _changes(
        self,
        namespace: str,
        seen: Sequence[ObservedLog],
        contexts: Sequence[common_pb2.ObservedContext],
        read_from: ReadOptions,
    ) -> Changes:
        may_lag = read_from.consistency is Consistency.LOCAL
        logs = self._log.read_or_stop(lambda: [self._changed_log(namespace, each, may_lag) for each in seen])
        asked = [await self._contexts.changed(namespace, each, read_from.timeout_s) for each in contexts]
        return Changes([each for each in logs if each is not None], [each for each in asked if each is not None])

    def _changed_log(self, namespace: str, seen: ObservedLog, may_lag: bool) -> causality_pb2.ChangedLog | None:
        log = self._reads.log(Target(namespace, seen.agent, seen.branch))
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
            place = self._reads.place(log, seen.seq)
            if place is not None and place.hash != seen.hash:
                changed.change = causality_pb2.CHANGE_KIND_ANOTHER
                return changed
        return changed if log.seq > seen.seq else None


def _unreported_changes(changes: Changes, reported: dict[str, bytes]) -> Changes:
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
    return Changes(logs, contexts)
