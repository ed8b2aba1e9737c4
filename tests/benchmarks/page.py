"""The tables of docs/reference/measurements.md, each between two marks; the other text is written by hand."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final

from tests.cluster.harness.recorded_page import write_table

_ONLY_PRINTED: Final = frozenset({"target", "met", "raw", "ratio to raw", "CPU us"})
"""Columns for those who work on speed. A benchmark prints them, and the manual leaves them out."""


def write(name: str, machine: Mapping[str, str], columns: Sequence[str], rows: Sequence[Sequence[str]]) -> None:
    """Puts the table, and the machine that it was measured on, between the marks of this name."""
    kept = [place for place, column in enumerate(columns) if column not in _ONLY_PRINTED]
    write_table(name, machine, [[cells[place] for place in kept] for cells in (columns, *rows)])
