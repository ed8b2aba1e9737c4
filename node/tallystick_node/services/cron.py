"""The times at which a schedule starts its runs."""

from __future__ import annotations

from datetime import UTC, datetime
from typing import Final

from tallystick.errors import Invalid

_EPOCH: Final = datetime.fromtimestamp(0, UTC)
_NICKNAMES: Final = {
    "@hourly": "0 * * * *",
    "@daily": "0 0 * * *",
    "@midnight": "0 0 * * *",
    "@weekly": "0 0 * * 0",
    "@monthly": "0 0 1 * *",
    "@yearly": "0 0 1 1 *",
    "@annually": "0 0 1 1 *",
}


def next_time_unix_ms(cron: str, timezone: str, after_unix_ms: int) -> int:
    """Return the first time of a schedule after another time.

    Raises:
        Invalid: the cron text or the time zone is not valid, or the schedule has no further time.
    """
    # Imported here, so that a node without schedules starts without them.
    from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

    from cronsim import CronSim, CronSimError

    try:
        zone = ZoneInfo(timezone) if timezone.upper() not in ("", "UTC") else UTC
    except ZoneInfoNotFoundError, ValueError, OSError:
        text = f"{timezone[:60]!r} is not a time zone; write one such as 'Europe/Berlin'"
        raise Invalid(text, metadata={"field": "timezone"}) from None
    try:
        fields = _NICKNAMES.get(cron.strip().lower(), cron).split()
        # cronsim follows the changes of the clocks only with five fields, so the seconds are added afterwards.
        seconds = sorted(CronSim(f"{fields.pop(0)} * * * * *", _EPOCH).seconds) if len(fields) == 6 else [0]
        minutes = CronSim(" ".join(fields), datetime.fromtimestamp(after_unix_ms // 1000 - 60, zone))
        times = (int(minute.timestamp() + second) * 1000 for minute in minutes for second in seconds)
        # In the hour that a change of the clocks repeats, the first time can be in the past.
        return next(unix_ms for unix_ms in times if unix_ms > after_unix_ms)
    except (CronSimError, StopIteration, ValueError, OverflowError) as error:
        why = str(error).lower() or "it has no further time"
        text = (
            f"{cron[:60]!r} is not a schedule ({why}); write minute, hour, day, month and weekday, as in '0 9 * * MON'"
        )
        raise Invalid(text, metadata={"field": "cron"}) from None
