"""The minor peer versions, by what they brought.

Nodes are upgraded one by one. So a node writes a new command, field or format only once every member reads it, which
is when `Replica.version` has reached the version that is named here. The numbers are stored in logs and never change.
"""

from __future__ import annotations

import enum
from typing import Final


class Since(enum.IntEnum):
    """The first peer version whose nodes read a feature. Features that came together have the same number."""

    ALWAYS = 8
    """Everything that release 0.4.0 reads."""

    EXACT_LATE_EDITS = 9
    """No node applies a late edit of a context by position, whichever client has sent it."""
    STATE_FORMAT_7 = 9
    """Copies of the state database, for other nodes and for backups, can have format 7."""
    NOTES_ARE_NO_PROGRESS = 9
    """The notes of a run don't reset its count of lost workers."""
    JOURNALED_RUNS = 9
    """A worker of 0.4.0 gets no run that a later worker has claimed."""
    KEPT_KEYS = 9
    """A log keeps the idempotency keys that callers have chosen for a day."""
    SPARED_ONCE_STEPS = 9
    """The deletion of idle agents spares those that have steps with `once_per`."""
    CHECKED_STARTS = 9
    """A start retries a failed run only once its caller has seen the failure, and a known id needs equal options."""
    KEPT_BEGINS = 9
    """Retention keeps the mutations that have begun the steps of runs."""
    MESSAGES_TO_RUNS = 9
    """A message can be for one run of an agent."""
    KEYED_RETRIES = 9
    """The retry of a run can have an idempotency key."""
    RUN_EDIT_TURNS = 9
    """The edits that runs make to one context take turns."""
    WHOLE_STEPS = 9
    """One command begins and ends a step."""
    WORKER_LEASES = 9
    """One command renews all runs of a worker."""
    TAGS = 9
    """Runs and schedules can have tags and a priority."""
    PUSHED_WORK = 9
    """A node can claim runs for a worker, and return those that the worker doesn't collect."""

    STEP_DETAILS = 9
    """The end of a step can have details, such as the request to a model."""
    RETRIES_FROM_CALLS = 9
    """The retry of a run can name a call to make again."""
    TRIMMED_LISTS = 9
    """An operation can remove the oldest items of a list."""
    CHAINS = 9
    """A run can continue as another call of a workflow."""
    OPERATED_RUNS = 9
    """A schedule can be paused, resumed and triggered, and a hung step can be ended."""


OLDEST_VERSION: Final = int(Since.ALWAYS)
"""Nodes that read only older versions are refused. A cluster with older data moves to this one before it is written."""
NEWEST_VERSION: Final = int(max(Since))
"""The newest minor peer version that this program reads."""
