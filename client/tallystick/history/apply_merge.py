"""Apply a merge, revert, undo or redo to a log: a three-way merge with the state at its head.

- The append is refused if the log has moved since its state was read; then the merge is repeated.
- Increments of numbers are appended as increments, so that later merges can add them up too.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from copy import replace
from dataclasses import dataclass
from typing import Final

from tallystick import ops
from tallystick._model.json import pointer
from tallystick._model.log import Appended, Mutation, Snapshot
from tallystick.errors import Conflict, Reason
from tallystick.history.agent_like import AgentLike
from tallystick.history.combine import Combined, Combiner, Source, state_at
from tallystick.history.diff import StateChange, diff
from tallystick.history.diff_operations import mutations, noop_operation, operations
from tallystick.history.earlier_attempt import KeyedWrite
from tallystick.history.merge import MergeConflict, MergeResolver, Resolving, Side
from tallystick.history.merge_base import without_unknown

ATTEMPTS: Final = 8
"""Maximum number of attempts when other writers append meanwhile."""

MERGE_KIND: Final = "branch.merged"
"""Kind of the event that records a merge without changes. Undo skips it, as all events."""


@dataclass(frozen=True, slots=True)
class MergeResult:
    """Result of a merge, revert, undo or redo.

    Attributes:
        appended: result of the append; None if there were conflicts, nothing to change, or for a preview. A merge that
            changes nothing is recorded once.
        changes: the changes of the state, which were made only if there is no conflict.
        conflicts: values that both sides changed; empty if a resolver was given.
    """

    appended: Appended | None
    changes: tuple[StateChange, ...]
    conflicts: tuple[MergeConflict, ...]


type FindSource = Callable[[Snapshot], Awaitable[Source | None]]
"""Returns the change to apply to a state, or None if there is nothing to change."""


class MergeWriter:
    """Applies one change to the log of an agent."""

    def __init__(
        self, agent: AgentLike, find_source: FindSource, resolve: MergeResolver | None, timeout_s: float | None
    ) -> None:
        self._agent = agent
        self._find_source = find_source
        self._asks = resolve is not None
        self._resolving = Resolving(_with_shown_bases(resolve))
        self._timeout_s = timeout_s
        self._combiner: tuple[Source, Combiner] | None = None

    async def apply(self, cause: str, reverts: int = 0, *, preview: bool, write: KeyedWrite) -> MergeResult:
        """Append the change, unless there are conflicts or this is a preview.

        Raises:
            Invalid: the difference is larger than an append may be.
            Conflict: other writers kept appending meanwhile.
        """
        for _ in range(ATTEMPTS):
            head = await state_at(self._agent, None, self._timeout_s)
            source = await self._find_source(head)
            if source is None:
                return MergeResult(None, (), ())
            combined = await self._combiner_of(source).combine(head)
            changes = tuple(diff(head.state, combined.value))
            conflicts = tuple(map(without_unknown, combined.conflicts))
            wanted = _mutations(source, head, combined, cause, reverts, has_changes=bool(changes))
            if conflicts or preview or not wanted:
                return MergeResult(None, changes, conflicts)
            try:
                done = await self._agent.append_many(
                    write.marked(wanted), expected_seq=head.seq, idempotency_key=write.key, timeout_s=self._timeout_s
                )
            except Conflict as error:
                if error.reason is not Reason.SEQ_CONFLICT:
                    raise
                continue
            return MergeResult(done, changes, ())
        raise Conflict(f"other clients wrote to the log during each of {ATTEMPTS} attempts; retry, or use a lease")

    def _combiner_of(self, source: Source) -> Combiner:
        if self._combiner is None or self._combiner[0] is not source:
            combiner = Combiner(self._agent, source, self._resolving, self._timeout_s, asks=self._asks)
            self._combiner = (source, combiner)
        return self._combiner[1]


def _mutations(
    source: Source, head: Snapshot, combined: Combined, cause: str, reverts: int, *, has_changes: bool
) -> list[Mutation]:
    """Return the mutations that make and record the change; none if there is nothing to do."""
    if not has_changes and not reverts:
        if source.merged is None:
            return []
        event = Mutation.event(MERGE_KIND, {"branch": source.merged.branch, "seq": source.merged.seq}, cause=cause)
        return [replace(event, merged=source.merged)]
    made = [ops.increment(pointer(*tokens), by) for tokens, by in combined.added.items()]
    made += operations(combined.counted, diff(combined.counted, combined.value))
    *others, last = mutations(made or [noop_operation(head.state)], cause=cause, reverts=reverts)
    wanted = [*others, replace(last, merged=source.merged)]  # a branch that begins in between has not all of it
    return [replace(each, takes_back=source.takes_back) for each in wanted]


def _with_shown_bases(resolve: MergeResolver | None) -> MergeResolver | None:
    if not callable(resolve):
        return resolve

    def ask(conflict: MergeConflict) -> Side | Awaitable[Side]:
        return resolve(without_unknown(conflict))

    return ask
