"""The tables of docs/reference/measurements.md, each between two marks; the other text is written by hand."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final

from tests.cluster.harness.recorded_page import replaced

PAGE: Final = Path(__file__).resolve().parents[2] / "docs" / "reference" / "measurements.md"


def write(name: str, machine: Mapping[str, str], columns: Sequence[str], rows: Sequence[Sequence[str]]) -> None:
    """Puts the table, and the machine that it was measured on, between the marks of this name."""
    lines = [columns, ["---"] * len(columns), *rows]
    table = "\n".join("| " + " | ".join(cells) + " |" for cells in lines)
    listed = "\n".join(f"- {title}: {text}" for title, text in machine.items())
    PAGE.write_text(replaced(PAGE.read_text(), name, f"\n{table}\n\n{listed}\n"))
