"""Read checkpoints as blobs: one by its id, those that match a filter, or those of many namespaces and threads."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import aclosing, suppress
from dataclasses import dataclass, field
from itertools import groupby
from typing import Any, Final, NamedTuple

from langgraph.checkpoint.serde.base import SerializerProtocol

from tallystick._client import Client
from tallystick._model.log import Consistency
from tallystick._model.names import unquote
from tallystick.errors import Conflict, NotFound
from tallystick.integrations.langgraph.saver import items, values, writes
from tallystick.integrations.langgraph.saver.checkpoints import ATTEMPTS
from tallystick.integrations.langgraph.saver.history import Entry, History, HistoryChanged
from tallystick.integrations.langgraph.saver.names import Names, Place, quote_whole
from tallystick.integrations.langgraph.saver.state import (
    Cache,
    Channel,
    State,
    channels_of,
    id_of,
    newest_of,
    read_newest,
)
from tallystick.integrations.langgraph.saver.writes import Group, Write

PAGE: Final = 32
"""Checkpoints whose values a listing has in memory at a time."""


@dataclass(frozen=True, slots=True)
class Found:
    """A checkpoint, and the id of the newest one of its agent. `record` is as in `Serialized`.

    Attributes:
        groups: its writes as they are stored.
        seq: the length of the agent's log.
    """

    id: str
    parent: str
    record: list[bytes]
    channels: Mapping[str, Channel]
    writes: list[Write]
    newest: str
    groups: list[Group] = field(default_factory=list)
    seq: int = 0


@dataclass(frozen=True, slots=True)
class Search:
    """The conditions of a listing. An empty id is no condition."""

    serde: SerializerProtocol
    id: str
    before: str
    metadata: Mapping[str, Any]
    limit: int | None


async def retry_if_changed[T](agent: str, work: Callable[[], Awaitable[T]]) -> T:
    """Do some work, and start again if the agent's history changes meanwhile.

    Raises:
        Conflict: it changed each time.
    """
    for _ in range(ATTEMPTS):
        with suppress(HistoryChanged):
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
        if (entry := await history.find(client, checkpoint_id)) is None:
            return None
        [found] = await load(client, history, [entry])
        for name, channel in found.channels.items():
            if name in newest.channels:
                channel.value = values.with_loaded_start(channel.value, newest.channels[name].value)
        return found

    return await retry_if_changed(agent, attempt)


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
    return Found(stored["id"], stored["parent"], record, channels, pending, id_of(history.state), groups, history.seq)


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

    return await retry_if_changed(agent, attempt)


async def _matches(client: Client, entry: Entry, wanted: Search) -> bool:
    if wanted.before and entry.id >= wanted.before:
        return False
    metadata = await metadata_of(client, wanted.serde, entry) if wanted.metadata else {}
    return all(metadata.get(key) == value for key, value in wanted.metadata.items())


class _Match(NamedTuple):
    place: Place
    history: History
    entry: Entry


async def places(client: Client, names: Names, thread_id: object) -> list[tuple[Place, str]]:
    """Return the places of a thread, or with None of all threads, each with the id of its newest checkpoint."""
    prefix = names.prefix if thread_id is None else names.thread(thread_id)
    states = client.states(
        prefix=prefix, paths=("/thread", "/ns", "/checkpoint/id"), consistency=Consistency.LINEARIZABLE
    )
    found = []
    async with aclosing(states):
        async for each in states:
            if names.has_checkpoints(each.name):
                ids: Any = each.state
                own_id = unquote(ids["/thread"]) if thread_id is None else thread_id
                place = names.place(own_id, unquote(ids.get("/ns", quote_whole(""))))
                if place.agent == each.name:  # a copy has the id of its source for a moment
                    found.append((place, ids.get("/checkpoint/id", "")))
    return found


class Listing:
    """One listing, newest first. Without a thread and a limit, that is the order within each thread."""

    def __init__(self, names: Names, cache: Cache, thread_id: object, ns: str | None, search: Search) -> None:
        self._names, self._cache, self._search = names, cache, search
        self._thread_id, self._ns = thread_id, ns
        self._unsearched: list[list[tuple[Place, str]]] | None = None
        self._matches: list[_Match] = []

    async def next_page(self, client: Client) -> list[tuple[Place, Found]] | None:
        """Return the next checkpoints, or None at the end."""
        if self._unsearched is None:
            self._unsearched = await self._groups(client)
        while not self._matches:
            if not self._unsearched:
                return None
            self._matches = await self._find(client, self._unsearched.pop())
        page, self._matches = self._matches[:PAGE], self._matches[PAGE:]
        found = []
        for place, same in groupby(page, key=lambda match: match.place):
            found += [(place, each) for each in await self._load(client, list(same))]
        return found

    async def _groups(self, client: Client) -> list[list[tuple[Place, str]]]:
        """Return the places whose checkpoints are sorted together, with the ids of their newest ones."""
        if self._search.limit is not None and self._search.limit <= 0:
            return []
        if self._thread_id is not None and self._ns is not None:
            return [[(self._names.place(self._thread_id, self._ns), "")]]
        found = [pair for pair in await places(client, self._names, self._thread_id) if self._ns in (None, pair[0].ns)]
        if self._search.limit is not None:
            return [sorted(found, key=lambda pair: pair[1], reverse=True)]
        return [list(group) for _, group in groupby(found, key=lambda pair: pair[0].thread_id)]

    async def _find(self, client: Client, group: list[tuple[Place, str]]) -> list[_Match]:
        matches: list[_Match] = []
        for place, newest in group:
            if len(matches) == self._search.limit and newest < matches[-1].entry.id:
                break  # this place has only older checkpoints, and so have the remaining ones
            history, entries = await search(client, place.agent, self._search)
            matches += [_Match(place, history, entry) for entry in entries]
            if len(group) > 1 and (self._search.limit is not None or place is group[-1][0]):
                matches = sorted(matches, key=lambda match: match.entry.id, reverse=True)[: self._search.limit]
        return matches

    async def _load(self, client: Client, matches: list[_Match]) -> list[Found]:
        try:
            return await load(client, matches[0].history, [match.entry for match in matches])
        except HistoryChanged:
            left = [await get(client, self._cache, match.place.agent, match.entry.id) for match in matches]
            return [found for found in left if found is not None]


async def newest_id(client: Client, agent: str) -> str:
    """Return the id of the newest checkpoint, or ""."""
    try:
        snapshot = await client.agent(agent).read(path="/checkpoint/id", consistency=Consistency.LINEARIZABLE)
    except NotFound:
        return ""
    return str(snapshot.state)
