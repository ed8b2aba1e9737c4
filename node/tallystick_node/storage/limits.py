"""Limits of the state database, on disk and in memory."""

from __future__ import annotations

from typing import Final

WAL_BYTES: Final = 64 * 1024 * 1024
"""The write-ahead log of the state database. A database checkpoint that finds it larger, or larger than a quarter of
the free disk space, empties it; writes wait for some milliseconds then."""

WAL_MIN_BYTES: Final = 1024 * 1024
"""The write-ahead log is not emptied below this size, however little disk space is free."""

WAITING_COMMANDS: Final = 512
"""Applied commands that a node commits to the state's database together, at most."""

WAITING_BYTES: Final = 1024 * 1024
"""Mutations, arguments and results that a node commits to the state's database together, at most."""

STATE_CACHE_BYTES: Final = 64 * 1024 * 1024
"""States of recently written agents in memory, estimated at six bytes for each byte of JSON. The newest one stays,
whatever its size."""

LOGS_IN_MEMORY: Final = 8192
"""Logs whose records are kept in memory, and likewise logs whose idempotency keys are; the one used longest ago is
dropped first. As many names that were looked up and have no log are remembered, too."""

KEYS_IN_MEMORY: Final = 262_144
"""Idempotency keys of all these logs together: about 64 bytes each."""

PAST_STATES_BYTES: Final = 64 * 1024 * 1024
"""Earlier states in memory, rebuilt for reads, as JSON text. The newest one stays, whatever its size."""

PAST_STATES_RUNNING: Final = 32
"""Earlier states being rebuilt at the same time; more are refused with `OVERLOADED`."""

REPLAY_BYTES: Final = 4 * 1024 * 1024
"""Mutations that a read of several states can undo to reach an earlier one, each counted as 256 bytes more."""

REPLAYS_BYTES: Final = 64 * 1024 * 1024
"""States in memory from which such reads continue, estimated at six bytes for each byte of JSON and of these mutations.
The newest one stays, whatever its size."""

REPLAYS_OF_A_LOG: Final = 4
"""Those among them that belong to one log."""

REPLAYS_RUNNING: Final = 32
"""Such reads that replay a log at the same time; more are refused with `OVERLOADED`."""

PAGE_WORK_BYTES: Final = 4 * 1024 * 1024
"""Mutations replayed for one page of states, with 2 KiB for each state; the page ends then."""

CHECKPOINTS_EXAMINED: Final = 1000
"""Checkpoints that one call of a filtered list examines. The client continues with further calls."""

SHORT_LOG_BYTES: Final = 8 * 1024
"""Largest state and log whose newest state is read together with those in memory: it is rebuilt in some 100 us."""

REBUILT_AT_ONCE_BYTES: Final = 256 * 1024
"""Largest state and log that are rebuilt on the event loop, which takes some milliseconds; larger ones use a thread."""

GAP_BRANCHES: Final = 2000
"""Branches of the watched agents that are searched for missed events when a watch resumes from an old revision. With
more it ends as `COMPACTED`."""

GAP_ACTIVE_BRANCHES: Final = 200
"""Those among them that were written since that revision."""

GAP_DELETIONS: Final = 100_000
"""Deletions of agents and branches that are searched for the same purpose."""

OVERVIEW_NAMESPACES: Final = 256
"""Namespaces for which a node keeps the names of all agents in memory, by activity, after an overview: about 80 bytes
each. The one used longest ago is dropped first."""

OVERVIEW_AGENTS: Final = 2_000_000
"""Agents of these namespaces together. The overview of a single namespace with more stays marked as incomplete."""

OVERVIEW_BATCH_AGENTS: Final = 500
"""Agents that an overview looks at before the node serves other calls."""

OVERVIEW_BATCH_EVENTS: Final = 1000
"""Events that an overview reads at a time, to find the agents that have changed since the last one."""

OVERVIEW_BATCHES: Final = 600
"""Such batches in one call. If more are needed, the result is marked as incomplete, and the next call continues."""

OVERVIEW_GAP_EVENTS: Final = 200_000
"""With more events since the last overview, all agents are looked at again instead."""

AGENTS_SORTED_AT_ONCE: Final = 10_000
"""Agents that a node looks at for a listing with the newest first, before it serves other calls."""

COUNTED_WORKFLOWS: Final = 1000
"""Workflows that have metrics of their own. Those with ready or planned runs come first."""

RUNS_SUMMED_AT_ONCE: Final = 1000
"""Runs that a node reads for a backlog or a sum of usage before it serves other calls."""

RUNS_COUNTED_AT_ONCE: Final = 10_000
"""Runs that a node counts for its metrics before it serves other calls."""

SCAN_BATCH_ROWS: Final = 4000
"""Steps or events that an overview or a timeline searches before the node serves other calls."""

TIMELINE_STEPS: Final = 1_000_000
"""Attempts at steps that one timeline searches. With more, its lists of steps are marked as partial."""

TIMELINE_EVENTS: Final = 100_000
"""Events of all agents that one timeline searches for changes of a lease, from the end of its range backwards."""

COMPARED_EVENTS: Final = 256
"""Newest events of a node that it looks for in a peer's copy of the state, before that copy replaces its own."""

COMPARED_EVENTS_BYTES: Final = 4 * 1024 * 1024
"""Size of those events after which no older ones are read."""
