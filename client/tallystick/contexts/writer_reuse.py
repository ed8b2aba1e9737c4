"""Detects that another replica used this one's writer ids, because this one runs from an old copy.

A store file restored from a backup, or a machine resumed from a snapshot, uses writer ids again that were used since.
Two different updates under one id permanently lose the edits of one side.

- If a node's clock of a writer id is higher than what was sent from here, another replica used the id.
- The first use of an id is on disk before anything is sent under it. How much was sent is known only for the current
  process, but each process has its own ids.
- A process that is resumed from a machine snapshot, and sends as much on its old stream as the original process did, is
  not detected: the clocks are the same.
- After a detected reuse, the ids that the client keeps are discarded too.
- Edits that wait from an earlier process are sent as they are if it drew its id: every process, also one with a copy of
  the store, draws another, so the node has either the same edits or none. Only stores of earlier releases have edits
  under ids that a cluster assigned.
"""

from __future__ import annotations

from collections.abc import Mapping

from tallystick.contexts.full_resync import FullResync
from tallystick.contexts.lib0 import read_state_vector
from tallystick.contexts.reapply import content_with
from tallystick.contexts.replica_state import ReplicaState
from tallystick.contexts.store import Store
from tallystick.contexts.writer_ids import WriterIdPool, is_drawn
from tallystick.errors import Conflict, Reason


class WriterReuseDetector:
    """Detects reused writer ids of one replica."""

    def __init__(self, state: ReplicaState, store: Store, supply: WriterIdPool) -> None:
        self._state, self._store, self._supply = state, store, supply
        self._sent: dict[int, int] = {}

    async def sends(self, writer: int) -> None:
        """Record that an edit with this writer id is about to be sent.

        Raises:
            Unavailable: the store's disk is full or fails.
        """
        if writer not in self._sent and writer not in self._state.sent_before:
            self._store.begin_sending(writer)
            await self._store.synced()
        self._sent[writer] = read_state_vector(self._state.replica.state_vector()).get(writer, 0)

    def find_reused(self, held: Mapping[int, int]) -> frozenset[int]:
        """Return our writer ids that another replica used, given the clocks of a node's document."""
        state = self._state
        ours = {row.writer for row in state.outbox.rows if not is_drawn(row.writer)} - state.sent_before
        if state.replica.has_writer:
            ours.add(state.replica.writer)
        sent = self._supply.continued | self._sent
        return frozenset(writer for writer in ours if held.get(writer, 0) > sent.get(writer, 0))

    async def leave(self, reused: frozenset[int], *, is_moved: bool) -> FullResync:
        """Return a resync that reapplies all edits from the first one with a reused id on, under a new id.

        Edits that the store can't separate from its base any more are refused (`WRITER_IN_USE`).

        Args:
            is_moved: the node has a later generation, so all unsent edits are reapplied.
        """
        self._supply.drop()
        kept = await self._store.history()
        state = self._state
        guilty = (row.first_id or row.id for row in state.outbox.rows if is_moved or row.writer in reused)
        first_id = next(guilty, state.outbox.made_id + 1)
        known = {row.id for row in kept.rows}
        if any(row.id >= first_id and row.id not in known for row in kept.pending):
            error = Conflict("a copy of this replica wrote with the same writer id", reason=Reason.WRITER_IN_USE)
            for row in state.outbox.pop_from(first_id):
                state.on_refused(row, error)
            return FullResync()
        before = content_with(kept.base, [row.update for row in kept.rows if not (row.is_local and row.id >= first_id)])
        return FullResync(before=before, again_from=first_id)
