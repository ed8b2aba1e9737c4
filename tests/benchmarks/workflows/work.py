"""What the workers of both libraries share. They tell the benchmark what happens by printing lines."""

from __future__ import annotations

import os
import time
from collections.abc import Iterator
from typing import Final

TOKENS_PER_S: Final = 10
"""Of each stream."""
LEASE_S: Final = 3.0
READY: Final = "ready"


def report(key: str) -> None:
    """Prints the key and the time, in one write. The monotonic clock is the same in all processes of a machine."""
    os.write(1, f"{key} {time.monotonic()}\n".encode())


def pauses_s(duration_s: float) -> Iterator[float]:
    """Yields the pause before each token of a stream."""
    ends_s = time.monotonic() + duration_s
    while time.monotonic() < ends_s:
        yield 1 / TOKENS_PER_S
