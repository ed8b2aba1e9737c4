"""Stored text, values, times and errors as text for people, and the times that they type.

`widgets.Text` shows the texts that may be long.
"""

from __future__ import annotations

import itertools
import json
import re
import sys
from collections.abc import Iterator, Mapping, Sequence
from datetime import UTC, datetime, time, timedelta
from typing import Final

from tallystick import JSON, Compacted, Denied, Invalid, NoLeader, PayloadRef, Reason, StopReason, TallystickError
from tallystick._common.printable import size as size
from tallystick_node.console import limits

_RANDOM_END: Final = re.compile(r"#[0-9a-f]{6,}$")
_ESCAPED: Final = re.compile(r"[\x00-\x08\x0b-\x1f\x7f-\x9f\u061c\u200e\u200f\u2028-\u202e\u2066-\u2069\ud800-\udfff]")
"""Controls other than tab and newline, the marks that change the direction of text, and lone surrogates."""
_AGE_UNITS: Final = (("d", 86400), ("h", 3600), ("min", 60), ("s", 1))

STOP_REASONS: Final = {
    StopReason.PAUSED: "paused",
    StopReason.UNKNOWN_OUTCOME: "a step's outcome is unknown",
    StopReason.STEP_FAILED: "a step failed",
    StopReason.LEASE_EXPIRED: "its lease expired",
    StopReason.RUN_UNFINISHED: "its run did not finish",
}

_UNIT_SECONDS: Final = {"s": 1, "m": 60, "h": 3600, "d": 86400, "w": 7 * 86400}
_PART: Final = re.compile(r"([0-9]{1,6}) ?([smhdw])(?:(?<=m)in)? ?")
_AGE: Final = re.compile(f"(?:{_PART.pattern}){{1,5}}(?:ago)?")
_SHORT_HOUR: Final = re.compile(r"(?:^|(?<=[ T]))(?=[0-9]:[0-9]{2})")


def visible(text: str, max_chars: int = limits.TEXT_CHARS) -> str:
    """Return the start of a text, with control and bidi characters as escapes. Newlines and tabs stay."""
    start = _ESCAPED.sub(lambda found: found[0].encode("unicode_escape").decode(), text[:max_chars])
    return start if len(text) <= max_chars else f"{start}… ({len(text):,} characters)"


def line(text: str, max_chars: int = limits.LINE_CHARS) -> str:
    """Return the same as `visible`, in one line."""
    return visible(text, max_chars).replace("\n", "\\n")


def brief(value: JSON, max_chars: int = limits.LINE_CHARS) -> str:
    """Return the start of a value in one line, like JSON. The rest of the value is not visited."""
    text = ""
    for piece in _pieces(value, max_chars):
        text += piece
        if len(text) > max_chars:
            return f"{text[:max_chars]}…"
    return text


def whole(value: JSON) -> str:
    """Return all of a value in the form of `brief`."""
    return "".join(_pieces(value, sys.maxsize))


def payload_of(value: JSON) -> PayloadRef | None:
    """Return the reference if the value is one and has no other member."""
    if not (isinstance(value, dict) and len(value) == 2 and "$payload" in value):
        return None
    try:
        return PayloadRef.of(value)
    except Invalid:
        return None


def _pieces(value: JSON, max_chars: int) -> Iterator[str]:
    if (payload := payload_of(value)) is not None:
        yield f"payload {payload.id[:12]}, {size(payload.size_bytes)}"
    elif isinstance(value, dict):
        yield "{"
        for index, (key, member) in enumerate(value.items()):
            yield ", " if index else ""
            yield from _pieces(key, max_chars)
            yield ": "
            yield from _pieces(member, max_chars)
        yield "}"
    elif isinstance(value, list):
        yield "["
        for index, item in enumerate(value):
            yield ", " if index else ""
            yield from _pieces(item, max_chars)
        yield "]"
    elif isinstance(value, bytes):
        yield f"{count(len(value), 'byte')}: {value[:max_chars]!r}"
    elif isinstance(value, str):
        quoted = json.dumps(value[:max_chars], ensure_ascii=False)
        yield line(quoted, len(quoted))
    else:
        yield json.dumps(value)


def holder(name: str, max_chars: int = limits.LINE_CHARS) -> str:
    """Return the holder of a lease without the random end that makes it unique."""
    return line(_RANDOM_END.sub("", name), max_chars)


def count(number: int, noun: str) -> str:
    """Return for example "1 agent" or "1,200 agents"."""
    return f"{number:,} {noun}{'' if number == 1 else 's'}"


def sentence(words: str) -> str:
    """Return words with a capital letter and a full stop; "" for none."""
    return f"{words[0].upper()}{words[1:]}." if words else ""


def arguments(args: Sequence[JSON], named: Mapping[str, JSON]) -> str:
    """Return the arguments of a call, as in its code."""
    return ", ".join([*map(whole, args), *(f"{line(name)}={whole(each)}" for name, each in named.items())])


def amount(number: float) -> str:
    """Return a figure of usage, such as "12,400" or "0.0021"."""
    if number == int(number) or abs(number) >= 1000:
        return f"{number:,.0f}"
    return f"{number:.2f}" if abs(number) >= 1 else f"{number:.3g}"


def usage(figures: Mapping[str, float]) -> str:
    """Return for example "1,200 input_tokens, 0.02 dollars"."""
    return line(", ".join(f"{amount(number)} {name}" for name, number in figures.items()))


def duration(milliseconds: float) -> str:
    """Return for example "40 ms", "2.5 s" or "3 min 20 s"."""
    if milliseconds < 1000:
        return f"{max(int(milliseconds), 0)} ms"
    seconds = milliseconds / 1000
    for (unit, length), (smaller, part) in itertools.pairwise(_AGE_UNITS):
        if seconds >= length:
            return f"{int(seconds // length)} {unit} {int(seconds % length // part)} {smaller}"
    return f"{seconds:.1f} s"


def ago(time: datetime, now: datetime | None = None) -> str:
    """Return for example "just now" or "5 min ago"."""
    seconds = ((now or datetime.now(UTC)) - time).total_seconds()
    if abs(seconds) < 5:  # clocks of machines differ
        return "just now"
    amount = next(f"{int(abs(seconds) // length)} {unit}" for unit, length in _AGE_UNITS if abs(seconds) >= length)
    return f"{amount} ago" if seconds > 0 else f"in {amount}"


def clock(time: datetime) -> str:
    """Return a time in the zone of this machine, such as "2026-01-31 12:00:05 CET"."""
    return time.astimezone().strftime("%Y-%m-%d %H:%M:%S %Z")


def explain(error: TallystickError) -> str:
    """Return an error and the next step as sentences."""
    if error.reason is Reason.UNREACHABLE and "tls" not in error.metadata:
        return "No node answers. Check that the nodes run, and the --endpoints of the console."
    if isinstance(error, NoLeader):
        return "The cluster has no leader. Check that more than half of its nodes run."
    message = line(error.message, limits.TEXT_CHARS).rstrip(".")
    if isinstance(error, Denied):
        has_advice = "tallystick access grant" in message  # ends with a command, so no full stop follows
        return f"Not allowed: {message}" if has_advice else f"Not allowed: {message}. {error.advice}".rstrip()
    advice = error.advice  # these two are for programs
    if isinstance(error, Compacted):
        advice = "Choose a later point."
    elif error.reason is Reason.BEHIND:
        advice = "" if "upgraded" in message else "It works again when the node has caught up."
    return f"{message[:1].upper()}{message[1:]}. {advice}".rstrip()


def parse_age(text: str) -> timedelta | None:
    """Return the duration of a text such as `1h30m` or `5 min ago`, else None."""
    if not _AGE.fullmatch(text):
        return None
    return timedelta(seconds=sum(int(number) * _UNIT_SECONDS[unit] for number, unit in _PART.findall(text)))


def parse_moment(text: str) -> datetime | None:
    """Return the time of an ISO 8601 text, of `clock`, or of today's `9:05`. The default zone is local."""
    text = _SHORT_HOUR.sub("0", re.sub(r" (?!UTC$)[A-Z]{3,5}$", "", text).replace(" UTC", "Z"))
    try:
        if re.match(r"[0-9]{2}:", text):
            return datetime.combine(datetime.now().astimezone().date(), time.fromisoformat(text)).astimezone()
        return datetime.fromisoformat(text).astimezone()
    except ValueError, OverflowError, OSError:
        return None
