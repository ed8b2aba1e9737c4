"""Records of a context as words."""

from __future__ import annotations

from copy import replace
from datetime import UTC, datetime
from itertools import islice
from typing import Final

from tallystick import JSON
from tallystick.contexts import BlameLine, ClaimInfo, Edit, Overlap
from tallystick_node.console import formats
from tallystick_node.console.context.reading import Numbering
from tallystick_node.console.widgets import Tone

_NAME_CHARS: Final = 60
_FIELDS: Final = 8
_LAST_UNIX_MS: Final = 253_370_000_000_000  # the year 9998; clients may send any time
_OVERLAPS: Final = {
    "key": "both set it",
    "insert": "both inserted here",
    "delete": "one deleted, one edited",
    "register": "both changed it",
}


def actor(name: str) -> str:
    """Return the name of an actor, which may be empty."""
    return formats.line(name, _NAME_CHARS) or "unnamed"


def author(edit: Edit) -> str:
    """Return the author of an edit. Nodes know none for content that is older than the history."""
    return actor(edit.actor) if edit.actor or edit.time_unix_ms else "author not recorded"


def time_of(edit: Edit) -> datetime | None:
    """Return the time of an edit by its author's clock, else by the node's; None if neither is known."""
    unix_ms = edit.time_unix_ms if 0 < edit.time_unix_ms < _LAST_UNIX_MS else edit.merged_unix_ms
    return datetime.fromtimestamp(unix_ms / 1000, UTC) if unix_ms else None


def short_time(time: datetime) -> str:
    """Return a time of today as "12:00:05", and another with its date. Unlike an age, it stays true."""
    local = time.astimezone()
    return local.strftime("%H:%M:%S" if local.date() == datetime.now(UTC).astimezone().date() else "%Y-%m-%d %H:%M")


def fields(values: dict[str, JSON]) -> str:
    """Return the first members of an object in one line."""
    shown = [
        f"{formats.line(name, _NAME_CHARS)}: {formats.brief(value)}" for name, value in islice(values.items(), _FIELDS)
    ]
    more = len(values) - len(shown)
    return " · ".join([*shown, formats.count(more, "more field")] if more else shown)


def renumbering(old: Numbering, new: Numbering) -> str:
    """Return the reason why updates have other numbers."""
    if old.guid != new.guid:
        return "This context was deleted, and another one was created with its name."
    if old.epoch != new.epoch:
        return "This context was compacted, so its history begins again. Named versions stay."
    if old.node_id != new.node_id:
        return f"Node {new.node_id} answers in place of node {old.node_id}, and has its own update numbers."
    return f"Node {new.node_id} has rebuilt its copy, so the updates have new numbers."


def claim(info: ClaimInfo | None, now_unix_ms: int) -> tuple[str, Tone]:
    """Return the state of a task's claim."""
    if info is None:
        return "not claimed", ""
    if info.is_finished:
        return f"finished by {actor(info.actor)}", "good"
    if info.has_ended(now_unix_ms):
        return f"claim of {actor(info.actor)} expired", "bad"
    return f"claimed by {actor(info.run.agent if info.run else info.actor)}", "warn"


def plain_overlap(overlap: Overlap) -> Overlap:
    """Return an overlap in a register without the writer id and the clock with which its value is stored."""
    root, _, key = overlap.path.rpartition("/")
    match overlap.first_value:
        case [int(), int(), value] if overlap.kind == "delete" and key == str(overlap.first.writer):
            return replace(overlap, path=root, kind="register", first_value=value)
        case _:
            return overlap


def overlap_kind(overlap: Overlap) -> str:
    """Return what the two edits did."""
    return _OVERLAPS.get(overlap.kind, overlap.kind)


def overlap_values(overlap: Overlap) -> tuple[str, str]:
    """Return both values. Nodes give null for one that is large or no longer stored."""
    first, second = (
        "null, or not recorded" if value is None else formats.brief(value, 600)
        for value in (overlap.first_value, overlap.second_value)
    )
    if overlap.kind == "register":
        return first, "set another value, or cleared it"
    return first, "deleted" if overlap.kind == "delete" and overlap.second_value is None else second


def register_values(value: JSON) -> list[JSON]:
    """Return the concurrent values of a register."""
    match value:
        case {"$values": list(values), **others} if not others and len(values) > 1:
            return values
        case _:
            return [value]


def part(kind: str, line: BlameLine) -> str:
    """Return a part of a root as a person knows it, without the writer ids by which some kinds are stored."""
    place = "/".join(line.path.split("/")[2:]).replace("~1", "/").replace("~0", "~")
    match kind, line.value:
        case "counter", int() | float():
            return f"{line.value:+,}"
        case "set", _:
            return formats.line(place.rpartition("#")[0])
        case ("register", [int(), int(), value]) | ("text", value):
            return formats.brief(value)
        case _:
            return f"{formats.line(place)}: {formats.brief(line.value)}"
