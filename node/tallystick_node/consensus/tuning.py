"""`Tuning`: the timing and the sizes of consensus that differ between nodes, by their settings or in tests."""

from __future__ import annotations

from msgspec import Struct

from tallystick_node.consensus.limits import APPEND_BATCH_BYTES, JOURNAL_KEPT_BYTES, JOURNAL_TAIL_ENTRIES, JUMP_WAIT_S


class Tuning(Struct, frozen=True):
    """Timing of elections and heartbeats, and sizes of messages and of the journal.

    A follower waits between `election_min_s` and `election_max_s` after the last message of a leader before it starts
    an election. A node that received one within `election_min_s` gives no vote. A leader steps down if no majority has
    answered for `election_max_s`. An entry has at most half of `append_batch_bytes`, see `APPEND_BATCH_BYTES`.
    """

    heartbeat_s: float = 0.1
    election_min_s: float = 0.5
    election_max_s: float = 1.0
    append_batch_bytes: int = APPEND_BATCH_BYTES
    journal_tail_entries: int = JOURNAL_TAIL_ENTRIES
    journal_kept_bytes: int = JOURNAL_KEPT_BYTES
    clock_jump_wait_s: float = JUMP_WAIT_S

    @property
    def max_entry_bytes(self) -> int:
        """Largest size up to which commands are combined in an entry."""
        return self.append_batch_bytes // 2
