"""The reads of a store: one item, a search, and the list of namespaces. None of them returns an expired item."""

from __future__ import annotations

import bisect
import contextlib
import itertools
import operator
from collections.abc import AsyncGenerator, Callable, Iterable, Mapping, Sequence
from typing import Any, Final

from langgraph.store.base import GetOp, Item, ListNamespacesOp, MatchCondition, SearchItem, SearchOp

from tallystick._client import Client
from tallystick.integrations._stores.values import unpack, unpack_all
from tallystick.integrations.langgraph.store.listings import Listing, Listings
from tallystick.integrations.langgraph.store.records import (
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

type _Scored = tuple[float | None, Record]

type _Test = Callable[[Any], bool]

_WILDCARD: Final = "*"

_ORDERS: Final[Mapping[str, Callable[[Any, Any], bool]]] = {
    "$gt": operator.gt,
    "$gte": operator.ge,
    "$lt": operator.lt,
    "$lte": operator.le,
}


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
        test = _compile_filter(op.filter) if op.filter else None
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
        below = tuple(itertools.takewhile(lambda label: label != _WILDCARD, first))
        best: list[tuple[str, ...]] = []
        async with contextlib.aclosing(heads(self._client, self._prefix, below)) as listed:
            async for head in listed:
                if head.is_expired(self._time_us) or not all(_has_match(head.namespace, each) for each in conditions):
                    continue
                namespace = head.namespace[: op.max_depth]
                place = bisect.bisect_left(best, namespace)
                if best[place : place + 1] != [namespace]:
                    best.insert(place, namespace)
                    del best[op.offset + op.limit :]
        return best[op.offset :]

    async def _first(self, candidates: Iterable[_Scored], test: _Test | None, count: int) -> list[_Scored]:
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
    from tallystick.integrations.langgraph.store.ranking import Matrix  # NumPy is optional

    if listing.matrix is None:
        listing.matrix = Matrix(listing.records)
    return listing.matrix.ranked(query)


def _rank(scored: _Scored) -> tuple[bool, float, tuple[int, tuple[str, ...], str]]:
    score, record = scored
    return score is None, -(score or 0), record.order


async def heads(client: Client, prefix: str, below: tuple[str, ...] = ()) -> AsyncGenerator[Head]:
    """Yield the heads of all items below a namespace, expired or not, and perhaps of some others of the store."""
    async with contextlib.aclosing(client.states(prefix=names_below(prefix, below), path=HEAD)) as states:
        async for each in states:
            if (head := await read_head(client, prefix, each.name, each.seq, each.state)) is not None:
                yield head


# The filters of a store's `search`, and the conditions of its `list_namespaces`.


def _compile_filter(wanted: Mapping[str, Any]) -> _Test:
    """Return a test for the values of items. A missing field counts as None. `wanted` is a result of `as_json`.

    Raises:
        ValueError: an unknown operator, as in LangGraph's stores.
    """
    tests = [(name, _compile_condition(each)) for name, each in wanted.items()]
    return lambda value: isinstance(value, dict) and all(test(_field(value, name)) for name, test in tests)


def _has_match(namespace: Sequence[str], condition: MatchCondition) -> bool:
    """Return whether a namespace begins or ends as the condition requires."""
    count = len(condition.path)
    if len(namespace) < count:
        return False
    labels = namespace[:count] if condition.match_type == "prefix" else namespace[len(namespace) - count :]
    return all(wanted in (_WILDCARD, label) for wanted, label in zip(condition.path, labels, strict=True))


def _compile_condition(wanted: Any) -> _Test:
    if isinstance(wanted, Mapping):
        if not any(str(name).startswith("$") for name in wanted):
            return _compile_filter(wanted)
        tests = [_operator(name, operand) for name, operand in wanted.items()]
        return lambda value: all(test(value) for test in tests)
    if isinstance(wanted, list):
        each = [_compile_condition(element) for element in wanted]
        return lambda value: (
            isinstance(value, list)
            and len(value) == len(each)
            and all(test(element) for test, element in zip(each, value, strict=True))
        )
    return lambda value: bool(value == wanted)


def _operator(name: str, operand: Any) -> _Test:
    if name in _ORDERS:
        return lambda value: _is_in_order(_ORDERS[name], value, operand)
    if name not in ("$eq", "$ne"):
        raise ValueError(f"Unsupported operator: {name}. A filter has $eq, $ne, {', '.join(_ORDERS)}")
    return lambda value: bool(value == operand) is (name == "$eq")


def _is_in_order(compare: Callable[[Any, Any], bool], value: Any, operand: Any) -> bool:
    """Compare two texts as texts, and all else as numbers. A value that is neither does not match."""
    if isinstance(value, str) and isinstance(operand, str):
        return compare(value, operand)
    try:
        return compare(*(float(each) if isinstance(each, str) else each + 0 for each in (value, operand)))
    except TypeError, ValueError:
        return False


def _field(value: dict[str, Any], name: str) -> Any:
    """Return the field of this name; without one, a name with periods is a path, as in the SQLite store."""
    if name in value:
        return value[name]
    found: Any = value
    for part in str(name).split("."):
        found = found.get(part) if isinstance(found, dict) else None
    return found
