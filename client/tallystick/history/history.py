"""The history of an agent, `agent.history`: differences, reverts, merges, undo and redo.

The client computes each change from states that it reads, and appends it only if the log has not moved since. Otherwise
it computes the change again. The nodes only know what was merged.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import aclosing, suppress
from datetime import datetime
from functools import partial
from typing import TYPE_CHECKING, Final, Literal

from tallystick._model.json import JSONLike, check_text, decode, encode, key_text
from tallystick._model.log import DecidedMutation, SeqRange, Snapshot
from tallystick.errors import Compacted, Invalid, Refused
from tallystick.history.agent_like import AgentLike, Point
from tallystick.history.apply_merge import MergeResult, MergeWriter
from tallystick.history.combine import Source, state_at
from tallystick.history.diff import StateChange, diff, digest
from tallystick.history.earlier_attempt import KeyedWrite
from tallystick.history.merge import MergeResolver
from tallystick.history.merge_base import BranchSource
from tallystick.history.undo_stack import UndoStack, from_a_boundary, stacks, stacks_of_actor

if TYPE_CHECKING:
    from tallystick.history.branches import Branches


UNDO_WINDOW: Final = 1000
"""Number of mutations that are first searched for a change to undo."""

UNDO_REACH: Final = 64_000
"""Maximum number of mutations that are searched, when the newer ones are all undos or undone."""


class History:
    """The history of one agent: differences, reverts, merges, undo and redo. Created by `Agent.history`.

    Nothing is removed from the log: an undo or revert appends an inverse mutation, which can itself be undone.

    After `Undecided`, repeat a call with the same `idempotency_key`, or with the one in the error's `metadata`. If the
    first attempt was applied, the repetition changes nothing and returns its result, with `appended.replayed` set.
    """

    def __init__(
        self,
        agent: AgentLike,
        branches: Branches,
        key: Callable[[str | None], str],
        redact: Callable[[bytes], bytes] = bytes,
    ) -> None:
        self._redact = redact
        self._agent, self._key = agent, key
        self._branches = branches

    async def diff(self, before: Point, after: Point = None, *, timeout_s: float | None = None) -> list[StateChange]:
        """Return the changes between two points of the log, as a patch that turns one state into the other.

        Example:
            for change in await agent.history.diff("batch-1"): print(change.op, change.path)

        Args:
            before, after: a seq, the name of a checkpoint, a time, or None for the head.

        Raises:
            NotFound: the agent, or the point of its log, does not exist.
        """
        one = await self._read(before, timeout_s)
        other = await self._read(after, timeout_s)
        return diff(one.state, other.state)

    async def revert(
        self,
        seq: int,
        *,
        last: int | None = None,
        resolve: MergeResolver | None = None,
        cause: str = "",
        idempotency_key: str | None = None,
        timeout_s: float | None = None,
    ) -> MergeResult:
        """Undo one mutation, or those from `seq` to `last`, and keep the later changes.

        Values that were changed again later are conflicts. Without `resolve`, conflicts are returned and nothing is
        appended.

        Args:
            resolve: "ours" keeps the current value, "theirs" restores the one before the mutation. Or a function, which
                may be async, that gets a conflict and returns a value; it is called once for each conflict.

        Raises:
            NotFound: the log has no such mutation.
            Invalid: `seq` is below 1 or above `last`, or the difference is larger than an append may be.
            Conflict: other writers kept appending meanwhile.
        """
        last = seq if last is None else last
        if not 1 <= seq <= last:
            raise Invalid(f"not a range of mutations: {seq} to {last}", metadata={"field": "seq"})
        step = partial(self._revert, seq, last, resolve, cause or f"revert:{seq}", timeout_s)
        return await self._once(step, idempotency_key, ("revert", seq, last), timeout_s)

    async def undo(
        self,
        *,
        actor: str | None = None,
        resolve: MergeResolver | None = None,
        cause: str = "",
        idempotency_key: str | None = None,
        timeout_s: float | None = None,
    ) -> MergeResult | None:
        """Undo the newest change of the state that is not undone yet, by appending the inverse mutation.

        Mutations that were appended together, for example by `append_many` or a large `save`, are undone together.

        The last 1,000 mutations are searched. If none of them can be undone, the search extends to 64,000.

        Args:
            actor: undo the newest change of this actor. Later changes of others stay; where they changed the same
                values, there are conflicts.
            resolve: as for `revert`.

        Returns:
            The result; None if there is nothing to undo.

        Raises: as `revert`.
        """
        return await self._step("undo", actor, resolve, cause, idempotency_key, timeout_s)

    async def redo(
        self,
        *,
        actor: str | None = None,
        resolve: MergeResolver | None = None,
        cause: str = "",
        idempotency_key: str | None = None,
        timeout_s: float | None = None,
    ) -> MergeResult | None:
        """Reverse the newest undo. After any other change of the state, there is nothing to redo.

        Args:
            actor: reverse the newest undo of a change of this actor. Later changes of others do not matter.
            resolve: as for `revert`.

        Returns:
            The result; None if there is nothing to redo.

        Raises: as `revert`.
        """
        return await self._step("redo", actor, resolve, cause, idempotency_key, timeout_s)

    async def merge(
        self,
        branch: str,
        *,
        resolve: MergeResolver | None = None,
        preview: bool = False,
        cause: str = "",
        idempotency_key: str | None = None,
        timeout_s: float | None = None,
    ) -> MergeResult:
        """Merge another branch into this log, by a three-way merge.

        The base is the newest point that both have in common, by the start of a branch or an earlier merge in either
        direction. So a branch that is merged again brings only what is new on it. After a merge is undone, reverted or
        rolled back, it can be made again. The other branch does not change. If both sides changed a number only with
        `increment`, the increments are added up, unless you pass `resolve` and the two counts differ, or more than
        64,000 mutations would have to be searched.

        If you delete a merged value and then undo its merge, the next merge brings that value back. It stays deleted
        if the other branch has merged this one between that merge and its undo.

        Reverting a merge that is not the newest counts as an ordinary change, which later merges keep and carry to
        other branches. If two branches are merged into each other simultaneously more than eight times in a row, the
        next merge may report conflicts that neither side caused.

        Example:
            result = await agent.history.merge("try-b")
            for conflict in result.conflicts: print(conflict.path, conflict.ours, conflict.theirs)

        Args:
            resolve: "ours" keeps this log's value, "theirs" takes the branch's. Or a function, which may be async, that
                gets a conflict and returns a value; it is called once for each conflict. Without it, conflicts are
                returned and nothing is appended.
            preview: return what the merge would change, and append nothing.

        Raises:
            NotFound: there is no such branch.
            Invalid: the difference is larger than an append may be.
            Conflict: other writers kept appending meanwhile.
        """

        async def merge(write: KeyedWrite) -> MergeResult:
            theirs = await state_at(self._agent.on_branch(branch), None, timeout_s)
            source = BranchSource(self._agent, self._branches, branch, theirs, timeout_s)
            writer = MergeWriter(self._agent, source.find, resolve, timeout_s)
            return await writer.apply(cause or f"merge:{branch}", preview=preview, write=write)

        check_text(branch=branch)
        return await self._once(merge, None if preview else idempotency_key, ("merge", branch), timeout_s)

    async def drift(self, state: JSONLike, *, at: Point = None, timeout_s: float | None = None) -> list[StateChange]:
        """Return the differences between a state in memory and the stored one; an empty list if they are equal.

        Digests are compared first, so nothing but a digest is sent if the states are equal.

        Args:
            state: the state in memory.
            at: the point of the log to compare with; None: the head.

        Raises:
            Invalid: the state is not JSON.
            NotFound: the agent, or the point of its log, does not exist.
        """
        held = decode(self._redact(encode(state)))
        kept = await self._agent.state_digest(seq=_seq(at), checkpoint=_name(at), time=_time(at), timeout_s=timeout_s)
        if kept.digest == digest(held):
            return []
        return diff((await state_at(self._agent, kept.seq, timeout_s)).state, held)

    async def _step(
        self,
        way: Literal["undo", "redo"],
        actor: str | None,
        resolve: MergeResolver | None,
        cause: str,
        key: str | None,
        timeout_s: float | None,
    ) -> MergeResult | None:
        async def step(write: KeyedWrite) -> MergeResult | None:
            stack = await self._stacks(actor, timeout_s)
            found = stack.undo if way == "undo" else stack.redo
            if not found:
                return None
            return await self._revert(found[-1].first, found[-1].last, resolve, cause or way, timeout_s, write)

        return await self._once(step, key, (way, actor), timeout_s)

    async def _revert(
        self, seq: int, last: int, resolve: MergeResolver | None, cause: str, timeout_s: float | None, write: KeyedWrite
    ) -> MergeResult:
        after = await state_at(self._agent, last, timeout_s)
        before = await state_at(self._agent, seq - 1, timeout_s)
        source = Source(
            base=after.state,
            theirs=before.state,
            log=self._agent,
            last=last,
            starts=(seq - 1,),
            base_seq=seq - 1,
            merged_seq=last,
            since=last,
            items_since=last,
            takes_back=SeqRange(seq, last),
        )

        async def find_source(head: Snapshot) -> Source:
            await self._agent.check_versions(head, after, before, timeout_s=timeout_s)
            return source

        writer = MergeWriter(self._agent, find_source, resolve, timeout_s)
        return await writer.apply(cause, seq, preview=False, write=write)

    async def _once[MadeT: MergeResult | None](
        self,
        change: Callable[[KeyedWrite], Awaitable[MadeT]],
        key: str | None,
        request: tuple[JSONLike, ...],
        timeout_s: float | None,
    ) -> MadeT | MergeResult:
        """Make a change, unless a call with this key and these arguments has made it."""
        write = KeyedWrite.of(self._key(key), *request)
        if not (key := key_text(key)):
            return await change(write)
        earlier = await write.find(self._agent, timeout_s)
        if earlier is None:  # it may still be on its way, so look again unless this attempt appends
            try:
                result = await change(write)
            except Refused as error:
                if (earlier := await write.find(self._agent, timeout_s, error)) is None:
                    raise
            else:
                if (result is not None and result.appended) or not (
                    earlier := await write.find(self._agent, timeout_s)
                ):
                    return result
        changes: list[StateChange] = []
        with suppress(Compacted):
            before = await state_at(self._agent, earlier.first_seq - 1, timeout_s)
            changes = diff(before.state, (await state_at(self._agent, earlier.seq, timeout_s)).state)
        return MergeResult(earlier, tuple(changes), ())

    async def _stacks(self, actor: str | None, timeout_s: float | None) -> UndoStack:
        head = (await self._agent.read(timeout_s=timeout_s)).seq
        seen: list[DecidedMutation] = []
        reach = UNDO_WINDOW
        oldest = 0
        while True:
            before = seen[0].seq if seen else head + 1
            try:
                seen = [*await self._between(max(oldest, head - reach), before, timeout_s), *seen]
            except Compacted as error:  # retention removed some of them: search the rest
                oldest = int(error.metadata["oldest_seq"])
                continue
            log = from_a_boundary(seen)
            found = stacks(log) if actor is None else stacks_of_actor(log, actor)
            is_complete = found.undo and not found.is_cut  # without an undo here, it may be further back
            if is_complete or reach >= min(head - oldest, UNDO_REACH):
                return found
            reach = min(2 * reach, UNDO_REACH)

    async def _between(self, after: int, before: int, timeout_s: float | None) -> list[DecidedMutation]:
        """Return the mutations after one seq and before another."""
        found: list[DecidedMutation] = []
        async with aclosing(self._agent.log(after_seq=after, timeout_s=timeout_s)) as log:
            async for mutation in log:
                if mutation.seq >= before:
                    break
                found.append(mutation)
        return found

    async def _read(self, point: Point, timeout_s: float | None) -> Snapshot:
        return await self._agent.read(seq=_seq(point), checkpoint=_name(point), time=_time(point), timeout_s=timeout_s)


def _seq(point: Point) -> int | None:
    return point if isinstance(point, int) else None


def _name(point: Point) -> str | None:
    return point if isinstance(point, str) else None


def _time(point: Point) -> datetime | None:
    return point if isinstance(point, datetime) else None
