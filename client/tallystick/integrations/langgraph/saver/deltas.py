"""Rebuild delta channels: find the last snapshot of each among the ancestors of a checkpoint, and the writes since.

Each turn needs nearly the same part of the log as the one before. So a saver keeps that part, adds what it writes
itself, and reads only what others have written.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final

from tallystick._client import Client
from tallystick._model.log import Appended, Mutation
from tallystick.errors import Compacted
from tallystick.integrations._stores.langgraph_format import used_by
from tallystick.integrations.langgraph.saver import reading, writes
from tallystick.integrations.langgraph.saver.history import Entry, History
from tallystick.integrations.langgraph.saver.state import Recent, State, channels_of
from tallystick.integrations.langgraph.saver.values import Value
from tallystick.integrations.langgraph.saver.writes import Write

type Deltas = tuple[dict[str, Value], list[Write]]
"""The snapshots by channel, and the writes since, oldest first."""

_SPARE_ENTRIES: Final = 512
"""A history that has so many more checkpoints than its channels need is not kept. It is more than a page."""

_OWN_MUTATIONS: Final = 500
"""Between two loads, a history takes about so many mutations from the saver's own writes."""


@dataclass(frozen=True, slots=True)
class _Start:
    """A checkpoint at which channels begin: the writes in its state, and the snapshots that were needed."""

    writes: State
    snapshots: dict[str, Value]


@dataclass(slots=True)
class Known:
    """What was read to rebuild the channels of an agent. `starts` are by the id of their checkpoint."""

    history: History
    starts: dict[str, _Start] = field(default_factory=dict)
    own_mutations: int = 0

    @property
    def size_bytes(self) -> int:
        """Its memory, roughly."""
        snapshots = [value for start in self.starts.values() for value in start.snapshots.values()]
        return self.history.size_bytes + sum(len(blob) for value in snapshots for blob in value.blobs)


def note_own(kept: Recent[Known], agent: str, newest: str, mutations: Sequence[Mutation], appended: Appended) -> None:
    """Add mutations to the kept history, if they follow it directly. `newest` is the checkpoint before them."""
    if (known := kept.drop(agent)) is None:
        return
    history = known.history
    follows = history.ends_with(newest, appended.first_seq - 1) and known.own_mutations < _OWN_MUTATIONS
    known.own_mutations += len(mutations)
    if not follows or history.extend([each.operations for each in mutations], appended.hash):
        kept.put(agent, known, known.size_bytes)


async def read(
    client: Client, kept: Recent[Known], agent: str, checkpoint_id: str, channels: Sequence[str], seq: int = 0
) -> Deltas:
    """Return what these channels of a checkpoint are rebuilt from; with "" those of the newest one.

    Args:
        seq: the length of the log, if the caller has just loaded this checkpoint.

    Raises:
        Compacted: a retention policy has removed some of it.
    """

    async def attempt() -> Deltas:
        known = kept.drop(agent)  # calls at the same time must not share it
        if known is None or not (known.history.ends_with(checkpoint_id, seq) or await known.history.catch_up(client)):
            known = Known(await History.read(client, agent))
        history, known.own_mutations = known.history, 0
        entry = await (history.find(client, checkpoint_id) if checkpoint_id else history.at(client, 0))
        if entry is None:
            return {}, []
        chain, broken = await history.ancestors(client, entry, channels)
        if broken and history.is_cut_by_retention:
            raise Compacted(
                f"retention has removed checkpoints of agent {agent!r} that the delta channels {sorted(broken)} need",
                metadata={"agent": agent, "oldest_seq": str(history.entries[-1].seq)},
            )
        found = await _replay(client, known, entry, chain)
        if len(history.entries) <= len(chain) + _SPARE_ENTRIES:
            kept.put(agent, known, known.size_bytes)
        return found

    return await reading.retry_if_changed(agent, attempt)


async def _replay(client: Client, known: Known, last: Entry, chain: list[tuple[Entry, set[str]]]) -> Deltas:
    snapshots: dict[str, Value] = {}
    found: list[Write] = []
    starts: dict[str, _Start] = {}
    oldest: State = {}  # it has the writes that came before the part of the log that was read
    children = [last, *(entry for entry, _ in chain)]
    for (entry, channels), child in reversed(list(zip(chain, children, strict=False))):
        stored = [name for name, _ in entry.stored["channels"] if name in channels]
        if stored or not oldest:
            start = starts[entry.id] = await _start(client, known, entry, stored)
            oldest = oldest or start.writes
            snapshots.update({name: start.snapshots[name] for name in stored})
        groups = await known.history.all_groups(client, entry.id, oldest)
        if any(not channels.isdisjoint(group["channels"]) for group in groups):
            found += await writes.resolve(client, used_by(child.stored, groups), channels)
    known.starts = starts
    return snapshots, found


async def _start(client: Client, known: Known, entry: Entry, names: list[str]) -> _Start:
    start = known.starts.get(entry.id)
    if start is not None and all(name in start.snapshots for name in names):
        return start
    state = await known.history.state_of(client, entry)
    channels = await channels_of(client, state, {}) if names else {}
    return _Start({"writes": state.get("writes", {})}, {name: channels[name].value for name in names})
