"""Parses durations (30d), sizes (512MiB) and times on the command line."""

from __future__ import annotations

import re
from datetime import UTC, datetime, timedelta
from typing import Final

import click

UNIT_SECONDS: Final = {"s": 1, "m": 60, "h": 3600, "d": 86400, "w": 7 * 86400}
_UNIT_NAMES: Final = {"s": "second", "m": "minute", "h": "hour", "d": "day", "w": "week"}
_BYTES: Final = {"": 1, "B": 1, "KiB": 1 << 10, "MiB": 1 << 20, "GiB": 1 << 30, "TiB": 1 << 40}
_AGO: Final = re.compile(r"([0-9]{1,9}) ?([smhdw]) ago")
_MAX: Final = 1 << 53
_TIME: Final = re.compile(
    r"[0-9W-]{7,10}"
    r"([Tt ][0-9]{2}(:?[0-9]{2}(:?[0-9]{2}([.,][0-9]+)?([+-][0-9:.]+)?|[+-][0-9:.]+)?)?[Zz]?)?"
)
"""Python also reads `12.30` as 12 o'clock, and `12-30` as 12 o'clock in another time zone."""


def read_duration(ctx: click.Context, param: click.Parameter, text: str | None) -> int:
    """Return a duration in seconds, given as a number and s, m, h, d or w; 0 without the option."""
    if text is None:
        return 0
    found = re.fullmatch(r"([0-9]{1,9})([smhdw])", text)
    if found is None or int(found[1]) == 0:
        raise click.BadParameter(f'"{text}" is not a duration; write a number and s, m, h, d or w: 30d', ctx, param)
    return int(found[1]) * UNIT_SECONDS[found[2]]


def read_size(ctx: click.Context, param: click.Parameter, text: str | None) -> int:
    """Return a size in bytes, given as a number and B, KiB, MiB, GiB, TiB or nothing; 0 without the option."""
    if text is None:
        return 0
    found = re.fullmatch(r"([0-9]{1,15})([KMGT]iB|B|)", text)
    size_bytes = int(found[1]) * _BYTES[found[2]] if found is not None else 0
    if not 0 < size_bytes < _MAX:
        raise click.BadParameter(f'"{text}" is not a size; write bytes, or KiB, MiB, GiB, TiB: 64MiB', ctx, param)
    return size_bytes


def duration(seconds: int) -> str:
    """Return a duration with its largest whole unit, such as "30 days"."""
    unit = next((unit for unit in ("w", "d", "h", "m") if seconds and seconds % UNIT_SECONDS[unit] == 0), "s")
    number = seconds // UNIT_SECONDS[unit]
    return f"{number} {_UNIT_NAMES[unit]}{'' if number == 1 else 's'}"


def parse_time(text: str) -> datetime:
    """Parse a time as `find_time` does. Raises UsageError if it is invalid."""
    time = find_time(text)
    if time is None:
        raise click.UsageError(f'"{text}" is not a time; write e.g. 2026-01-31T12:00:00Z or "10m ago"')
    return time


def find_time(text: str) -> datetime | None:
    """Return the time if the text is one, in ISO 8601 (UTC by default) or such as "10m ago", else None."""
    try:
        if ago := _AGO.fullmatch(text):
            return datetime.now(UTC) - timedelta(seconds=int(ago[1]) * UNIT_SECONDS[ago[2]])
        time = datetime.fromisoformat(text) if _TIME.fullmatch(text) else None
    except ValueError, OverflowError:
        return None
    return time if time is None or time.tzinfo else time.replace(tzinfo=UTC)
