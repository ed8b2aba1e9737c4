"""Find older checkpoints and their writes, by reading an agent's log from its end backward.

The writes of a checkpoint are those after it in the log, and those that came early, which the state there has.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import AsyncGenerator, Collection, Iterator, Sequence
from contextlib import aclosing
from dataclasses import dataclass
from itertools import groupby
from typing import Any, Final, cast

from tallystick._client import Client
from tallystick._model.log import Consistency, DecidedMutation, Operation
from tallystick._model.names import quote
from tallystick.errors import Compacted, NotFound
from tallystick.integrations.langgraph.saver import runs, writes
from tallystick.integrations.langgraph.saver.state import State, id_of, read_state
from tallystick.integrations.langgraph.saver.writes import Group

_FIRST_PAGE: Final = 32
_PAGE: Final = 500
_OBJECT_BYTES: Final = 1024
"""Memory of an entry or a group beside its blobs, roughly."""


class HistoryChanged(Exception):
    """Checkpoints were removed while they were read. The caller starts again."""


@dataclass(frozen=True, slots=True)
class Entry:
    """A checkpoint: the agent and seq of its state, and the member `checkpoint` of that."""

    agent: str
    seq: int
    stored: dict[str, Any]

    @property
    def id(self) -> str:
        """The checkpoint's id."""
        return cast("str", self.stored["id"])

    @property
    def parent(self) -> str:
        """Its parent's id, or ""."""
        return cast("str", self.stored["parent"])


class History:
    """The checkpoints of an agent up to its state at `seq`. The log is read only as far as it is needed.

    All methods raise `HistoryChanged` if a part of it was removed meanwhile.

    Attributes:
        entries: the checkpoints that were found so far, newest first.
        later: by the key of a checkpoint, its groups of writes that were found so far, newest first.
        is_cut_by_retention: the log ended earlier than this saver left it.
        size_bytes: the memory of what was found so far, roughly.
    """

    def __init__(self, agent: str, state: State, seq: int) -> None:
        self.agent, self.state, self.seq = agent, state, seq
        self.entries: list[Entry] = []
        self.later: defaultdict[str, list[Group]] = defaultdict(list)
        self.is_cut_by_retention = False
        self.size_bytes = 0
        self._by_id: dict[str, Entry] = {}
        self._children: defaultdict[str, list[dict[str, Any]]] = defaultdict(list)
        self._last_hash = b""
        cut = state.get("cut", {})
        self._older: str | None = agent + cut["older"] if cut.get("older") else None
        self._log, self._first_seq, self._unread_seq = agent, cut.get("seq", 0), seq
        self._is_complete = not seq

    @classmethod
    async def read(cls, client: Client, agent: str) -> History:
        """Return the history up to the newest state."""
        return cls(agent, *await read_state(client, agent))

    async def find(self, client: Client, checkpoint_id: str) -> Entry | None:
        """Return the checkpoint with an id, or None."""
        while checkpoint_id not in self._by_id and await self.read_more(client):
            pass
        return self._by_id.get(checkpoint_id)

    async def at(self, client: Client, index: int) -> Entry | None:
        """Return the checkpoint that has this many newer ones, or None."""
        while index >= len(self.entries) and await self.read_more(client):
            pass
        return self.entries[index] if index < len(self.entries) else None

    async def read_all(self, client: Client) -> None:
        """Find all checkpoints and writes."""
        while await self.read_more(client):
            pass

    async def read_more(self, client: Client) -> bool:
        """Read the next page of the log. Return False if there is none."""
        if self._is_complete:
            return False
        if self._unread_seq <= self._first_seq:
            await self._end_log(client)
            return True
        after_seq = max(self._first_seq, self._unread_seq - (_PAGE if self.entries else _FIRST_PAGE))
        try:
            page = await self._page(client, after_seq)
        except Compacted as error:
            await self._begin_later(client, int(error.metadata["oldest_seq"]))
            return True
        self._last_hash = self._last_hash or page[-1].hash
        for mutation in reversed(page):
            self._add(mutation.seq, mutation.operations)
        self._unread_seq = after_seq
        return True

    def ends_with(self, checkpoint_id: str, seq: int) -> bool:
        """Return whether it has this newest checkpoint, in a log of this length."""
        return self.seq == seq and bool(self.entries) and self.entries[0].id == checkpoint_id

    async def catch_up(self, client: Client) -> bool:
        """Add what was appended since `seq`; `state` stays. Return False if the history must be read again instead."""
        log = client.agent(self.agent).log(after_seq=self.seq - 1, limit=_PAGE, consistency=Consistency.LINEARIZABLE)
        try:
            page = [mutation async for mutation in log]
        except Compacted, NotFound:
            return False
        if not 0 < len(page) < _PAGE or page[0].hash != self._last_hash:
            return False
        return self.extend([mutation.operations for mutation in page[1:]], page[-1].hash)

    def extend(self, mutations: Sequence[Sequence[Operation]], last_hash: bytes) -> bool:
        """Add the operations of the mutations that follow `seq`. Return False if the history must be read again."""
        newer = History(self.agent, {}, 0)
        for seq, operations in reversed(list(enumerate(mutations, self.seq + 1))):
            if any(operation.path == "/cut" for operation in operations):
                return False
            newer._add(seq, operations)
        if not self._by_id.keys().isdisjoint(newer._by_id):
            return False
        self.entries[:0] = newer.entries
        self._by_id.update(newer._by_id)
        for entry in newer.entries:
            self._children[entry.parent].append(entry.stored)
        for key, groups in newer.later.items():
            self.later[key][:0] = groups
        self.seq += len(mutations)
        self.size_bytes += newer.size_bytes
        self._last_hash = last_hash
        return True

    async def ancestors(
        self, client: Client, entry: Entry, channels: Collection[str]
    ) -> tuple[list[tuple[Entry, set[str]]], set[str]]:
        """Return the ancestors that rebuild delta channels, newest first, each with the channels that need it.

        A channel begins at its last snapshot, or where it was not written yet. Also return the channels for which an
        ancestor is missing.
        """
        chain: list[tuple[Entry, set[str]]] = []
        left, seen = set(channels), {entry.id}
        while left and entry.parent and entry.parent not in seen:
            parent = await self.find(client, entry.parent)
            if parent is None:
                return chain, left
            entry = parent
            seen.add(entry.id)
            chain.append((entry, left))
            left = left.difference([name for name, _ in entry.stored["channels"]], entry.stored.get("unwritten", ()))
        return chain, set()

    async def states(self, client: Client, entries: Sequence[Entry]) -> AsyncGenerator[tuple[Entry, State]]:
        """Yield these checkpoints with their states."""
        for agent, part in _by_agent(entries):
            snapshots = client.agent(agent).states([each.seq for each in part], consistency=Consistency.LINEARIZABLE)
            try:
                async with aclosing(snapshots):
                    for entry in part:
                        state = cast("State", (await anext(snapshots)).state)
                        if id_of(state) != entry.id:
                            raise HistoryChanged
                        yield entry, state
            except (Compacted, NotFound) as error:
                raise HistoryChanged from error

    async def state_of(self, client: Client, entry: Entry) -> State:
        """Return the state of a checkpoint."""
        return [state async for _, state in self.states(client, [entry])][0]  # noqa: RUF015 - `anext` would leave it open

    async def groups(self, client: Client, checkpoint_id: str, state: State) -> list[Group]:
        """Return the groups of writes of a checkpoint, oldest first, without those of refused runs.

        The log must be read back to `state`.
        """
        groups = await self.all_groups(client, checkpoint_id, state)
        return runs.not_refused(self._children.get(checkpoint_id, []), groups)

    async def all_groups(self, client: Client, checkpoint_id: str, state: State) -> list[Group]:
        """Do the same as `groups`, but leave out none."""
        key = quote(checkpoint_id)
        if writes.has_more(state, key):
            await self.read_all(client)
            return self.later[key][::-1]
        return writes.groups_in(state, key) + self.later[key][::-1]

    async def _page(self, client: Client, after_seq: int) -> list[DecidedMutation]:
        page: list[DecidedMutation] = []
        log = client.agent(self._log).log(after_seq=after_seq, consistency=Consistency.LINEARIZABLE)
        try:
            async with aclosing(log):
                async for mutation in log:
                    if not page and mutation.seq > after_seq + 1:  # after 0, a log begins where retention left it
                        raise Compacted("the log begins later", metadata={"oldest_seq": str(mutation.seq - 1)})
                    page.append(mutation)
                    if mutation.seq >= self._unread_seq:
                        return page
        except NotFound as error:
            raise HistoryChanged from error
        raise Compacted("the log has no mutations", metadata={"oldest_seq": str(self._unread_seq)})

    def _add(self, seq: int, operations: Sequence[Operation]) -> None:
        for operation in reversed(operations):
            if operation.path == "/checkpoint":
                self._add_entry(seq, cast("dict[str, Any]", operation.value))
            elif added := writes.added_by(operation):
                self.later[added[0]].append(added[1])
                self.size_bytes += _OBJECT_BYTES + len(operation.value_json)

    def _add_entry(self, seq: int, stored: dict[str, Any]) -> None:
        if stored["id"] not in self._by_id:
            self._by_id[stored["id"]] = entry = Entry(self._log, seq, stored)
            self.entries.append(entry)
            self._children[entry.parent].append(stored)
            self.size_bytes += _OBJECT_BYTES + sum(map(len, stored["record"]))

    async def _begin_later(self, client: Client, oldest_seq: int) -> None:
        """Continue with a log whose start is gone: by a retention policy, unless a saver has just removed it."""
        state, seq = await read_state(client, self.agent)
        if seq < self.seq or state.get("cut") != self.state.get("cut") or oldest_seq > self._unread_seq:
            raise HistoryChanged
        self._first_seq, self.is_cut_by_retention = oldest_seq, True

    async def _end_log(self, client: Client) -> None:
        """Add the state at which the log begins, and continue with the agent that has older checkpoints."""
        if self._first_seq:
            try:
                state, seq = await read_state(client, self._log, self._first_seq)
            except Compacted as error:
                await self._begin_later(client, int(error.metadata["oldest_seq"]))
                return
            if not seq:
                raise HistoryChanged
            if "checkpoint" in state:
                self._add_entry(seq, state["checkpoint"])
            for key in state.get("writes", ()):
                self.later[key] += reversed(writes.groups_in(state, key))
        if self._older is None:
            self._is_complete = True
            return
        _, seq = await read_state(client, self._older)
        if not seq:
            raise HistoryChanged
        self._log, self._older, self._first_seq, self._unread_seq = self._older, None, 0, seq


def _by_agent(entries: Sequence[Entry]) -> Iterator[tuple[str, list[Entry]]]:
    for agent, part in groupby(entries, key=lambda entry: entry.agent):
        yield agent, list(part)
