"""The parts about the selected point: its mutation, state, difference, reads and writers."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Callable
from contextlib import aclosing
from copy import replace
from functools import partial

from msgspec import Struct
from nicegui import ui

from tallystick import JSON, Agent, DecidedMutation, Operation, OperationKind, split_pointer
from tallystick.history import diff
from tallystick.integrations._conversations import readable_state
from tallystick_node.console import formats, limits, paths
from tallystick_node.console.agent.conversation import ConversationBox
from tallystick_node.console.agent.log_reads import Head, read_backward, read_head
from tallystick_node.console.agent.points import find_point, why_no_state
from tallystick_node.console.agent.rows import Pages, Row, Rows, byline, kind_label, operation_label
from tallystick_node.console.agent.visit import Visit
from tallystick_node.console.widgets import JsonValue, Notice, difference, heading, link, muted, text, value_line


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
    kind = "change of the state" if mutation.kind == "state" else kind_label(mutation.kind)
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
        label = operation_label(operation)
        text(label, mono=True) if operation.kind is OperationKind.DELETE else value_line(operation.value, f"{label}  ")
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
            stored.visible = await conversation.show(visit.agent, state, point.seq)
            value.set(state)
            value.tree.visible = True

    visit.follow(lambda: visit.point.key if visit.point and is_shown() else None, draw)
    conversation, stored = ConversationBox(), heading("Stored state")
    stored.visible = False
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
        is_base_outside = selection.base is not None and bool(why_no_state(visit.head, selection.base))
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
        if seq is not None and not selection.base_branch and (reason := why_no_state(head, seq)):
            with self._box.clear():
                text(f"{reason} Compare with another point.").classes("ts-warn")
            return
        if seq is None and not selection.base_branch:
            seq = max(point.seq - 1, point.oldest)
        try:
            base = await visit.agent.on_branch(selection.base_branch or visit.agent.branch).read(seq=seq)
            states = [await readable_state(visit.view.client, each) for each in (base.state, await visit.state(point))]
            changes = await asyncio.to_thread(diff, *states)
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
            note = byline(last)
        row = Row(formats.line(key) or '""', note, last.seq if last else None, formats.brief(value, 60))
        row = replace(row, identity=repr((writers.path, key)))
        if writers.is_list or not _has_members(value):
            return row

        def parts_button() -> None:
            button = ui.button("Parts", on_click=lambda: self._open((*writers.path, key))).props("flat dense")
            button.props["aria-label"] = f"Parts of {row.title}"

        return replace(row, extra=parts_button)


# The last mutation that wrote each member of an object or list in a state.


class Writers(Struct, frozen=True):
    """The members of the part at `path`, by key or index, and their last writers.

    Attributes:
        members: the first members of an object, or the last items of a list, last first.
        size: the number of all members.
        last: lacks the members that no mutation from `searched_from` on has written.
    """

    path: tuple[str, ...]
    members: dict[str, JSON]
    size: int
    is_list: bool
    last: dict[str, DecidedMutation]
    searched_from: int


def _has_members(value: JSON) -> bool:
    """Return whether a value is an object or list with members, and not a payload."""
    return isinstance(value, dict | list) and bool(value) and formats.payload_of(value) is None


async def read_writers(agent: Agent, seq: int, oldest: int, state: JSON, path: tuple[str, ...] = ()) -> Writers:
    """Search backward from `seq`, whose state is given.

    The path leads through objects only, since items of lists move. Its longest start that exists is used.
    """
    path, part = _descend(state, path)
    members, size = _members(part)
    search = _WriterSearch(path, set(members), size if isinstance(part, list) else None)
    searched_from = seq + 1
    async with aclosing(read_backward(agent, seq, oldest)) as mutations:
        async for mutation in mutations:
            search.add_older(mutation)
            searched_from = mutation.seq
            if not search.open:
                break
    return Writers(path, members, size, isinstance(part, list), search.last, searched_from)


def _descend(part: JSON, path: tuple[str, ...]) -> tuple[tuple[str, ...], JSON]:
    for depth, key in enumerate(path):
        if not (isinstance(part, dict) and _has_members(part.get(key))):
            return path[:depth], part
        part = part[key]
    return path, part


def _members(part: JSON) -> tuple[dict[str, JSON], int]:
    if isinstance(part, list):
        return {str(index): part[index] for index in range(len(part))[::-1][: limits.AGENT_ITEMS]}, len(part)
    if isinstance(part, dict) and _has_members(part):
        return dict(itertools.islice(part.items(), limits.AGENT_ITEMS)), len(part)
    return {}, 0


class _WriterSearch:
    """Takes operations back one by one. `length` is that of the part if it is a list."""

    def __init__(self, path: tuple[str, ...], keys: set[str], length: int | None) -> None:
        self._path, self._length = path, length
        self.open = {key: key for key in keys}
        """The members without a writer yet: their keys at the point, by their keys before the operations so far."""
        self.last: dict[str, DecidedMutation] = {}

    def add_older(self, mutation: DecidedMutation) -> None:
        for operation in reversed(mutation.operations):
            tokens = tuple(map(str, split_pointer(operation.path)))
            if not self.open or any(one != other for one, other in zip(tokens, self._path, strict=False)):
                continue
            for key in self._written(operation, tokens):
                if key in self.open:
                    self.last[self.open.pop(key)] = mutation
            self._restore_indexes(operation, tokens)

    def _written(self, operation: Operation, tokens: tuple[str, ...]) -> list[str]:
        depth = len(self._path)
        if self._length is not None and self._adds_at_end(operation, tokens):
            return [str(self._length - 1)]
        if len(tokens) > depth:
            is_removal = operation.kind is OperationKind.DELETE and len(tokens) == depth + 1
            return [] if is_removal else [tokens[depth]]
        if operation.kind is not OperationKind.MERGE:
            return list(self.open)
        patch = operation.value
        for key in self._path[len(tokens) :]:
            if isinstance(patch, dict):
                patch = patch.get(key, {})
        return list(patch if isinstance(patch, dict) else self.open)

    def _adds_at_end(self, operation: Operation, tokens: tuple[str, ...]) -> bool:
        return tokens == (*self._path, "-") or (operation.kind is OperationKind.APPEND and tokens == self._path)

    def _restore_indexes(self, operation: Operation, tokens: tuple[str, ...]) -> None:
        if self._length is None or not self.open:
            return
        if self._adds_at_end(operation, tokens):
            self._length -= 1
        elif len(tokens) == len(self._path) + 1 and operation.kind in (OperationKind.INSERT, OperationKind.DELETE):
            at, step = int(tokens[-1]), 1 if operation.kind is OperationKind.DELETE else -1
            self.open = {str(int(key) + step * (int(key) >= at)): final for key, final in self.open.items()}
            self._length += step
