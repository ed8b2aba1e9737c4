"""Find the stored `save` of a workflow although an upcaster has changed the state that the workflow read and saves."""

from __future__ import annotations

from typing import Final

from tallystick._model.digests import digest_of
from tallystick._model.log import Snapshot
from tallystick.runs.call_identity.identity import call_parts
from tallystick.runs.notes import UPCAST
from tallystick.runs.replay import Replay

SAVE: Final = "agent.save"

_DIFFERED: Final = digest_of("differed")
"""The key of the note that a read was upcast differently. It outlasts the execution, since a deploy may be undone."""


class Saves:
    """The calls of `save` in one execution, outside steps.

    Attributes:
        replayed_reads: the seqs of the reads that an earlier execution has made too.
    """

    def __init__(self, replay: Replay) -> None:
        self.replayed_reads: Final[set[int]] = set()
        self._notes, self._stored = replay.notes, replay.stored
        self._count = 0

    def was_upcast(self, read: Snapshot, given: Snapshot) -> None:
        """Note what the upcasters have made of a new read, or compare a replayed read with that note."""
        key, digest = digest_of(read.seq), "" if given is read else digest_of(given.state)
        note = self._notes.get(UPCAST, key)
        if digest == (note.value["state"] if note else "") or self._notes.get(UPCAST, _DIFFERED):
            return
        self._notes.add(UPCAST, _DIFFERED if read.seq in self.replayed_reads else key, {"state": digest})

    def next_digest(self) -> str:
        """Count a save. If a read was upcast differently, return the digest of the nth stored save; otherwise ""."""
        self._count += 1
        stored = self._stored.with_label(SAVE)
        if self._notes.get(UPCAST, _DIFFERED) is None or self._count > len(stored):
            return ""
        return call_parts(stored[self._count - 1].name)[1]
