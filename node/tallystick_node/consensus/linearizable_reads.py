"""Linearizable reads by ReadIndex (Ongaro's thesis, 6.4).

A read must see every write that was acknowledged before the read began. For that, the leader notes its commit index and
confirms that it still leads: each append_entries carries the number of its round, and the answers return it. Once a
majority has answered a round that began after the read, no other leader can have acknowledged an earlier write. The
read can be served on any node that has applied the log up to the noted index.

Callers share confirmations: those that arrive while one is running wait for the next, since writes may have been
acknowledged after the running one began.

- `ReadBarrier` combines the callers on a node, `LocalRead` requests the confirmation from the leader, and `ReadRounds`
  counts the answers there.
- `ReadRounds` belongs to one leadership. No round begins before an entry of the leader's own term is committed, since
  its commit index may be too low until then.
- Each node waits for one read at a time, and a newer one replaces it. So the leader has at most one read per node.
- A leader with a lease needs no round for its own callers: see `read_lease.py`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from typing import Final

from msgspec import Struct, field

from tallystick._common.shield import shield
from tallystick.errors import Reason, TallystickError, Unavailable


class ReadBarrier:
    """Lets the callers on one node share confirmations.

    Args:
        confirm: returns once this node has applied all writes that were acknowledged before the call
            (`Runner.confirm_read`).
    """

    def __init__(self, confirm: Callable[[], Awaitable[object]]) -> None:
        self._confirm = confirm
        self._next: asyncio.Future[None] | None = None
        self._running: asyncio.Task[None] | None = None

    async def wait(self) -> None:
        """Return once this node has applied all writes that any node acknowledged before the call.

        Raises:
            Unavailable: no leader confirmed it in time, or this node is stopping.
        """
        if self._next is None:
            self._next = asyncio.get_running_loop().create_future()
        shared = self._next
        if self._running is None:
            self._start()
        await shield(shared)

    def _start(self) -> None:
        shared, self._next = self._next, None
        if shared is not None:
            self._running = asyncio.create_task(self._run(shared))

    async def _run(self, shared: asyncio.Future[None]) -> None:
        try:
            await self._confirm()
        except TallystickError as error:
            shared.set_exception(error)
            shared.exception()  # marks it as retrieved: all callers may have been cancelled
        else:
            shared.set_result(None)
        finally:
            if not shared.done():
                shared.set_exception(Unavailable("this node is stopping", reason=Reason.STOPPING))
                shared.exception()
            self._running = None
            self._start()


READ_RETRY_S: Final = 0.25
"""Time after which a leader that has not answered is asked again."""


class LocalRead(Struct):
    """State of this node's current read, one at a time.

    `number` is the newest read's. It starts with a random value, so that answers to an earlier process do not match.
    """

    number: int
    is_waiting: bool = False
    """Whether a caller waits for the read."""
    _index: int | None = None
    _asked: tuple[str, int] = ("", 0)
    _asked_s: float = 0.0

    def begin(self) -> int:
        """Start a read in place of the previous one, and return its number."""
        self.number += 1
        self.is_waiting, self._index, self._asked = True, None, ("", 0)
        return self.number

    def end(self) -> None:
        """Cancel the read."""
        self.is_waiting = False

    @property
    def retry_s(self) -> float:
        """Time at which to ask the leader, for the first time or again."""
        return self._asked_s + READ_RETRY_S if self.is_waiting and self._index is None else float("inf")

    def should_ask_leader(self, leader_id: str, term: int, now_s: float) -> bool:
        """Return whether to ask this leader now. If so, the request counts as sent."""
        if not self.is_waiting or self._index is not None:
            return False
        if self._asked == (leader_id, term) and now_s < self.retry_s:
            return False
        self._asked, self._asked_s = (leader_id, term), now_s
        return True

    def on_answer(self, number: int, index: int) -> bool:
        """Store the leader's answer: the index up to which this node must apply the log. Return whether it counts."""
        is_awaited = self.is_waiting and number == self.number
        if is_awaited:
            self._index = index
        return is_awaited

    def pop_ready(self, applied_index: int) -> int | None:
        """Return the number of the read if it can be served now, and end it; else None."""
        if not self.is_waiting or self._index is None or applied_index < self._index:
            return None
        self.is_waiting = False
        return self.number


class Read(Struct, frozen=True):
    """A node's read that waits for confirmation on the leader.

    Attributes:
        node_id: the reading node, which may be the leader.
        number: number of the read on that node.
        index: index that the node must apply before it reads.
        round: round that a majority must answer.
    """

    node_id: str
    number: int
    index: int
    round: int


class ReadRounds(Struct):
    """Confirmation rounds of a leader.

    Attributes:
        round: number of the newest one.
        asked: numbers of the reads that wait for the next round to begin, by node.
        waiting: reads whose round has begun, by node.
    """

    round: int = 0
    asked: dict[str, int] = field(default_factory=dict)
    waiting: dict[str, Read] = field(default_factory=dict)
    _answered: dict[str, int] = field(default_factory=dict)

    def ask(self, node_id: str, number: int) -> None:
        """Add a node's read to the next round."""
        self.asked[node_id] = number

    def begin(self, commit_index: int) -> bool:
        """Start a round for the reads that were added since the last one. Return False if there are none."""
        if not self.asked:
            return False
        self.round += 1
        for node_id, number in self.asked.items():
            self.waiting[node_id] = Read(node_id, number, commit_index, self.round)
        self.asked.clear()
        return True

    def on_answer(self, node_id: str, round_number: int) -> None:
        """Record a node's answer to an append_entries of this round, in this leader's term."""
        self._answered[node_id] = max(round_number, self._answered.get(node_id, 0))

    def pop_confirmed(self, leader_id: str, is_majority: Callable[[Iterable[str]], bool]) -> list[Read]:
        """Remove and return the reads that a majority has confirmed."""
        confirmed = [read for read in self.waiting.values() if is_majority(self._since(leader_id, read.round))]
        for read in confirmed:
            del self.waiting[read.node_id]
        return confirmed

    def _since(self, leader_id: str, round_number: int) -> list[str]:
        return [leader_id, *(node_id for node_id, answered in self._answered.items() if answered >= round_number)]
