"""Trace of a simulation. Two runs are identical exactly if the hashes of their traces are.

It must contain nothing that differs between processes or machines: memory addresses, paths, the order of sets, or the
bytes of messages with maps.
"""

from __future__ import annotations

import hashlib
from collections import deque
from collections.abc import Callable, Sequence
from typing import Final

KEPT_LINES: Final = 2000
"""Number of recent lines that are kept for display; the hash covers all lines."""


class Trace:
    """Lines with their virtual time. `clock` returns that time without advancing it."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._hash = hashlib.sha256()
        self._kept: deque[str] = deque(maxlen=KEPT_LINES)
        self.count = 0
        self.listener: Callable[[str, Sequence[object]], None] | None = None
        """Called with each line, and the frame that it stands for, if any."""

    def add(self, what: str, frame: Sequence[object] = ()) -> None:
        """Add a line with the current time. Only the listener gets the frame."""
        line = f"{self._clock():.6f} {what}"
        self._hash.update(line.encode() + b"\n")
        self._kept.append(line)
        self.count += 1
        if self.listener is not None:
            self.listener(line, frame)

    @property
    def hash(self) -> str:
        """Hash of all lines so far."""
        return self._hash.hexdigest()

    def tail(self, lines: int = 50) -> list[str]:
        """Return the last lines."""
        return list(self._kept)[-lines:]
