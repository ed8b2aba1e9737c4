"""The table of the comparison: for a terminal, for the docs, for programs."""

from __future__ import annotations

import json
import statistics
from collections.abc import Sequence
from dataclasses import asdict
from typing import Final

from tests.benchmarks.peers.run import Comparison, Reading, Run
from tests.benchmarks.report import MET, number

COLUMNS: Final = ("work", "etcd", "Tallystick", "ratio", "target", "met", "CPU us, etcd", "CPU us, Tallystick")


def rows(run: Run) -> list[list[str]]:
    """The cells of each row: medians, with the least and the greatest."""
    return [_row(comparison) for comparison in run.comparisons]


def document(run: Run, machine: dict[str, str]) -> str:
    """JSON, with every reading."""
    works = [{**asdict(comparison), "ratios": comparison.ratios} for comparison in run.comparisons]
    return json.dumps({"machine": machine, "works": works}, indent=2)


def _row(comparison: Comparison) -> list[str]:
    work = comparison.work
    unit = "ms" if work.is_latency else "1/s"
    target = "" if work.target is None else f"{'<=' if work.is_latency else '>='} {work.target:g}"
    return [
        work.title,
        f"{_spread([reading.value for reading in comparison.etcd])} {unit}",
        f"{_spread([reading.value for reading in comparison.tallystick])} {unit}",
        _spread(comparison.ratios),
        target,
        MET[comparison.is_met],
        _cpu(comparison.etcd),
        _cpu(comparison.tallystick),
    ]


def _spread(values: Sequence[float]) -> str:
    return f"{number(statistics.median(values))} ({number(min(values))} .. {number(max(values))})"


def _cpu(readings: Sequence[Reading]) -> str:
    client = statistics.median(reading.client_us for reading in readings)
    servers = statistics.median(reading.servers_us for reading in readings)
    return f"{client:,.0f} + {servers:,.0f}"
