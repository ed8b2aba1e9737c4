"""Read checkpoints as blobs: one by its id, or those that match a filter."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import aclosing, suppress
from dataclasses import dataclass, field
from typing import Any, TypeVar

from langgraph.checkpoint.serde.base import SerializerProtocol

from tallystick._client import Client
from tallystick.errors import Conflict
from tallystick.integrations.langgraph import items, values, writes
from tallystick.integrations.langgraph.checkpoints import ATTEMPTS
from tallystick.integrations.langgraph.history import Changed, Entry, History
from tallystick.integrations.langgraph.state import Cache, Channel, State, channels_of, id_of, newest_of, read_newest
from tallystick.integrations.langgraph.writes import Group, Write

T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class Found:
    """A checkpoint, and the id of the newest one of its agent. `record` is as in `Serialized`.

    Attributes:
        groups: its writes as they are stored.
    """

    id: str
    parent: str
    record: list[bytes]
    channels: Mapping[str, Channel]
    writes: list[Write]
    newest: str
    groups: list[Group] = field(default_factory=list)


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
    groups = await history.groups(client, stored["id"], state)
    record, pending = await record_of(client, stored), await writes.resolve(client, groups)
    return Found(stored["id"], stored["parent"], record, channels, pending, id_of(history.state), groups)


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
