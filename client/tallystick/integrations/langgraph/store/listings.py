"""All items below a namespace, and the cache that spares each search from transferring them again.

The cache never gives an outdated result. A search first asks for the cluster's revision. If that has moved, it lists
the hashes of the items' agents, and reads those that differ.
"""

from __future__ import annotations

import threading
from collections import OrderedDict
from collections.abc import AsyncGenerator, Iterable
from contextlib import aclosing
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Final

from tallystick._client import Client
from tallystick._model.log import Revision
from tallystick.integrations._stores.values import transfer_each
from tallystick.integrations.langgraph.store.records import Record, names_below, read_record, record_of

if TYPE_CHECKING:
    from tallystick.integrations.langgraph.store.ranking import Matrix

CACHE_BYTES: Final = 128 * 1024 * 1024
"""The default size of the items that a store keeps in memory for its searches."""

_PART_BYTES: Final = 4 * 1024 * 1024
"""Items that are not kept are searched in parts of this size."""
_AGENT_BYTES: Final = 1024
"""Counted for each agent and each listing in addition, which limits their number."""
_LISTED_PER_READ: Final = 6
"""A single read costs about as much as listing this many items."""

type _Agents = dict[str, tuple[bytes, Record | None]]
"""The hash and the item of each agent, by its name. Other agents than those of items have no item."""


@dataclass(slots=True)
class Listing:
    """Items, the last written first, with the expired ones.

    Attributes:
        revision: the cluster's revision if it stayed the same while they were read, and otherwise None.
        matrix: their vectors, once a search has needed them.
    """

    agents: _Agents
    revision: Revision | None
    size_bytes: int
    records: list[Record] = field(init=False)
    matrix: Matrix | None = None

    def __post_init__(self) -> None:
        self.records = sorted((each for _, each in self.agents.values() if each), key=lambda each: each.order)


class Listings:
    """Reads listings, and keeps those that were used last. It is safe for threads."""

    def __init__(self, prefix: str, limit_bytes: int) -> None:
        self.prefix: Final = prefix
        self._limit_bytes = limit_bytes
        self._lock = threading.Lock()
        self._kept: OrderedDict[tuple[str, ...], Listing] = OrderedDict()
        self._size_bytes = 0

    async def parts(self, client: Client, below: tuple[str, ...]) -> AsyncGenerator[Listing]:
        """Yield the items below a namespace: in one listing if they fit into the cache, and otherwise in several."""
        known = self._kept.get(below)
        if known is not None and (listing := await self._updated(client, below, known)) is not None:
            self._keep(below, listing)
            yield listing
            return
        self._keep(below, None)
        agents: _Agents = {}
        revisions: set[Revision] = set()
        size_bytes, is_whole = 0, True
        async with aclosing(client.states(prefix=names_below(self.prefix, below))) as states:
            async for each in states:
                record = _if_below(await record_of(client, self.prefix, each.name, each.seq, each.state), below)
                agents[each.name] = (each.hash, record)
                revisions = _at_most_two(revisions, each.revision)
                size_bytes += _size_bytes([record])
                if size_bytes > (max(self._limit_bytes, _PART_BYTES) if is_whole else _PART_BYTES):
                    yield Listing(agents, None, size_bytes)
                    agents, size_bytes, is_whole = {}, 0, False
        listing = Listing(agents, _only(revisions), size_bytes)
        self._keep(below, listing if is_whole else None)
        yield listing

    def clear(self) -> None:
        """Drop all listings."""
        with self._lock:
            self._kept.clear()
            self._size_bytes = 0

    async def _updated(self, client: Client, below: tuple[str, ...], known: Listing) -> Listing | None:
        """Return the listing as it is now, or None if so much has changed that reading all of it is cheaper."""
        names = names_below(self.prefix, below)
        if known.revision is not None:
            first = [each.revision async for each in client.states(prefix=names, paths=(), limit=1)]
            if first == [known.revision]:
                return known
        agents: _Agents = {}
        changed: list[str] = []
        revisions: set[Revision] = set()
        async with aclosing(client.states(prefix=names, paths=())) as listed:
            async for each in listed:
                revisions = _at_most_two(revisions, each.revision)
                if (kept := known.agents.get(each.name)) is not None and kept[0] == each.hash:
                    agents[each.name] = kept
                    continue
                changed.append(each.name)
                if len(changed) * _LISTED_PER_READ > len(known.agents):
                    return None
        if not changed and len(agents) == len(known.agents):
            known.revision = _only(revisions)
            return known
        read = await transfer_each(partial(read_record, client, self.prefix), changed)
        for name, (snapshot, record) in zip(changed, read, strict=True):
            if snapshot is None:
                revisions.clear()  # it was deleted at a later revision, which is not known
                continue
            agents[name] = (snapshot.hash, _if_below(record, below))
            revisions = revisions and _at_most_two(revisions, snapshot.revision)
        return Listing(agents, _only(revisions), _size_bytes(each for _, each in agents.values()))

    def _keep(self, below: tuple[str, ...], listing: Listing | None) -> None:
        with self._lock:
            if (old := self._kept.pop(below, None)) is not None:
                self._size_bytes -= old.size_bytes
            if listing is not None and 0 < listing.size_bytes <= self._limit_bytes:
                self._kept[below] = listing
                self._size_bytes += listing.size_bytes
            while self._size_bytes > self._limit_bytes:
                self._size_bytes -= self._kept.popitem(last=False)[1].size_bytes


def _if_below(record: Record | None, below: tuple[str, ...]) -> Record | None:
    """Long names are cut, so those of other namespaces may begin in the same way."""
    return record if record is not None and record.head.namespace[: len(below)] == below else None


def _size_bytes(records: Iterable[Record | None]) -> int:
    # The matrix has a second copy of the vectors.
    return sum(_AGENT_BYTES + (len(each.packed) + 2 * len(each.vectors.data) if each else 0) for each in records)


def _at_most_two(revisions: set[Revision], revision: Revision) -> set[Revision]:
    return revisions if len(revisions) > 1 or revision in revisions else {*revisions, revision}


def _only(revisions: set[Revision]) -> Revision | None:
    return next(iter(revisions)) if len(revisions) == 1 else None
