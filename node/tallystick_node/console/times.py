"""Times and ages as a person types them."""

from __future__ import annotations

import re
from datetime import datetime, time, timedelta
from typing import Final

_UNIT_SECONDS: Final = {"s": 1, "m": 60, "h": 3600, "d": 86400, "w": 7 * 86400}
_PART: Final = re.compile(r"([0-9]{1,6}) ?([smhdw])(?:(?<=m)in)? ?")
_AGE: Final = re.compile(f"(?:{_PART.pattern}){{1,5}}(?:ago)?")
_SHORT_HOUR: Final = re.compile(r"(?:^|(?<=[ T]))(?=[0-9]:[0-9]{2})")


def parse_age(text: str) -> timedelta | None:
    """Return the duration of a text such as `1h30m` or `5 min ago`, else None."""
    if not _AGE.fullmatch(text):
        return None
    return timedelta(seconds=sum(int(number) * _UNIT_SECONDS[unit] for number, unit in _PART.findall(text)))


def parse_moment(text: str) -> datetime | None:
    """Return the time of an ISO 8601 text, of `formats.clock`, or of today's `9:05`. The default zone is local."""
    text = _SHORT_HOUR.sub("0", re.sub(r" (?!UTC$)[A-Z]{3,5}$", "", text).replace(" UTC", "Z"))
    try:
        if re.match(r"[0-9]{2}:", text):
            return datetime.combine(datetime.now().astimezone().date(), time.fromisoformat(text)).astimezone()
        return datetime.fromisoformat(text).astimezone()
    except ValueError, OverflowError, OSError:
        return None
