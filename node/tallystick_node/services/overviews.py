"""Counts and lists the agents of a namespace by activity. All callers share one index of the namespace."""

from __future__ import annotations

import asyncio
import heapq
from bisect import bisect_left
from collections import OrderedDict
from collections.abc import Iterator, Sequence
from functools import partial
from itertools import islice
from typing import NamedTuple

from tallystick._model.overview import Activity, AgentSummary
from tallystick_node.core.checks import check_name
from tallystick_node.services.activity_index import ActivityIndex
from tallystick_node.services.replicated_log import ReplicatedLog, page_items
from tallystick_node.services.visible import Rights, agent_ranges, unrestricted
from tallystick_node.storage import limits
from tallystick_node.storage.pages import NameRange
from tallystick_node.storage.state.queries import StateQueries


class Listing(NamedTuple):
    """The agents to count, and the page of them to list. `activity` None lists all."""

    namespace: str
    prefix: str
    after: str
    limit: int
    activity: Activity | None


class Overview(NamedTuple):
    """As `tallystick.Overview`, with a global position as its revision."""

    counts: dict[Activity, int]
    agents: list[AgentSummary]
    next_after: str
    position: int
    is_complete: bool


class Overviews:
    """Serves overviews. Callers wait for their consistency first."""

    def __init__(self, log: ReplicatedLog, reads: StateQueries) -> None:
        self._log = log
        self._reads = reads
        self._indexes: OrderedDict[str, ActivityIndex] = OrderedDict()
        self._one_batch = asyncio.Lock()
        """So other calls wait for one batch in each round of the event loop, however many overviews are read."""

    async def read(self, listing: Listing, rights: Rights = unrestricted) -> Overview:
        """Return the overview of the agents that the caller may read.

        Raises:
            Invalid: a name or the limit is not valid.
        """
        check_name("namespace", listing.namespace)
        if listing.prefix:
            check_name("prefix", listing.prefix)
        listing = listing._replace(limit=page_items("limit", listing.limit))
        position = self._reads.position
        for _ in range(limits.OVERVIEW_BATCHES):
            if self._index(listing.namespace).has_reached(position):
                break
            async with self._one_batch:
                self._advance(listing.namespace)
                await asyncio.sleep(0)
        # Nothing is awaited from here on, so the rules are at least as new as the result.
        index, wanted = self._index(listing.namespace), NameRange.with_prefix(listing.prefix)
        ranges = [each.cut(*wanted) for each in agent_ranges(rights, listing.namespace)]
        counts = {activity: sum(map(len, _places(names, ranges))) for activity, names in index.names.items()}
        names = _first_names(index, listing, ranges)
        agents = self._log.read_or_stop(partial(self._summaries, index, listing.namespace, names[: listing.limit]))
        next_after = agents[-1].name if len(names) > listing.limit else ""
        return Overview(counts, agents, next_after, index.position, index.has_reached(position) and not index.is_cut)

    def _index(self, namespace: str) -> ActivityIndex:
        index = self._indexes.get(namespace)
        if index is None or not 0 <= self._reads.position - index.position <= limits.OVERVIEW_GAP_EVENTS:
            index = self._indexes[namespace] = ActivityIndex(self._reads, namespace)
        self._indexes.move_to_end(namespace)
        if len(self._indexes) > limits.OVERVIEW_NAMESPACES:
            self._indexes.popitem(last=False)
        return index

    def _advance(self, namespace: str) -> None:
        index = self._index(namespace)
        del self._indexes[namespace]  # it is not kept if the batch fails
        self._log.read_or_stop(index.advance)
        others = sum(map(len, self._indexes.values()))
        while self._indexes and others + len(index) > limits.OVERVIEW_AGENTS:
            others -= len(self._indexes.popitem(last=False)[1])
        self._indexes[namespace] = index

    def _summaries(self, index: ActivityIndex, namespace: str, names: Sequence[str]) -> list[AgentSummary]:
        logs = self._reads.activities.logs(namespace, names)
        return [
            AgentSummary(
                name=name,
                activity=index.activity(name),
                seq=logs[name].seq if name in logs else 0,
                time_unix_ms=logs[name].time_unix_ms if name in logs else 0,
                holder=index.holders.get(name, ""),
                questions=index.questions[name],
                stop_reason=index.stop_reasons.get(name),
                error=index.error(logs[name]) if name in logs else None,
            )
            for name in names
        ]


def _places(names: Sequence[str], ranges: Sequence[NameRange]) -> Iterator[range]:
    """Yield the indexes of the sorted names that are in each range."""
    for first, end in ranges:
        yield range(bisect_left(names, first), bisect_left(names, end))


def _first_names(index: ActivityIndex, listing: Listing, ranges: Sequence[NameRange]) -> list[str]:
    """Return the names of a page, and one more if there is one."""
    rest = [each.cut(first=NameRange.of_name(listing.after).end) for each in ranges]

    def visible(names: Sequence[str]) -> Iterator[str]:
        return (names[at] for places in _places(names, rest) for at in places)

    listed = [visible(names) for activity, names in index.names.items() if listing.activity in (None, activity)]
    return list(islice(heapq.merge(*listed), listing.limit + 1))
