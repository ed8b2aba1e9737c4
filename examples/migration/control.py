"""Lets a supervisor control an agent through standard input: a line resumes it, end of file terminates it.

The supervisor holds the other end of the pipe, so no agent outlives it, even after kill -9. The demo uses pauses to
stop an agent in the middle of a batch without a race: the agent prints where it has paused, and waits for a line.
"""

import asyncio
import os
import sys
from typing import Final

SUPERVISOR_GONE: Final = 4
"""Exit code: standard input was closed."""


class Control:
    """The agent's end of the control pipe. Each line received ends one pause."""

    def __init__(self) -> None:
        self._lines = asyncio.Semaphore(0)

    async def pause(self, where: str) -> None:
        """Print `where` and wait for a line."""
        print(where, flush=True)
        await self._lines.acquire()

    async def follow(self) -> None:
        """Read lines until end of file, then exit the process."""
        loop = asyncio.get_running_loop()
        reader = asyncio.StreamReader()
        await loop.connect_read_pipe(lambda: asyncio.StreamReaderProtocol(reader), sys.stdin)
        while await reader.readline():
            self._lines.release()
        os._exit(SUPERVISOR_GONE)  # no cleanup needed: the next agent resumes from the log
