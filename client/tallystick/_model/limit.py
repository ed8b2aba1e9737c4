"""Limits on concurrency and rate as a program declares them, and their holders and waiters as it lists them."""

from __future__ import annotations

import math
from dataclasses import KW_ONLY, dataclass
from datetime import datetime
from enum import Enum
from typing import Final

from tallystick.errors import Conflict, Invalid, Reason

LIMIT_NAME_BYTES: Final = 200
"""Length of the name of a `Limit`, and of one of its keys."""

LIMIT_CONCURRENCY: Final = 10_000
"""The highest `concurrency` of a `Limit`."""

LIMIT_PERIOD_S: Final = 366 * 86400
"""The longest `per_s` of a `Limit`, and the longest time between two of its permits."""

RATE_GRANT_MS: Final = 1000
"""A permit of a `Limit` with a rate is void unless it is taken within this time."""

PERMIT_THREAD_S: Final = 600
"""How long a failed attempt keeps its permit for its threads, and a block that was left for its running steps."""

PARKED_RUNS: Final = 1000
"""Runs that a worker keeps beyond its `concurrency` while they only wait for permits."""


@dataclass(frozen=True, slots=True)
class Limit:
    """A limit on concurrency, on rate or on both, which holds across all workers of a namespace.

    Pass it to `tallystick.step` or `Agent.limit`. Limits with the same name share their permits, and each request is
    judged by the numbers of the code that makes it.

    A call can begin up to about two seconds after its grant, for example when its worker has just started. Each client
    therefore also spaces its own calls. Calls can still begin together if they are on different workers, or if a
    blocked event loop or a slow write delays them after that, so declare a lower rate than the provider allows.

    Example:
        OPENAI = tallystick.Limit("openai", concurrency=5, rate=290, per_s=60)

    Attributes:
        name: Identifies the limit in its namespace.
        concurrency: How many permits can be held at the same time, up to 10,000.
        rate: How many units are granted in `per_s`. A permit has one unit by default, and one with more units than
            `rate` is refused. Grants are spaced evenly, and idle time earns no credit.
        per_s: The period of the rate in seconds.

    Raises:
        Invalid: It has neither `concurrency` nor `rate`, or a value is out of range.
    """

    name: str
    _: KW_ONLY
    concurrency: int | None = None
    rate: float | None = None
    per_s: float = 1.0

    def __post_init__(self) -> None:
        name, most = self.name, self.concurrency
        if not (isinstance(name, str) and name.isprintable() and 0 < len(name.encode()) <= LIMIT_NAME_BYTES):
            raise _refused(self, "name", f"a name of 1 to {LIMIT_NAME_BYTES} bytes of printable text")
        if most is None and self.rate is None:
            raise _refused(self, "concurrency", "a concurrency, a rate or both")
        if most is not None and not (type(most) is int and 0 < most <= LIMIT_CONCURRENCY):
            raise _refused(self, "concurrency", f"a whole number from 1 to {LIMIT_CONCURRENCY} as its concurrency")
        if not (_is_amount(self.per_s) and 0 < self.per_s <= LIMIT_PERIOD_S):
            raise _refused(self, "per_s", "a number of seconds above 0, and of at most a year, as its per_s")
        if self.rate is None and self.per_s != 1:
            raise _refused(self, "rate", "a rate to go with per_s, since its concurrency has no period")
        if self.rate is not None and not (_is_amount(self.rate) and self.rate * LIMIT_PERIOD_S >= self.per_s):
            raise _refused(self, "rate", "a rate of at least one a year")


@dataclass(frozen=True, slots=True)
class PermitInfo:
    """A run that holds a permit of a limit, or waits for one. `Client.permits` lists them.

    Attributes:
        is_held: Whether the run has the permit. Otherwise it waits.
        run: The id of the run, or "" for a run of a plain function.
        step: The name of the step, or "" for a block.
        since: When it got the permit, or last asked for it.
    """

    limit: str
    key: str
    is_held: bool
    agent: str
    run: str
    step: str
    since: datetime


def checked_key(limit: Limit, key: object) -> str:
    """Return a key as text. Other objects are refused, since their text may differ between workers."""
    from uuid import UUID

    key = key.value if isinstance(key, Enum) else key  # A stored argument may arrive as either.
    text = str(key)
    if not (isinstance(key, str | int | UUID) and text.isprintable() and len(text.encode()) <= LIMIT_NAME_BYTES):
        raise _refused(limit, "key", f"an integer, a UUID or up to {LIMIT_NAME_BYTES} bytes of printable text as a key")
    return text


def checked_units(limit: Limit, units: float) -> int:
    """Return the units of a permit, rounded up."""
    if limit.rate is None and units != 1:
        raise _refused(limit, "units", "a rate to count units, since its concurrency counts only permits")
    if not (_is_amount(units) and math.ceil(units) <= max(1, limit.rate or 1)):
        raise _refused(limit, "units", "a number of units from 0 to its rate. Split a larger call, or lengthen per_s")
    return math.ceil(units)


def circle_at(name: str) -> Conflict:
    """Return the error for a call that could never get a permit."""
    return Conflict(
        f"this call would wait forever for limit {name!r}, since all its holders wait for this call or for each other. "
        "Don't nest a limit within itself, and always nest limits and keys in the same order. A thread counts as part "
        "of its block, and so does a task in a step or a plain run, so start a background task before or after the "
        "block. In a graph, read a model's stream to its end before the next call",
        reason=Reason.RUN_CIRCLE,
    )


def _is_amount(value: object) -> bool:
    return isinstance(value, int | float) and not isinstance(value, bool) and 0 <= value < math.inf


def _refused(limit: Limit, field: str, what: str) -> Invalid:
    return Invalid(f"limit {limit.name!r:.80} needs {what}", metadata={"field": field})
