"""Find the state from which a merge of two branches begins.

If two branches were merged into each other at the same time, they have several newest common points. These are merged
first. Values for which that leaves a conflict count as changed by both branches.
"""

from __future__ import annotations

import functools
from collections.abc import Sequence
from contextlib import aclosing
from copy import replace
from typing import TYPE_CHECKING, Final, cast

from tallystick._model.json import JSON, PAYLOAD
from tallystick._model.log import MergedBranch, Snapshot
from tallystick.history.agent_like import AgentLike
from tallystick.history.branch_point import BranchPoint, TakenBackMerge
from tallystick.history.combine import MergeAgain, Source, is_item, make_again, read_increments, state_at
from tallystick.history.counters import Number, Tokens, changed_numbers, with_numbers
from tallystick.history.diff import canonical, same
from tallystick.history.merge import NOTHING, MergeConflict, MissingType, Side, merge

if TYPE_CHECKING:
    from tallystick.history.branches import Branches

MAX_DEPTH: Final = 8
"""Number of times in a row that branches may be merged into each other at the same time. Before that, values that their
common points have in different ways count as changed by both."""

UNKNOWN: Final = "\0changed by both branches\0"
"""Stands in a base for a value that both branches changed. It equals no value of a state."""


class BranchSource:
    """Finds what a merge of another branch changes.

    Args:
        agent: the branch that gets the changes.
        branch, theirs: the other branch, and its state.
    """

    def __init__(
        self, agent: AgentLike, branches: Branches, branch: str, theirs: Snapshot, timeout_s: float | None
    ) -> None:
        self._agent = agent
        self._branches = branches
        self._other = agent.on_branch(branch)
        self._theirs = theirs
        self._timeout_s = timeout_s

    async def find(self, head: Snapshot) -> Source | None:
        """Return the change for the state at `head`; None if that has everything already.

        Raises:
            NotFound: a branch does not exist.
            Compacted: retention removed a common point.
        """
        theirs, point = self._theirs, BranchPoint(self._agent.branch, head.seq)
        found = await self._branches.merge_bases([point], BranchPoint(self._other.branch, theirs.seq), self._timeout_s)
        if found.other_merged == theirs.seq:
            return None
        await self._agent.check_versions(head, theirs, timeout_s=self._timeout_s)
        branch_point = found.branch_point.seq
        again = [(each.by_other, await self._merge_again(each)) for each in found.taken_back]
        theirs_again = [change for by_other, change in again if by_other]
        return Source(
            base=await self._common_state(found.bases, 0),
            theirs=functools.reduce(make_again, theirs_again, theirs.state),
            stored=theirs.state if theirs_again else None,
            again=tuple([change for by_other, change in again if not by_other]),
            log=self._other,
            last=theirs.seq,
            starts=tuple(sorted({found.other_since, found.other_merged, branch_point}, reverse=True)),
            base_seq=branch_point if found.bases == (found.branch_point,) else None,
            merged_seq=found.other_merged,
            since=found.since,
            items_since=branch_point,
            merged=MergedBranch(self._other.branch, theirs.seq, theirs.hash),
        )

    async def _merge_again(self, merge: TakenBackMerge) -> MergeAgain:
        """Return what was left of a merge when it was taken back."""
        branch, seq = merge.at.branch, merge.at.seq
        log = self._agent.on_branch(branch)
        async with aclosing(log.log(after_seq=seq - 1, timeout_s=self._timeout_s)) as mutations:
            start = seq - (await anext(mutations)).append_index - 1
        made = await read_increments(log, start, seq, self._timeout_s)
        before, after = await self._state_at(BranchPoint(branch, start)), await self._state_at(merge.at)
        added = {
            tokens: now - then
            for tokens, then, now in changed_numbers(before, after)
            if made and made.total(tokens, before)
        }
        state = await self._state_at(BranchPoint(branch, merge.until_seq))
        undo = MergeAgain(after, before, {tokens: -by for tokens, by in added.items()})
        return MergeAgain(make_again(state, undo), state, added)

    async def _common_state(self, points: Sequence[BranchPoint], depth: int) -> JSON:
        """Merge the states at some points, one after the other."""
        state, branch_point = await self._state_at(points[0]), points[0].seq
        for at, point in enumerate(points[1:], 1):
            theirs = await self._state_at(point)
            if depth == MAX_DEPTH:
                state = _equal_parts(state, theirs)
                continue
            found = await self._branches.merge_bases(points[:at], point, self._timeout_s)
            base = await self._common_state(found.bases, depth + 1)
            for each in found.taken_back:
                change = await self._merge_again(each)
                theirs = make_again(theirs, change) if each.by_other else theirs
                state = state if each.by_other else make_again(state, change)
            branch_point = min(branch_point, found.branch_point.seq)
            sums = _sums(base, state, theirs)
            met = {points[0]: found.since, point: found.other_since}
            for side in points[: at + 1]:
                sums = await self._only_incremented(sums, side, met.get(side, branch_point), branch_point)
            sides = (with_numbers(side, sums) for side in (base, state, theirs)) if sums else (base, state, theirs)
            state = merge(*sides, resolve=_mark).value
        return state

    async def _state_at(self, point: BranchPoint) -> JSON:
        found = await state_at(self._agent.on_branch(point.branch), point.seq, self._timeout_s)
        await self._agent.check_versions(self._theirs, found, timeout_s=self._timeout_s)
        return cast("JSON", found.state)

    async def _only_incremented(
        self, numbers: dict[Tokens, Number], point: BranchPoint, since: int, branch_point: int
    ) -> dict[Tokens, Number]:
        """Return those of the numbers that a branch only incremented, as a merge decides it.

        Args:
            since: seq at which it last met the other branch. For items of lists only the branch point counts.
        """
        found: dict[Tokens, Number] = {}
        for start in sorted({since, branch_point}, reverse=True):
            wanted = [at for at in numbers if at not in found and (start == branch_point or not is_item(at))]
            log = self._agent.on_branch(point.branch)
            made = await read_increments(log, start, point.seq, self._timeout_s) if wanted else None
            if made is not None:
                origin = await self._state_at(BranchPoint(point.branch, start))
                found |= {at: numbers[at] for at in wanted if made.total(at, origin) is not None}
        return found


def _sums(base: JSON, ours: JSON, theirs: JSON) -> dict[Tokens, Number]:
    """Return the numbers that both sides changed, with the differences of both."""
    added = {tokens: after - before for tokens, before, after in changed_numbers(base, theirs)}
    return {tokens: after + added[tokens] for tokens, _, after in changed_numbers(base, ours) if tokens in added}


def without_unknown(conflict: MergeConflict) -> MergeConflict:
    """Return the conflict as users see it: without a base, if that has a value that both branches changed."""
    is_known = isinstance(conflict.base, MissingType) or canonical(UNKNOWN)[1:-1] not in canonical(conflict.base)
    return conflict if is_known else replace(conflict, base=NOTHING)


def _mark(conflict: MergeConflict) -> Side:
    return [UNKNOWN] if conflict.is_piece else UNKNOWN


def _equal_parts(one: JSON, other: JSON) -> JSON:
    """Return the values that are equal on both sides, and `UNKNOWN` in place of the others."""
    if same(one, other):
        return one
    if not isinstance(one, dict) or not isinstance(other, dict) or PAYLOAD in one or PAYLOAD in other:
        return UNKNOWN
    keys = dict.fromkeys([*one, *other])
    return {key: _equal_parts(one[key], other[key]) if key in one and key in other else UNKNOWN for key in keys}
