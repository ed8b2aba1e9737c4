"""Fixed times and limits of consensus. `tuning.py` has those that can be set."""

from __future__ import annotations

from typing import Final

MAX_COMMAND_BYTES: Final = 2 * 1024 * 1024 + 16
"""One command, encoded, with the position of the access rules. Larger ones are refused."""

MAX_ENTRY_BYTES: Final = (2 * 1024 + 64) * 1024
"""One log entry, encoded. Commands are combined in one entry up to this size."""

MAX_ENTRY_PROPOSALS: Final = 4096
"""Commands in one log entry."""

APPEND_BATCH_BYTES: Final = 2 * MAX_ENTRY_BYTES
"""Entries in one append_entries message. It must exceed the largest entry: pysyncobj would split an entry of this size,
and the last part can arrive too early."""

FOLLOWER_APPLY_S: Final = 0.01
"""Time for which a follower without waiting callers collects committed entries, to apply them in one transaction."""

FOLLOWER_APPLY_ENTRIES: Final = 64
"""Entries that such a follower collects at most."""

ALONE_PROPOSALS: Final = 2
"""Up to this number of commands, in the last entry and waiting, the next entry is proposed without delay."""

GATHER_S: Final = 0.006
"""Interval between entries while callers overlap. One entry for many callers costs no more than an entry for one."""

GATHER_BYTES: Final = 8 * 1024
"""Commands of this size together are proposed at once, so that the disks sync while further ones are checked."""

FAST_SYNC_S: Final = 0.002
"""While syncs take less than this on average, the only member of a cluster syncs on its event loop, not on a thread."""

LOOP_SYNC_BYTES: Final = 64 * 1024
"""Entries of more than this size together are always synced on the thread."""

SEND_WINDOW_BYTES: Final = 8 * 1024 * 1024
"""Entries sent to one peer and not acknowledged. Beyond it, the leader waits for an answer."""

SEND_WINDOW_TIMEOUT_S: Final = 3.0
"""Time without an answer after which sent entries count as lost."""

APPLY_BATCH_ENTRIES: Final = 256
"""Entries applied at a time, so that catching up does not block the event loop for long."""

APPLY_BATCH_BYTES: Final = 4 * 1024 * 1024
"""Size of the entries applied at a time."""

COMMIT_NOTICE_S: Final = 0.005
"""Longest delay until followers learn that an entry is committed, unless a caller waits for it there."""

LOST_LEADER_BEATS: Final = 2
"""A leader counts as gone when the link to it broke and it was silent for so many heartbeats: its process has ended.
The other voters ask for an election one after the other, a heartbeat apart, so that they do not split the votes."""

VOTE_PAUSE_S: Final = 0.05
"""Time after a message of the leader, and after a start, in which a member gives no vote, whatever its settings are. It
is the lowest `election_timeout_min_s`."""

READ_LEASE_S: Final = 0.04
"""Time after its request to a majority for which a leader answers linearizable reads alone."""

STEP_DOWN_ELECTIONS: Final = 1
"""Additional election timeouts for which a member that could not write lets others become leader."""

MAX_PENDING_PROPOSALS: Final = 10_000
"""Commands of this node, or forwarded to it, that wait for their outcome. Further ones are refused with
`OVERLOADED`."""

MAX_PENDING_BYTES: Final = 64 * 1024 * 1024
"""Size of the commands that wait for their outcome. Further ones are refused with `OVERLOADED`."""

MAX_INBOX_MESSAGES: Final = 10_000
"""Messages received during a sync of the disk. Further ones are dropped, and Raft sends them again."""

MAX_INBOX_BYTES: Final = 32 * 1024 * 1024
"""Size of the messages received during a sync of the disk. It also limits what is written to the disk at a time."""

JOURNAL_TAIL_ENTRIES: Final = 1000
"""Newest entries that always stay in the journal, for slow followers."""

JOURNAL_KEPT_BYTES: Final = 256 * 1024 * 1024
"""Size of the journal up to which entries for slow members are kept. Beyond it, a member that needs older entries gets
a copy of the state."""

CLOCKS_AGREE_S: Final = 5.0
"""Largest distance from the median at which clocks count as agreeing. A clock further from cluster time raises an
alarm."""

JUMP_WAIT_S: Final = 3600.0
"""Time for which retention removes nothing by age after cluster time jumped, so that the clocks can be corrected."""

DISPUTE_WAIT_S: Final = 1.0
"""Time for which retention removes nothing by age after a comparison without a majority of agreeing clocks."""

FIRST_TIME_S: Final = 0.3
"""Time for which a new leader without cluster time waits for agreeing clocks before it proposes commands."""

SLEW: Final = 0.001
"""Largest correction of cluster time towards the agreed clocks, in seconds per second."""

READING_AGE_S: Final = 10.0
"""Age up to which a reading of another voter's clock is used."""

ROUND_TRIP_S: Final = 2.0
"""Largest round trip of a reading that is used: the clock was read at an unknown moment within it."""
