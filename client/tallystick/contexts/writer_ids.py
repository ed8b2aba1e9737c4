"""Writer ids of replicas.

- Every open replica writes under its own id, and gets a new one with each replaced document.
- A client keeps the id of a replica that is closed once a majority has all its edits. The next replica of that context
  continues under it, if its document has exactly those edits of the id. A document keeps a trace of every id, so a
  program that opens it for each request would otherwise make it ever slower. Ids are never kept across processes.
- Replicas draw their ids at random, as Yjs does, once a node has said that all nodes accept that. A durable store keeps
  this, so that a start without a node can draw one too.
- Older nodes accept only ids that the cluster has assigned, in blocks and never twice. Then a durable store keeps spare
  ids for starts without a node. Ids that were taken but not used are lost.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Container, Mapping, Sequence
from dataclasses import dataclass
from os import getpid
from typing import Final

import pycrdt

from tallystick._rpc.calls import Calls
from tallystick._rpc.retry import wait_s
from tallystick.contexts.lib0 import covers, read_state_vector
from tallystick.contexts.limits import SPARES, WRITERS_ASKED
from tallystick.contexts.replica_state import ReplicaState
from tallystick.contexts.store import Store, StoredReplica
from tallystick.contexts.sync_status import SyncStatus
from tallystick.contexts.typed_document import convert_panics
from tallystick.errors import Corrupt, TallystickError, Unavailable, Undecided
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


@dataclass(frozen=True, slots=True)
class KeptWriter:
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
    """The writer ids of one client."""

    def __init__(self, calls: Calls, *, namespace: str, actor: str) -> None:
        self._calls = calls
        self._namespace, self._actor = namespace, actor
        self._free: deque[int] = deque()
        self._asking = asyncio.Lock()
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

    async def take(self, *, timeout_s: float | None = None) -> int:
        """Return an unused writer id.

        Raises:
            Unavailable: no majority answers.
            Undecided: there was no answer in time.
        """
        async with self._asking:
            if not self._free:
                await self._ask(timeout_s)
            return self._free.popleft()

    def drop(self) -> None:
        """Discard the ids in memory, since this process may run from an old copy and another may have used them."""
        self._free.clear()
        self._kept.clear()
        self._kept_count = 0

    async def _ask(self, timeout_s: float | None) -> None:
        request = context_pb2.AllocateWritersRequest(namespace=self._namespace, actor=self._actor, count=WRITERS_ASKED)
        answer = await self._calls.write(
            lambda node: node.contexts.AllocateWriters, request, key="", timeout_s=timeout_s
        )
        self._calls.session.saw(answer.header.revision)
        self._free.extend(range(answer.first, answer.first + answer.count))


class WriterIdPool:
    """Writer ids of one replica, and the spares in its store.

    Args:
        name: name of the context.

    Attributes:
        has_spares: the store has all its spares.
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
        store: Store,
        status: SyncStatus,
    ) -> None:
        self._calls, self._writers, self._state = calls, writers, state
        self._store, self._status = store, status
        self._name = name
        self._kept: KeptWriter | None = None
        self.has_spares = False
        self.incarnation = bytes.fromhex(calls.runtime.new_key())
        self.continued: dict[int, int] = {}
        self.presence_clock = 0

    async def open(self, stored: StoredReplica) -> None:
        """Load the content of the store, if it has any, and give it an id without asking a node.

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
        if kept is None or not stored.takes_drawn_writers:
            state.load(stored, await self._first(stored))
            return
        self._status.takes_drawn_writers = True
        state.load(stored, kept.writer)
        if not self._continues(kept, stored.guid, stored.epoch, read_state_vector(state.replica.state_vector())):
            state.take_writer(await self._first(stored))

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
        if replica.has_writer and is_drawn(replica.writer):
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

    async def _first(self, kept: StoredReplica) -> int | None:
        if not kept.takes_drawn_writers:
            return await self._store.take_spare()
        self._status.takes_drawn_writers = True
        with convert_panics():
            known = read_state_vector(pycrdt.get_state(kept.base)) if kept.base else {}
        return draw(self._calls.runtime.new_key, known.keys() | {row.writer for row in kept.rows})

    async def fresh(self, known: Mapping[int, int], *, is_needed: bool) -> int | None:
        """Return an id for a document that is about to be replaced, or None if no majority answers and none is needed.

        Args:
            known: state vector of the document.

        Raises:
            Unavailable, Undecided: there is none, and one is needed.
        """
        kept, self._kept = self._kept, None
        if self._status.takes_drawn_writers:
            if kept is not None and self._continues(kept, kept.guid, kept.epoch, known):
                return kept.writer
            return draw(self._calls.runtime.new_key, known)
        try:
            return await self._writers.take()
        except Unavailable, Undecided:
            if is_needed:
                raise
            return None

    async def drop(self) -> None:
        """Discard all ids in memory and in the store, since another replica may have used them."""
        self._writers.drop()
        await self._store.drop_spares()
        self.has_spares = False

    async def run(self) -> None:
        """Assign an id to a replica without one, and fill up the spares. Returns when both are done."""
        attempt, state = 0, self._state
        while True:
            try:
                await state.until(lambda: state.guid != b"" and self._status.has_caught_up)
                if not state.replica.has_writer:
                    known = read_state_vector(state.replica.state_vector())
                    writer = await self.fresh(known, is_needed=True)
                    await state.idle()
                    state.take_writer(writer)
                if not self._store.is_durable or self._status.takes_drawn_writers:
                    return
                missing = SPARES - await self._store.spares()
                await self._store.put_spares([await self._writers.take() for _ in range(missing)])
                self.has_spares = True
            except Unavailable, Undecided, Corrupt:
                if state.error is not None:
                    return
                await asyncio.sleep(wait_s(attempt, self._calls.runtime.rng))
                attempt += 1
            except TallystickError:  # the context is closed, or ids are refused, which edits report
                return
            else:
                return


def _boot_unix_s(calls: Calls) -> float:
    return calls.runtime.unix_ms() / 1000 - calls.runtime.clock()
