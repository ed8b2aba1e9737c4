"""Read checkpoints as blobs: one by its id, those that match a filter, or the history of delta channels."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import aclosing, suppress
from dataclasses import dataclass
from typing import Any, TypeVar

from langgraph.checkpoint.serde.base import SerializerProtocol

from tallystick._client import Client
from tallystick.errors import Compacted, Conflict
from tallystick.integrations.langgraph import items, values, writes
from tallystick.integrations.langgraph.checkpoints import ATTEMPTS
from tallystick.integrations.langgraph.history import Changed, Entry, History
from tallystick.integrations.langgraph.state import Cache, Channel, State, channels_of, id_of, newest_of, read_newest
from tallystick.integrations.langgraph.writes import Write

T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class Found:
    """A checkpoint, and the id of the newest one of its agent. `record` is as in `Serialized`."""

    id: str
    parent: str
    record: list[bytes]
    channels: Mapping[str, Channel]
    writes: list[Write]
    newest: str


@dataclass(frozen=True, slots=True)
class Search:
    """The conditions of a listing. An empty id is no condition."""

    serde: SerializerProtocol
    id: str
    before: str
    metadata: Mapping[str, Any]
    limit: int | None


async def repeating(agent: str, work: Callable[[], Awaitable[T]]) -> T:
    """Do some work, and start again if the agent's history changes meanwhile.

    Raises:
        Conflict: it changed each time.
    """
    for _ in range(ATTEMPTS):
        with suppress(Changed):
            return await work()
    raise Conflict(f"other writers keep changing the checkpoints of agent {agent!r}", metadata={"agent": agent})


async def get(client: Client, cache: Cache, agent: str, checkpoint_id: str) -> Found | None:
    """Return the checkpoint with an id, or with "" the newest one."""

    async def attempt() -> Found | None:
        known = cache.get(agent)
        history = History(agent, *await read_newest(client, agent, known))
        if not history.seq:
            cache.drop(agent)
            return None
        newest = await newest_of(client, history.state, known)
        cache.keep(agent, newest)
        if checkpoint_id in ("", newest.id):
            return await _found(client, history, history.state, newest.channels) if newest.id else None
        entry = await history.find(client, checkpoint_id)
        return None if entry is None else (await load(client, history, [entry]))[0]

    return await repeating(agent, attempt)


async def load(client: Client, history: History, entries: Sequence[Entry]) -> list[Found]:
    """Return checkpoints with their values and writes."""
    blocks: dict[str, items.Block] = {}
    async with aclosing(history.states(client, entries)) as states:
        return [
            await _found(client, history, state, await channels_of(client, state, blocks)) async for _, state in states
        ]


async def _found(client: Client, history: History, state: State, channels: Mapping[str, Channel]) -> Found:
    stored = state["checkpoint"]
    pending = await writes.resolve(client, await history.groups(client, stored["id"], state))
    return Found(
        stored["id"], stored["parent"], await record_of(client, stored), channels, pending, id_of(history.state)
    )


async def record_of(client: Client, stored: Mapping[str, Any]) -> list[bytes]:
    """Return the blobs of a checkpoint without its values, and of its metadata."""
    return await items.fetch_blobs(client, stored["record"])


async def metadata_of(client: Client, serde: SerializerProtocol, entry: Entry) -> Any:
    """Return the metadata of a checkpoint."""
    return values.load(serde, (await record_of(client, entry.stored))[1])


async def search(client: Client, agent: str, wanted: Search) -> tuple[History, list[Entry]]:
    """Return the checkpoints of an agent that match, newest first."""

    async def attempt() -> tuple[History, list[Entry]]:
        history = await History.read(client, agent)
        if wanted.id:
            entry = await history.find(client, wanted.id)
            return history, [entry] if entry is not None and await _matches(client, entry, wanted) else []
        found: list[Entry] = []
        index = 0
        while len(found) != wanted.limit and (entry := await history.at(client, index)) is not None:
            index += 1
            if await _matches(client, entry, wanted):
                found.append(entry)
        return history, found

    return await repeating(agent, attempt)


async def _matches(client: Client, entry: Entry, wanted: Search) -> bool:
    if wanted.before and entry.id >= wanted.before:
        return False
    metadata = await metadata_of(client, wanted.serde, entry) if wanted.metadata else {}
    return all(metadata.get(key) == value for key, value in wanted.metadata.items())


async def ancestors(
    client: Client, history: History, entry: Entry, channels: Sequence[str]
) -> tuple[list[tuple[Entry, set[str]]], set[str]]:
    """Return the ancestors from which delta channels are rebuilt, newest first, each with the channels that need it.

    Also return the channels for which an ancestor is missing.
    """
    chain: list[tuple[Entry, set[str]]] = []
    left, seen = set(channels), {entry.id}
    while left and entry.parent and entry.parent not in seen:
        parent = await history.find(client, entry.parent)
        if parent is None:
            return chain, left
        entry = parent
        seen.add(entry.id)
        chain.append((entry, left))
        left = left - {name for name, _ in entry.stored["channels"]}
    return chain, set()


async def delta_history(
    client: Client, agent: str, checkpoint_id: str, channels: Sequence[str]
) -> tuple[dict[str, values.Value], list[Write]]:
    """Return the newest value of each channel among the ancestors of a checkpoint, and the writes since, oldest first.

    Raises:
        Compacted: a retention policy has removed some of them.
    """

    async def attempt() -> tuple[dict[str, values.Value], list[Write]]:
        history = await History.read(client, agent)
        entry = await history.find(client, checkpoint_id or id_of(history.state))
        chain, broken = await ancestors(client, history, entry, channels) if entry else ([], set[str]())
        if broken and history.is_cut_by_retention:
            raise Compacted(
                f"retention has removed checkpoints of agent {agent!r} that the delta channels {sorted(broken)} need",
                metadata={"agent": agent, "oldest_seq": str(history.entries[-1].seq)},
            )
        return await _replay(client, history, chain)

    return await repeating(agent, attempt)


async def _replay(
    client: Client, history: History, chain: list[tuple[Entry, set[str]]]
) -> tuple[dict[str, values.Value], list[Write]]:
    seeds: dict[str, values.Value] = {}
    found: list[Write] = []
    oldest: State = {}
    for entry, channels in reversed(chain):
        stored = [name for name, _ in entry.stored["channels"] if name in channels]
        if stored or not oldest:
            state = await history.state_of(client, entry)
            oldest = oldest or state  # it has the writes that came before the part of the log that was read
            there = await channels_of(client, state, {}) if stored else {}
            seeds.update({name: there[name].value for name in stored})
        found += await writes.resolve(client, await history.groups(client, entry.id, oldest), channels)
    return seeds, found
