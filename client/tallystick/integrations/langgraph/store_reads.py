"""The reads of a store: one item, a search, and the list of namespaces. None of them returns an expired item."""

from __future__ import annotations

import bisect
import contextlib
import itertools
from collections.abc import AsyncGenerator, Iterable, Mapping
from typing import TypeAlias

from langgraph.store.base import GetOp, Item, ListNamespacesOp, SearchItem, SearchOp

from tallystick._client import Client
from tallystick.integrations._values import unpack, unpack_all
from tallystick.integrations.langgraph.store_filters import WILDCARD, Test, compile_filter, has_match
from tallystick.integrations.langgraph.store_listings import Listing, Listings
from tallystick.integrations.langgraph.store_records import (
    HEAD,
    Expiry,
    Head,
    Record,
    Vectors,
    name_of,
    names_below,
    now_us,
    read_head,
    read_record,
)

_Scored: TypeAlias = tuple[float | None, Record]


class Reader:
    """The reads of one batch.

    Attributes:
        to_refresh: the returned items whose time to live begins again, by name.
    """

    def __init__(self, client: Client, listings: Listings, queries: Mapping[str, Vectors]) -> None:
        self._client = client
        self._listings = listings
        self._prefix = listings.prefix
        self._queries = queries
        self._time_us = now_us()
        self.to_refresh: dict[str, Expiry] = {}

    async def get(self, op: GetOp) -> Item | None:
        """Return one item."""
        _, record = await read_record(self._client, self._prefix, name_of(self._prefix, op.namespace, op.key))
        if record is None or record.head.is_expired(self._time_us):
            return None
        self._was_read(record.head, refresh=op.refresh_ttl)
        return Item(**record.fields(await unpack(self._client, record.stored)))

    async def search(self, op: SearchOp) -> list[SearchItem]:
        """Return a page of items: the most similar to the query first, and otherwise the last written."""
        test = compile_filter(op.filter) if op.filter else None
        query, count = self._queries.get(op.query or ""), op.offset + op.limit
        best: list[_Scored] = []
        async with contextlib.aclosing(self._listings.parts(self._client, tuple(op.namespace_prefix))) as parts:
            async for part in parts:
                found = await self._first(_in_order(part, query), test, count)
                best = sorted([*best, *found], key=_rank)[:count] if best else found
        page = best[op.offset :]
        for _, record in page:
            self._was_read(record.head, refresh=op.refresh_ttl)
        values = await unpack_all(self._client, [record.stored for _, record in page])
        return [
            SearchItem(**each.fields(value), score=score) for (score, each), value in zip(page, values, strict=True)
        ]

    async def namespaces(self, op: ListNamespacesOp) -> list[tuple[str, ...]]:
        """Return a page of the namespaces that have items, in order."""
        conditions = op.match_conditions or ()
        first = next((each.path for each in conditions if each.match_type == "prefix"), ())
        below = tuple(itertools.takewhile(lambda label: label != WILDCARD, first))
        best: list[tuple[str, ...]] = []
        async with contextlib.aclosing(heads(self._client, self._prefix, below)) as listed:
            async for head in listed:
                if head.is_expired(self._time_us) or not all(has_match(head.namespace, each) for each in conditions):
                    continue
                namespace = head.namespace[: op.max_depth]
                place = bisect.bisect_left(best, namespace)
                if best[place : place + 1] != [namespace]:
                    best.insert(place, namespace)
                    del best[op.offset + op.limit :]
        return best[op.offset :]

    async def _first(self, candidates: Iterable[_Scored], test: Test | None, count: int) -> list[_Scored]:
        """Return the first items that have not expired and that pass the test."""
        found: list[_Scored] = []
        for candidate in candidates:
            if len(found) == count:
                break
            record = candidate[1]
            if record.head.expiry is not None and record.head.is_expired(self._time_us):
                continue
            if test is None or test(await unpack(self._client, record.stored)):
                found.append(candidate)
        return found

    def _was_read(self, head: Head, *, refresh: bool) -> None:
        if refresh and head.expiry is not None:
            self.to_refresh[head.expiry.name] = head.expiry


def _in_order(listing: Listing, query: Vectors | None) -> Iterable[_Scored]:
    if query is None:
        return zip(itertools.repeat(None), listing.records)
    from tallystick.integrations.langgraph.store_ranking import Matrix  # NumPy is optional

    if listing.matrix is None:
        listing.matrix = Matrix(listing.records)
    return listing.matrix.ranked(query)


def _rank(scored: _Scored) -> tuple[bool, float, tuple[int, tuple[str, ...], str]]:
    score, record = scored
    return score is None, -(score or 0), record.order


async def heads(client: Client, prefix: str, below: tuple[str, ...] = ()) -> AsyncGenerator[Head, None]:
    """Yield the heads of all items below a namespace, expired or not, and perhaps of some others of the store."""
    async with contextlib.aclosing(client.states(prefix=names_below(prefix, below), path=HEAD)) as states:
        async for each in states:
            if (head := await read_head(client, prefix, each.name, each.seq, each.state)) is not None:
                yield head
