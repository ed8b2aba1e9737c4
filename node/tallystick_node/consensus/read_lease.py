"""A leader's lease, under which it answers linearizable reads without asking a majority (Ongaro's thesis, 6.4.1).

A member gives no vote, not even to itself, for `VOTE_PAUSE_S` after a message of its leader and after its start
(`raft.py`). So once a majority has answered a read round, nobody else is elected until that long after the
round was requested. The lease ends earlier, after `READ_LEASE_S`, since clocks differ in their rates.

- Both times are constants: settings differ between nodes, and between two starts of one.
- The leader's clock must count the time for which its machine is suspended. A follower's may stop: it waits longer.
- A lease belongs to one term and one set of members. After two changes of the members, majorities need not overlap.
- A leader that has asked another member to take over has no lease for the rest of its term. The votes of that election
  do not wait, and the request may arrive at any later time.
- Only reads request and renew a lease, so an idle cluster sends nothing for it.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Final

from tallystick_node.consensus.limits import READ_LEASE_S
from tallystick_node.consensus.members import Members

LEASE_READER: Final = ""
"""Stands for the node id in the read that requests a lease."""


class ReadLease:
    """The newest lease of a leader, and its request for the next one.

    Args:
        clock: returns monotonic seconds that include the time for which the machine was suspended.
    """

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._term = 0
        self._members: Members | None = None
        self._ends_s = -math.inf
        self._number = 0
        self._asked_s = -math.inf
        self._next_request_s = -math.inf

    def holds(self, term: int, members: Members) -> bool:
        """Return whether a leader of this term and these members has a lease now."""
        return self._is_of(term, members) and self._clock() < self._ends_s

    def next_request(self, term: int, members: Members) -> int | None:
        """Return the number of a read that requests a lease, or None if none is due. It must be asked at once."""
        now_s = self._clock()
        if not self._is_of(term, members):
            self._term, self._members, self._ends_s = term, members, -math.inf
        elif now_s < self._next_request_s:
            return None
        self._number += 1
        self._asked_s, self._next_request_s = now_s, now_s + READ_LEASE_S  # a later answer would be of no use
        return self._number

    def on_confirmed(self, number: int) -> None:
        """Start the lease of a request that a majority has confirmed. It is renewed after half of its time."""
        if number == self._number:
            self._ends_s = self._asked_s + READ_LEASE_S
            self._next_request_s = self._asked_s + READ_LEASE_S / 2

    def _is_of(self, term: int, members: Members) -> bool:
        return term == self._term and members is self._members
