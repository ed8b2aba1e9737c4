"""The faults of one cluster and the calls of its clients, with their times, for the report of a failed test."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from tallystick import Client
    from tallystick.testing.history import History

FAULTS_KEPT: Final = 1000
"""A report has this many faults, the newest."""


class Timeline:
    """Faults and client calls of one cluster.

    Args:
        title: names the cluster in a report, such as "SimCluster(nodes=3, seed=7)".
        clock: returns the cluster's time in seconds.
        logs: returns the ends of the nodes' logs.
    """

    def __init__(self, title: str, clock: Callable[[], float], logs: Callable[[], str]) -> None:
        self._title = title
        self._clock = clock
        self._logs = logs
        self._start_s = 0.0
        self._faults: deque[tuple[float, str]] = deque(maxlen=FAULTS_KEPT)

    def open(self) -> None:
        """Mark the start of the cluster, from which times count."""
        self._start_s = self._clock()

    def close(self, error: BaseException | None) -> None:
        """Mark the end of the cluster, while its logs still exist. `error` is leaving the cluster's block."""

    def add_fault(self, text: str) -> None:
        """Record a fault or its end, such as "partition a | b, c" or "heal"."""
        self._faults.append((self._clock() - self._start_s, text))

    def add_client(self, client: Client, name: str, history: History | None = None) -> None:
        """Record the calls of a new client under this name, and in `history` for the checkers."""

    def report(self) -> str:
        """Return the faults, the calls and the nodes' logs."""
        faults = (f"{at_s:9.3f} s  {text}" for at_s, text in self._faults)
        return "\n".join((self._title, *faults, self._logs()))
