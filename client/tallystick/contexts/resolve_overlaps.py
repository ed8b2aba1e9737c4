"""Resolvers of overlaps, which are concurrent edits of the same key or range.

Merging has already kept one of two values of a key, or both of two insertions. A resolver may choose another value,
which is then written as a new edit. An overlap is settled, and not offered again, once a later edit has replaced both
values. A node that catches up by a diff gets the losing value as deleted, and sees no overlap; so other nodes are asked
too.
"""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Awaitable, Callable
from contextlib import aclosing, suppress
from typing import Final, cast

from tallystick._connection.calls import AttemptError, Calls
from tallystick._connection.endpoint import Endpoint
from tallystick._connection.retry import FIRST_ATTEMPT_S
from tallystick._model.json import JSONLike, split_pointer
from tallystick.agents.reads import PAGE
from tallystick.contexts import node_records
from tallystick.contexts.node_records import Edit, Overlap
from tallystick.contexts.stored_context import StoredContext
from tallystick.contexts.views.kinds import RESERVED, Kind
from tallystick.contexts.views.map import MapView
from tallystick.contexts.views.root import ReplicaAccess, kinds_in
from tallystick.contexts.views.values import ValueLike
from tallystick.contexts.views.views import Views
from tallystick.errors import Invalid
from tallystick.v1 import context_pb2


class KeepBoth:
    """Type of `KEEP_BOTH`, which a resolver returns to leave the merged content."""

    def __repr__(self) -> str:
        return "KEEP_BOTH"


KEEP_BOTH: Final = KeepBoth()

KEPT_PAIRS: Final = 10_000
"""Number of overlaps answered by `KEEP_BOTH` that are remembered, so that they are not offered again."""

type _Pair = tuple[str, int, int, int, int]

type Resolved = JSONLike | KeepBoth
type Resolver = Callable[[Overlap], Resolved] | Callable[[Overlap], Awaitable[Resolved]]
"""Function or coroutine function that gets an overlap, and returns the value for its path or `KEEP_BOTH`."""


class OverlapResolver:
    """Offers the overlaps of one context to resolvers, and writes the answers."""

    def __init__(
        self, held: ReplicaAccess, views: Views, stored: StoredContext, calls: Calls, ref: context_pb2.ContextRef
    ) -> None:
        self._calls, self._ref = calls, ref
        self._held, self._views, self._stored = held, views, stored
        self._kept: dict[_Pair, None] = {}

    async def resolve(self, resolver: Resolver, after_number: int, timeout_s: float | None) -> int:
        """Call the resolver with each overlap that is not settled; see `Context.resolve`.

        Returns:
            Number of the last overlap; `after_number` without any.
        """
        async with aclosing(self._stored.overlaps(after_number=after_number, timeout_s=timeout_s)) as overlaps:
            found = [overlap async for overlap in overlaps]
        last = max((overlap.number for overlap in found), default=after_number)
        if not after_number:
            elsewhere = await asyncio.gather(*map(self._key_overlaps_at, self._calls.endpoints.all()))
            known = set(map(_pair, found))
            found += {_pair(each): each for some in elsewhere for each in some if _pair(each) not in known}.values()
        blame: dict[str, dict[str, Edit]] = {}
        for overlap in found:
            root = split_pointer(overlap.path)[0] if overlap.path else ""
            if root.startswith(RESERVED) or _pair(overlap) in self._kept:
                continue
            if overlap.kind == "key":
                if root not in blame:
                    lines = await self._stored.blame(root, timeout_s=timeout_s)
                    blame[root] = {line.path: line.edit for line in lines}
                if _is_settled(overlap, blame[root].get(overlap.path)):
                    continue
            await self._ask(overlap, resolver)
        return last

    async def _key_overlaps_at(self, endpoint: Endpoint) -> list[Overlap]:
        """Return the overlaps of keys that one node has found, as far as it answers."""
        request = context_pb2.ListOverlapsRequest(context=self._ref, limit=PAGE)
        found: list[Overlap] = []
        with suppress(AttemptError):
            while True:
                page = await self._calls.once(
                    endpoint, lambda node: node.contexts.ListOverlaps, request, timeout_s=FIRST_ATTEMPT_S, writes=False
                )
                found += map(node_records.overlap, page.overlaps)
                if not (page.more and page.overlaps):
                    break
                request.after_number = found[-1].number
        return [overlap for overlap in found if overlap.kind == "key"]

    async def _ask(self, overlap: Overlap, resolver: Resolver) -> None:
        before = self._value(overlap)
        answer = resolver(overlap)
        if inspect.isawaitable(answer):
            answer = await answer
        if isinstance(answer, KeepBoth):
            self._kept[_pair(overlap)] = None
            if len(self._kept) > KEPT_PAIRS:
                del self._kept[next(iter(self._kept))]
            return
        root, key = key_of(overlap)
        if self._value(overlap) != before:  # set while the resolver was thinking
            return
        value = cast("ValueLike", answer)  # the views check it
        with self._held.transaction(f"resolve:{overlap.number}"):
            if self._is_board(root):
                task, _, field = key.partition("/")
                self._views.board(root).set(task, **{field: value})
            else:
                self._views.map(root)[key] = value

    def _is_board(self, root: str) -> bool:
        return kinds_in(self._held.doc).get(root) is Kind.BOARD

    def _value(self, overlap: Overlap) -> object:
        """Return the present value of an overlap's key; None for other overlaps."""
        parts = split_pointer(overlap.path)
        if overlap.kind != "key" or len(parts) != 2:
            return None
        view = self._views.board(parts[0]) if self._is_board(parts[0]) else self._views.map(parts[0])
        if isinstance(view, MapView):
            return view.get(parts[1])
        task, _, field = parts[1].partition("/")
        return view.get(task, {}).get(field)


def _pair(overlap: Overlap) -> _Pair:
    first, second = sorted((overlap.first, overlap.second), key=lambda edit: edit.writer)  # nodes differ in the order
    return overlap.path, first.writer, first.clock, second.writer, second.clock


def _is_settled(overlap: Overlap, status: Edit | None) -> bool:
    """Return whether a later edit has replaced both values, or they are equal."""
    if status is None or (overlap.first_value is not None and overlap.first_value == overlap.second_value):
        return True
    both = (overlap.first, overlap.second)
    return not any(edit.writer == status.writer and edit.clock == status.clock for edit in both)


def key_of(overlap: Overlap) -> tuple[str, str]:
    """Return the map and the key of an overlap.

    Raises:
        Invalid: the overlap is not a key of a map.
    """
    parts = split_pointer(overlap.path)
    if overlap.kind != "key" or len(parts) != 2:
        raise Invalid(f"the conflict at {overlap.path!r} is not a key of a map: edit the context and return KEEP_BOTH")
    return parts[0], parts[1]
