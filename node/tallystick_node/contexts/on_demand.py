"""Builds the shared contexts of a node when they are first needed, since their modules take a while to import."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Sequence
from typing import TYPE_CHECKING

from tallystick_node.core.contexts import ContextEvent
from tallystick_node.core.state_machine import Event
from tallystick_node.core.workflows.conditions import Source

if TYPE_CHECKING:
    from tallystick_node.contexts.runtime import ContextRuntime


class ContextsOnDemand:
    """Holds the `ContextRuntime`, which is built for the first request or committed change that concerns a context."""

    def __init__(self, build: Callable[[], ContextRuntime]) -> None:
        self._build = build
        self._runtime: ContextRuntime | None = None
        self._is_built = asyncio.Event()

    def get(self) -> ContextRuntime:
        """Return the runtime, and build it if this is its first use."""
        if self._runtime is None:
            self._runtime = self._build()
            self._is_built.set()
        return self._runtime

    def on_events(self, events: Sequence[Event]) -> None:
        """Pass committed events to the registry of contexts."""
        if self._runtime is not None or ContextEvent in map(type, events):
            self.get().registry.on_events(events)

    async def read(self, source: Source, roots: Collection[str], majority_s: float | None) -> bytes:
        """Return roots of a context that a run waits for. See `ContextValues`."""
        return await self.get().awaited.read(source, roots, majority_s)

    async def run(self) -> None:
        """Wait until the runtime is built, and then run it. See `ContextRuntime.run`."""
        await self._is_built.wait()
        await self.get().run()

    def stop_streams(self) -> None:
        """End all open document streams with STOPPING, since the node stops accepting calls."""
        if self._runtime is not None:
            self._runtime.hub.audience.stop()

    def close(self) -> None:
        """End the exchange with other nodes."""
        if self._runtime is not None:
            self._runtime.exchange.close()
