"""Pieces of Markdown that the generated pages and the site share."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from typing import Final

NOTE: Final = "<!-- Generated from {source}. Change the code and run `make proto`. -->\n"

_BYTE_UNITS: Final = ((1 << 30, "GiB"), (1 << 20, "MiB"), (1 << 10, "KiB"))


def table(columns: Sequence[str], rows: Iterable[Sequence[str]]) -> Iterator[str]:
    """Yield the lines of a table."""
    yield "| " + " | ".join(columns) + " |"
    yield "|" + "---|" * len(columns)
    for row in rows:
        yield "| " + " | ".join(cell.replace("|", "\\|") for cell in row) + " |"


def one_line(text: str) -> str:
    """Return the text without its line breaks and indentation."""
    return " ".join(text.split())


def byte_size(value: int) -> str:
    """Return a size such as "16 MiB", or nothing if it isn't a whole number of KiB."""
    return next((f"{value // size:,} {unit}" for size, unit in _BYTE_UNITS if value >= size and value % size == 0), "")


class Anchors:
    """The anchors that GitHub makes for the headings of one page."""

    def __init__(self) -> None:
        self._used: Counter[str] = Counter()

    def add(self, heading: str) -> str:
        """Return the anchor of the next heading. One that the page already has gets a number."""
        name = re.sub(r"\]\([^)]*\)|[^\w -]", "", heading.lower()).replace(" ", "-")
        earlier = self._used[name]
        self._used[name] += 1
        return f"{name}-{earlier}" if earlier else name
