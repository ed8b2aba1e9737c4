"""Helpers for feed tests: an in-memory history, events and readers."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Sequence
from contextlib import aclosing
from dataclasses import dataclass, field

from tallystick_node.core.contexts import ContextChange, ContextEvent, WriterIdsEvent
from tallystick_node.core.logs import CheckpointEvent, DeletedEvent, MutationEvent
from tallystick_node.core.state_machine import Event
from tallystick_node.core.types import Target
from tallystick_node.feed.feed import Batch, EventFilter, Feed

DEADLINE_S = 20.0


def mutation(position: int, namespace: str = "n", agent: str = "a", size_bytes: int = 10) -> MutationEvent:
    """A mutation at a position."""
    return MutationEvent(position, Target(namespace, agent), position, 0, "", bytes(32), bytes(size_bytes))


def checkpoint(position: int, namespace: str = "n", agent: str = "a") -> CheckpointEvent:
    """A checkpoint at a position."""
    return CheckpointEvent(position, Target(namespace, agent), 1, 0, "", b"", "c", 1, b"{}", b"[]", bytes(32))


def deletion(position: int, namespace: str = "n", agent: str = "a") -> DeletedEvent:
    """A deletion at a position."""
    return DeletedEvent(position, Target(namespace, agent), 1, 0, "")


def context(position: int, namespace: str = "n", name: str = "a") -> ContextEvent:
    """A context that was created, at a position."""
    return ContextEvent(position, ContextChange.CREATED, namespace, name, bytes(16), 1, 0, "", b"")


def writers(position: int, namespace: str = "n") -> WriterIdsEvent:
    """Writer ids, handed out at a position."""
    return WriterIdsEvent(position, namespace, 2**32, 1, 0, "a")


@dataclass
class MemoryHistory:
    """A history in memory. What is `hidden` went with a deleted agent."""

    all_events: list[Event] = field(default_factory=list)
    hidden: set[int] = field(default_factory=set)
    pages: int = 0
    gone: int = 0

    @property
    def position(self) -> int:
        return len(self.all_events)

    def events(self, after_position: int, limit: int, max_bytes: int = 1024 * 1024) -> Sequence[Event]:
        self.pages += 1
        page: list[Event] = []
        size_bytes = 0
        for event in self.all_events[after_position:]:
            if event.position in self.hidden:
                continue
            size_bytes += len(event.raw) if isinstance(event, MutationEvent) else 0
            if page and (size_bytes > max_bytes or len(page) >= limit):
                break
            page.append(event)
        return page

    def newest_gone(self, namespace: str, agent: str | None, prefix: str | None) -> int:
        return self.gone

    def may_have_events(
        self, namespace: str, agent: str | None, prefix: str | None, after_position: int, upto: int
    ) -> bool:
        wanted = EventFilter(namespace, agent, prefix)
        return any(wanted.matches(event) for event in self.all_events[after_position:upto])

    def append(self, *events: Event) -> None:
        assert [event.position for event in events] == [self.position + 1 + n for n in range(len(events))]
        self.all_events += events


def apply(history: MemoryHistory, feed: Feed, *events: Event) -> None:
    """Store events and publish them."""
    history.append(*events)
    feed.publish(events, history.position)


async def next_batch(watch: AsyncGenerator[Batch]) -> Batch:
    """The next batch, or a failed test."""
    return await asyncio.wait_for(anext(watch), DEADLINE_S)


async def read_until(feed: Feed, wanted: EventFilter, after: int, cursor: int) -> list[int]:
    """Positions of the events of a watch, from one cursor to another."""
    positions: list[int] = []
    async with asyncio.timeout(DEADLINE_S), aclosing(feed.watch(wanted, after)) as watch:
        async for batch in watch:
            positions += [event.position for event in batch.events]
            if batch.cursor >= cursor:
                break
    return positions
