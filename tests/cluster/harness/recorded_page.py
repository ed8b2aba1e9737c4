"""Writes the results of long runs to docs/reference/measurements.md. Each replaces only its own marked section."""

from __future__ import annotations

import textwrap
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final

from tests.benchmarks.machine import describe

PAGE: Final = Path(__file__).resolve().parents[3] / "docs" / "reference" / "measurements.md"
_LIBRARIES: Final = ("servers", "peers", "savers")


def write_section(name: str, figures: Mapping[str, str], folder: Path) -> None:
    """Puts the figures, and the machine with that folder, between the marks of this name."""
    write_table(name, describe(folder), [("figure", "value"), *figures.items()])


def write_table(name: str, machine: Mapping[str, str], lines: Sequence[Sequence[str]]) -> None:
    """Puts a table, whose first line is its head, and a sentence on the machine between the marks of this name."""
    head, *rows = lines
    table = "\n".join("| " + " | ".join(cells) + " |" for cells in (head, ["---"] * len(head), *rows))
    page = PAGE.read_text(encoding="utf-8")
    note = textwrap.fill(_measured_on(machine, page), 120, break_on_hyphens=False)
    text = f"\n{table}\n\n{note}".rstrip() + "\n"
    PAGE.write_text(replaced(page, name, text), encoding="utf-8")


def _measured_on(machine: Mapping[str, str], page: str) -> str:
    """Names the other systems, and the version and the machine unless the page's introduction already does."""
    version = machine["versions"].partition(",")[0].capitalize()
    where = f"{machine['Python']}, with {machine['CPU']}, {machine['memory']} of memory and {machine['file system']}."
    introduction = " ".join(page.partition("\n## ")[0].split())
    sentence = f"{version} was measured on {where}"
    if sentence in introduction:
        sentence = ""
    listed = (each for title in _LIBRARIES if title in machine for each in machine[title].split(", "))
    others = ", ".join(each for each in listed if not each.startswith("Tallystick"))
    return f"{sentence} The run also used {others}.".lstrip() if others else sentence


def replaced(page: str, name: str, text: str) -> str:
    """The page with another text between the marks.

    Raises:
        ValueError: the page has no such marks.
    """
    opening, closing = f"<!-- {name} -->", f"<!-- end of {name} -->"
    before, found, rest = page.partition(opening)
    _, found_too, after = rest.partition(closing)
    if not (found and found_too):
        raise ValueError(f"the page has no marks {opening} and {closing}")
    return f"{before}{opening}\n{text}\n{closing}{after}"
