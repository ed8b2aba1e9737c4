"""The agents of a namespace: counts by state, a search, and pages."""

from __future__ import annotations

from collections import deque
from functools import partial
from typing import Final

from nicegui import ui

from tallystick import Activity
from tallystick_node.console import limits, paths
from tallystick_node.console.overview.agent_list import TONES, AgentPage, read_agents
from tallystick_node.console.overview.search import search_field
from tallystick_node.console.view import View
from tallystick_node.console.widgets.text import card, muted

_MEANINGS: Final = {
    Activity.WAITING: "for a person",
    Activity.WORKING: "holds a lease",
    Activity.STOPPED: "paused or cut short",
    Activity.IDLE: "holds no lease",
}
_WIDE: Final = {"classes": "ts-wide", "headerClasses": "ts-wide"}
_COLUMNS: Final = (
    {"name": "name", "field": "name", "label": "Agent", "align": "left"},
    {"name": "state", "field": "state", "label": "State", "align": "left"},
    {"name": "detail", "field": "detail", "label": "Detail", "align": "left", **_WIDE},
    {"name": "seq", "field": "seq", "label": "Mutations", "align": "right", **_WIDE},
    {"name": "age", "field": "age", "label": "Last write", "align": "right"},
)
_CELLS: Final = {
    "name": '<a :href="props.row.href">{{ props.row.name }}</a>',
    "state": '<span v-if="props.row.state" class="ts-tag" :class="props.row.tone">{{ props.row.state }}</span>',
    "detail": '<div class="ts-detail ts-muted" :title="props.row.detail"><bdi>{{ props.row.detail }}</bdi></div>',
    "age": '<span class="ts-muted" :title="props.row.time">{{ props.row.age }}</span>',
}
_TOO_OLD: Final = "The nodes run an older version, which cannot count agents by state. Upgrade them to see the states."
_COUNTING: Final = "Still counting: some agents are missing."


class AgentsCard:
    """The list of agents. Its state, prefix and page are in the address, so that Back returns to them."""

    def __init__(self, view: View) -> None:
        self._view = view
        self._state = Activity.__members__.get(view.query.get("state", "").upper())
        self._after = view.query.get("after", "")
        self._earlier: deque[str] = deque(maxlen=limits.EARLIER_PAGES)
        self._next_after = ""
        with card("Agents"):
            self._job = view.keep(self._read, every_s=limits.REFRESH_S)
            self._caveat = muted("")
            with ui.element().classes("ts-counts").props('role=group aria-label="Filter by state"') as self._tiles:
                self._counts = {state: self._draw_count(state) for state in TONES}
            self._search = search_field("Agent name begins with", view.query.get("prefix", ""), self._go_to_start)
            self._table = ui.table(columns=[dict(column) for column in _COLUMNS], rows=[], row_key="name")
            self._table.classes("ts-table").props("flat dense hide-bottom")
            for name, cell in _CELLS.items():
                self._table.add_slot(f"body-cell-{name}", f'<q-td :props="props">{cell}</q-td>')
            self._remark = muted("Loading…").classes("ts-remark")
            with ui.element().classes("ts-row justify-end") as self._pager:
                self._previous = ui.button("Previous", on_click=self._go_back).props("flat dense padding='2px 10px'")
                self._next = ui.button("Next", on_click=self._go_forward).props("flat dense padding='2px 10px'")
        self._caveat.visible = self._table.visible = self._pager.visible = False
        self._mark_state()

    @property
    def _choice(self) -> tuple[Activity | None, str, str]:
        return self._state, (self._search.value or "").strip(), self._after

    def _draw_count(self, state: Activity) -> tuple[ui.button, ui.label]:
        with ui.button(color=None, on_click=partial(self._toggle, state)).props("flat") as button:
            number = ui.label("–").classes("ts-count")  # noqa: RUF001
            ui.label(state.name.capitalize()).classes("text-weight-medium")
            ui.label(_MEANINGS[state]).classes("ts-muted text-caption")
        return button, number

    def _toggle(self, state: Activity) -> None:
        self._state = None if self._state is state else state
        self._mark_state()
        self._go_to_start()

    def _mark_state(self) -> None:
        for state, (button, _) in self._counts.items():
            button.props["aria-pressed"] = "true" if state is self._state else "false"

    def _go_to_start(self) -> None:
        self._earlier.clear()
        self._go("")

    def _go_forward(self) -> None:
        if self._next_after:
            self._earlier.append(self._after)
            self._go(self._next_after)

    def _go_back(self) -> None:
        self._go(self._earlier.pop() if self._earlier else "")

    def _go(self, after: str) -> None:
        self._after, self._next_after = after, ""
        state, prefix, _ = self._choice
        self._view.set_query(state=None if state is None else state.name.lower(), prefix=prefix, after=after)
        self._job.again()

    async def _read(self) -> None:
        choice = self._choice
        page = await read_agents(self._view.client, *choice)
        if choice == self._choice:  # else the next read is already due
            self._show_counts(page)
            self._show_rows(page)
        if not page.is_complete:
            self._job.again()

    def _show_counts(self, page: AgentPage) -> None:
        self._caveat.text = _TOO_OLD if page.counts is None else _COUNTING
        self._caveat.visible = page.counts is None or not page.is_complete
        self._tiles.visible = page.counts is not None
        for state, number in (page.counts or {}).items():
            if state in self._counts:
                label = self._counts[state][1]
                label.text = f"{number:,}"
                label.classes(replace=f"ts-count {TONES[state] if number else 'ts-muted'}")

    def _show_rows(self, page: AgentPage) -> None:
        view = self._view
        rows = [
            {**row, "href": view.href(paths.agent_path(view.namespace, row["name"], list=row.get("list")))}
            for row in page.rows
        ]
        if rows != self._table.rows:
            self._table.rows = rows
        self._table.visible, self._remark.visible = bool(rows), not rows and page.is_complete
        self._remark.text = "No agent matches." if self._choice != (None, "", "") else "This namespace has no agents."
        self._next_after = page.next_after
        self._pager.visible = bool(self._after or page.next_after)
        self._previous.enabled, self._next.enabled = bool(self._after), bool(page.next_after)
