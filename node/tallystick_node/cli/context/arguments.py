"""Arguments and options of the `context` commands."""

from __future__ import annotations

from datetime import datetime
from typing import Final

import click

from tallystick_node.cli.connection import completer
from tallystick_node.cli.units import find_time

type At = int | datetime | str
"""An earlier state: an update number, a time or the name of a version."""

_NUMBER_DIGITS: Final = 18


complete_context: Final = completer(lambda client, prefix: (info.name async for info in client.contexts(prefix=prefix)))
NAME: Final = click.argument("name", metavar="CONTEXT", shell_complete=complete_context)
ACTOR: Final = click.option(
    "--actor",
    default="cli",
    show_default=True,
    envvar="TALLYSTICK_ACTOR",
    help="Name of the author, recorded with the edit.",
)
LIMIT: Final = click.IntRange(1, 100_000)


def parse_at(text: str) -> At:
    """Parse an update number, a time (ISO 8601, UTC by default) or the name of a version.

    `version:NAME` is always a version. Raises UsageError for an invalid value.
    """
    if text.startswith("version:"):
        return _version(text.removeprefix("version:"))
    if text.isascii() and text.isdigit() and len(text) <= _NUMBER_DIGITS:
        if int(text) == 0:
            raise click.UsageError("update numbers start at 1")
        return int(text)
    return find_time(text) or _version(text)


def _version(name: str) -> str:
    if not name:
        raise click.UsageError("--at takes an update number, a time or the name of a version")
    return name
