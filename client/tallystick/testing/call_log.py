"""The calls of a cluster's clients as lines of a report. It keeps names and times, never values or payloads."""

from __future__ import annotations

import asyncio
import threading
from bisect import bisect_left, bisect_right
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Final

from tallystick.errors import TallystickError

CALLS_KEPT: Final = 2000
"""A cluster remembers this many calls that have ended, the newest, and all that still wait."""
LINES_SHOWN: Final = 100
"""A report has this many lines of calls that have ended, the newest, and as many of calls that still wait."""
REPEATS_SHOWN: Final = 3
"""More equal calls than this share a line, unless a fault or a change of any call's outcome is between them."""
NAME_CHARS: Final = 60
"""Longer names are cut."""

OK: Final = "ok"
WAITING: Final = "STILL WAITING"


@dataclass(slots=True, eq=False)
class LoggedCall:
    """One call of a program, with all its attempts.

    Attributes:
        subject: the agent or context that it is about.
        detail: what may differ between repeats, such as the seq of an append.
    """

    start_s: float
    client: str
    method: str
    subject: str
    end_s: float | None = None
    outcome: str = WAITING
    detail: str = ""


class CallLog:
    """The newest calls of all clients of a cluster. Any thread may use it."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._lock = threading.RLock()  # the garbage collector may end a call while its thread holds the lock
        self._ended: deque[LoggedCall] = deque(maxlen=CALLS_KEPT)
        self._waiting: dict[LoggedCall, None] = {}
        self._count = 0

    def begin(self, client: str, method: str, subject: str) -> LoggedCall:
        """Record the start of a call."""
        call = LoggedCall(self._clock(), client, method, subject)
        with self._lock:
            self._waiting[call] = None
        return call

    def end(self, call: LoggedCall, outcome: str) -> None:
        """Record the end of a call."""
        call.end_s, call.outcome = self._clock(), outcome
        with self._lock:
            self._waiting.pop(call, None)
            self._ended.append(call)
            self._count += 1

    def forget_ended(self) -> None:
        """Drop the calls that have ended."""
        with self._lock:
            self._ended.clear()
            self._count = 0

    def lines(self, zero_s: float, faults_s: Sequence[float]) -> list[str]:
        """Return the calls in the order of their starts. Times count from `zero_s`; `faults_s` ascend."""
        with self._lock:
            ended, waiting, count = list(self._ended), list(self._waiting), self._count
        groups = _folded(sorted(ended, key=lambda call: call.start_s), faults_s)[-LINES_SHOWN:]
        left_out = count - sum(map(len, groups)) + len(waiting[LINES_SHOWN:])
        groups += [[call] for call in waiting[:LINES_SHOWN]]
        groups.sort(key=lambda group: group[0].start_s)
        now_s = self._clock()
        rows = [_row(group, zero_s, now_s) for group in groups]
        widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
        lines = ["  ".join(map(str.ljust, row, widths, strict=False)).rstrip() for row in rows]
        return [f"({left_out} other calls are left out)", *lines] if left_out else lines


def outcome_of(error: BaseException) -> str:
    """Return the class and the reason of an error. Its message may quote a value."""
    if isinstance(error, TallystickError):
        return f"{type(error).__name__} [{error.reason}]"
    return "cancelled" if isinstance(error, asyncio.CancelledError | GeneratorExit) else type(error).__name__


def printable(name: str) -> str:
    """Return a name that fits in one line of a report."""
    text = name[:NAME_CHARS] if name.isprintable() else ascii(name[:NAME_CHARS])
    return f"{text}..." if len(name) > NAME_CHARS else text


def _folded(calls: Sequence[LoggedCall], faults_s: Sequence[float]) -> list[list[LoggedCall]]:
    alike: dict[tuple[object, ...], list[LoggedCall]] = {}
    outcomes: dict[tuple[str, str, str], str] = {}
    changes = 0
    for call in calls:
        asked = call.client, call.method, call.subject
        changes += outcomes.get(asked, OK) != call.outcome
        outcomes[asked] = call.outcome
        # A call during which a fault began is no repeat of those before or after it.
        before = bisect_right(faults_s, call.start_s)
        stretch = before, bisect_left(faults_s, call.end_s or call.start_s, lo=before)
        alike.setdefault((stretch, changes, asked), []).append(call)
    groups: list[list[LoggedCall]] = []
    for repeats in alike.values():
        groups += [repeats] if len(repeats) > REPEATS_SHOWN else [[call] for call in repeats]
    return sorted(groups, key=lambda group: group[-1].start_s)


def _row(group: Sequence[LoggedCall], zero_s: float, now_s: float) -> tuple[str, ...]:
    first, last = group[0], group[-1]
    longest_s = max((now_s if call.end_s is None else call.end_s) - call.start_s for call in group)
    outcome = f"{last.outcome}, {last.detail}" if last.detail else last.outcome
    if len(group) > 1:
        outcome += f" ({len(group)} times until {last.start_s - zero_s:.3f} s; the longest, and the last answer)"
    start = f"{first.start_s - zero_s:9.3f} s"
    return start, f"{longest_s:7.3f} s", first.client, first.method, first.subject, outcome
