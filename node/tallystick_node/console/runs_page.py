"""The page of a namespace's runs: filters that are part of its address, failures by error, and the list."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

from nicegui import ui

from tallystick import RunInfo
from tallystick_node.console import formats, limits, paths
from tallystick_node.console.actions import retry_button
from tallystick_node.console.rights import narrowed
from tallystick_node.console.run_search import (
    STATUSES,
    Filters,
    RunSearch,
    failure_groups,
    parse_time,
    read_tags,
    tag_text,
)
from tallystick_node.console.view import View
from tallystick_node.console.widgets import KeyedRows, card, link, muted, paged_rows, status_tag, text, title
from tallystick_node.console.workflows import Listing, status_of

_FIELDS: Final = {
    "since": ("Since", "e.g. 1h or 7d"),
    "until": ("Until", "now"),
    "workflow": ("Workflow", "any"),
    "agent": ("Agent", "any"),
    "prefix": ("Agent begins with", "anything"),
    "tags": ("Tags", "e.g. customer=acme"),
    "error": ("Error contains", "anything"),
    "group": ("Error group", "any"),
}
"""The label and the placeholder of each field."""


class RunsPage:
    """Draws the page."""

    def __init__(self, view: View) -> None:
        self._view, self._search = view, RunSearch(view.client)
        title("Runs")
        with ui.element().classes("ts-card ts-filters").props("role=search"):
            status = view.query.get("status", "")
            choices = {"": "any", **{each: each for each in (*STATUSES, status) if each}}
            fields: dict[str, ui.select | ui.input] = {"status": ui.select(choices, label="Status", value=status)}
            for name, (label, hint) in _FIELDS.items():
                fields[name] = ui.input(label, placeholder=hint, value=view.query.get(name, "")).props("debounce=400")
        for name, field in fields.items():
            field.props("dense outlined stack-label maxlength=500 spellcheck=false autocapitalize=off")
            field.on_value_change(partial(self._change, name, field))
        with ui.element().classes("ts-stack ts-overview"):
            self._job = view.keep(self._read, every_s=limits.SLOW_REFRESH_S)
            self._failures = FailuresCard(view, "Failures by error", limits.FAILURE_GROUPS, self._job.again)
            with card("Matching runs"):
                self._count = muted("Loading…").classes("ts-remark")
                self._rows = paged_rows("runs", limits.LISTED_RUNS, self._draw_run)

    @property
    def _filters(self) -> Filters:
        return Filters(*(self._view.query.get(name, "") for name in Filters._fields))

    def _change(self, name: str, field: ui.select | ui.input) -> None:
        self._view.set_query(**{name: (field.value or "").strip()})
        self._failures.hide()  # Its buttons would retry the runs of the former filters.
        self._job.again()

    async def _read(self) -> None:
        view, filters = self._view, self._filters
        try:
            for each in (filters.since, filters.until):
                parse_time(each)
            read_tags(filters.tags)
        except ValueError as error:
            self._count.text = formats.line(str(error))
            self._rows.set([])
            return
        found, writable = await self._search.find(filters, await view.patterns("read")), await view.patterns("write")
        if filters == self._filters:  # Otherwise the next read is already due.
            self._failures.show(found, filters, writable)
            self._rows.set(found.runs)
            self._count.text = f"The filters select {formats.count(len(found.runs), 'run')}" + (
                " among the newest. To find older ones, narrow the filters or use `tallystick run list`."
                if found.has_more
                else "."
            )
            if filters.status == "ready":
                self._count.text += " The backlog also counts due schedules, which the overview lists."

    def _draw_run(self, run: RunInfo) -> None:
        with ui.element().classes("ts-row ts-close"):
            link(run.agent, paths.agent_path(self._view.namespace, run.agent, run=run.id))
            status_tag(status := status_of(run))
            text(formats.line(run.workflow))
            draw_tags(self._view.namespace, run)
            muted(formats.usage(run.usage)).classes("ts-small")
            muted(formats.clock(run.ended or run.created)).classes("ts-small ts-at-end")
        why = run.error or formats.sentence(run.detail)
        if run.questions and status != "cancelling":
            why = "The code differs from its history." if run.is_held else "It waits for a person's answer."
        if why:
            text(formats.line(why)).classes("ts-small " + ("ts-bad" if run.error else "ts-muted"))


def draw_tags(namespace: str, run: RunInfo) -> None:
    """Draw a run's priority, and each of its tags as a link to all runs that have it."""
    for name, value in run.tags.items():
        link(f"{name}={value}", paths.runs_path(namespace, tags=tag_text(name, value))).classes("ts-small")
    if run.priority:
        muted(f"priority {run.priority}").classes("ts-small")


class FailuresCard:
    """The largest groups of failed runs, each with a button that retries it. The card is hidden while it is empty."""

    def __init__(self, view: View, name: str, size: int, on_retry: Callable[[], object]) -> None:
        self._view, self._size, self._on_retry = view, size, on_retry
        self._writable: Sequence[str] = ()
        with card(name) as self._card:
            self._groups = KeyedRows(self._draw_group)
            self._footer = KeyedRows(self._draw_footer)
            self._footer.box.props(remove="role")
        self.hide()

    def hide(self) -> None:
        self._card.visible = False

    def show(self, found: Listing, filters: Filters, writable: Sequence[str]) -> None:
        """Show the failures among these runs. `writable` has the patterns of the agents that may be retried."""
        groups, self._writable = list(failure_groups(found.runs).items()), writable
        path = partial(paths.runs_path, self._view.namespace, **filters._replace(status="failed")._asdict())
        self._groups.show({kind: (path(group=kind), runs) for kind, runs in groups[: self._size]})
        failed = [run for run in found.runs if run.error]
        words = f"{formats.count(len(failed), 'failed run')} in {formats.count(len(groups), 'group')}"
        words += ", and older runs were not searched" * found.has_more
        self._footer.show({"all": (words, path(), failed)} if len(groups) > 1 or found.has_more else {})
        self._card.visible = bool(groups)

    def _draw_group(self, group: tuple[str, list[RunInfo]]) -> None:
        path, runs = group
        workflows = formats.line(", ".join(sorted({run.workflow for run in runs})))
        last = formats.clock(max(run.ended or run.created for run in runs))
        with ui.element().classes("ts-group"):
            text(f"{len(runs):,}").classes("ts-figure ts-bad")
            with ui.element():
                link(runs[0].error, path)
                muted(f"{workflows} · last at {last}").classes("ts-small")
            self._draw_button("Retry", runs)

    def _draw_footer(self, footer: tuple[str, str, list[RunInfo]]) -> None:
        words, path, runs = footer
        with ui.element().classes("ts-row justify-between"):
            link(words, path)
            self._draw_button("Retry all", runs)

    def _draw_button(self, label: str, runs: list[RunInfo]) -> None:
        if allowed := [run for run in runs if narrowed(self._writable, run.agent)]:
            retry_button(self._view, f"{label} {len(allowed):,}", allowed, self._on_retry)
