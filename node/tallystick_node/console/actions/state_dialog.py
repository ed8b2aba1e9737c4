"""The dialogs that change a state: edit and roll back. Both show the difference before it is sent."""

from __future__ import annotations

import asyncio
import uuid
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from copy import replace
from functools import partial
from typing import Final, Literal, cast

from msgspec import Struct
from nicegui import ui

from tallystick import (
    JSON,
    Agent,
    Conflict,
    Consistency,
    Mutation,
    Reason,
    SeqRange,
    Snapshot,
    StaleOwner,
    Undecided,
    split_pointer,
)
from tallystick._model.thread_names import THREADS
from tallystick.history import MergeConflict, StateChange, diff, merge
from tallystick.history.diff import same
from tallystick.history.diff_operations import mutations, operations
from tallystick.history.merge import MissingType
from tallystick.json_text import to_text
from tallystick_node.console import formats, limits
from tallystick_node.console.actions.agent_dialog import runner_of_thread
from tallystick_node.console.actions.dialog import ActionDialog, name_of
from tallystick_node.console.actions.refusal import NotSent, parse
from tallystick_node.console.widgets import difference, muted, text

_PAUSE: Final = "A running agent is paused between two steps for the write, and continues with the new state."
_MOVED: Final = (
    "The state changed meanwhile, so nothing was sent. Check the new difference. A running agent stays paused while "
    "this dialog is open."
)

_Keep = Literal["mine", "stored"]


async def roll_back(agent: Agent, seq: int | None, dialog: ActionDialog) -> str:
    """Append the changes that restore the state at a seq."""
    dialog.title(f"Roll back {name_of(agent)}" + ("" if seq is None else f" to seq {seq}?"))
    await _check_not_in_use(agent)
    plan = partial(plan_rollback, agent, seq or 0)
    if seq is None or not (shown := await plan()).changes:
        raise NotSent("The agent has this state now. Select an earlier point with another state first.")
    text(f"Appends these changes, which restore the state of seq {seq}. The history stays.")
    muted(f"Steps stay done, and are not run again. {_PAUSE}")
    box, change = ui.element(), Change(plan)
    while True:
        with box.clear():
            difference(shown.changes)
        sent = await dialog.ask({"Roll back": partial(_send, dialog, agent, change, shown)})
        if isinstance(sent, int):
            return f"Rolled back to seq {seq}. The log now ends at seq {sent}."
        if not (shown := sent).changes:
            box.clear()
            raise NotSent("The agent has this state now. Nothing was sent.")
        dialog.notice.show(_MOVED)


async def _check_not_in_use(agent: Agent) -> None:
    """A graph fails if another writer changes its thread, even during a pause."""
    may_be_thread = agent.name.startswith(THREADS) or agent.name.endswith("/graph")  # A saver may have its own prefix.
    if may_be_thread and (runner := await runner_of_thread(agent)) is not None:
        raise NotSent(
            f"An open run of {name_of(runner)} uses this thread, and a change could fail it, even during a pause. "
            "Wait until that run has ended, or cancel it on that agent's page."
        )


async def _send(dialog: ActionDialog, agent: Agent, change: Change, shown: Plan) -> int | Plan:
    """The write is conditional, so it needs no lease. Only a program that holds the lease has to pause for it."""
    if not change.may_be_sent:
        await _check_not_in_use(agent)
    if not (await agent.describe_lease(consistency=Consistency.LINEARIZABLE)).is_held:
        with suppress(StaleOwner):
            return await change.send(agent, shown)
    return await change.send(await dialog.pause(agent), shown)


async def edit(agent: Agent, dialog: ActionDialog) -> str:
    """Let the person edit the newest state, and review the changes."""
    dialog.title(f"Edit the state of {name_of(agent)}")
    await _check_not_in_use(agent)
    base = await agent.read(consistency=Consistency.LINEARIZABLE)
    path, typed = await _choose_part(dialog, base)
    while True:
        with dialog.body.clear():
            muted(f"{path or 'The state'} at seq {base.seq}. You see the difference before anything is sent.")
            editor = dialog.field("State as JSON", typed, rows=16, mono=True)

        async def review(editor: ui.input | ui.textarea = editor) -> tuple[JSON, Plan]:
            edited = with_part(base.state, split_pointer(path), parse(editor.value or ""))
            plan = await plan_edit(agent, base, edited, None)
            if not (plan.changes or plan.conflicts):
                raise NotSent("The stored state is the same. There is nothing to save.")
            return edited, plan

        edited, shown = await dialog.ask({"Review changes": review})
        typed = editor.value or ""
        seq = await _review(dialog, agent, partial(plan_edit, agent, base, edited), shown)
        if seq is not None:
            return f"Saved at seq {seq}."


async def _choose_part(dialog: ActionDialog, base: Snapshot) -> tuple[str, str]:
    """Return the path and text of the whole state, or of a part if that is too large."""

    async def part(path: str) -> tuple[str, str]:
        return path, await asyncio.to_thread(part_text, base.state, path)

    try:
        return await part("")
    except NotSent as error:
        text(error.message)
    path = dialog.field("Path of the part, such as /tasks/0", mono=True)
    return await dialog.ask({"Edit this part": lambda: part(path.value or "")})


async def _review(
    dialog: ActionDialog, agent: Agent, plan: Callable[[_Keep | None], Awaitable[Plan]], shown: Plan
) -> int | None:
    """Return the seq of the write; None if the person goes back to the editor."""
    keep: _Keep | None = None

    async def back() -> None:
        return None

    async def choose(side: _Keep) -> Plan:
        nonlocal keep
        keep = side
        return await plan(side)

    while True:
        with dialog.body.clear():
            _draw_plan(shown, keep)
        choices: dict[str, Callable[[], Awaitable[int | Plan | None]]] = {"Back": back}
        if shown.is_open:
            choices |= {"Keep stored": partial(choose, "stored"), "Use mine": partial(choose, "mine")}
        elif shown.changes:
            choices["Save"] = partial(_send, dialog, agent, Change(partial(plan, keep)), shown)
        result = await dialog.ask(choices)
        if not isinstance(result, Plan):
            return result
        if not shown.is_open:
            dialog.notice.show(_MOVED)
        shown = result


def _draw_plan(plan: Plan, keep: _Keep | None) -> None:
    if plan.is_open:
        text("These values changed while you edited them. Choose which to keep. You see the difference next.")
        _draw_conflicts(plan.conflicts)
        return
    text("Appends these changes to the log." if plan.changes else "There is nothing left to save.")
    if plan.conflicts:
        whose = "Your values replace the stored ones" if keep == "mine" else "The stored values stay, not yours,"
        paths = ", ".join(each.path or "the whole state" for each in plan.conflicts[: limits.CONFLICT_ROWS])
        text(f"{whose} in {formats.count(len(plan.conflicts), 'conflict')}: {paths}").classes("ts-warn")
    if plan.changes:
        difference(plan.changes)
        muted(f"Other values stay as they are. {_PAUSE}")


def _draw_conflicts(conflicts: Sequence[MergeConflict]) -> None:
    with ui.element():
        for conflict in conflicts[: limits.CONFLICT_ROWS]:
            with ui.element().classes("ts-change"):
                text(formats.line(conflict.path) or "the whole state", mono=True).classes("ts-muted")
                for name, value in (("before", conflict.base), ("stored", conflict.ours), ("mine", conflict.theirs)):
                    shown = "(missing)" if isinstance(value, MissingType) else formats.brief(value)
                    text(f"{name + ':':8}{shown}", mono=True)
    if len(conflicts) > limits.CONFLICT_ROWS:
        muted(f"And {formats.count(len(conflicts) - limits.CONFLICT_ROWS, 'more conflict')}.")


# Edits and rollbacks: the changes are planned and shown, and sent only if they are still the same.
#
# `Agent.edit` and `History.revert` are not used, since they plan again by themselves when the log has moved.


class Plan(Struct, frozen=True):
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


async def plan_edit(agent: Agent, base: Snapshot, edited: JSON, keep: _Keep | None) -> Plan:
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

    @property
    def may_be_sent(self) -> bool:
        """Whether the outcome of the last attempt is unknown."""
        return self._undecided is not None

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
