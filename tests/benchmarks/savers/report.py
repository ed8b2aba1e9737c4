"""The table of the comparison: for a terminal, for the docs, for programs."""

from __future__ import annotations

import json
import statistics
from collections.abc import Sequence
from dataclasses import asdict
from typing import Final

from tests.benchmarks.report import MET, number
from tests.benchmarks.savers.contenders import NAMES, OURS
from tests.benchmarks.savers.run import Comparison, Run

COLUMNS: Final = ("work", *NAMES, "ratio", "to", "target", "met", f"CPU us, {OURS}")


def rows(run: Run) -> list[list[str]]:
    """The cells of each row: medians, with the least and the greatest."""
    return [_row(comparison) for comparison in run.comparisons]


def document(run: Run, machine: dict[str, str]) -> str:
    """JSON, with every reading."""
    works = [
        {
            **asdict(comparison.row),
            "readings": {name: [*map(asdict, readings)] for name, readings in comparison.readings.items()},
            "ratios": comparison.ratios,
            "is_met": comparison.is_met,
        }
        for comparison in run.comparisons
    ]
    return json.dumps({"machine": machine, "works": works}, indent=2)


def _row(comparison: Comparison) -> list[str]:
    row, ours = comparison.row, comparison.readings[OURS]
    client_us = statistics.mean(reading.client_us for reading in ours)
    servers_us = statistics.mean(reading.servers_us for reading in ours)  # the kernel counts in ticks of 10 ms
    return [
        f"{row.title}, {row.unit}",
        *(_spread([reading.value for reading in comparison.readings[name]]) for name in NAMES),
        _spread(comparison.ratios),
        "row above" if row.against == OURS else row.against,
        "" if row.target is None else f"{'>=' if row.is_rate else '<='} {row.target:g}",
        MET[comparison.is_met],
        f"{client_us:,.0f} + {servers_us:,.0f}",
    ]


def _spread(values: Sequence[float]) -> str:
    median = number(statistics.median(values))
    return f"{median} ({number(min(values))} .. {number(max(values))})" if len(values) > 1 else median
