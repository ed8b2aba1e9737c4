"""The part of the overview about workflows: failures, the backlog, workers, usage and schedules."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Mapping, Sequence
from datetime import UTC, datetime
from typing import Final, cast

from nicegui import ui

from tallystick import Client, ScheduleInfo, WorkerInfo
from tallystick._common.call_limits import UNSERVED_S
from tallystick._model.json import decode
from tallystick.v1 import workflow_pb2 as pb
from tallystick_node.console import formats, limits, paths
from tallystick_node.console.clients import first_items
from tallystick_node.console.run_search import Filters, RunSearch
from tallystick_node.console.runs_page import FailuresCard
from tallystick_node.console.view import View
from tallystick_node.console.widgets import KeyedRows, Tile, card, link, muted, paged_rows, tag, text
from tallystick_node.console.workflows import list_runs, prefix_and_agent, store_of

_FAILED: Final = Filters(status="failed", since="24h")
_DAY_MS: Final = 86_400_000
_PAUSED: Final = "The store was restored, and starts no run until you call `tallystick run resume`."
_CAUSES: Final = {
    pb.TAKERS_NONE: "No worker takes this. Start one with `tallystick work`.",
    pb.TAKERS_SOME: "All its workers are busy. Add a worker, or raise their concurrency.",
}


async def read_backlog(client: Client, patterns: Sequence[str]) -> pb.GetBacklogResponse:
    """Return the backlog of the agents that match a pattern, the oldest first."""
    answers, merged = [], dict[str, pb.Backlog]()
    for prefix, agent in map(prefix_and_agent, patterns):
        request = pb.GetBacklogRequest(namespace=client.namespace, prefix=prefix, agent=agent)
        answers.append(await store_of(client).read(lambda stub: stub.GetBacklog, request))
    for each in sorted((each for answer in answers for each in answer.backlogs), key=lambda each: -each.age_ms):
        if merged.setdefault(each.workflow, each) is not each:
            merged[each.workflow].ready += each.ready
    held, is_paused = sum(each.held for each in answers), any(each.is_paused for each in answers)
    return pb.GetBacklogResponse(backlogs=merged.values(), held=held, is_paused=is_paused)


class Fleet:
    """The tiles and cards at the top of the overview. They stay hidden in a namespace that has no workflows.

    Attributes:
        questions: the tile that the card of the open questions fills.
    """

    def __init__(self, view: View) -> None:
        self._view, self._search = view, RunSearch(view.client)
        self._usage_due_s = 0.0
        with ui.element().classes("ts-stack ts-overview") as self._box:
            self.job = view.keep(self._read_runs, every_s=limits.SLOW_REFRESH_S)
            with ui.element("nav").classes("ts-tiles").props('aria-label="Summary"'):
                self._failed = Tile("Failed", paths.runs_path(view.namespace, **_FAILED._asdict()))
                self._held = Tile("Held", paths.runs_path(view.namespace, status="held"))
                self._ready = Tile("Backlog", paths.runs_path(view.namespace, status="ready"))
                self._alive, self.questions = Tile("Workers", "#workers"), Tile("Questions", "#questions")
            self._paused = text(_PAUSED).classes("ts-why ts-warn")
            with ui.element().classes("ts-columns ts-fleet"):
                with ui.element().classes("ts-stack"):
                    name = "Failures in the last 24 hours"
                    self._failures = FailuresCard(view, name, limits.OVERVIEW_RUNS, self.job.again)
                    with card("Backlog") as self._backlog_card:
                        self._backlogs = paged_rows("backlogs", limits.OVERVIEW_RUNS, self._draw_backlog)
                        self._no_backlog = muted("No run waits for a worker.")
                with ui.element().classes("ts-stack"):
                    self._draw_usage_and_workers()
        for each in (self._box, self._paused, self._backlog_card, self._usage_card, self._workers_card):
            each.visible = False

    def _draw_usage_and_workers(self) -> None:
        with card("Usage in the last 24 hours") as self._usage_card:
            self._view.keep(self._read_usage, every_s=limits.SLOW_REFRESH_S)
            self._totals = KeyedRows(_draw_totals)
            self._usage = paged_rows("usage", limits.OVERVIEW_RUNS, self._draw_usage)
            self._usage_note = muted("").classes("ts-small")
        with card("Workers") as self._workers_card:
            ui.link_target("workers")
            self._view.keep(self._read_workers, every_s=limits.SLOW_REFRESH_S)
            self._workers = paged_rows("workers", limits.OVERVIEW_RUNS, _draw_worker)
            self._no_workers = muted("No worker is connected. Start one with `tallystick work`.")

    async def _read_runs(self) -> None:
        view = self._view
        patterns = await view.patterns("read")
        failed = await self._search.find(_FAILED, patterns)
        self._failed.show(len(failed.runs), "in the last 24 hours", "bad", has_more=failed.has_more)
        self._failures.show(failed, _FAILED, await view.patterns("write"))
        self._show_backlog(await read_backlog(view.client, patterns))
        for pattern in patterns:
            if not self._box.visible and (await list_runs(view.client, pattern, 1)).runs:
                self._box.visible = True

    def _show_backlog(self, found: pb.GetBacklogResponse) -> None:
        ready, age_ms = sum(each.ready for each in found.backlogs), found.backlogs[0].age_ms if found.backlogs else 0
        note = f"the oldest for {formats.duration(age_ms)}" if ready else "waiting for a worker"
        self._ready.show(ready, note, "warn" if age_ms >= UNSERVED_S * 1000 else "busy")
        self._held.show(found.held, "waiting for a decision", "warn")
        self._backlogs.set(found.backlogs)
        self._paused.visible, self._backlog_card.visible = found.is_paused, not found.is_paused
        self._no_backlog.visible = not ready
        self._box.visible |= bool(ready)

    def _draw_backlog(self, backlog: pb.Backlog) -> None:
        with ui.element().classes("ts-row ts-close justify-between"):
            link(backlog.workflow, paths.runs_path(self._view.namespace, status="ready", workflow=backlog.workflow))
            text(f"{backlog.ready:,} ready, the oldest for {formats.duration(backlog.age_ms)}")
        if backlog.age_ms >= UNSERVED_S * 1000 and backlog.takers in _CAUSES:
            text(_CAUSES[backlog.takers]).classes("ts-small ts-warn")

    async def _read_workers(self) -> None:
        may_read = "*" in await self._view.patterns("read")
        workers = await self._view.client.workers() if may_read else None
        self._workers_card.visible, self._no_workers.visible = workers is not None, not workers
        self._workers.set(workers or [])
        self._box.visible |= bool(workers)
        if workers is None:
            self._alive.show(None, "needs the right to read all agents")
        else:
            running = formats.count(sum(each.running for each in workers), "run")
            if (processes := len({formats.holder(each.name) for each in workers})) < len(workers):
                running += " in 1 process" if processes == 1 else f" in {processes:,} processes"
            self._alive.show(len(workers), f"executing {running}" if workers else "connected", "good")

    async def _read_usage(self) -> None:
        view, began_s = self._view, time.monotonic()
        if "*" not in await view.patterns("read"):
            self._show_usage(pb.GetUsageResponse())
            self._usage_note.text = "To see the usage, you need the right to read all agents."
        elif began_s >= self._usage_due_s:
            request = pb.GetUsageRequest(namespace=view.namespace, period_ms=_DAY_MS)
            self._show_usage(await store_of(view.client).read(lambda stub: stub.GetUsage, request))
            self._usage_due_s = began_s + limits.USAGE_REST * (time.monotonic() - began_s)

    def _show_usage(self, found: pb.GetUsageResponse) -> None:
        rows = [(name, cast("dict[str, float]", decode(found.usage[name]))) for name in sorted(found.usage)]
        totals = Counter[str]()
        for _, figures in rows:
            totals.update(figures)
        self._totals.show({"all": totals} if rows else {})
        self._usage.set(rows)
        note = "Children count for the workflow of their parent." if rows else "No run has called tallystick.usage."
        if rows:
            note += f" The figures begin at {formats.clock(datetime.fromtimestamp(found.first_unix_ms / 1000, UTC))}."
        self._usage_note.text, self._usage_card.visible = note, True

    def _draw_usage(self, row: tuple[str, Mapping[str, float]]) -> None:
        name, figures = row
        with ui.element().classes("ts-row ts-close justify-between"):
            link(name or "other workflows", paths.runs_path(self._view.namespace, workflow=name, since=_FAILED.since))
            muted(formats.usage(figures))


def _draw_totals(totals: Mapping[str, float]) -> None:
    with ui.element().classes("ts-figures"):
        for name, number in list(totals.items())[: limits.VALUE_CHILDREN]:
            with ui.element():
                text(formats.amount(number)).classes("ts-figure")
                muted(name).classes("ts-small")


def _draw_worker(worker: WorkerInfo) -> None:
    with ui.element().classes("ts-row ts-close justify-between"):
        text(formats.holder(worker.name))
        if worker.concurrency is None:
            tag(formats.count(worker.running, "run"))
        else:
            load = f"{worker.running:,} of {formats.count(worker.concurrency, 'run')}"
            tag(load, "warn" if worker.running >= worker.concurrency else "good")
    agents = "" if worker.agents == "*" else f" for {worker.agents}"
    muted(formats.line(", ".join(worker.workflows) + agents)).classes("ts-small")


def draw_schedules(view: View) -> None:
    """Draw the card of the next schedules, which is hidden while there are none."""

    async def read() -> None:
        found: list[ScheduleInfo] = []
        for prefix in (each[:-1] for each in await view.patterns("read") if each.endswith("*")):
            found += (await first_items(view.client.schedules(prefix=prefix), limits.COUNTED_RUNS))[0]
        rows.set(sorted(found, key=lambda each: each.due))
        box.visible = bool(found)

    def draw(schedule: ScheduleInfo) -> None:
        with ui.element().classes("ts-row ts-close"):
            link(schedule.agent, paths.agent_path(view.namespace, schedule.agent))
            text(formats.line(schedule.workflow))
            muted("paused" if schedule.is_paused else f"due {formats.clock(schedule.due)}").classes(
                "ts-small q-ml-auto"
            )
        muted(f"{schedule.name}: {schedule.cron} ({schedule.timezone or 'UTC'})").classes("ts-small")

    with card("Schedules") as box:
        view.keep(read, every_s=limits.SLOW_REFRESH_S)
        rows = paged_rows("schedules", limits.OVERVIEW_RUNS, draw)
    box.visible = False
