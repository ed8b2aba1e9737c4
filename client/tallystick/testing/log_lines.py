"""Turns the JSON log of a real node into the lines of a report."""

from __future__ import annotations

import json
from datetime import datetime
from typing import Final

LINES_KEPT: Final = 15
"""A report has this many records of each node, the newest, and any text between them."""
_HIDDEN: Final = frozenset({"time", "level", "message", "logger", "event"})


def report_lines(log: str, zero_unix_s: float) -> list[str]:
    """Return the end of a log, with times counted from `zero_unix_s`. Other text, such as a traceback, is unchanged."""
    lines: list[str] = []
    records = 0
    for line in reversed(log.splitlines()):
        if records == LINES_KEPT:
            break
        try:
            record = json.loads(line)
            at_s = datetime.fromisoformat(record["time"]).timestamp() - zero_unix_s
            fields = "".join(f" {name}={value}" for name, value in record.items() if name not in _HIDDEN)
            lines.append(f"{at_s:9.3f} s  {record['level']:7} {record['message']}{fields}")
            records += 1
        except (ValueError, KeyError, TypeError):
            lines.append(line)
    return lines[::-1]
