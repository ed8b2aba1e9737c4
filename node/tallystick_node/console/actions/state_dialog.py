"""The dialogs that change a state: edit and roll back. Both show the difference before it is sent."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Final

from nicegui import ui

from tallystick import JSON, Agent, Consistency, Snapshot, split_pointer
from tallystick.history import MergeConflict
from tallystick.history.merge import MissingType
from tallystick_node.console import formats, limits
from tallystick_node.console.actions.changes import Change, Keep, Plan, part_text, plan_edit, plan_rollback, with_part
from tallystick_node.console.actions.dialog import ActionDialog, name_of
from tallystick_node.console.actions.refusal import NotSent, parse
from tallystick_node.console.widgets.difference import difference
from tallystick_node.console.widgets.text import muted, text

_PAUSE: Final = "A running agent is paused between two steps for the write, and continues with the new state."
_MOVED: Final = (
    "The state changed meanwhile, so nothing was sent. Check the new difference. The agent stays paused while this "
    "dialog is open."
)


async def roll_back(agent: Agent, seq: int | None, dialog: ActionDialog) -> str:
    """Append the changes that restore the state at a seq."""
    dialog.title(f"Roll back {name_of(agent)}" + ("" if seq is None else f" to seq {seq}?"))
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


async def _send(dialog: ActionDialog, agent: Agent, change: Change, shown: Plan) -> int | Plan:
    return await change.send(await dialog.pause(agent), shown)


async def edit(agent: Agent, dialog: ActionDialog) -> str:
    """Let the person edit the newest state, and review the changes."""
    dialog.title(f"Edit the state of {name_of(agent)}")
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
    dialog: ActionDialog, agent: Agent, plan: Callable[[Keep | None], Awaitable[Plan]], shown: Plan
) -> int | None:
    """Return the seq of the write; None if the person goes back to the editor."""
    keep: Keep | None = None

    async def back() -> None:
        return None

    async def choose(side: Keep) -> Plan:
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


def _draw_plan(plan: Plan, keep: Keep | None) -> None:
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
