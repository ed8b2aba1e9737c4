"""Writer ids of replicas.

- Every open replica writes under its own id, and gets a new one with each replaced document.
- A client keeps the id of a replica that is closed once a majority has all its edits. The next replica of that context
  continues under it, if its document has exactly those edits of the id. A document keeps a trace of every id, so a
  program that opens it for each request would otherwise make it ever slower. Ids are never kept across processes.
- Replicas draw their ids at random, as Yjs does, so a start needs no node.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Mapping, Sequence
from os import getpid
from typing import Final

import pycrdt
from msgspec import Struct

from tallystick._connection.calls import Calls
from tallystick.contexts.lib0 import covers, read_state_vector
from tallystick.contexts.replica_state import ReplicaState
from tallystick.contexts.store import StoredReplica
from tallystick.contexts.sync_status import SyncStatus
from tallystick.contexts.typed_document import convert_panics
from tallystick.v1 import context_pb2

FIRST_DRAWN: Final = 2**36
"""The first id that is drawn. Clusters assign lower ones."""
DRAWN_END: Final = 2**41
"""The end of the drawn ids, which is excluded. Restored clusters assign higher ones. Long ids would make documents
larger."""
KEPT_WRITERS: Final = 10_000
"""Number of ids of closed replicas that a client keeps; those of the contexts that were closed first are dropped."""
SUSPENDED_S: Final = 5.0
"""How far the wall clock may move against the steady one before kept ids are dropped. It does when a machine resumes
from a snapshot, whose other copies have the same ids."""


class KeptWriter(Struct, frozen=True):
    """The writer id of a closed replica.

    Attributes:
        clock: number of items that were written under it.
        incarnation: lets the next stream take the id over, if the node has not noticed the end of the last one yet.
        presence_clock: clock of the last presence data under this id.
        pid: of the process, since a fork would have the same id.
        boot_unix_s: the wall clock minus the steady one.
    """

    guid: bytes
    epoch: int
    writer: int
    clock: int
    incarnation: bytes
    presence_clock: int
    pid: int
    boot_unix_s: float

    @classmethod
    def now(
        cls,
        calls: Calls,
        guid: bytes,
        epoch: int,
        writer: int,
        clock: int,
        incarnation: bytes = b"",
        presence_clock: int = 0,
    ) -> KeptWriter:
        """Return an id that this process keeps from now on."""
        return cls(guid, epoch, writer, clock, incarnation, presence_clock, getpid(), _boot_unix_s(calls))

    def fits(self, guid: bytes, epoch: int, known: Mapping[int, int]) -> bool:
        """Return whether a document has exactly the edits of this id. With fewer, clocks would be used twice."""
        return (guid, epoch, known.get(self.writer, 0)) == (self.guid, self.epoch, self.clock)


def is_drawn(writer: int) -> bool:
    """Return whether a replica drew this id."""
    return FIRST_DRAWN <= writer < DRAWN_END


def draw(new_key: Callable[[], str], known: Container[int] = ()) -> int:
    """Return a random id that a document does not know.

    Args:
        new_key: returns 128 random bits as hex digits.
    """
    while True:
        writer = FIRST_DRAWN + int(new_key(), 16) % (DRAWN_END - FIRST_DRAWN)
        if writer not in known:
            return writer


class WriterIdClient:
    """The writer ids that the closed replicas of one client have left."""

    def __init__(self, calls: Calls) -> None:
        self._calls = calls
        self._kept: dict[str, list[KeptWriter]] = {}
        self._kept_count = 0

    def keep(self, name: str, kept: KeptWriter) -> None:
        """Keep the id of a closed replica for the next one of this context."""
        self._kept[name] = [*self._kept.pop(name, ()), kept]
        self._kept_count += 1
        if self._kept_count > KEPT_WRITERS:
            self._kept_count -= len(self._kept.pop(next(iter(self._kept))))

    def kept(self, name: str) -> Sequence[KeptWriter]:
        """Return the ids that closed replicas of this context had, and that no other replica has taken."""
        return self._kept.get(name, ())

    def take_kept(self, name: str) -> KeptWriter | None:
        """Remove and return an id that a closed replica of this context had; None if there is none."""
        if name not in self._kept:
            return None
        kept = self._kept[name].pop()
        self._kept_count -= 1
        if not self._kept[name]:
            del self._kept[name]
        is_copy = kept.pid != getpid() or abs(_boot_unix_s(self._calls) - kept.boot_unix_s) > SUSPENDED_S
        return None if is_copy else kept

    def drop(self) -> None:
        """Discard the ids in memory, since this process may run from an old copy and another may have used them."""
        self._kept.clear()
        self._kept_count = 0


class WriterIdPool:
    """The writer ids of one replica.

    Args:
        name: name of the context.

    Attributes:
        incarnation: identifies the replica's streams to the nodes.
        continued: the id that was taken over from a closed replica, if any, with its clock at that time.
        presence_clock: clock of the last presence data under that id.
    """

    def __init__(
        self,
        calls: Calls,
        writers: WriterIdClient,
        name: str,
        state: ReplicaState,
        status: SyncStatus,
    ) -> None:
        self._calls, self._writers, self._state = calls, writers, state
        self._status = status
        self._name = name
        self._kept: KeptWriter | None = None
        self.incarnation = bytes.fromhex(calls.runtime.new_key())
        self.continued: dict[int, int] = {}
        self.presence_clock = 0

    def open(self, stored: StoredReplica) -> None:
        """Load the content of the store, if it has any, and give it an id.

        Raises:
            Corrupt: the content can't be applied.
        """
        kept = self._writers.take_kept(self._name)
        if kept is not None:
            self.incarnation, self.presence_clock = kept.incarnation, kept.presence_clock
        if not stored.guid:
            self._kept = kept
            return
        state = self._state
        if kept is None:
            state.load(stored, self._first(stored))
            return
        state.load(stored, kept.writer)
        if not self._continues(kept, stored.guid, stored.epoch, read_state_vector(state.replica.state_vector())):
            state.take_writer(self._first(stored))

    def lacks_kept_edits(self, cursor: context_pb2.Cursor) -> bool:
        """Return whether a node's document lacks items that were written under the ids of closed replicas."""
        closed = (self._kept, *self._writers.kept(self._name))
        wanted = {
            kept.writer: kept.clock
            for kept in closed
            if kept and (kept.guid, kept.epoch) == (cursor.guid, cursor.epoch)
        }
        return bool(wanted) and not covers(read_state_vector(cursor.state_vector), wanted)

    def expect(self, guid: bytes, epoch: int) -> None:
        """Record which document the next call of `fresh` is for."""
        if self._kept is not None and (self._kept.guid, self._kept.epoch) != (guid, epoch):
            self._kept = None

    def close(self, presence_clock: int) -> None:
        """Keep the replica's id for the next one of this client, if a majority has everything written under it."""
        state, replica = self._state, self._state.replica
        is_settled = not (len(state.outbox) or state.is_moving or replica.is_editing or replica.is_broken)
        if not is_settled or self._status.exchange is not None or state.error is not None:
            return
        if replica.has_writer:
            clock = read_state_vector(replica.state_vector()).get(replica.writer, 0)
            kept = KeptWriter.now(
                self._calls, state.guid, state.epoch, replica.writer, clock, self.incarnation, presence_clock
            )
            self._writers.keep(self._name, kept)

    def _continues(self, kept: KeptWriter, guid: bytes, epoch: int, known: Mapping[int, int]) -> bool:
        """Take over a kept id if it fits the document."""
        if not kept.fits(guid, epoch, known):
            return False
        self.continued = {kept.writer: kept.clock}
        return True

    def _first(self, kept: StoredReplica) -> int:
        with convert_panics():
            known = read_state_vector(pycrdt.get_state(kept.base)) if kept.base else {}
        return draw(self._calls.runtime.new_key, known.keys() | {row.writer for row in kept.rows})

    def fresh(self, known: Mapping[int, int]) -> int:
        """Return an id for a document that is about to be replaced by one with this state vector."""
        kept, self._kept = self._kept, None
        if kept is not None and self._continues(kept, kept.guid, kept.epoch, known):
            return kept.writer
        return draw(self._calls.runtime.new_key, known)

    def drop(self) -> None:
        """Discard the ids that the client keeps, since another replica may have used them."""
        self._writers.drop()


def _boot_unix_s(calls: Calls) -> float:
    return calls.runtime.unix_ms() / 1000 - calls.runtime.clock()
