"""The part of the overview about workflows: those without a worker, runs that have failed or not ended, schedules."""

from __future__ import annotations

from collections import Counter
from collections.abc import Hashable
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Final

from nicegui import ui

from tallystick import Client, RunInfo, ScheduleInfo
from tallystick._rpc.call_limits import UNSERVED_S
from tallystick_node.console import formats, limits, paths, rights
from tallystick_node.console.clients import first_items, unless_too_old
from tallystick_node.console.view import View
from tallystick_node.console.widgets import KeyedRows, card, link, muted, status_tag, text
from tallystick_node.console.workflows import IN_PROGRESS, list_runs, read_details

_GROUPS: Final = {"failed": ("failed",), "in progress": IN_PROGRESS, "queued": ("queued",)}


@dataclass(frozen=True, slots=True)
class Work:
    """The workflows of a namespace.

    Attributes:
        counts: says how many runs each group has.
        runs: the newest of each group.
        unserved: a sentence for each workflow that no worker takes.
    """

    counts: str
    runs: list[RunInfo]
    unserved: list[str]
    schedules: list[ScheduleInfo]


async def read_work(client: Client, patterns: list[str], now: datetime) -> Work:
    """Return the runs and schedules of the agents that match a pattern of the access rules."""
    counts, shown, waiting = list[str](), list[RunInfo](), Counter[str]()
    for group, statuses in _GROUPS.items():
        listings = [await list_runs(client, each, limits.COUNTED_RUNS, statuses) for each in patterns]
        runs = {(run.agent, run.id): run for each in listings for run in each.runs}
        if runs:
            counts.append(f"{'at least ' * any(each.has_more for each in listings)}{len(runs):,} {group}")
        shown += sorted(runs.values(), key=lambda run: run.created, reverse=True)[: limits.OVERVIEW_RUNS]
        waiting.update(
            {name: max(each.unserved[name] for each in listings) for one in listings for name in one.unserved}
        )
    schedules = await _read_schedules(client, patterns)
    late = {each.workflow for each in schedules if (now - each.due).total_seconds() > UNSERVED_S}
    unserved = [
        f"No worker takes the workflow {name}, although "
        + (f"it has {formats.count(waiting[name], 'run')} ready" if waiting[name] else "a schedule is due")
        + ". Start a worker with `tallystick work`, or add one if all are busy."
        for name in sorted({*waiting, *late})[: limits.OVERVIEW_RUNS]
    ]
    return Work(formats.sentence(", ".join(counts)), shown, unserved, schedules)


async def _read_schedules(client: Client, patterns: list[str]) -> list[ScheduleInfo]:
    found: set[ScheduleInfo] = set()
    for prefix in (each[:-1] for each in patterns if each.endswith("*")):
        with unless_too_old():
            found.update((await first_items(client.schedules(prefix=prefix), limits.COUNTED_RUNS))[0])
    return sorted(found, key=lambda each: (each.due, each.agent, each.name))


class WorkCards:
    """Draws a card for the runs into the present container, and one for the schedules on request.

    Each is hidden while it is empty, since many namespaces have no workflows.
    """

    def __init__(self, view: View) -> None:
        self._view = view
        self._errors: dict[Hashable, str] = {}
        with card("Runs") as self._card:
            self.job = view.keep(self._read, every_s=limits.SLOW_REFRESH_S)
            self._unserved: KeyedRows[str] = KeyedRows(lambda words: text(words).classes("ts-why ts-warn"))
            self._counts = muted("")
            self._runs = KeyedRows(self._draw_row)
        self._card.visible = False

    def draw_schedules(self) -> None:
        """Draw the card of the schedules."""
        with card("Schedules") as self._schedules_card:
            self._schedules = KeyedRows(self._draw_row)
            self._more = muted(f"These are the next {limits.OVERVIEW_RUNS}. `tallystick run schedules` lists all.")
        self._schedules_card.visible = False

    async def _read(self) -> None:
        view = self._view
        patterns = rights.agent_patterns(await view.caller(), "read", view.namespace)
        work = await read_work(
            view.client, ["*"] if "*" in patterns else patterns[: limits.OVERVIEW_GRANTS], datetime.now(UTC)
        )
        failed = {(run.agent, run.id, run.ended): run for run in work.runs if run.status == "failed"}
        self._errors = {
            key: self._errors.get(key) or (await read_details(view.client, run.agent, run.id)).error
            for key, run in failed.items()
        }
        self._unserved.show({words: words for words in work.unserved})
        self._counts.text = work.counts
        self._runs.show({(run.agent, run.id): self._run_row(run) for run in work.runs})
        self._card.visible = bool(work.runs or work.unserved)
        next_ones = work.schedules[: limits.OVERVIEW_RUNS]
        self._schedules.show({(each.agent, each.name): _schedule_row(each) for each in next_ones})
        self._more.visible = len(work.schedules) > len(next_ones)
        self._schedules_card.visible = bool(next_ones)

    def _run_row(self, run: RunInfo) -> _Row:
        why = self._errors.get((run.agent, run.id, run.ended)) or formats.sentence(run.detail)
        if run.is_held:
            why = "It is held, because its replay would repeat an effect."
        elif run.questions:
            why = "It waits for a person's answer."
        what = " · ".join(filter(None, (run.workflow, formats.usage(run.usage))))
        return _Row(run.agent, run.id, str(run.status), what, why, formats.clock(run.ended or run.created))

    def _draw_row(self, row: _Row) -> None:
        with ui.element().classes("ts-row ts-close"):
            link(row.agent, paths.agent_path(self._view.namespace, row.agent, run=row.run))
            if row.status:
                status_tag(row.status)
            text(formats.line(row.what))
            muted(row.time).classes("ts-small q-ml-auto")
        if row.note:
            text(formats.line(row.note)).classes("ts-small " + ("ts-bad" if row.status == "failed" else "ts-muted"))


@dataclass(frozen=True, slots=True)
class _Row:
    agent: str
    run: str
    status: str
    what: str
    note: str
    time: str


def _schedule_row(schedule: ScheduleInfo) -> _Row:
    note = f"{schedule.name}: {schedule.cron} ({schedule.timezone or 'UTC'})"
    return _Row(schedule.agent, "", "", schedule.workflow, note, f"due {formats.clock(schedule.due)}")
