"""List the checkpoints of one namespace, of a thread, or of all threads."""

from __future__ import annotations

from collections.abc import AsyncGenerator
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


class Listing:
    """One listing, newest first. Without a thread and a limit, that is the order within each thread."""

    def __init__(self, names: Names, cache: Cache, thread_id: object, ns: str | None, search: Search) -> None:
        self._names, self._cache, self._search = names, cache, search
        self._thread_id, self._ns = thread_id, ns
        self._unsearched: list[list[Place]] | None = None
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

    async def _groups(self, client: Client) -> list[list[Place]]:
        """Return the places whose checkpoints are sorted together."""
        if self._search.limit is not None and self._search.limit <= 0:
            return []
        if self._thread_id is not None and self._ns is not None:
            return [[self._names.place(self._thread_id, self._ns)]]
        found = [place async for place in self._places(client) if self._ns in (None, place.ns)]
        if self._search.limit is not None:
            return [found]
        return [list(places) for _, places in groupby(found, key=lambda place: place.thread_id)]

    async def _places(self, client: Client) -> AsyncGenerator[Place, None]:
        prefix = self._names.prefix if self._thread_id is None else self._names.thread(self._thread_id)
        states = client.states(prefix=prefix, paths=("/thread", "/ns"), consistency=Consistency.LINEARIZABLE)
        async with aclosing(states):
            async for each in states:
                if self._names.has_checkpoints(each.name):
                    ids: Any = each.state
                    thread_id = unquote(ids["/thread"]) if self._thread_id is None else self._thread_id
                    place = self._names.place(thread_id, unquote(ids.get("/ns", whole(""))))
                    if place.agent == each.name:  # a copy has the id of its source for a moment
                        yield place

    async def _find(self, client: Client, places: list[Place]) -> list[_Match]:
        matches: list[_Match] = []
        for place in places:
            history, entries = await reading.search(client, place.agent, self._search)
            matches += [_Match(place, history, entry) for entry in entries]
            if len(places) > 1 and (self._search.limit is not None or place is places[-1]):
                matches = sorted(matches, key=lambda match: match.entry.id, reverse=True)[: self._search.limit]
        return matches

    async def _load(self, client: Client, matches: list[_Match]) -> list[Found]:
        try:
            return await reading.load(client, matches[0].history, [match.entry for match in matches])
        except Changed:
            left = [await reading.get(client, self._cache, match.place.agent, match.entry.id) for match in matches]
            return [found for found in left if found is not None]
