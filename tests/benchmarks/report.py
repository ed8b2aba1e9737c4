"""The figures as a table and as JSON."""

from __future__ import annotations

import json
import statistics
from collections.abc import Mapping, Sequence
from dataclasses import asdict
from typing import Final

from rich.console import Console
from rich.table import Table

from tests.benchmarks.figures import Result, allowed

COLUMNS: Final = (
    "figure",
    "median",
    "min .. max",
    "target",
    "met",
    "raw",
    "ratio to raw",
    "CPU us",
)
MET: Final = {True: "yes", False: "NO", None: ""}


def print_rows(machine: Mapping[str, str], columns: Sequence[str], rows: Sequence[Sequence[str]]) -> None:
    """Prints a table below the machine; rows that miss their target are red."""
    console = Console(highlight=False)
    for name, text in machine.items():
        console.print(f"{name:>12}  {text}", markup=False, soft_wrap=True)
    table = Table(*columns)
    for column in table.columns[1:]:
        column.justify = "right"
        column.no_wrap = not str(column.header).startswith("CPU")
    for row in rows:
        style = "bold red" if MET[False] in row else "green" if MET[True] in row else None
        table.add_row(*row, style=style)
    Console(highlight=False, width=max(console.width, 150)).print(table)


def document(results: Sequence[Result], machine: Mapping[str, str]) -> str:
    """JSON, with every reading."""
    figures = [
        {
            **asdict(result.figure),
            "values": result.values,
            "median": result.median,
            "is_met": result.is_met,
            "note": result.note,
            "cpu": asdict(result.cost) if result.cost is not None else None,
        }
        for result in results
    ]
    return json.dumps({"machine": head(results, machine), "figures": figures}, indent=2)


def head(results: Sequence[Result], machine: Mapping[str, str]) -> dict[str, str]:
    """The machine, and how much of it others took: the more, the less the figures say."""
    parts = [cost.others_part for result in results for cost in result.costs]
    if not parts:
        return dict(machine)
    taken = f"{statistics.median(parts):.0%} of the CPUs (median), {max(parts):.0%} at worst"
    return {**machine, "others took": taken}


def rows(results: Sequence[Result]) -> list[list[str]]:
    by_key = {result.figure.key: result for result in results}
    return [_row(result, allowed(result, by_key)) for result in results]


def _row(result: Result, raw: float | None) -> list[str]:
    figure, cost = result.figure, result.cost
    target = "" if figure.target is None else f"{'>=' if figure.higher_is_better else '<='} {number(figure.target)}"
    return [
        f"{figure.title} ({result.note})" if result.note else figure.title,
        f"{number(result.median)} {figure.unit}",
        f"{number(min(result.values))} .. {number(max(result.values))}",
        target,
        MET[result.is_met],
        "" if raw is None else number(raw),
        "" if raw is None else f"{result.median / raw:.2f}",
        "" if cost is None else f"{cost.client_us:,.0f} + {cost.leader_us:,.0f} + {cost.followers_us:,.0f}",
    ]


def number(value: float) -> str:
    return f"{value:,.0f}" if value >= 100 else f"{value:.3g}"
