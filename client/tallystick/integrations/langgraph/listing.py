"""List the checkpoints of one namespace, of a thread, or of all threads."""

from __future__ import annotations

from contextlib import aclosing
from itertools import groupby
from typing import Any, Final, NamedTuple

from tallystick._client import Client
from tallystick._model.log import Consistency
from tallystick._model.names import unquote
from tallystick.integrations.langgraph import reading
from tallystick.integrations.langgraph.history import Changed, Entry, History
from tallystick.integrations.langgraph.names import Names, Place, whole
from tallystick.integrations.langgraph.reading import Found, Search
from tallystick.integrations.langgraph.state import Cache

PAGE: Final = 32
"""Checkpoints whose values a listing has in memory at a time."""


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
                place = names.place(own_id, unquote(ids.get("/ns", whole(""))))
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
            history, entries = await reading.search(client, place.agent, self._search)
            matches += [_Match(place, history, entry) for entry in entries]
            if len(group) > 1 and (self._search.limit is not None or place is group[-1][0]):
                matches = sorted(matches, key=lambda match: match.entry.id, reverse=True)[: self._search.limit]
        return matches

    async def _load(self, client: Client, matches: list[_Match]) -> list[Found]:
        try:
            return await reading.load(client, matches[0].history, [match.entry for match in matches])
        except Changed:
            left = [await reading.get(client, self._cache, match.place.agent, match.entry.id) for match in matches]
            return [found for found in left if found is not None]
