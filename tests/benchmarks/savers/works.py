"""The kinds of work. Each is prepared for one saver, and then gives a reading for each of its rows in every round."""

from __future__ import annotations

import asyncio
import functools
import statistics
import time
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from typing import Final

from tests.benchmarks.savers.contenders import OURS, POSTGRES, SQLITE, Contender
from tests.benchmarks.savers.conversation import Conversation, chat
from tests.benchmarks.timing import count_done

THREADS: Final = 16
MESSAGES: Final = range(20, 60)
DISK_TURNS: Final = 200
EARLY_TURN: Final = 10
FLAT: Final = 1.25
"""A late turn may cost this many times as much as an early one, and count as flat."""

_TIMED_TURNS: Final = 5


@dataclass(frozen=True, slots=True)
class Plan:
    """How often each work is measured, for how long, and the turn that a long conversation has reached."""

    rounds: int
    turn_s: float
    late_turn: int


FULL: Final = Plan(rounds=7, turn_s=0.7, late_turn=2000)
QUICK: Final = Plan(rounds=3, turn_s=0.4, late_turn=200)


@dataclass(frozen=True, slots=True)
class Row:
    """A row of the table. Tallystick's value is divided by that of another saver, or by its own in the row above.

    Attributes:
        against: the name of that saver; `OURS` for the row above.
        target: for the ratio: at least for a rate, at most for the others.
    """

    title: str
    unit: str
    against: str = POSTGRES
    target: float | None = None

    @property
    def is_rate(self) -> bool:
        return self.unit == "1/s"


@dataclass(frozen=True, slots=True)
class Reading:
    """A value in the row's unit, and CPU microseconds for each operation."""

    value: float
    client_us: float
    servers_us: float


Measure = Callable[[], Awaitable[Sequence[Reading]]]


@dataclass(frozen=True, slots=True)
class Work:
    """Rows that are measured together. `name` is for `--only`."""

    name: str
    rows: Sequence[Row]
    prepare: Callable[[Contender, Plan], Awaitable[Measure]]
    is_once: bool = False


def works(plan: Plan) -> tuple[Work, ...]:
    """All works. The bytes are first: they need empty stores."""
    late = f"turn {plan.late_turn:,}"
    return (
        Work("bytes", [Row(f"on disk after {DISK_TURNS} turns of a graph", "MB", SQLITE, 0.1)], _disk, is_once=True),
        Work("pairs-1", [Row("checkpoint pairs, 1 thread", "1/s", target=1)], functools.partial(_pairs, 1)),
        Work(
            f"pairs-{THREADS}",
            [Row(f"checkpoint pairs, {THREADS} threads", "1/s", target=2)],
            functools.partial(_pairs, THREADS),
        ),
        Work("reads-1", [Row("`aget_tuple`, 1 thread", "1/s", target=2)], functools.partial(_reads, 1)),
        Work(
            f"reads-{THREADS}",
            [Row(f"`aget_tuple`, {THREADS} threads", "1/s", target=2)],
            functools.partial(_reads, THREADS),
        ),
        Work(
            "first",
            [Row("second checkpoint of a thread, p50", "ms"), Row("first checkpoint of a thread, p50", "ms", OURS, 1)],
            _first,
        ),
        Work(
            "long",
            [
                Row(f"writes of turn {EARLY_TURN}, p50", "ms"),
                Row(f"writes of {late}, p50", "ms", OURS, FLAT),
                Row(f"`aget_tuple` at {late}", "ms"),
            ],
            _long,
        ),
    )


class _Meter:
    """Adds up the time of operations, and the CPU time that the client and the servers used meanwhile."""

    def __init__(self, contender: Contender) -> None:
        self._contender = contender
        self._taken_ms: list[float] = []
        self._client_s = self._servers_s = 0.0

    async def time(self, operation: Callable[[], Awaitable[object]]) -> object:
        servers_s, client_s, began_s = self._contender.servers_cpu_s(), time.process_time(), time.perf_counter()
        result = await operation()
        self._taken_ms.append((time.perf_counter() - began_s) * 1e3)
        self._client_s += time.process_time() - client_s
        self._servers_s += max(0.0, self._contender.servers_cpu_s() - servers_s)
        return result

    def reading(self, value: float, operations: int) -> Reading:
        return Reading(value, self._client_s * 1e6 / operations, self._servers_s * 1e6 / operations)

    def median(self) -> Reading:
        return self.reading(statistics.median(self._taken_ms), len(self._taken_ms))


def _rate(contender: Contender, operation: Callable[[int], Awaitable[None]], threads: int, plan: Plan) -> Measure:
    async def measure() -> list[Reading]:
        meter = _Meter(contender)
        done, taken_s = await meter.time(lambda: count_done(operation, threads, plan.turn_s))
        return [meter.reading(done / taken_s, done)]

    return measure


async def _disk(contender: Contender, _plan: Plan) -> Measure:
    async def measure() -> list[Reading]:
        meter = _Meter(contender)
        await meter.time(lambda: chat(contender.saver, DISK_TURNS))
        return [meter.reading(contender.disk_bytes() / 1e6, DISK_TURNS)]

    return measure


async def _pairs(threads: int, contender: Contender, plan: Plan) -> Measure:
    """A thread that has reached the most messages is replaced. They begin at different lengths."""
    lengths = [MESSAGES[number * len(MESSAGES) // threads] for number in range(threads)]
    conversations = [Conversation(contender.saver, length) for length in lengths]

    async def pair(caller: int) -> None:
        if len(conversations[caller].messages) > MESSAGES.stop:
            conversations[caller] = Conversation(contender.saver, MESSAGES.start)
        await conversations[caller].pair()

    await asyncio.gather(*(pair(caller) for caller in range(threads)))
    return _rate(contender, pair, threads, plan)


async def _reads(threads: int, contender: Contender, plan: Plan) -> Measure:
    """Each thread has the middle number of messages, of which the last ten came one by one."""
    conversations = [Conversation(contender.saver, MESSAGES[len(MESSAGES) // 2] - 10) for _ in range(threads)]
    for _ in range(11):
        await asyncio.gather(*(conversation.pair() for conversation in conversations))
    return _rate(contender, lambda caller: conversations[caller].read(), threads, plan)


async def _first(contender: Contender, plan: Plan) -> Measure:
    """Each of the two checkpoints adds one message."""

    async def measure() -> list[Reading]:
        first, second = _Meter(contender), _Meter(contender)
        ends_s = time.perf_counter() + plan.turn_s
        while time.perf_counter() < ends_s:
            conversation = Conversation(contender.saver)
            for meter in (first, second):
                conversation.say()
                await meter.time(conversation.put)
        return [second.median(), first.median()]

    return measure


async def _long(contender: Contender, plan: Plan) -> Measure:
    """Tallystick's thread has its whole history.

    The others store all messages in each checkpoint, which would be gigabytes: their threads begin with the messages of
    all but the last turns.
    """
    played = plan.late_turn - 1 if contender.name == OURS else 2
    old = Conversation(contender.saver, 2 * (plan.late_turn - 1 - played))
    for _ in range(played):
        await old.turn()

    async def measure() -> list[Reading]:
        young = Conversation(contender.saver)
        for _ in range(EARLY_TURN - 1 - _TIMED_TURNS // 2):
            await young.turn()
        early, late, read = _Meter(contender), _Meter(contender), _Meter(contender)
        for _ in range(_TIMED_TURNS):
            await early.time(young.turn)
        for _ in range(_TIMED_TURNS):
            await late.time(old.turn)
        await read.time(old.read)
        return [early.median(), late.median(), read.median()]

    return measure
