"""Points of a log, as a person types them and as the address has them."""

from __future__ import annotations

import contextlib
import math
import re
from collections.abc import Mapping
from datetime import UTC, datetime
from typing import ClassVar, Final

from msgspec import Struct

from tallystick import Agent, Invalid, NotFound, Reason
from tallystick_node.console.agent.log_reads import Head
from tallystick_node.console.formats import line, parse_age, parse_moment

_SEQ: Final = re.compile(r"[0-9]{1,18}|[0-9]{1,3}(,[0-9]{3}){1,5}")
_NAME: Final = re.compile(r"[A-Za-z0-9._:/@-]{1,200}")
_WHOLE_SECOND: Final = re.compile(r":[0-9]{1,2}:[0-9]{2}(?![.,0-9])")


class Selection(Struct, frozen=True):
    """The points that a person chose.

    Attributes:
        seq: the selected point; None: the end of the log, wherever it moves.
        base: the point to compare with; None: the one before the selected point, or the end of `base_branch`.
        base_branch: its branch; "": the branch of the page.
    """

    seq: int | None = None
    base: int | None = None
    base_branch: str = ""

    @classmethod
    def from_query(cls, query: Mapping[str, str]) -> Selection:
        """Return the selection of an address. A seq that is not a number counts as absent."""
        return cls(parse_seq(query.get("seq", "")), parse_seq(query.get("base", "")), query.get("base_branch", ""))

    @property
    def is_comparison(self) -> bool:
        """Whether a point to compare with was chosen."""
        return self.base is not None or bool(self.base_branch)

    def to_query(self) -> dict[str, str | int | None]:
        """Return the parameters of the address."""
        return {"seq": self.seq, "base": self.base, "base_branch": self.base_branch}


class Zoom(Struct, frozen=True):
    """The seqs from `first` to `last`, which the timeline shows."""

    NARROWEST: ClassVar[int] = 4

    first: int
    last: int

    def __str__(self) -> str:
        return f"{self.first}-{self.last}"

    @classmethod
    def parse(cls, text: str) -> Zoom | None:
        """Return the range of a text that `str` made, else None."""
        first, last = map(parse_seq, text.partition("-")[::2])
        return None if first is None or last is None or first > last else cls(first, last)

    def scaled(self, factor: float, centre: int) -> Zoom:
        """Return a range around a seq whose length is that of this one times a factor."""
        length = max(round((self.last - self.first + 1) * factor), self.NARROWEST)
        return Zoom(centre - length // 2, centre - length // 2 + length - 1)

    def inside(self, whole: Zoom) -> Zoom:
        """Return this range moved into another one, and cut if it is longer."""
        span = min(self.last - self.first, whole.last - whole.first)
        first = min(max(self.first, whole.first), whole.last - span)
        return Zoom(first, first + span)

    def part(self, start_percent: float, end_percent: float) -> Zoom:
        """Return the seqs that a part of this range touches."""
        length = self.last - self.first + 1
        start, end = (round(length * percent / 100, 3) for percent in (start_percent, end_percent))
        return Zoom(self.first + math.floor(start), self.first + math.ceil(end) - 1).inside(self)


def parse_seq(text: str) -> int | None:
    """Return the number in `1200` or `1,200`, else None."""
    return int(text.replace(",", "")) if _SEQ.fullmatch(text) else None


def parse_time(text: str) -> datetime | None:
    """Return the time for a text of `parse_moment` or `parse_age`."""
    if (age := parse_age(text)) is not None:
        with contextlib.suppress(OverflowError):
            return datetime.now(UTC) - age
    parsed = parse_moment(text)
    # The page shows whole seconds, and such a time must find the mutation that it is shown for.
    return parsed.replace(microsecond=999_000) if parsed and _WHOLE_SECOND.search(f":{text}") else parsed


async def find_point(agent: Agent, head: Head, text: str) -> int | None:
    """Return the seq for a seq, the name of a checkpoint or a time, tried in this order; None for the end ("").

    Raises:
        TallystickError: the log has no such point.
    """
    text = text.strip()
    if not text:
        return None
    seq = parse_seq(text)
    if seq is not None and head.oldest <= seq <= head.seq:
        return seq
    if _NAME.fullmatch(text):
        with contextlib.suppress(NotFound):
            return (await agent.get_checkpoint(text)).seq
    if seq is not None:
        raise Invalid(why_no_state(head, seq))
    if (moment := parse_time(text)) is not None:
        return (await agent.state_digest(time=moment)).seq
    raise NotFound(
        f'"{line(text, 80)}" is not a seq, a checkpoint of this branch, or a time such as 2026-01-31 14:05',
        reason=Reason.CHECKPOINT_NOT_FOUND,
    )


def why_no_state(head: Head, seq: int) -> str:
    """Return why the log has no state at a seq, or "" if it has one."""
    if seq > head.seq:
        return f"There is no seq {seq:,}: the log ends at {head.seq:,}."
    if seq < head.oldest:
        return f"Seq {seq:,} was removed: the oldest state that is kept is at {head.oldest:,}."
    return ""
