"""Let a load wait for the writes that the same saver is sending.

A program that leaves a stream early does not wait for the run's last checkpoints, which LangGraph stores in the
background, one after the other. Without this wait, the next run would load an older one, and be refused.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Final, TypeVar

T = TypeVar("T")

WAIT_S: Final = 5.0
"""How long a load waits at most. After that it returns what is stored."""

_PAUSE_S: Final = 0.002


@dataclass(slots=True, eq=False)
class _Call:
    """A write or a load, and the thread of its caller. A load is overtaken if a write begins meanwhile."""

    agent: str
    thread: int | None
    is_overtaken: bool = False


class InFlight:
    """The writes and loads that are running, on any thread."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._writes: set[_Call] = set()
        self._loads: set[_Call] = set()

    def __deepcopy__(self, memo: object) -> InFlight:
        return self

    @contextmanager
    def writing(self, agent: str) -> Iterator[None]:
        """Count the block as a write to an agent."""
        write = _Call(agent, threading.get_ident())
        with self._lock:
            self._writes.add(write)
            for load in self._loads:
                load.is_overtaken |= load.agent == agent
        try:
            yield
        finally:
            with self._lock:
                self._writes.remove(write)

    async def after_writes(
        self, agent: str, read: Callable[[], Awaitable[T]], *, blocked_thread: int | None, until_quiet: bool
    ) -> T:
        """Wait for the writes to an agent that have begun, and then read.

        Args:
            blocked_thread: the thread that waits for this load. Writes of its event loop cannot end meanwhile.
            until_quiet: start again if further writes begin before the read ends.
        """
        clock, load = asyncio.get_running_loop().time, _Call(agent, None)
        end = clock() + WAIT_S
        try:
            while True:
                with self._lock:
                    self._loads.add(load)
                    load.is_overtaken = False
                    earlier = [each for each in self._writes if each.agent == agent and each.thread != blocked_thread]
                while any(each in self._writes for each in earlier) and clock() < end:  # noqa: ASYNC110 - other threads
                    await asyncio.sleep(_PAUSE_S)
                found = await read()
                if not (until_quiet and load.is_overtaken and clock() < end):
                    return found
        finally:
            with self._lock:
                self._loads.discard(load)
