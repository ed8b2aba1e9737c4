"""Output of commands: tables for people, JSON for programs.

- Stored text may contain control characters. It reaches a terminal only through `one_line`, so that it cannot forge
  a line, and never as rich markup. Indented JSON, whose strings have no newlines, goes through `printable`.
- Colours are used only on a terminal without NO_COLOR, which rich checks, and never in JSON.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Sequence
from datetime import UTC, datetime

import orjson
from rich.console import Console
from rich.table import Table
from rich.text import Text

from tallystick._common.printable import one_line
from tallystick._common.printable import size as size
from tallystick._model.json import clock, dumps
from tallystick_node.cli.units import UNIT_SECONDS

_PIPE_WIDTH = 200


def console() -> Console:
    """Return a console for standard output. Not cached, since tests and pagers replace the stream."""
    if sys.stdout.isatty():
        return Console(highlight=False)
    return Console(highlight=False, width=_PIPE_WIDTH)


def cell(text: object, style: str = "") -> Text:
    """Return a table cell with escaped text on one line."""
    return Text(one_line(str(text)), style=style)


def table(columns: Sequence[str], rows: Sequence[Sequence[Text]], *, title: str | None = None) -> Table:
    """Return a table without borders, so that it can be copied."""
    made = Table(title=title, title_justify="left", box=None, pad_edge=False, header_style="bold", padding=(0, 2, 0, 0))
    for column in columns:
        made.add_column(column, overflow="fold")
    for row in rows:
        made.add_row(*row)
    return made


def write_json(value: object, *, indent: bool = True) -> None:
    """Print a JSON document: indented, or as a line of JSON Lines (`indent=False`)."""
    options = orjson.OPT_APPEND_NEWLINE | (orjson.OPT_INDENT_2 if indent else 0)
    sys.stdout.write(_escaped(dumps(value, options).decode()))
    sys.stdout.flush()


def _escaped(json_text: str) -> str:
    """Escape characters in JSON that could control a terminal. Outside of strings, only newlines are not printable."""
    if json_text.isascii():  # orjson escapes control characters below a space
        return json_text
    return "".join(c if c == "\n" or (c.isprintable() and _has(c)) else json.dumps(c)[1:-1] for c in json_text)


def _has(character: str) -> bool:
    """Return whether standard output has the character: a terminal may have another encoding than UTF-8."""
    try:
        character.encode(sys.stdout.encoding or "utf-8")
    except UnicodeEncodeError:
        return False
    return True


def indented_json(value: object) -> str:
    """Return indented JSON, with keys in their order."""
    return dumps(value, orjson.OPT_INDENT_2).decode()


def compact_json(value: object, limit: int | None = None) -> str:
    """Return JSON on one line, cut after `limit` characters."""
    text = dumps(value).decode()
    return text if limit is None or len(text) <= limit else text[: limit - 1] + "…"


def pluralize(number: int, thing: str) -> str:
    """Return a number with a noun, such as "1 payload" or "2 payloads"."""
    return f"{number} {thing}" if number == 1 else f"{number} {thing}s"


def time_cell(time: datetime, style: str = "") -> Text:
    """Return a table cell with a time: relative on a terminal, and exact in a file or pipe, which may be read later."""
    return cell(relative(time, datetime.now(UTC)) if sys.stdout.isatty() else clock(time), style)


def relative(time: datetime, now: datetime) -> str:
    """Return a time such as "5m ago" or "in 30s", rounded down to the largest unit of which it has at least two."""
    seconds = int(abs(now - time).total_seconds())
    if seconds == 0:
        return "now"
    unit = next((unit for unit in "dhm" if seconds >= 2 * UNIT_SECONDS[unit]), "s")
    amount = f"{seconds // UNIT_SECONDS[unit]}{unit}"
    return f"{amount} ago" if time < now else f"in {amount}"
