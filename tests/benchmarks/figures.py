"""What is measured: each figure with its unit, its target and the raw figures that stand beside it.

Rules of this file: a figure is a row here, and appears in the report in this order; a measure gives readings by key.
"""

from __future__ import annotations

import statistics
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final

CALLERS: Final = 64
"""Concurrent callers of the measures that have several."""
AGENTS: Final = (1_000, 100_000, 1_000_000)
"""How many are stored when the cost of a call is measured, as far as the run stores so many."""
CLIENTS: Final = (50, 500)
"""How many are connected when the cost of a call is measured."""

_FLAT: Final = 1.2
"""By how much the cost of a call may grow with agents or clients."""


@dataclass(frozen=True, slots=True)
class Figure:
    """A row of the report.

    Attributes:
        key: what readings name it by.
        title: what it is.
        unit: of its values.
        target: what it must reach, or None.
        higher_is_better: how to compare with the target.
        by_worst: it is the worst reading that must reach the target, not the median.
        raw: keys of raw figures; their medians, added up, are what the machine allows.
    """

    key: str
    title: str
    unit: str
    target: float | None = None
    higher_is_better: bool = False
    by_worst: bool = False
    raw: tuple[str, ...] = ()


FIGURES: Final = (
    Figure("fdatasync_ms", "raw: append 256 bytes to a file and fdatasync, p50", "ms"),
    Figure("sqlite_commit_ms", "raw: INSERT and COMMIT in SQLite, WAL, synchronous=FULL, p50", "ms"),
    Figure("echo_ms", "raw: gRPC echo of 256 bytes, p50", "ms"),
    Figure("echo_rate", f"raw: gRPC echoes, {CALLERS} callers", "1/s", higher_is_better=True),
    Figure("stream_echo_ms", "raw: gRPC stream, 256 bytes there and back, p50", "ms"),
    Figure("append_ms", "append, one after another, p50", "ms", 2.5, raw=("fdatasync_ms", "echo_ms")),
    Figure("append_p99_ms", "append, one after another, p99", "ms"),
    Figure("folder_start_ms", "folder: from connect to the first append, no node runs", "ms", 1000),
    Figure("folder_join_ms", "folder: the same while its node runs", "ms", 60),
    Figure("folder_append_ms", "folder: append, one after another, p50", "ms"),
    Figure("folder_append_ratio", "folder: append over a commit in SQLite and two gRPC echoes", "x", 1),
    Figure("lease_append_ms", "append under a lease, one after another, p50", "ms"),
    Figure("lease_ratio", "an append under a lease, relative to one without", "x", 1.05),
    Figure("access_ratio", "an append with access rules and audit, relative to one with TLS alone", "x", 1.05),
    Figure("encryption_ratio", "an append on encrypted nodes, relative to one with TLS alone", "x", 1.15),
    Figure("encryption_callers_ratio", "the same with 64 callers", "x", 1.15),
    Figure("observing_ratio", "append that says another log was read over one that says nothing, in turns", "x"),
    Figure("observing_64_ratio", "the same, of 64 other logs", "x"),
    Figure("compare_ms", "which of two mutations happened before, p50", "ms"),
    Figure("schema_append_ms", "append to an agent whose state has a schema, one after another, p50", "ms"),
    Figure("schema_ratio", "an append to a state with a schema, relative to one without", "x"),
    Figure(
        "schema_beside_ratio", "append where other agents have schemas over one where none has, in turns", "x", 1.05
    ),
    Figure("schema_large_ms", "append to an agent whose large state has a schema, p50", "ms"),
    Figure(
        "schema_stream_rate",
        "AppendStream to an agent whose state has a schema, requests",
        "1/s",
        higher_is_better=True,
    ),
    Figure("fork_ms", "fork of an agent with a large state, p50", "ms"),
    Figure("fork_ratio", "fork of a large state over an append to a small one, in turns", "x", 1.2),
    Figure("fork_first_ms", "first append to a branch of a large state, which is rebuilt for it", "ms"),
    Figure("step_ms", "step: begun and completed, one after another, p50", "ms"),
    Figure("append_rate", f"appends, {CALLERS} callers", "1/s", 1500, higher_is_better=True, raw=("echo_rate",)),
    Figure("stream_rate", "AppendStream, mutations", "1/s", 20_000, higher_is_better=True),
    Figure("stream_single_rate", "AppendStream, requests of one mutation", "1/s", higher_is_better=True),
    Figure("session_ms", "head read, session, p50", "ms", raw=("echo_ms",)),
    Figure(
        "session_rate",
        f"head reads, session, {CALLERS} callers",
        "1/s",
        1500,
        higher_is_better=True,
        raw=("echo_rate",),
    ),
    Figure("linearizable_ms", "head read, linearizable, p50", "ms", raw=("echo_ms",)),
    Figure(
        "linearizable_rate",
        f"head reads, linearizable, {CALLERS} callers",
        "1/s",
        higher_is_better=True,
        raw=("echo_rate",),
    ),
    Figure("journal_append", "journal of a node, for a mutation appended alone", "bytes"),
    Figure("journal_stream", "journal of a node, for a mutation in a stream", "bytes"),
    Figure("short_log_ms", "head read, session, of an agent with 100 mutations, p50", "ms"),
    Figure("long_log_ms", "the same with a long log, p50", "ms"),
    Figure("long_log_ratio", "long log over short log", "x"),
    Figure("large_short_ms", "rehydrating at head a state of 1 MB, with a short log, p50", "ms", 15),
    Figure("large_long_ms", "reading a state of 1 MB that has a long log, p50", "ms", 15),
    Figure("large_cold_ms", "the same, when the node does not have it in memory", "ms", 15),
    Figure("resume_ms", "resuming an agent with 10,000 completed steps, all results loaded", "ms", 100),
    Figure(
        "state_step_ratio", "a step that adds a message to a chat of 2,000 messages, relative to one of 20", "x", 1.5
    ),
    Figure("state_step_cpu_ratio", "the same, CPU of the program", "x", 1.5),
    Figure("state_step_nested_ratio", "the same step with messages that have lists and numbers in them", "x"),
    Figure("state_step_nested_cpu_ratio", "the same, CPU of the program", "x"),
    Figure("keyed_chat_mb", "400 calls of a keyed step that gets the chat so far, on disk", "MB"),
    Figure("keyed_chat_ratio", "800 such calls over 400", "x", 2.2),
    Figure("outbox_offline_ms", "append to an outbox offline, beside a state of 10 kB, CPU, p50", "ms"),
    Figure("outbox_large_ms", "the same, beside a state of 10 MB", "ms"),
    Figure("outbox_first_ms", "append through an outbox, beside a state of 4 MB, p50", "ms"),
    Figure("outbox_later_ms", "the same, after many others", "ms"),
    Figure("outbox_send_rate", "entries of an outbox sent after it was offline", "1/s", higher_is_better=True),
    Figure(
        "conversation_append_ratio",
        "disk space of a conversation with a checkpoint at each turn, relative to its size",
        "x",
        3,
    ),
    Figure("conversation_short_ratio", "the same of a conversation that is too short for the target", "x"),
    Figure("conversation_save_ratio", "the same, its whole state saved every turn", "x", 3),
    *(
        Figure(f"apply_{count}_us", f"applying an append on a node, to any of {count:,} agents: CPU", "us")
        for count in AGENTS
    ),
    Figure("apply_new_us", "the same, the first one to a new agent", "us"),
    Figure("agents_rate", "new agents, a first mutation each", "1/s", 3_000, higher_is_better=True),
    *(
        figure
        for key, title in (("append", "append"), ("read", "linearizable read"))
        for figure in (
            Figure(f"{key}_us", f"{title}, {CALLERS} callers, any of {AGENTS[0]:,} agents, 1 client: CPU", "us"),
            *(
                Figure(
                    f"{key}_{count}_agents",
                    f"the same with {count:,} agents, relative to {AGENTS[0]:,} agents",
                    "x",
                    _FLAT,
                )
                for count in AGENTS[1:]
            ),
            *(
                Figure(f"{key}_{count}_clients", f"the same with {count:,} clients, relative to 1 client", "x", _FLAT)
                for count in CLIENTS
            ),
        )
    ),
    Figure("rss_1000_agents", "memory of a node (RSS), 1,000 agents stored", "MiB"),
    Figure("rss_100000_agents", "memory of a node (RSS), 100,000 agents stored", "MiB", 150, by_worst=True),
    Figure("rss_1000000_agents", "memory of a node (RSS), 1,000,000 agents stored", "MiB"),
    Figure("failover_ms", "SIGKILL of the leader to the next acknowledgement", "ms", 1000, by_worst=True),
)

IN_MANUAL: Final = frozenset(
    {
        *("lease_ratio", "access_ratio", "encryption_ratio", "schema_ratio", "fork_ms", "stream_rate"),
        *("large_long_ms", "resume_ms", "outbox_send_rate", "conversation_append_ratio"),
        *("append_us", "append_100000_agents", "append_500_clients", "read_us", "read_100000_agents"),
        *("read_500_clients", "rss_1000_agents", "rss_100000_agents", "failover_ms"),
    }
)
"""The keys of the figures that a user plans with. The others are only printed."""


@dataclass(frozen=True, slots=True)
class Cost:
    """CPU time of one operation, in microseconds, by process; the followers' is the sum of all of them.

    `others_part` is what the rest of the machine took meanwhile, as a part (0..1) of all its CPUs.
    """

    client_us: float
    leader_us: float
    followers_us: float
    others_part: float

    @property
    def total_us(self) -> float:
        """Of all of them."""
        return self.client_us + self.leader_us + self.followers_us


@dataclass(frozen=True, slots=True)
class Reading:
    """One value of a figure. `note` says what cannot be known before, for example how many agents there were."""

    key: str
    value: float
    cost: Cost | None = None
    note: str = ""


@dataclass(slots=True)
class Result:
    """All readings of a figure."""

    figure: Figure
    values: list[float] = field(default_factory=list)
    costs: list[Cost] = field(default_factory=list)
    note: str = ""

    @property
    def median(self) -> float:
        """Of the values."""
        return statistics.median(self.values)

    @property
    def is_met(self) -> bool | None:
        """Whether the target is reached; None without a target."""
        target, higher = self.figure.target, self.figure.higher_is_better
        if target is None:
            return None
        worst = min(self.values) if higher else max(self.values)
        value = worst if self.figure.by_worst else self.median
        return value >= target if higher else value <= target

    @property
    def cost(self) -> Cost | None:
        """The median of each process."""
        if not self.costs:
            return None
        return Cost(
            statistics.median(cost.client_us for cost in self.costs),
            statistics.median(cost.leader_us for cost in self.costs),
            statistics.median(cost.followers_us for cost in self.costs),
            statistics.median(cost.others_part for cost in self.costs),
        )


def gather(readings: Iterable[Reading], figures: Sequence[Figure] = FIGURES) -> list[Result]:
    """The results in the order of the figures; those without a reading are left out."""
    results = {figure.key: Result(figure) for figure in figures}
    for reading in readings:
        result = results[reading.key]
        result.values.append(reading.value)
        result.note = reading.note or result.note
        if reading.cost is not None:
            result.costs.append(reading.cost)
    return [result for result in results.values() if result.values]


def allowed(result: Result, by_key: Mapping[str, Result]) -> float | None:
    """What the machine allows beside this figure: its raw medians, added up; None if it has none in this run."""
    raw = [by_key[key].median for key in result.figure.raw if key in by_key]
    return sum(raw) if raw and len(raw) == len(result.figure.raw) else None
