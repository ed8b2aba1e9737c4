"""Watchers that have caught up and wait, indexed by filter, so that an event wakes only those that it matches.

A waiter has seen all events before its wait, so none that matches exists until it is woken. It is woken with the cursor
at which to continue, or with `SCAN_AGAIN`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from typing import Final, TypeAlias

from tallystick_node.core.access import AccessEvent
from tallystick_node.core.contexts import ContextEvent, WriterIdsEvent
from tallystick_node.core.payloads import PayloadEvent, PayloadsCollectedEvent
from tallystick_node.core.retention import RetentionEvent
from tallystick_node.core.schemas import SchemaEvent
from tallystick_node.core.state_machine import Event
from tallystick_node.core.teams import TeamCheckpointDeletedEvent, TeamCheckpointEvent
from tallystick_node.feed.filter import EventFilter

Waiter: TypeAlias = "asyncio.Future[int]"

SCAN_AGAIN: Final = 0
"""The new events are unknown: the watcher continues at its own cursor."""


class WaitingWatchers:
    """Waiters for one agent are indexed by its name, those for a prefix or an entire namespace by the namespace."""

    def __init__(self) -> None:
        self._by_agent: dict[tuple[str, str], dict[Waiter, None]] = {}  # dicts keep the order in which they are woken
        self._by_namespace: dict[str, dict[Waiter, str | None]] = {}

    def add(self, wanted: EventFilter) -> Waiter:
        """Add a waiter, and return its future."""
        waiter: Waiter = asyncio.get_running_loop().create_future()
        if wanted.agent is not None:
            self._by_agent.setdefault((wanted.namespace, wanted.agent), {})[waiter] = None
        else:
            self._by_namespace.setdefault(wanted.namespace, {})[waiter] = wanted.prefix
        return waiter

    def remove(self, wanted: EventFilter, waiter: Waiter) -> None:
        """Remove a waiter, if it was not woken before."""
        if wanted.agent is not None:
            key = (wanted.namespace, wanted.agent)
            waiting = self._by_agent.get(key, {})
            waiting.pop(waiter, None)
            if not waiting:
                self._by_agent.pop(key, None)
        else:
            prefixes = self._by_namespace.get(wanted.namespace, {})
            prefixes.pop(waiter, None)
            if not prefixes:
                self._by_namespace.pop(wanted.namespace, None)

    def wake(self, events: Iterable[Event]) -> None:
        """Wake the waiters that match one of these events, with the position before the first match."""
        if not (self._by_agent or self._by_namespace):
            return
        for event in events:
            if isinstance(
                event, (ContextEvent, TeamCheckpointEvent, TeamCheckpointDeletedEvent, RetentionEvent, SchemaEvent)
            ):
                self._wake_namespace(event.namespace, None, event.position)
            elif not isinstance(event, (WriterIdsEvent, PayloadEvent, PayloadsCollectedEvent, AccessEvent)):
                namespace, agent = event.target.namespace, event.target.agent
                _wake(self._by_agent.pop((namespace, agent), {}), event.position - 1)
                self._wake_namespace(namespace, agent, event.position)

    def _wake_namespace(self, namespace: str, agent: str | None, position: int) -> None:
        """Wake the waiters for the entire namespace and, for an event of an agent, those with a prefix of its name."""
        prefixes = self._by_namespace.get(namespace)
        if prefixes:
            woken = [waiter for waiter, prefix in prefixes.items() if _wants(prefix, agent)]
            _wake(woken, position - 1)
            for waiter in woken:
                del prefixes[waiter]

    def wake_all(self) -> None:
        """Wake all waiters with `SCAN_AGAIN`."""
        for waiting in self._by_agent.values():
            _wake(waiting, SCAN_AGAIN)
        for prefixes in self._by_namespace.values():
            _wake(prefixes, SCAN_AGAIN)
        self._by_agent.clear()
        self._by_namespace.clear()


def _wants(prefix: str | None, agent: str | None) -> bool:
    return prefix is None or (agent is not None and agent.startswith(prefix))


def _wake(waiters: Iterable[Waiter], position: int) -> None:
    for waiter in waiters:
        if not waiter.done():
            waiter.set_result(position)
