"""The parts about the selected point: its mutation, state, difference, reads and writers."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import replace
from functools import partial

from nicegui import ui

from tallystick import DecidedMutation
from tallystick.history import diff
from tallystick_node.console import formats, limits, paths
from tallystick_node.console.agent import summaries
from tallystick_node.console.agent.conversation import draw_conversation
from tallystick_node.console.agent.log_reads import Head, read_head
from tallystick_node.console.agent.points import find_point, outside
from tallystick_node.console.agent.rows import Pages, Row, Rows
from tallystick_node.console.agent.visit import Visit
from tallystick_node.console.agent.writers import Writers, has_members, read_writers
from tallystick_node.console.widgets.difference import difference
from tallystick_node.console.widgets.notice import Notice
from tallystick_node.console.widgets.text import heading, link, muted, text
from tallystick_node.console.widgets.value import JsonValue


def mutation_part(visit: Visit) -> None:
    """Draw the selected mutation: its author, time, operations and payload."""
    box = ui.element().classes("ts-facts")

    async def draw(_: Head) -> None:
        if (point := visit.point) is not None:
            with box.clear():
                if point.mutation is not None:
                    _draw_mutation(visit, point.mutation)
                else:
                    heading(f"Seq {point.seq:,}")
                    muted("The mutations up to here were removed." if point.seq else "Before the first mutation.")

    visit.follow(lambda: visit.point and visit.point.key, draw)


def _draw_mutation(visit: Visit, decided: DecidedMutation) -> None:
    mutation = decided.mutation
    kind = "change of the state" if mutation.kind == "state" else summaries.kind_label(mutation.kind)
    heading(f"Seq {decided.seq:,} · {kind}").classes("ts-text")
    facts = {"Time": formats.clock(decided.time), "Actor": decided.actor or "not recorded", "Cause": mutation.cause}
    facts["Trace"] = mutation.trace_id
    if (back := mutation.takes_back) is not None:
        facts["Takes back"] = f"seq {back.first:,}" + (f" to {back.last:,}" if back.last != back.first else "")
    with ui.element().classes("ts-pairs"):
        for name, value in facts.items():
            if value:
                muted(name)
                text(value)
        if (merged := mutation.merged) is not None:
            muted("Merges")
            path = paths.agent_path(visit.view.namespace, visit.agent.name, merged.branch, seq=merged.seq)
            link(f"{merged.branch} at seq {merged.seq:,}", path)
    for operation in mutation.operations[: limits.AGENT_ROWS]:
        text(summaries.operation_text(operation), mono=True)
    if len(mutation.operations) > limits.AGENT_ROWS:
        rest = formats.count(len(mutation.operations) - limits.AGENT_ROWS, "more operation")
        muted(f"And {rest}. Difference shows their effect.")
    if mutation.payload_json:
        JsonValue(mutation.payload)


def state_part(visit: Visit, is_shown: Callable[[], bool]) -> None:
    """Draw the state at the selected point, below its conversation if it has one."""

    async def draw(_: Head) -> None:
        if (point := visit.point) is not None:
            state = await visit.state(point)
            await draw_conversation(visit, messages, state, point.seq)
            value.set(state)
            value.tree.visible = True

    visit.follow(lambda: visit.point.key if visit.point and is_shown() else None, draw)
    messages = ui.element().classes("ts-facts")
    messages.visible = False
    value = JsonValue({})
    value.tree.visible = False


class DifferencePart:
    """The difference from another point, of any branch, to the selected one."""

    def __init__(self, visit: Visit, is_shown: Callable[[], bool]) -> None:
        self._visit = visit
        selection = visit.selection
        with ui.element().classes("ts-row"):
            self._field = ui.input("Compare with", placeholder="seq, checkpoint, time")
            self._field.value = "" if selection.base is None else str(selection.base)
            self._field.props("dense outlined stack-label").classes("ts-field").on("keydown.enter", self._choose)
            branch = selection.base_branch or visit.agent.branch
            self._branch = ui.select([branch], label="Of branch", value=branch, on_change=self._choose)
            self._branch.props("dense outlined options-dense").classes("ts-field")
            ui.button("Compare", on_click=self._choose).props("flat")
        self._problem = Notice()
        visit.follow(lambda: visit.head and [each.name for each in visit.head.branches], self._list_branches)
        visit.follow(lambda: self._key() if is_shown() else None, self._draw)
        self._box = ui.element().classes("ts-facts")

    def _key(self) -> object:
        visit, selection = self._visit, self._visit.selection
        if visit.point is None or visit.head is None:
            return None
        other = [each.hash for each in visit.head.branches if each.name == selection.base_branch]
        is_base_outside = selection.base is not None and bool(outside(visit.head, selection.base))
        return visit.point.key, selection.base, selection.base_branch, other, is_base_outside

    async def _list_branches(self, head: Head) -> None:
        names = {self._branch.value, *(each.name for each in head.branches)}
        self._branch.set_options(sorted(names))
        self._branch.visible = len(names) > 1

    async def _choose(self) -> None:
        visit = self._visit
        other = visit.agent.on_branch(self._branch.value)
        with self._problem.catching():
            base = await find_point(other, await read_head(other), self._field.value or "")
            branch = "" if other.branch == visit.agent.branch else other.branch
            visit.choose(replace(visit.selection, base=base, base_branch=branch))

    async def _draw(self, head: Head) -> None:
        visit, point, selection = self._visit, self._visit.point, self._visit.selection
        if point is None:
            return
        seq = selection.base
        if seq is not None and not selection.base_branch and (reason := outside(head, seq)):
            with self._box.clear():
                text(f"{reason} Compare with another point.").classes("ts-warn")
            return
        if seq is None and not selection.base_branch:
            seq = max(point.seq - 1, point.oldest)
        try:
            base = await visit.agent.on_branch(selection.base_branch or visit.agent.branch).read(seq=seq)
            changes = await asyncio.to_thread(diff, base.state, await visit.state(point))
        finally:
            self._box.clear()
        with self._box:
            of = f" of {selection.base_branch}" if selection.base_branch else ""
            muted(f"From seq {base.seq:,}{of} to seq {point.seq:,}")
            difference(changes)


class WritersPart:
    """The last writer of each member of the state, or of a part of it."""

    def __init__(self, visit: Visit, is_shown: Callable[[], bool]) -> None:
        self._visit, self._pages = visit, Pages()
        self._path: tuple[str, ...] = ()
        self._writers: Writers | None = None
        self._trail = ui.element().classes("ts-row")
        visit.follow(lambda: (visit.point.key, self._path) if visit.point and is_shown() else None, self._read)
        self._rows = Rows(visit.select, self._turn)

    def _turn(self, direction: int) -> None:
        self._pages.turn(direction)
        self._show()

    def _open(self, path: tuple[str, ...]) -> None:
        self._path, self._pages = path, Pages()
        self._trail.run_method("focus")  # the button that had the focus goes
        self._visit.changed()

    async def _read(self, _: Head) -> None:
        visit, point = self._visit, self._visit.point
        if point is None:
            return
        writers = await read_writers(visit.agent, point.seq, point.oldest, await visit.state(point), self._path)
        if self._writers is None or self._writers.path != writers.path:
            with self._trail.clear().props("tabindex=-1"):
                muted("Last writers of the parts of")
                for depth, key in enumerate(("the state", *writers.path)):
                    button = ui.button(
                        formats.line(key, 30) or '""', on_click=partial(self._open, writers.path[:depth])
                    )
                    button.props("flat dense")
        self._writers = writers
        self._show()

    def _show(self) -> None:
        if (writers := self._writers) is None:
            return
        keys = list(writers.members)
        rows = [self._row(writers, key) for key in keys[self._pages.window(len(keys))]]
        remark = f"{writers.size - len(keys):,} more are left out." if writers.size > len(keys) else ""
        self._pages.show(self._rows, rows, len(keys), empty="The state has no parts.", remark=remark)

    def _row(self, writers: Writers, key: str) -> Row:
        value, last = writers.members[key], writers.last.get(key)
        note = f"Written before seq {writers.searched_from:,}, where the search ends"
        if last is not None:
            note = f"{summaries.author(last)} · {formats.clock(last.time)}"
        row = Row(formats.line(key) or '""', note, last.seq if last else None, formats.brief(value, 60))
        row = replace(row, identity=repr((writers.path, key)))
        if writers.is_list or not has_members(value):
            return row

        def parts_button() -> None:
            button = ui.button("Parts", on_click=lambda: self._open((*writers.path, key))).props("flat dense")
            button.props["aria-label"] = f"Parts of {row.title}"

        return replace(row, extra=parts_button)
