"""The minor peer versions, by what they brought.

Nodes are upgraded one by one. So a node writes a new command, field or format only once every member reads it, which
is when `Replica.version` has reached the version that is named here. The numbers are stored in logs and never change.
"""

from __future__ import annotations

import enum
from typing import Final


class Since(enum.IntEnum):
    """The first peer version whose nodes read a feature. Features that came together have the same number."""

    ALWAYS = 1

    APPEND_CHECKPOINTS = 2
    """An append can take a checkpoint in the same command."""
    DONE_LEASES = 2
    """A lease can be released as done."""
    DRAWN_WRITER_IDS = 2
    """Contexts accept writer ids that clients drew, subdocuments, and new roots of a schema."""
    ENDED_RUNS = 2
    """Compacting a log removes the steps of ended runs."""
    FILE_COMPACTION = 2
    """Nodes compact their files on request."""
    FORKS_FROM_CHECKPOINTS = 2
    """A fork names the checkpoint that it begins at."""
    MERGES = 2
    """Nodes record which branches were merged."""
    SCHEMA_REFERENCES = 2
    """Schemas may have other references than `#` and `#/$defs/NAME`."""
    STEP_CHANGES = 2
    """A step can change the state, and effect keys are made of the names of steps."""

    ACCESS_RULES = 3
    ADD_OPERATION = 3
    COPIES = 3
    """An agent can be copied to another name."""
    REMOVALS = 3
    """Several agents, single checkpoints and old history can be removed on request."""

    ENCRYPTION = 4
    """Every member reads the copies of an encrypted node."""
    ERASURE = 4

    ERASED_KEYS = 5
    """An erasure keeps digests of idempotency keys, so that delayed writes are refused."""
    READ_LEASE = 5
    """Members pause before they vote again, so the leader can read under a lease."""

    RENUMBERING = 6
    """Nodes convert updates that arrive after the compaction of a context."""

    CONTEXT_MAINTENANCE = 7
    """Nodes trim contexts, show the late edits that they kept aside, and take keys for versions and compactions."""
    DEFERRED_BEGINS = 7
    """The end of a step can also begin it, release the lease, and have a preview. A begin can have arguments."""
    EXACT_CONVERSION = 7
    """Nodes hand back or keep aside the late updates that they cannot convert exactly."""
    WORKFLOWS = 7
    """Runs, inboxes and schedules, the format 5 of the state database that has them, and the right `send`."""

    ARGUMENT_DETAILS = 8
    """The arguments of a run can have further keys, which don't identify it."""
    BUDGETS = 8
    """Runs and schedules can have budgets."""
    CONFIRMED_TIME = 8
    """The leader's answer to a read has cluster time, and a delayed claim doesn't shorten the time limit of a run."""
    EXPECTED_HASHES = 8
    """An append or a checkpoint can require the hash of the last mutation."""
    LIVE_WORKERS = 8
    """Nodes ask each other which workers are connected to them."""
    RUN_EDITS = 8
    """Workflows edit contexts, and no node converts such an edit after a compaction."""
    IDLE_AGENTS = 8
    """A deletion can skip the agents that are in use."""
    QUEUE_ORDER = 8
    """Runs that have begun are claimed before new ones, and a start can replace runs that have not begun."""
    PERMITS = 8
    """Limits on concurrency and rate hold across workers."""
    RUN_LIFECYCLE = 8
    """Runs have marks, a run that may kill workers is executed alone, and expiry keeps what open runs need."""
    VALUE_WAITS = 8
    """A suspended run can wait for a value in a context or a state."""


NEWEST_VERSION: Final = int(max(Since))
"""The newest minor peer version that this program reads."""
