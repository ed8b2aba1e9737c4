"""The rows of limits across workers, and the tables that hold them."""

from __future__ import annotations

import enum
from collections.abc import Sequence
from typing import NamedTuple, Protocol

from tallystick_node.core.types import Target


class PermitState(enum.IntEnum):
    """The state of a request for a permit. The numbers are part of the stored format and of the wire format."""

    HELD = 1
    OFFERED = 2
    """Its turn has come. It counts as held until it is taken or the offer lapses."""
    WAITING = 3
    ABSENT = 4
    """It keeps its place, but is passed over until its run asks again."""


class Permit(NamedTuple):
    """A permit, or a place in the queue for one. `AskPermit` explains the fields that come from it.

    Attributes:
        number: identifies it, and is its place in the queue.
        queue: a hash of its namespace, limit and key.
        run, workflow: the number and the workflow of its run; 0 and "" for a plain run.
        since_unix_ms: when it got its state.
        awaited: the runs that its holder waits for.
    """

    number: int
    queue: bytes
    state: PermitState
    namespace: str
    agent: str
    branch: str
    call: str
    limit: str
    key: str
    run: int
    workflow: str
    epoch: int
    concurrency: int
    interval_ns: int
    units: int
    period_ms: int
    period_units: int
    outlasts_lease: int
    since_unix_ms: int
    around: tuple[int, ...] = ()
    awaited: tuple[int, ...] = ()

    @property
    def target(self) -> Target:
        return Target(self.namespace, self.agent, self.branch)


class QueueTimes(NamedTuple):
    """The times of a queue, while any of them matters. They can outlive an erased agent, so they have no names.

    Attributes:
        granted_unix_us, units: the last grant that had a rate.
        kept_until_unix_ms: when that grant no longer counts for its rate.
        served_unix_ms, due_unix_ms: when the queue was last served, and when that is needed again.
        recent: for each slice of the last period, the time of its last grant in milliseconds, and all its units.
    """

    queue: bytes
    granted_unix_us: int = 0
    units: int = 0
    kept_until_unix_ms: int = 0
    served_unix_ms: int = 0
    due_unix_ms: int = 0
    recent: tuple[tuple[int, int], ...] = ()


class Wanted(NamedTuple):
    """A queue in which a call waits until fewer permits than `concurrency` are given."""

    queue: bytes
    concurrency: int


class PermitTables(Protocol):
    """The tables of permits. Their lists are in the order of the queue."""

    count: int
    timed_queues: int
    awaiting: set[int]
    """The permits whose holders wait for runs."""
    changed: set[bytes]
    """The queues whose permits the command has changed. The core serves them, and clears this."""

    def count_of(self, target: Target) -> int: ...

    def numbered(self, number: int) -> Permit | None: ...

    def of_agent(self, target: Target) -> Sequence[Permit]: ...

    def of_call(self, target: Target, call: str) -> Sequence[Permit]: ...

    def place_of(self, target: Target, queue: bytes, around: Sequence[int]) -> Permit | None:
        """Return the row of an agent in a queue that is not held, and that has these permits around it."""
        ...

    def wanted_under(self, holder: Permit) -> Sequence[Wanted]:
        """Return where the calls under a permit wait, and the runs that its holder waits for, also through others."""
        ...

    def in_state(self, queue: bytes, state: PermitState, limit: int) -> Sequence[Permit]: ...

    def urgent(self, queue: bytes, limit: int) -> Sequence[Permit]:
        """Return the first waiters whose runs have a priority, the highest first."""
        ...

    def overtaken(self, number: int) -> int:
        """Return how many waiters have passed this one while it had waited longest."""
        ...

    def overtake(self, number: int) -> None: ...

    def count_given(self, queue: bytes) -> int:
        """Count the permits that are held or offered."""
        ...

    def has_other_waiter(self, queue: bytes, workflow: str) -> bool:
        """Return whether a run waits that is not of this workflow."""
        ...

    def save(self, permit: Permit) -> None: ...

    def remove(self, permit: Permit) -> None: ...

    def times(self, queue: bytes) -> QueueTimes | None: ...

    def save_times(self, times: QueueTimes) -> None:
        """Store the times of a queue, or remove them if nothing is due."""
        ...

    def due_queues(self, now_unix_ms: int, limit: int) -> Sequence[bytes]:
        """Return the queues that are due, or that were served by a clock that was far ahead."""
        ...
