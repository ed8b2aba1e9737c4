"""The lists of the agent page: all that the timeline draws, for the keyboard too."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from copy import replace
from datetime import UTC, datetime
from functools import partial

from msgspec import Struct

from tallystick import Agent, Checkpoint, LeaseChange, NotFound, StepStatus, TimelineStep
from tallystick._model.step_names import is_error, readable_name, run_step_of
from tallystick_node.console import formats, limits, paths
from tallystick_node.console.actions import settle_button
from tallystick_node.console.agent.log_reads import Head, read_range
from tallystick_node.console.agent.rows import Pages, Row, Rows, byline, summary
from tallystick_node.console.agent.runs import Outcome, is_running, read_outcome
from tallystick_node.console.agent.visit import Visit

type Listing = tuple[list[Row], str]
"""All rows, and a remark about those that were left out."""


class LogList:
    """The mutations, newest first. The page is that of the selected point, until the person turns it."""

    def __init__(self, visit: Visit, is_shown: Callable[[], bool]) -> None:
        self._visit = visit
        self._top: int | None = None
        """The newest seq of the page; None: the end of the log."""
        self._selection: object = None
        visit.follow(lambda: (visit.head, self._window(), visit.seq) if is_shown() else None, self._draw)
        self._rows = Rows(visit.select, self._turn)

    def _window(self) -> tuple[int, int]:
        head, seq = self._visit.head, self._visit.selection.seq
        if head is None:
            return 1, 0
        if self._selection != (seq,):
            self._selection = (seq,)
            top = head.seq if self._top is None else self._top
            is_on_page = seq is not None and top - limits.AGENT_ROWS < seq <= top
            self._top = None if seq is None else top if is_on_page else seq + limits.AGENT_ROWS // 2
        last = head.seq if self._top is None else min(max(self._top, head.oldest + limits.AGENT_ROWS), head.seq)
        return max(last - limits.AGENT_ROWS, head.oldest) + 1, last

    def _turn(self, direction: int) -> None:
        visit = self._visit
        top = self._window()[1] - direction * limits.AGENT_ROWS
        self._top = None if visit.selection.seq is None and top >= visit.seq else top
        visit.changed()

    async def _draw(self, head: Head) -> None:
        first, last = self._window()
        rows = [
            Row(summary(each), byline(each), each.seq)
            for each in reversed(await read_range(self._visit.agent, first, last))
        ]
        remark = f"Seq {first:,} to {last:,} of {head.seq:,}." if rows else "No mutations."
        if head.oldest and first == head.oldest + 1:
            remark += f" Those up to {head.oldest:,} were removed."
        self._rows.show(rows, remark, has_before=last < head.seq, has_after=first > head.oldest + 1)
        self._rows.mark(self._visit.seq)


class StepList:
    """The attempts at steps, with their results."""

    def __init__(self, visit: Visit, is_shown: Callable[[], bool]) -> None:
        self._visit, self._pages = visit, Pages()
        self._outcomes: dict[TimelineStep, Outcome] = {}
        visit.follow(lambda: (visit.head, self._pages.start, visit.seq) if is_shown() else None, self._draw)
        self._rows = Rows(visit.select, self._turn)

    def _turn(self, direction: int) -> None:
        self._pages.turn(direction)
        self._visit.changed()

    async def _draw(self, head: Head) -> None:
        agent = self._visit.agent
        attempts = await read_attempts(agent, head, self._visit.seq)
        page = attempts.every[self._pages.window(len(attempts.every))]
        self._outcomes = {
            step: self._outcomes.get(step) or await read_outcome(agent, step.ended_seq, head) for step in page
        }
        rows = [await self._row(step, head, is_open=step in attempts.open) for step in page]
        remark = ""
        if (seqs := attempts.seqs) is not None:
            remark = f"These are the steps from seq {seqs[0]:,} to {seqs[1]:,}. Select another point for others."
        self._pages.show(self._rows, rows, len(attempts.every), empty="No steps.", remark=remark)
        self._rows.mark(self._visit.seq)

    async def _row(self, step: TimelineStep, head: Head, *, is_open: bool) -> Row:
        took = f"{(step.ended_unix_ms - step.begun_unix_ms) / 1000:,.2f} s" if step.ended_seq else ""
        attempt = f"attempt {step.attempt}" if step.attempt > 1 else ""
        begun = formats.clock(datetime.fromtimestamp(step.begun_unix_ms / 1000, UTC))
        note = " · ".join(filter(None, (begun, took, attempt)))
        row = Row(
            readable_name(step.name), note, step.ended_seq or step.begun_seq, formats.line(self._outcomes[step].text)
        )
        if step.status is StepStatus.COMPLETED and is_error(step.name):
            return replace(row, tag="ended the run", tone="bad")
        if step.status is not StepStatus.BEGUN:
            return replace(row, tag=str(step.status), tone="bad" if step.status is StepStatus.FAILED else "good")
        if not is_open:
            return replace(row, tag="no result, tried again")
        current = await self._visit.agent.steps.get(step.name)
        if is_running(current, head):
            return replace(row, tag="running")
        if run_step_of(step.name) is not None:  # nobody needs to decide, and a made-up result would be used
            return replace(row, tag="no result, a restart repeats it")
        settle = partial(settle_button, self._visit.view, self._visit.agent, current)
        return replace(row, tag="outcome unknown", tone="warn", extra=settle)


class CheckpointList:
    """The checkpoints, newest first. Each page is read when it is shown."""

    def __init__(self, visit: Visit, is_shown: Callable[[], bool]) -> None:
        self._visit = visit
        self._before: tuple[str, ...] = ()
        """The last name of each page before this one."""
        self._last = ""
        visit.follow(
            lambda: (visit.head, self._before, visit.seq) if is_shown() else None, self._draw, every_s=limits.RECHECK_S
        )
        self._rows = Rows(visit.select, self._turn)

    def _turn(self, direction: int) -> None:
        if direction < 0:
            self._before = self._before[:-1]
        elif self._last and self._before[-1:] != (self._last,):
            self._before += (self._last,)
        self._visit.changed()

    async def _draw(self, head: Head) -> None:
        before = self._before[-1] if self._before else None
        listing = self._visit.agent.checkpoints(newest_first=True, before=before, limit=limits.AGENT_ROWS + 1)
        try:
            found = [each async for each in listing]
        except NotFound:
            if before is None:
                raise
            self._before = ()  # that checkpoint was deleted
            await self._draw(head)
            return
        page = found[: limits.AGENT_ROWS]
        self._last = page[-1].name if page else ""
        rows, remark = [_checkpoint_row(each) for each in page], "" if page else "No checkpoints."
        self._rows.show(rows, remark, has_before=before is not None, has_after=len(found) > len(page))
        self._rows.mark(self._visit.seq)


def _checkpoint_row(checkpoint: Checkpoint) -> Row:
    note = " · ".join(filter(None, (formats.line(checkpoint.actor), formats.clock(checkpoint.time))))
    metadata = formats.brief(checkpoint.metadata, 90) if checkpoint.metadata else ""
    return Row(checkpoint.name, note, checkpoint.seq, metadata, tag="pinned" if checkpoint.is_pinned else "")


def plain_list(
    visit: Visit, is_shown: Callable[[], bool], read: Callable[[Visit, Head], Awaitable[Listing]], empty: str
) -> None:
    """Draw a list that is read as a whole after each event of the agent."""
    pages = Pages()
    listed: tuple[Head | None, Listing] = None, ([], "")

    async def draw(head: Head) -> None:
        nonlocal listed
        if listed[0] != head:
            listed = head, await read(visit, head)
        every, remark = listed[1]
        pages.show(rows, every[pages.window(len(every))], len(every), empty=empty, remark=remark)
        rows.mark(visit.seq)

    def turn(direction: int) -> None:
        pages.turn(direction)
        visit.changed()

    visit.follow(lambda: (visit.head, pages.start, visit.seq) if is_shown() else None, draw)
    rows = Rows(visit.select, turn)


async def lease_rows(visit: Visit, _: Head) -> Listing:
    """Return the newest changes of the lease."""
    timeline = await visit.agent.timeline(samples=1, limit=limits.TIMELINE_MARKS)
    rows = [
        Row(
            formats.holder(each.holder) or "no holder",
            f"Epoch {each.epoch} · {formats.clock(each.time)}",
            each.seq,
            tag=str(each.change),
            tone="bad" if each.change is LeaseChange.EXPIRED else "good" if each.change is LeaseChange.ACQUIRED else "",
        )
        for each in reversed(timeline.leases)
    ]
    return rows, "Older changes may be missing: zoom in on the timeline." if "leases" in timeline.partial else ""


async def branch_rows(visit: Visit, head: Head) -> Listing:
    """Return the branches as links, `main` first."""
    rows = []
    for each in sorted(head.branches, key=lambda each: bool(each.parent)):
        origin = f"From {each.parent} at seq {each.fork_seq:,}, ends" if each.parent else "Ends"
        note = f"{origin} at seq {each.seq:,} · {formats.clock(each.time)}"
        path = paths.agent_path(visit.view.namespace, each.agent, each.name, list="branches")
        rows.append(Row(each.name, note, tag="shown" if each.name == head.branch.name else "", path=path))
    return rows, ""


class _Attempts(Struct, frozen=True):
    """Attempts at steps: those that wait for a result (`open`) first, then the newest.

    Attributes:
        seqs: if the log has too many, the range of those that are not open; else None.
    """

    every: list[TimelineStep]
    open: frozenset[TimelineStep]
    seqs: tuple[int, int] | None


async def read_attempts(agent: Agent, head: Head, near: int) -> _Attempts:
    """Return all attempts, or if these are too many, those near a seq."""
    timeline, seqs = await agent.timeline(samples=1, limit=limits.AGENT_ITEMS), None
    if "steps" in timeline.partial:
        # The range moves in strides, so that a click on a row doesn't move the list.
        stride = max(limits.AGENT_ITEMS // 2, 1)
        last = min((max(near, head.oldest) // stride + 2) * stride, head.seq)
        seqs = max(last - 4 * stride, head.oldest) + 1, last
        timeline = await agent.timeline(first_seq=seqs[0], last_seq=last, samples=1, limit=limits.AGENT_ITEMS)
    waiting = frozenset(timeline.open_steps)
    every = sorted({*timeline.steps, *waiting}, key=lambda step: (step not in waiting, -step.begun_seq))
    return _Attempts(every, waiting, seqs)
