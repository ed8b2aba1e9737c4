"""The reads of a store: one item, a search, and the list of namespaces. None of them returns an expired item."""

from __future__ import annotations

import bisect
import contextlib
import itertools
from collections.abc import AsyncGenerator
from dataclasses import dataclass
from typing import Any

from langgraph.store.base import GetOp, Item, ListNamespacesOp, SearchItem, SearchOp

from tallystick._client import Client
from tallystick.errors import NotFound, Reason
from tallystick.integrations._values import unpack, unpack_all
from tallystick.integrations.langgraph.store_filters import WILDCARD, compile_filter, has_match
from tallystick.integrations.langgraph.store_records import (
    HEAD,
    Expiry,
    Head,
    name_of,
    names_below,
    now_us,
    read_head,
    to_datetime,
)


@dataclass(frozen=True, slots=True)
class _Found:
    head: Head
    state: Any

    @property
    def order(self) -> tuple[int, tuple[str, ...], str]:
        return -self.head.updated_us, self.head.namespace, self.head.key

    def fields(self, value: Any) -> dict[str, Any]:
        return {
            "namespace": self.head.namespace,
            "key": self.head.key,
            "value": value,
            "created_at": to_datetime(min(self.state["created_us"], self.head.updated_us)),
            "updated_at": to_datetime(self.head.updated_us),
        }


class Reader:
    """The reads of one batch.

    Attributes:
        to_refresh: the returned items whose time to live begins again, by name.
    """

    def __init__(self, client: Client, prefix: str) -> None:
        self._client = client
        self._prefix = prefix
        self._time_us = now_us()
        self.to_refresh: dict[str, Expiry] = {}

    async def get(self, op: GetOp) -> Item | None:
        """Return one item."""
        name = name_of(self._prefix, op.namespace, op.key)
        try:
            snapshot = await self._client.agent(name).read()
        except NotFound as error:
            if error.reason is not Reason.AGENT_NOT_FOUND:
                raise
            return None
        found = await self._living(name, snapshot.seq, snapshot.state)
        if found is None:
            return None
        self._was_read(found.head, refresh=op.refresh_ttl)
        return Item(**found.fields(await unpack(self._client, found.state["value"])))

    async def search(self, op: SearchOp) -> list[SearchItem]:
        """Return a page of items, the last written first. At most `offset + limit` are kept in memory."""
        test = compile_filter(op.filter) if op.filter else None
        below = tuple(op.namespace_prefix)
        best: list[_Found] = []
        async with contextlib.aclosing(self._client.states(prefix=names_below(self._prefix, below))) as states:
            async for each in states:
                found = await self._living(each.name, each.seq, each.state)
                if found is None or found.head.namespace[: len(below)] != below:
                    continue
                place = bisect.bisect(best, found.order, key=lambda other: other.order)
                if place >= op.offset + op.limit:
                    continue
                if test is None or test(await unpack(self._client, found.state["value"])):
                    best.insert(place, found)
                    del best[op.offset + op.limit :]
        page = best[op.offset :]
        for found in page:
            self._was_read(found.head, refresh=op.refresh_ttl)
        values = await unpack_all(self._client, [found.state["value"] for found in page])
        return [SearchItem(**found.fields(value)) for found, value in zip(page, values, strict=True)]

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

    async def _living(self, name: str, seq: int, state: Any) -> _Found | None:
        stored = state.get("head") if isinstance(state, dict) else None
        head = await read_head(self._client, self._prefix, name, seq, stored)
        return None if head is None or head.is_expired(self._time_us) else _Found(head, state)

    def _was_read(self, head: Head, *, refresh: bool) -> None:
        if refresh and head.expiry is not None:
            self.to_refresh[head.expiry.name] = head.expiry


async def heads(client: Client, prefix: str, below: tuple[str, ...] = ()) -> AsyncGenerator[Head, None]:
    """Yield the heads of all items below a namespace, expired or not, and perhaps of some others of the store."""
    async with contextlib.aclosing(client.states(prefix=names_below(prefix, below), path=HEAD)) as states:
        async for each in states:
            if (head := await read_head(client, prefix, each.name, each.seq, each.state)) is not None:
                yield head
