"""Let a load wait for the writes that the same saver is sending.

A program that leaves a stream early does not wait for the run's last checkpoints, which LangGraph stores in the
background, one after the other. Without this wait, the next run would load an older one, and be refused.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Awaitable, Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from dataclasses import dataclass, field
from typing import Final

WAIT_S: Final = 5.0
"""How long a load waits at most. After that it returns what is stored."""


@dataclass(frozen=True, slots=True, eq=False)
class _Write:
    """A write, the thread and the event loop that it needs, and a function that ends its delay."""

    agent: str
    thread: int
    loop: asyncio.AbstractEventLoop | None = None
    hurry: Callable[[], object] | None = None

    def can_end(self, blocked_thread: int | None) -> bool:
        return self.thread != blocked_thread and not (self.loop is not None and self.loop.is_closed())


@dataclass(slots=True, eq=False)
class _Load:
    """A load, and the writes that it still waits for. It is overtaken if another write begins meanwhile."""

    agent: str
    loop: asyncio.AbstractEventLoop
    awaited: set[_Write] = field(default_factory=set)
    wake: asyncio.Event = field(default_factory=asyncio.Event)
    is_overtaken: bool = False


class InFlight:
    """The writes and loads that are running, on any thread."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._writes: set[_Write] = set()
        self._loads: set[_Load] = set()

    def __deepcopy__(self, memo: object) -> InFlight:
        return self

    def writing(self, agent: str) -> AbstractContextManager[None]:
        """Count the block as a write to an agent."""
        return self._counted(_Write(agent, threading.get_ident()))

    def delaying(
        self, agent: str, loop: asyncio.AbstractEventLoop | None, hurry: Callable[[], object]
    ) -> AbstractContextManager[None]:
        """Do the same for a write in the background, on the running loop or else on a thread of its own."""
        return self._counted(_Write(agent, 0 if loop is None else threading.get_ident(), loop, hurry))

    @contextmanager
    def _counted(self, write: _Write) -> Iterator[None]:
        with self._lock:
            self._writes.add(write)
            for load in self._loads:
                load.is_overtaken |= load.agent == write.agent
        try:
            yield
        finally:
            with self._lock:
                self._writes.remove(write)
                for load in self._loads:
                    if write in load.awaited:
                        load.awaited.remove(write)
                        with suppress(RuntimeError):  # its loop was closed while it waited
                            load.loop.call_soon_threadsafe(load.wake.set)

    async def wait_for_all(self, *, blocked_thread: int | None) -> None:
        """Wait for the writes to all agents, as a load of each would."""
        for agent in sorted(self.agents("")):
            await self.after_writes(agent, lambda: asyncio.sleep(0), blocked_thread=blocked_thread, until_quiet=True)

    def agents(self, prefix: str) -> set[str]:
        """Return the agents with a prefix to which a write is running."""
        with self._lock:
            return {write.agent for write in self._writes if write.agent.startswith(prefix)}

    @property
    def has_writes(self) -> bool:
        """Whether a write is running."""
        return bool(self._writes)

    async def after_writes[T](
        self, agent: str, read: Callable[[], Awaitable[T]], *, blocked_thread: int | None, until_quiet: bool
    ) -> T:
        """Wait for the writes to an agent that have begun, and then read.

        Args:
            blocked_thread: the thread that waits for this load. Writes of its event loop cannot end meanwhile.
            until_quiet: start again if further writes begin before the read ends.
        """
        load = _Load(agent, asyncio.get_running_loop())
        end = load.loop.time() + WAIT_S
        try:
            while True:
                with self._lock:
                    self._loads.add(load)
                    load.is_overtaken = False
                    load.awaited = {
                        each for each in self._writes if each.agent == agent and each.can_end(blocked_thread)
                    }
                    delayed = [each.hurry for each in load.awaited if each.hurry is not None]
                for hurry in delayed:
                    hurry()
                with suppress(TimeoutError):
                    async with asyncio.timeout_at(end):
                        while load.awaited:
                            await load.wake.wait()
                            load.wake.clear()
                found = await read()
                if not (until_quiet and load.is_overtaken and load.loop.time() < end):
                    return found
        finally:
            with self._lock:
                self._loads.discard(load)
