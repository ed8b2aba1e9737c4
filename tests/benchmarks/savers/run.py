"""The comparison: each kind of work done by all savers in turns, with one client process for all."""

from __future__ import annotations

import os
import statistics
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from tests.benchmarks.processes import busy_s
from tests.benchmarks.savers import contenders
from tests.benchmarks.savers.contenders import NAMES, OURS, Contender
from tests.benchmarks.savers.works import Plan, Reading, Row, Work


@dataclass(slots=True)
class Comparison:
    """All readings of one row, by saver; those of one index are of one round."""

    row: Row
    above: Comparison | None
    readings: dict[str, list[Reading]] = field(default_factory=lambda: {name: [] for name in NAMES})

    @property
    def ratios(self) -> list[float]:
        """Tallystick's value by the one that it is compared with, round by round."""
        others = (self.above if self.row.against == OURS else self).readings[self.row.against]
        return [ours.value / other.value for ours, other in zip(self.readings[OURS], others, strict=True)]

    @property
    def is_met(self) -> bool | None:
        """Whether the median ratio reaches the target; None without a target."""
        if self.row.target is None:
            return None
        ratio = statistics.median(self.ratios)
        return ratio >= self.row.target if self.row.is_rate else ratio <= self.row.target


@dataclass(frozen=True, slots=True)
class Run:
    """What was measured. `others_part` is the part (0..1) of all CPUs that other processes took meanwhile."""

    comparisons: Sequence[Comparison]
    versions: str
    others_part: float


async def run(folder: Path, plan: Plan, works: Sequence[Work], say: Callable[[str], None]) -> Run:
    """Measures these works, with data in this empty folder."""
    comparisons: list[Comparison] = []
    async with contenders.started(folder) as savers:
        began_s, others_s = time.monotonic(), _others_s(savers)
        for work in works:
            say(work.name)
            comparisons += await _compare(work, savers, plan)
        available_s = (time.monotonic() - began_s) * (os.cpu_count() or 1)
        versions = ", ".join(f"{saver.name} {saver.version}" for saver in savers)
        return Run(comparisons, versions, max(0.0, _others_s(savers) - others_s) / available_s)


async def _compare(work: Work, savers: Sequence[Contender], plan: Plan) -> list[Comparison]:
    comparisons: list[Comparison] = []
    for row in work.rows:
        comparisons.append(Comparison(row, comparisons[-1] if comparisons else None))
    measures = [(saver.name, await work.prepare(saver, plan)) for saver in savers]
    for number in range(1 if work.is_once else plan.rounds):
        first = number % len(measures)
        for name, measure in measures[first:] + measures[:first]:
            for comparison, reading in zip(comparisons, await measure(), strict=True):
                comparison.readings[name].append(reading)
    return comparisons


def _others_s(savers: Sequence[Contender]) -> float:
    return busy_s() - time.process_time() - sum(saver.servers_cpu_s() for saver in savers)
