"""Combine a change with a state: a three-way merge in which the increments of both sides are added up.

Logs are read only for numbers that the change incremented and that the other side may have changed too.
"""

from __future__ import annotations

import functools
from collections.abc import Mapping
from contextlib import aclosing
from copy import replace
from typing import Final

from msgspec import Struct

from tallystick._model.json import JSON
from tallystick._model.log import MergedBranch, SeqRange, Snapshot
from tallystick.errors import Compacted
from tallystick.history.agent_like import AgentLike
from tallystick.history.counters import (
    Increments,
    Number,
    Tokens,
    changed_numbers,
    explains,
    is_there,
    number_at,
    with_numbers,
)
from tallystick.history.merge import MergeConflict, Resolving, merge

COUNTED_MUTATIONS: Final = 64_000
"""Maximum number of mutations of one side that are searched for increments. Beyond it, numbers merge as any value."""


class MergeAgain(Struct, frozen=True):
    """A merge that is made again: the states without and with it, and the numbers that it incremented."""

    without: JSON
    state: JSON
    added: dict[Tokens, Number]


class Source(Struct, frozen=True):
    """A change to apply to a log: from the state `base` to the state `theirs`.

    Attributes:
        log, last: the log with the mutations that made the change, and the last of them.
        starts: seqs of that log after which its increments are counted, newest first. The last one is for items of
            lists too: since then, no other log has moved them.
        base_seq: the one of `starts` at which the state is `base`, or None.
        merged_seq: up to here, the changed log has the mutations of `log`.
        since: later mutations of the changed log compete with this change.
        items_since: the same for items of lists.
        takes_back: the mutations that are undone, so `base` is the state after them; None for a merge.
        merged: the point of the branch that a merge brings; None if it is not recorded.
        stored: the state of `log` at `last`, if it is not `theirs`.
        again: earlier merges into the changed log that were taken back, and are made again before this one.
    """

    base: JSON
    theirs: JSON
    log: AgentLike
    last: int
    starts: tuple[int, ...]
    base_seq: int | None
    merged_seq: int
    since: int
    items_since: int
    takes_back: SeqRange | None = None
    merged: MergedBranch | None = None
    stored: JSON = None
    again: tuple[MergeAgain, ...] = ()


class Combined(Struct, frozen=True):
    """The resulting state, the state with only the increments applied, and the increments."""

    value: JSON
    counted: JSON
    added: dict[Tokens, Number]
    conflicts: tuple[MergeConflict, ...]


class Combiner:
    """Combines one change with the states of the log of an agent.

    Args:
        asks: a resolver decides where the sides differ, so increments are added up only if they are equal.
    """

    def __init__(
        self, agent: AgentLike, source: Source, resolving: Resolving, timeout_s: float | None, *, asks: bool
    ) -> None:
        self._agent = agent
        self._source = source
        self._resolving = resolving
        self._timeout_s = timeout_s
        self._asks = asks
        self._theirs: dict[Tokens, Number] | None = None
        self._ours: dict[int, tuple[Increments, int]] = {}

    async def combine(self, head: Snapshot) -> Combined:
        """Return the state at `head`, a point of the log, with the change."""
        ours = functools.reduce(make_again, self._source.again, head.state)
        if self._theirs is None:
            self._theirs = await self._read_increments()
        added = await self._competing(self._theirs, replace(head, state=ours))
        base, theirs = self._source.base, self._source.theirs
        if added:
            sums = {tokens: (number_at(ours, tokens) or 0) + by for tokens, by in added.items()}
            base, ours, theirs = (with_numbers(state, sums) for state in (base, ours, theirs))
        merged = await self._resolving.merge(base, ours, theirs)
        for change in self._source.again:
            added = {tokens: change.added.get(tokens, 0) + added.get(tokens, 0) for tokens in {**change.added, **added}}
        return Combined(merged.value, _incremented(head.state, added), added, merged.conflicts)

    async def _read_increments(self) -> dict[Tokens, Number]:
        """Return the numbers that the change only increments, with the sum of their increments."""
        source = self._source
        numbers = {tokens: (before, after) for tokens, before, after in changed_numbers(source.base, source.theirs)}
        if source.takes_back is not None:  # undone increments that created a number
            numbers |= {
                tokens: (before, 0)
                for tokens, _, before in changed_numbers(source.theirs, source.base)
                if not is_item(tokens) and not is_there(source.theirs, tokens)
            }
        found: dict[Tokens, Number] = {}
        for start in source.starts:
            is_last = start == source.starts[-1]
            wanted = [tokens for tokens in numbers if tokens not in found and (is_last or not is_item(tokens))]
            made = await read_increments(source.log, start, source.last, self._timeout_s) if wanted else None
            if made is None:
                continue
            origin = (
                source.base if start == source.base_seq else (await state_at(source.log, start, self._timeout_s)).state
            )
            for tokens in wanted:
                before, after = numbers[tokens]
                total, at_start = made.total(tokens, origin), number_at(origin, tokens)
                if total is None or at_start is None:
                    continue
                total = -total if source.takes_back is not None else total
                at_end = after if source.stored is None else number_at(source.stored, tokens)
                if at_end is None or not explains(at_start, total, at_end):
                    continue
                if at_start == before or start <= source.merged_seq:
                    found[tokens] = total if (at_start, at_end) == (before, after) else after - before
        return {tokens: by for tokens, by in found.items() if by}

    async def _competing(self, counted: dict[Tokens, Number], head: Snapshot) -> dict[Tokens, Number]:
        """Return those of the numbers that this log did not change since, or only by increments."""
        source = self._source
        free: dict[Tokens, Number] = {}
        for tokens, by in counted.items():
            before, ours = number_at(source.base, tokens), number_at(head.state, tokens)
            if ours is None or (is_there(source.base, tokens) and not is_there(head.state, tokens)):
                continue
            if self._asks and ours not in (before, number_at(source.theirs, tokens)):
                continue  # a conflict, for the resolver
            if ours == before and not is_item(tokens):
                if is_there(source.theirs, tokens):  # else the number is removed
                    free[tokens] = by
                continue
            made = await self._since(source.items_since if is_item(tokens) else source.since, head.seq)
            is_restored = any(tokens in change.added for change in source.again)
            if made is not None and made.total(tokens, source.base, is_restored=is_restored) is not None:
                free[tokens] = by
        return free

    async def _since(self, start: int, last: int) -> Increments | None:
        """Return the increments of this log after one seq, up to another; None if they cannot be read."""
        made, read_seq = self._ours.get(start, (Increments(), start))
        if await read_increments(self._agent, read_seq, last, self._timeout_s, into=made) is None:
            return None
        self._ours[start] = (made, last)
        return made


async def read_increments(
    agent: AgentLike, after: int, last: int, timeout_s: float | None, *, into: Increments | None = None
) -> Increments | None:
    """Return the increments of the mutations after one seq, up to another, added to those of `into`.

    Returns:
        The increments; None if there are too many mutations, or retention removed some.
    """
    made = into if into is not None else Increments()
    if last - after > COUNTED_MUTATIONS:
        return None
    seq = after
    try:
        async with aclosing(agent.log(after_seq=after, timeout_s=timeout_s)) as log:
            async for mutation in log:
                if mutation.seq > last:
                    break
                made.add(mutation.operations)
                seq = mutation.seq
    except Compacted:
        return None
    return made if seq == last else None


async def state_at(agent: AgentLike, seq: int | None, timeout_s: float | None) -> Snapshot:
    """Return a state in the program's schema version, since states of different versions cannot be compared."""
    return agent.upcast(await agent.read(seq=seq, timeout_s=timeout_s))


def make_again(state: JSON, change: MergeAgain) -> JSON:
    """Return the state with the change. Values that were changed since stay as they are."""
    numbers = {tokens: number_at(state, tokens) for tokens in change.added}
    sums = {tokens: number + change.added[tokens] for tokens, number in numbers.items() if number is not None}
    sides = (with_numbers(side, sums) if sums else side for side in (change.without, state, change.state))
    return merge(*sides, resolve="ours").value


def _incremented(state: JSON, added: Mapping[Tokens, Number]) -> JSON:
    if not added:
        return state
    return with_numbers(state, {tokens: (number_at(state, tokens) or 0) + by for tokens, by in added.items()})


def is_item(tokens: Tokens) -> bool:
    """Return whether a number may be in an item of a list, whose index others may have changed."""
    return any(token.isdecimal() for token in tokens)
