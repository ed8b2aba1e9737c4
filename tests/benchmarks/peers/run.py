"""The comparison: each kind of work done by both stores in turns, with one client process for both."""

from __future__ import annotations

import contextlib
import os
import statistics
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, Protocol

from tests.benchmarks.figures import CALLERS
from tests.benchmarks.peers import etcd, tallystick
from tests.benchmarks.processes import busy_s
from tests.benchmarks.timing import count_done, latencies_ms, percentile

VALUE_BYTES: Final = 256

_WARM_UP_S: Final = 0.3


class Store(Protocol):
    """What both stores do. `caller` is 0, 1, 2, ..., and each has a record of its own."""

    name: str
    version: str

    async def write(self, caller: int) -> None:
        """Replaces the caller's value."""

    async def create(self, caller: int) -> None:
        """Writes a value to a record that is new."""

    async def read(self, caller: int) -> None:
        """Reads the caller's value, linearizable."""

    async def read_session(self, caller: int) -> None:
        """Reads the caller's value, not necessarily the newest."""

    def servers_cpu_s(self) -> float:
        """CPU time that the servers have used."""


@dataclass(frozen=True, slots=True)
class Work:
    """A row of the table.

    Attributes:
        name: for `--only`.
        operation: a method of `Store`.
        callers: how many work at once; one is measured by its median latency, several by their rate.
        target: the ratio to etcd that Tallystick is to reach: at most for a latency, at least for a rate.
    """

    name: str
    title: str
    operation: str
    callers: int = CALLERS
    target: float | None = None

    @property
    def is_latency(self) -> bool:
        """Whether less is better."""
        return self.callers == 1


WORKS: Final = (
    Work("one", "write, one caller, p50", "write", callers=1, target=1.5),
    Work("writes", f"writes, {CALLERS} callers", "write", target=1.3),
    Work("linearizable", f"linearizable reads, {CALLERS} callers", "read", target=3.0),
    Work("session", f"session reads, {CALLERS} callers", "read_session", target=3.0),
    Work("new", f"first writes to new agents, {CALLERS} callers", "create"),
)


@dataclass(frozen=True, slots=True)
class Plan:
    """How often each work is measured, and for how long."""

    rounds: int
    turn_s: float


FULL: Final = Plan(rounds=7, turn_s=1.0)
QUICK: Final = Plan(rounds=3, turn_s=0.6)


@dataclass(frozen=True, slots=True)
class Reading:
    """One turn of a store: milliseconds or operations per second, and CPU microseconds per operation."""

    value: float
    client_us: float
    servers_us: float


@dataclass(slots=True)
class Comparison:
    """All turns of one work; the readings of one index are of one round."""

    work: Work
    etcd: list[Reading] = field(default_factory=list)
    tallystick: list[Reading] = field(default_factory=list)

    @property
    def ratios(self) -> list[float]:
        """Tallystick's value by etcd's, round by round."""
        return [ours.value / theirs.value for ours, theirs in zip(self.tallystick, self.etcd, strict=True)]

    @property
    def is_met(self) -> bool | None:
        """Whether the median ratio reaches the target; None without a target."""
        if self.work.target is None:
            return None
        ratio = statistics.median(self.ratios)
        return ratio <= self.work.target if self.work.is_latency else ratio >= self.work.target


@dataclass(frozen=True, slots=True)
class Run:
    """What was measured. `others_part` is the part (0..1) of all CPUs that other processes took meanwhile."""

    comparisons: Sequence[Comparison]
    versions: str
    others_part: float


async def run(folder: Path, plan: Plan, only: str | None, say: Callable[[str], None]) -> Run:
    """Measures all works, or the one of this name.

    Args:
        folder: where the nodes keep their data; it is empty.
        say: is told how far it is.
    """
    comparisons = [Comparison(work) for work in WORKS if only in (None, work.name)]
    value = "v" * VALUE_BYTES
    async with contextlib.AsyncExitStack() as stack:
        theirs = await stack.enter_async_context(etcd.started(_made(folder / "etcd"), value))
        ours = await stack.enter_async_context(tallystick.started(_made(folder / "tallystick"), value))
        stores: tuple[Store, Store] = (theirs, ours)
        for store in stores:
            await count_done(store.write, CALLERS, _WARM_UP_S)
            for comparison in comparisons:
                await _measure(store, comparison.work, _WARM_UP_S)
            await count_done(store.write, CALLERS, _WARM_UP_S)  # tells what was read
        others = _OthersMeter(stores)
        for number in range(plan.rounds):
            say(f"round {number + 1} of {plan.rounds}")
            for comparison in comparisons:
                readings = {}
                for store in stores if number % 2 else reversed(stores):
                    readings[store.name] = await _measure(store, comparison.work, plan.turn_s)
                comparison.etcd.append(readings[theirs.name])
                comparison.tallystick.append(readings[ours.name])
        versions = ", ".join(f"{store.name} {store.version}" for store in stores)
        return Run(comparisons, versions, others.part())


async def _measure(store: Store, work: Work, duration_s: float) -> Reading:
    operation = getattr(store, work.operation)
    client_s, servers_s = time.process_time(), store.servers_cpu_s()
    if work.is_latency:
        taken = await latencies_ms(operation, duration_s)
        done, value = len(taken), percentile(taken, 0.5)
    else:
        done, taken_s = await count_done(operation, work.callers, duration_s)
        value = done / taken_s
    client_s, servers_s = time.process_time() - client_s, store.servers_cpu_s() - servers_s
    return Reading(value, client_s * 1e6 / done, servers_s * 1e6 / done)


class _OthersMeter:
    """The CPU time of all processes but this one and the servers, since it was made."""

    def __init__(self, stores: Sequence[Store]) -> None:
        self._stores = stores
        self._began_s = time.monotonic()
        self._before_s = self._others_s()

    def part(self) -> float:
        """Of all CPUs, 0..1."""
        available_s = (time.monotonic() - self._began_s) * (os.cpu_count() or 1)
        return max(0.0, self._others_s() - self._before_s) / available_s

    def _others_s(self) -> float:
        return busy_s() - time.process_time() - sum(store.servers_cpu_s() for store in self._stores)


def _made(folder: Path) -> Path:
    folder.mkdir()
    return folder
