"""Reads parts of states, many states of a log, the states of many agents, and selected checkpoints.

Each state of a page is looked up as a read of its own would be, and other calls are served in between. A page ends at a
limit of bytes or of work, so that it is answered within a client's attempt.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from functools import partial
from typing import Final, NamedTuple

from tallystick._rpc.selection import Selection
from tallystick.errors import Compacted, Invalid, NotFound, Overloaded, Reason, Unavailable
from tallystick_node.core import limits
from tallystick_node.core.checks import check_name, check_target
from tallystick_node.core.types import Target
from tallystick_node.services.overviews import Overviews
from tallystick_node.services.replicated_log import ReadOptions, ReplicatedLog, page_items
from tallystick_node.services.visible import Rights, VisibleLogs, unrestricted, visible_page
from tallystick_node.storage import limits as storage_limits
from tallystick_node.storage.state.checkpoint_search import Found, Search
from tallystick_node.storage.state.events import event_bytes
from tallystick_node.storage.state.queries import At, Head, StateQueries, StateRead
from tallystick_node.storage.state.replays import StateReader, Wanted
from tallystick_node.storage.state.timelines import Span, Timeline

_ATTEMPTS: Final = 2
"""A state that was removed before it could be rebuilt is looked up again."""
_LOOKUP_COST: Final = 2048
"""Cost of looking up a state, in the unit of `rebuild_cost`."""
_PATH_COST: Final = 32
_PATH_BYTES: Final = 8
"""Size of a part in a response, in addition to its content."""
_COPIED_PER_COST: Final = 8
"""Bytes that are serialized in the time in which one is replayed."""


class Selected(NamedTuple):
    """Parts of a state.

    Attributes:
        point: the point of the log, without its state.
        parts: JSON text for each path; empty where the state has none.
        position: global position that this node had applied when it looked up the point.
    """

    agent: str
    point: StateRead
    parts: list[bytes]
    state_version: int
    position: int


class _Page:
    """Collects states up to the limits of a page."""

    def __init__(self, reader: StateReader) -> None:
        self.states: list[Selected] = []
        self._reader = reader
        self._size_bytes = 0
        self._newest_bytes = 0
        self._cost_bytes = 0
        self._paused_at_bytes = 0

    def add(self, selected: Selected) -> bool:
        """Add a state, or return False if it does not fit."""
        taken = selected.point.checkpoint
        size_bytes = sum([len(part) + _PATH_BYTES for part in selected.parts]) + (event_bytes(taken) if taken else 0)
        if self.states and self._size_bytes + size_bytes > limits.PAGE_BYTES:
            return False
        self.states.append(selected)
        self._size_bytes += size_bytes
        self._newest_bytes = size_bytes
        return True

    async def may_continue(self, paths: int) -> bool:
        """Count a lookup, and return whether another may follow. Lets other calls run after some milliseconds."""
        self._cost_bytes += _LOOKUP_COST + paths * _PATH_COST
        cost_bytes = self._cost_bytes + self._reader.cost_bytes + self._size_bytes // _COPIED_PER_COST
        if cost_bytes >= storage_limits.PAGE_WORK_BYTES:
            return False
        if self._size_bytes + self._newest_bytes > limits.PAGE_BYTES:  # the next one would likely be read in vain
            return False
        if cost_bytes - self._paused_at_bytes >= storage_limits.REBUILT_AT_ONCE_BYTES:
            self._paused_at_bytes = cost_bytes
            await asyncio.sleep(0)
        return True


class ReadService:
    """Use cases that read selected data. Callers await `ready` first, once for all reads of a group."""

    def __init__(self, log: ReplicatedLog, reads: StateQueries) -> None:
        self._log = log
        self._reads = reads
        self._visible = VisibleLogs(reads)
        self.overviews = Overviews(log, reads)

    async def ready(self, read_from: ReadOptions) -> None:
        """Wait until this node can serve reads with these options.

        Raises:
            Unavailable, Undecided: this node cannot provide the requested consistency.
        """
        await self._log.ready(read_from)

    def is_head_quick(self, target: Target) -> bool:
        """Return whether reading an agent's newest state is fast."""
        return self._log.read_or_stop(lambda: self._reads.is_head_quick(target))

    async def states(self, target: Target, points: Iterable[At], selection: Selection) -> list[Selected]:
        """Return a page of the states at the first of these points. It ends before one that cannot be read.

        Raises, for the first point:
            NotFound: the agent, branch, seq, checkpoint or time does not exist.
            Compacted: retention removed it.
            Overloaded: too many states are being rebuilt.
        """
        check_target(target)
        with self._reads.replays.reader() as reader:
            page = _Page(reader)
            for at in points:
                if page.states and not await page.may_continue(selection.path_count):
                    break
                try:
                    if not page.add(await self._select(reader, target, at, selection)):
                        break
                except (NotFound, Compacted, Invalid, Overloaded):
                    if not page.states:
                        raise
                    break
        return page.states

    async def newest_states(
        self, namespace: str, prefix: str, after: str, limit: int, selection: Selection, rights: Rights = unrestricted
    ) -> tuple[list[Selected], str]:
        """Return a page of agents that have any of the paths, and the name to continue after; "" at the end.

        Raises:
            Invalid: a name or the limit is not valid.
            Overloaded: too many states are being rebuilt.
        """
        check_name("namespace", namespace)
        if prefix:
            check_name("prefix", prefix)
        limit = page_items("limit", limit)
        narrow = self._visible.agents(rights, namespace, prefix)
        read = partial(self._reads.agent_names, namespace, prefix, after)
        granted = rights()
        names = await visible_page(self._log, prefix, after, limits.PAGE_ITEMS, narrow, read)
        with self._reads.replays.reader() as reader:
            page = _Page(reader)
            for number, name in enumerate(names.items):
                if number and (len(page.states) == limit or not await page.may_continue(selection.path_count)):
                    return page.states, after
                selected = await self._newest(reader, Target(namespace, name), selection)
                if rights() is not granted:  # the state may be newer than the rules that chose its name
                    if number:
                        return page.states, after
                    raise Unavailable("the access rules have changed during this read; retry", reason=Reason.BEHIND)
                if selected is not None and not page.add(selected):
                    return page.states, after
                after = name
        return page.states, after if names.more else ""

    def checkpoints(self, target: Target, before: str, search: Search) -> Found:
        """Return a page of the checkpoints that match, and were created before the named one if there is a name.

        Raises:
            NotFound: the agent, the branch or the named checkpoint does not exist.
        """
        check_target(target)
        if before:
            check_name("name", before)
        search = search._replace(limit=page_items("limit", search.limit))
        return self._log.read_or_stop(lambda: self._reads.search_checkpoints(target, before, search))

    async def timeline(self, target: Target, span: Span) -> Timeline:
        """Return the summary of a range of a log. Other calls are served in between.

        Raises:
            NotFound: the agent or the branch does not exist.
        """
        check_target(target)
        span = span._replace(samples=page_items("samples", span.samples), limit=page_items("limit", span.limit))
        log = self._log.read_or_stop(partial(self._reads.log, target))
        timeline, work = self._log.read_or_stop(partial(self._reads.timelines.begin, log, span))

        async def fill() -> Timeline:
            for _ in work:
                await asyncio.sleep(0)
            return timeline

        return await self._log.read_or_stop_async(fill)

    async def _newest(self, reader: StateReader, target: Target, selection: Selection) -> Selected | None:
        """Return an agent's newest state, or None if it has none of the paths or was deleted meanwhile."""
        try:
            selected = await self._select(reader, target, Head(), selection)
        except NotFound:
            return None
        if selected.parts and not any(selected.parts):
            return None
        return selected._replace(point=selected.point._replace(checkpoint=None))

    async def _select(self, reader: StateReader, target: Target, at: At, selection: Selection) -> Selected:
        return await self._log.read_or_stop_async(lambda: self._look_up(reader, target, at, selection))

    async def _look_up(self, reader: StateReader, target: Target, at: At, selection: Selection) -> Selected:
        for _ in range(_ATTEMPTS):
            log, position = self._reads.log(target), self._log.position
            point = self._reads.point(log, at)
            version = self._reads.registry.version_at(target, point.seq)
            if not selection.path_count:
                return Selected(target.agent, point, [], version, position)
            document = await reader.document(Wanted(log, point.seq, point.hash, point.oldest_seq))
            if document is not None:
                return Selected(target.agent, point, selection.parts_of(document.root), version, position)
        raise Unavailable("this node is installing a copy of the state; retry", reason=Reason.BEHIND)
