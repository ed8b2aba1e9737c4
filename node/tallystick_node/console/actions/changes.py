"""Edits and rollbacks: the changes are planned and shown, and sent only if they are still the same.

`Agent.edit` and `History.revert` are not used, since they plan again by themselves when the log has moved.
"""

from __future__ import annotations

import asyncio
import uuid
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, replace
from typing import Literal, cast

from tallystick import (
    JSON,
    Agent,
    Conflict,
    Consistency,
    Mutation,
    Reason,
    SeqRange,
    Snapshot,
    Undecided,
    split_pointer,
)
from tallystick.history import MergeConflict, StateChange, diff, merge
from tallystick.history.diff import same
from tallystick.history.diff_operations import mutations, operations
from tallystick.json_text import to_text
from tallystick_node.console import formats, limits
from tallystick_node.console.actions.refusal import NotSent

Keep = Literal["mine", "stored"]


@dataclass(frozen=True, slots=True)
class Plan:
    """Changes of the state at `seq`. If `is_open`, the person has not resolved the conflicts, and there are no changes.

    In a conflict, `ours` is the stored value and `theirs` the person's.
    """

    seq: int
    changes: Sequence[StateChange] = ()
    mutations: Sequence[Mutation] = ()
    conflicts: Sequence[MergeConflict] = ()
    is_open: bool = False

    def has_same_changes(self, other: Plan) -> bool:
        """Return whether both replace the same values by the same values."""
        return same([each.to_json() for each in self.changes], [each.to_json() for each in other.changes])


async def plan_edit(agent: Agent, base: Snapshot, edited: JSON, keep: Keep | None) -> Plan:
    """Merge a person's changes of `base` with those that the log has got since."""
    head = await agent.read(consistency=Consistency.LINEARIZABLE)
    await _check_versions(agent, base, head, "The state was migrated meanwhile. Close this, and edit it again.")

    def plan() -> Plan:
        merged = merge(base.state, head.state, edited)
        if merged.conflicts and keep is None:
            return Plan(head.seq, conflicts=merged.conflicts, is_open=True)
        goal = merge(base.state, head.state, edited, resolve="theirs") if keep == "mine" else merged
        return replace(_plan(head, goal.value, "console:edit", None), conflicts=merged.conflicts)

    return await asyncio.to_thread(plan)  # large states take seconds


async def plan_rollback(agent: Agent, seq: int) -> Plan:
    """Plan the changes that give the log the state that it had at a seq."""
    target = await agent.read(seq=seq, consistency=Consistency.LINEARIZABLE)
    head = await agent.read(consistency=Consistency.LINEARIZABLE)
    await _check_versions(
        agent,
        target,
        head,
        f"The state at seq {seq} has schema version {target.state_version}, and the present one version "
        f"{head.state_version}. The console has no upcaster for it. Choose a later point, or fork from this one.",
    )
    undone = SeqRange(seq + 1, head.seq)
    return await asyncio.to_thread(_plan, head, target.state, f"console:rollback to seq {seq}", undone)


async def _check_versions(agent: Agent, older: Snapshot, head: Snapshot, refusal: str) -> None:
    try:
        await agent.check_versions(older, head)
    except Conflict as error:
        raise NotSent(refusal) from error


def _plan(head: Snapshot, goal: JSON, cause: str, undone: SeqRange | None) -> Plan:
    changes = diff(head.state, goal)
    made = mutations(operations(head.state, changes), cause=cause)
    return Plan(head.seq, changes, [replace(each, takes_back=undone) for each in made])


class Change:
    """Sends the changes that were shown, at most once.

    Args:
        plan: plans the changes for the present end of the log.
    """

    def __init__(self, plan: Callable[[], Awaitable[Plan]]) -> None:
        self._plan = plan
        self._undecided: tuple[Plan, str] | None = None

    async def send(self, writer: Agent, shown: Plan) -> int | Plan:
        """Return the seq of the write; or, if the changes would now be others, write nothing and return these."""
        plan, key = self._undecided or (await self._plan(), uuid.uuid4().hex)
        if not (plan.changes and plan.has_same_changes(shown)):
            return plan
        try:
            return (await writer.append_many(plan.mutations, expected_seq=plan.seq, idempotency_key=key)).seq
        except Undecided:
            self._undecided = plan, key
            raise
        except Conflict as error:
            if error.reason is not Reason.SEQ_CONFLICT:
                raise
        self._undecided = None
        return await self._plan()


def part_text(state: JSON, path: str) -> str:
    """Return the text for the editor of the value at a JSON Pointer.

    Raises:
        NotSent: there is no such value, or it is too large.
    """
    if path and not path.startswith("/"):
        raise NotSent("A path begins with /, such as /tasks/0.")
    for token in split_pointer(path):
        state = _member(state, token)
    text = to_text(state)
    if (size_bytes := len(text.encode())) > limits.EDITOR_BYTES:
        raise NotSent(
            f"{'This part' if path else 'The state'} has {formats.size(size_bytes)}, and the editor takes "
            f"{formats.size(limits.EDITOR_BYTES)}. Name a smaller part, or use `tallystick agent edit`."
        )
    return text


def with_part(state: JSON, tokens: Sequence[str], value: JSON) -> JSON:
    """Return a copy of the state with another value at a path that it has."""
    if not tokens:
        return value
    inner = with_part(_member(state, tokens[0]), tokens[1:], value)
    if isinstance(state, dict):
        return {**state, tokens[0]: inner}
    return [inner if index == int(tokens[0]) else item for index, item in enumerate(cast("list[JSON]", state))]


def _member(value: JSON, token: str) -> JSON:
    if isinstance(value, dict) and token in value:
        return value[token]
    if isinstance(value, list) and token.isdecimal() and len(token) < 10 and int(token) < len(value):
        return value[int(token)]
    raise NotSent("The state has nothing at this path.")
