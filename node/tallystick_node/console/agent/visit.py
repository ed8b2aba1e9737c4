"""The state of one agent page: the extent of the log, the selection, and the parts that follow them."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Hashable
from copy import replace

from msgspec import Struct
from nicegui import ui

from tallystick import JSON, DecidedMutation, Question
from tallystick_node.console import limits
from tallystick_node.console.agent.log_reads import Head, read_head, read_mutation
from tallystick_node.console.agent.points import Selection, why_no_state
from tallystick_node.console.agent.runs import Doing
from tallystick_node.console.view import Job, View


class Point(Struct, frozen=True):
    """The selected point. The oldest state that is kept has no mutation."""

    seq: int
    oldest: int
    mutation: DecidedMutation | None

    @property
    def key(self) -> Hashable:
        """Differs for another point, also in a log that was deleted and written again."""
        return self.seq, self.oldest, self.mutation and self.mutation.hash


class Visit:
    """Shared by the parts of the page.

    Attributes:
        head: None until it is read, and while the log does not exist.
        point: None then too, and while the selected seq is outside the log.
        doing: None until it is read, and while the log does not exist. `doing_reads` counts its reads.
        rights: those of `write` and `send` that the console has to the agent.
        on_forget: replaces the parts that show the log by empty ones.
    """

    def __init__(self, view: View) -> None:
        self.view = view
        self.agent = view.client.agent(view.query.get("name", ""), branch=view.query.get("branch") or "main")
        self.selection = Selection.from_query(view.query)
        self.head: Head | None = None
        self.point: Point | None = None
        self.doing: Doing | None = None
        self.doing_reads = 0
        self.questions: list[Question] = []
        self.rights: frozenset[str] = frozenset()
        self.on_forget: Callable[[], object] = lambda: None
        self._jobs: list[Job] = []
        self._doing_job: Job | None = None
        self._state: tuple[Hashable, JSON] | None = None
        self._reading_state = asyncio.Lock()

    @property
    def seq(self) -> int:
        """The selected seq; with the end selected, the end as the page shows it."""
        if self.selection.seq is not None:
            return self.selection.seq
        return self.head.seq if self.head else 0

    async def read_head(self) -> None:
        """Read the extent of the log."""
        head = await read_head(self.agent, self.head)
        if head != self.head:
            if self.head is not None and head.seq <= self.head.seq and head.branch.hash != self.head.branch.hash:
                self.forget()  # deleted and written again between two reads
            is_first, self.head = self.head is None, head
            self.changed()
            self.has_news(is_urgent=is_first)

    def keep_doing(self, read: Callable[[], Awaitable[object]]) -> None:
        """Let this function read `doing`, in place of an earlier one."""
        if self._doing_job is not None:
            self._doing_job.cancel()
        self._doing_job = self.view.keep(read, every_s=limits.SLOW_REFRESH_S)

    def has_news(self, *, is_urgent: bool = False) -> None:
        """Let `doing` be read again."""
        if (job := self._doing_job) is not None:
            job.again() if is_urgent else job.soon()

    def forget(self) -> None:
        """Drop all that was read of the log, here and in the browser: it may have been erased."""
        if self.head is not None:
            self.head = self.point = self.doing = self._state = None
            self.on_forget()

    def drop_deleted_parts(self) -> None:
        """End the reads of the parts that the page no longer has."""
        for job in [job for job in self._jobs if job.notice.is_deleted]:
            job.cancel()
            self._jobs.remove(job)

    async def read_point(self, head: Head) -> None:
        """Read the selected mutation."""
        seq, point = self.seq, None
        if not why_no_state(head, seq):
            point = Point(seq, head.oldest, await read_mutation(self.agent, seq) if seq > head.oldest else None)
        self.point = point
        self.changed()

    async def state(self, point: Point) -> JSON:
        """Return the state at a point. The parts of the page share one read."""
        async with self._reading_state:
            if self._state is None or self._state[0] != point.key:
                self._state = point.key, (await self.agent.read(seq=point.seq)).state
            return self._state[1]

    def select(self, seq: int | None) -> None:
        """Select a point; None follows the end."""
        self.choose(replace(self.selection, seq=seq))

    def choose(self, selection: Selection) -> None:
        """Change the selection, as a new entry in the browser's history."""
        if selection != self.selection:
            self.selection = selection
            self.view.root.client.run_javascript("history.pushState(history.state, '')")
        self.view.set_query(**selection.to_query())
        self.changed()

    def changed(self) -> None:
        """Let each part check whether it must be drawn again."""
        for job in self._jobs:
            job.again()

    def follow(
        self, key: Callable[[], object], draw: Callable[[Head], Awaitable[object]], *, every_s: float | None = None
    ) -> None:
        """Call `draw` whenever `key` returns another value, except None. Its errors appear in the current container.

        Args:
            every_s: also call it after this time without a call, at the latest after twice the time.
        """
        drawn: object = None
        drawn_s = rested_s = 0.0
        container = ui.context.slot.parent

        def is_due() -> bool:
            is_old = every_s is not None and time.monotonic() - drawn_s >= every_s
            return self.head is not None and (wanted := key()) is not None and (wanted != drawn or is_old)

        async def read() -> None:
            nonlocal drawn, drawn_s, rested_s
            if self.selection.seq is None and is_due():  # a growing log must not keep a slow part busy all the time
                await asyncio.sleep(rested_s - time.monotonic())
            if self.head is not None and is_due():
                drawn, wanted, started_s = None, key(), time.monotonic()
                container.props["aria-busy"] = "true"  # the stylesheet dims it, since it may show another point
                await draw(self.head)
                container.props["aria-busy"] = "false"
                drawn, drawn_s = wanted, time.monotonic()
                rested_s = drawn_s + min(drawn_s - started_s, limits.REFRESH_S)

        self._jobs.append(self.view.keep(read, every_s=every_s))
