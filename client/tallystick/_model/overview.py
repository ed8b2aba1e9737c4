"""Immutable values of an overview: the agents of a namespace by activity."""

from __future__ import annotations

import enum
from collections.abc import Mapping
from dataclasses import dataclass
from datetime import datetime

from tallystick._model.json import to_time
from tallystick._model.log import Revision


class Activity(enum.StrEnum):
    """The state of an agent's program. The first of these applies: waiting, paused, working, stopped, idle."""

    WORKING = "working"
    """The lease of one of its branches is held, as during a run."""
    WAITING = "waiting"
    """It has a question to a person that is not answered, whether its program runs or not."""
    IDLE = "idle"
    """All others. That includes programs that write without a lease: nodes do not know whether these run."""
    STOPPED = "stopped"
    """It is paused, or its program ended without finishing. See `StopReason`."""


class StopReason(enum.StrEnum):
    """Why an agent is stopped; the first that applies.

    All but `PAUSED` apply only if the lease of `main` has ended, and was not released with `is_done`.
    """

    PAUSED = "paused"
    """Its lease is held, and a client is in `Agent.pause`, or waits for that."""
    UNKNOWN_OUTCOME = "unknown_outcome"
    """Its newest step began and has not ended."""
    STEP_FAILED = "step_failed"
    """Its newest step has failed."""
    LEASE_EXPIRED = "lease_expired"
    """Its program was killed, or lost its connection."""
    RUN_UNFINISHED = "run_unfinished"
    """Its newest step belongs to a run that has not ended: the run raised an exception, or was cancelled. Or
    the run of a workflow has failed."""


@dataclass(frozen=True, slots=True)
class AgentSummary:
    """An agent in an overview.

    Attributes:
        seq: end of its log; 0 if it has only a lease or a question so far.
        time_unix_ms: when its log last changed; 0 if it has none.
        holder: the holder of its lease; "" if none is held.
        questions: number of its questions without an answer.
        stop_reason: None unless it is stopped.
        error: type and text of the exception that ended its run, such as `KeyError: 'choices'`. None unless it is
            stopped, and has begun no step since.
    """

    name: str
    activity: Activity
    seq: int
    time_unix_ms: int
    holder: str
    questions: int
    stop_reason: StopReason | None = None
    error: str | None = None

    @property
    def time(self) -> datetime | None:
        """When its log last changed, by cluster time; None if it has none."""
        return to_time(self.time_unix_ms) if self.time_unix_ms else None


@dataclass(frozen=True, slots=True)
class Overview:
    """The numbers of agents by activity, and a page of them.

    Attributes:
        counts: for each activity, the agents with the prefix that the caller may read.
        agents: by name.
        next_after: `after` of the next page; "" if this is the last one.
        revision: a watch after this revision misses no later change.
        is_complete: False if the node has not looked at all agents yet, which can take several calls in a namespace
            of some 100,000 agents. Agents are missing or out of date then; call again. It stays False in a namespace
            of more than 2,000,000 agents, of which only that many are counted.
    """

    counts: Mapping[Activity, int]
    agents: tuple[AgentSummary, ...]
    next_after: str
    revision: Revision
    is_complete: bool = True
