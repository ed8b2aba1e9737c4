"""The overview page of a namespace: its questions, runs, agents and contexts, and the nodes of the cluster."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Mapping, Sequence
from datetime import datetime
from functools import partial
from typing import Final

from msgspec import Struct
from nicegui import ui

from tallystick import (
    Activity,
    AgentSummary,
    Client,
    Denied,
    EndpointStatus,
    Member,
    NodeStatus,
    Question,
    Reason,
    Role,
)
from tallystick._model.question_names import is_hold
from tallystick.errors import REASONS
from tallystick_node.console import limits, paths
from tallystick_node.console.actions import answer_button
from tallystick_node.console.clients import first_items
from tallystick_node.console.formats import STOP_REASONS, ago, clock, count, holder, line, size
from tallystick_node.console.overview_runs import Fleet, draw_schedules
from tallystick_node.console.standing import Standing, read_standings
from tallystick_node.console.view import View
from tallystick_node.console.widgets import (
    JsonValue,
    KeyedRows,
    Notice,
    Tile,
    card,
    link,
    muted,
    search_field,
    text,
    title,
)

_MEANINGS: Final = {
    Activity.WAITING: "for a person",
    Activity.WORKING: "holds a lease",
    Activity.STOPPED: "paused or cut short",
    Activity.IDLE: "holds no lease",
}
_WIDE: Final = {"classes": "ts-wide", "headerClasses": "ts-wide"}
_AGENT_COLUMNS: Final = (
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
_COUNTING: Final = "Still counting: some agents are missing."

_TONES: Final = {
    Activity.WAITING: "ts-warn",
    Activity.WORKING: "ts-busy",
    Activity.STOPPED: "ts-bad",
    Activity.IDLE: "",
}
"""The class of each state, in the order in which they are shown."""

_NODE_COLUMNS: Final = (("node", "Node", "left"), ("role", "Role", "left"), ("lag", "Lag", "right"),
                   ("rate", "Writes/s", "right"), ("used", "Disk", "right"))  # fmt: skip
_ROLE_CELL: Final = """
<q-td :props="props"><span class="ts-tag" :class="props.row.tone">{{ props.row.role }}</span></q-td>
"""
_DISK_CELL: Final = """
<q-td :props="props">{{ props.row.used }}<div class="ts-muted text-caption">{{ props.row.free }}</div></q-td>
"""

_Row = dict[str, str]
_UNKNOWN: Final = {"lag": "–", "rate": "–", "used": "–", "free": ""}  # noqa: RUF001


def overview_page(view: View) -> None:
    """Draw the overview of `view.namespace`. Each part reads by itself, so one that is denied stops no other."""
    _draw_namespaces(view)
    fleet = Fleet(view)
    with ui.element().classes("ts-columns ts-overview"):
        with ui.element().classes("ts-stack"):
            questions, agents = _QuestionsCard(view, fleet.questions), _AgentsCard(view)
        with ui.element().classes("ts-stack"):
            draw_schedules(view)
            contexts = _ContextsCard(view)
            _draw_nodes(view)

    def on_event(_: object) -> None:
        for part in (questions, fleet, agents, contexts):
            part.job.soon()

    view.watch(on_event)


def _draw_namespaces(view: View) -> None:
    """Draw the name of this namespace, and links to the others."""
    with ui.element().classes("ts-row items-baseline"):
        title(view.namespace)
        ui.space()
        links = ui.element("nav").classes("ts-row ts-namespaces").props('aria-label="Other namespaces"')
    with ui.element().classes("hidden"):
        notice = Notice()  # the parts below show the same error
    shown: object = None

    async def read() -> None:
        nonlocal shown
        names, has_more = await first_items(view.client.namespaces(), limits.NAMESPACES)
        others = [name for name in names if name != view.namespace]
        if shown != (others, has_more):
            shown = others, has_more
            with links.clear():
                _draw_others(others, has_more=has_more)

    view.keep(read, every_s=limits.SLOW_REFRESH_S, notice=notice)


def _draw_others(names: list[str], *, has_more: bool) -> None:
    if len(names) > limits.NAMESPACE_LINKS:
        choice = ui.select(
            names,
            label="Other namespace",
            with_input=True,
            new_value_mode="add-unique" if has_more else None,
            on_change=lambda event: ui.navigate.to(paths.overview_path(event.value)),
        )
        choice.props("dense outlined options-dense")
    elif names:
        muted("Other namespaces:")
        for name in names:
            link(name, paths.overview_path(name))


async def _oldest_questions(client: Client) -> tuple[list[Question], bool]:
    """Return the oldest questions and whether there are more. It reads past holds, which would hide the others."""
    limit = limits.QUESTIONS
    while True:
        found, has_more = await first_items(client.questions(limit=limit + 1, holds=True), limit)
        if not has_more or limit >= limits.COUNTED_RUNS or not all(is_hold(each.id) for each in found):
            return found, has_more
        limit *= 10


class _QuestionsCard:
    """The oldest open questions, each with its button."""

    def __init__(self, view: View, tile: Tile) -> None:
        self._view, self._tile = view, tile
        self._ages: dict[tuple[str, str], ui.label] = {}
        with card("Open questions") as self._card:
            ui.link_target("questions")
            self.job = view.keep(self._read, every_s=limits.QUIET_S)
            self._rows = KeyedRows(self._draw)
            self._remark = muted("Loading…").classes("ts-remark")

    async def _read(self) -> None:
        found, has_unread = await _oldest_questions(self._view.client)
        asked = [each for each in found if not is_hold(each.id)]  # Held runs have a tile of their own.
        questions = list({each.key: each for each in found[: limits.QUESTIONS] + asked[: limits.QUESTIONS]}.values())
        has_more = has_unread or len(questions) < len(found)
        standings = await read_standings(self._view, questions)
        self._rows.show({each[0].key: each for each in zip(questions, standings, strict=True)})
        self._ages = {question.key: self._ages[question.key] for question in questions}
        for question in questions:
            self._show_age(question)
        self._remark.text = (
            f'These are the oldest {len(questions)}. "Waiting" below lists every agent that asks.'
            if has_more
            else "No agent waits for an answer."
        )
        self._remark.visible = has_more or not questions
        remark = f"the oldest asked {ago(asked[0].asked)}" if asked else "waiting for an answer"
        self._tile.show(len(asked), remark, "warn", has_more=has_unread)
        self._card.classes(**{"add" if questions else "remove": "ts-asks"})

    def _draw(self, row: tuple[Question, Standing]) -> None:
        question, standing = row
        with ui.element().classes("ts-question"):
            with ui.element().classes("col"):
                with ui.element().classes("ts-row"):
                    link(question.agent, paths.agent_path(self._view.namespace, question.agent, question.branch))
                    self._ages[question.key] = muted("")
                if isinstance(question.value, str):
                    text(question.value, max_chars=limits.QUESTION_CHARS)
                else:
                    JsonValue(question.value, open_levels=0)
                if standing.words:
                    text(standing.words).classes("ts-small ts-warn")
            if not self._view.read_only:
                answer_button(self._view, question)

    def _show_age(self, question: Question) -> None:
        label = self._ages[question.key]
        label.text = f"asked {ago(question.asked)}"
        label.props["title"] = clock(question.asked)


class _AgentsCard:
    """The list of agents. Its state, prefix and page are in the address, so that Back returns to them."""

    def __init__(self, view: View) -> None:
        self._view = view
        self._state = Activity.__members__.get(view.query.get("state", "").upper())
        self._after = view.query.get("after", "")
        self._earlier: deque[str] = deque(maxlen=limits.EARLIER_PAGES)
        self._next_after = ""
        with card("Agents"):
            self.job = view.keep(self._read, every_s=limits.QUIET_S)
            self._caveat = muted(_COUNTING)
            with ui.element().classes("ts-counts").props('role=group aria-label="Filter by state"'):
                self._counts = {state: self._draw_count(state) for state in _TONES}
            self._search = search_field("Agent name begins with", view.query.get("prefix", ""), self._go_to_start)
            self._table = ui.table(columns=[dict(column) for column in _AGENT_COLUMNS], rows=[], row_key="name")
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
        self.job.again()

    async def _read(self) -> None:
        choice = self._choice
        page = await read_agents(self._view.client, *choice)
        if choice == self._choice:  # else the next read is already due
            self._show_counts(page)
            self._show_rows(page)
        if not page.is_complete:
            self.job.again()

    def _show_counts(self, page: _AgentPage) -> None:
        self._caveat.visible = not page.is_complete
        for state, number in page.counts.items():
            if state in self._counts:
                label = self._counts[state][1]
                label.text = f"{number:,}"
                label.classes(replace=f"ts-count {_TONES[state] if number else 'ts-muted'}")

    def _show_rows(self, page: _AgentPage) -> None:
        view = self._view
        rows = [{**row, "href": view.href(paths.agent_path(view.namespace, row["name"]))} for row in page.rows]
        if rows != self._table.rows:
            self._table.rows = rows
        self._table.visible, self._remark.visible = bool(rows), not rows and page.is_complete
        self._remark.text = "No agent matches." if self._choice != (None, "", "") else "This namespace has no agents."
        self._next_after = page.next_after
        self._pager.visible = bool(self._after or page.next_after)
        self._previous.enabled, self._next.enabled = bool(self._after), bool(page.next_after)


class _AgentPage(Struct, frozen=True):
    """A page of agents.

    Attributes:
        next_after: the start of the next page; "" if this is the last.
        is_complete: False while the node is still counting.
    """

    rows: list[dict[str, str]]
    counts: Mapping[Activity, int]
    next_after: str
    is_complete: bool = True


async def read_agents(client: Client, state: Activity | None, prefix: str, after: str) -> _AgentPage:
    """Return the agents with this state and name prefix that sort after `after`."""
    found = await client.overview(state=state, prefix=prefix, after=after, limit=limits.AGENTS)
    rows = [_agent_row(each.name, each.activity, each.seq, each.time, _agent_detail(each)) for each in found.agents]
    return _AgentPage(rows, found.counts, found.next_after, found.is_complete)


def _agent_detail(agent: AgentSummary) -> str:
    if agent.questions:
        return count(agent.questions, "question")
    if agent.stop_reason is None:
        return _held_by(agent.holder)
    return STOP_REASONS[agent.stop_reason] + (f": {line(agent.error)}" if agent.error else "")


def _held_by(name: str) -> str:
    return f"held by {holder(name)}" if name else ""


def _agent_row(name: str, state: Activity, seq: int, time: datetime | None, detail: str) -> dict[str, str]:
    return {
        "name": name,  # nodes accept only printable ASCII
        "state": state.name.lower(),
        "tone": _TONES[state],
        "seq": f"{seq:,}",
        "age": ago(time) if seq and time else "",
        "time": clock(time) if seq and time else "",
        "detail": detail,
    }


class _ContextsCard:
    """The first contexts by name; a search once there are more."""

    def __init__(self, view: View) -> None:
        self._view = view
        with card("Contexts"):
            self.job = view.keep(self._read, every_s=limits.QUIET_S)
            self._search = search_field("Context name begins with", "", self.job.again)
            self._search.visible = False
            self._rows = KeyedRows(self._draw)
            self._remark = muted("Loading…").classes("ts-remark")

    async def _read(self) -> None:
        prefix = self._search.value or ""
        contexts, has_more = await first_items(self._view.client.contexts(prefix=prefix), limits.CONTEXTS)
        self._rows.show({context.name: (context.name, context.actor) for context in contexts})
        self._search.visible |= has_more
        self._remark.visible = has_more or not contexts
        if has_more:
            self._remark.text = f"These are the first {len(contexts)}. Search for others."
        else:
            self._remark.text = "No context has such a name." if prefix else "This namespace has no shared context."

    def _draw(self, context: tuple[str, str]) -> None:
        name, actor = context
        with ui.element().classes("ts-row justify-between"):
            link(name, paths.context_path(self._view.namespace, name))
            if actor:
                muted(f"created by {line(actor, 40)}")


def _draw_nodes(view: View) -> None:
    """Draw the table of the nodes, with their alarms above it."""
    rates = Rates()

    async def read() -> None:
        found = await view.client.statuses(timeout_s=limits.STATUS_TIMEOUT_S)
        statuses = [one.status for one in found if one.status is not None]
        if not statuses:
            errors = [one.error for one in found if one.error is not None]
            raise max(errors, key=lambda error: isinstance(error, Denied))
        alarms.show({sentence: sentence for sentence in node_problems(statuses)})
        rows = node_rows(found, rates.update(statuses, time.monotonic()))
        if rows != table.rows:
            table.rows = rows
        table.visible = legend.visible = True

    with card("Nodes"):
        view.keep(read, every_s=limits.REFRESH_S)
        alarms: KeyedRows[str] = KeyedRows(lambda sentence: text(sentence).classes("ts-bad"))
        columns = [
            {"name": name, "field": name, "label": label, "align": align} for name, label, align in _NODE_COLUMNS
        ]
        table = ui.table(columns=columns, rows=[], row_key="node").classes("ts-table").props("flat dense hide-bottom")
        table.add_slot("body-cell-role", _ROLE_CELL)
        table.add_slot("body-cell-used", _DISK_CELL)
        legend = muted("Lag and writes count entries of the replicated log, of all namespaces.").classes("text-caption")
        table.visible = legend.visible = False


class Rates:
    """Log entries that each node applied per second, between two readings."""

    def __init__(self) -> None:
        self._last: dict[str, tuple[float, int]] = {}

    def update(self, statuses: Sequence[NodeStatus], now_s: float) -> dict[str, float]:
        """Return the rates by node. A node has none at its first reading, and after a restart that took it back."""
        last, self._last = self._last, {status.node_id: (now_s, status.applied_index) for status in statuses}
        return {
            node_id: (index - last[node_id][1]) / (now_s - last[node_id][0])
            for node_id, (_, index) in self._last.items()
            if node_id in last and index >= last[node_id][1] and now_s > last[node_id][0]
        }


def node_rows(found: Sequence[EndpointStatus], rates: dict[str, float]) -> list[_Row]:
    """Return a row for each member, by name."""
    answers = {one.status.node_id: one.status for one in found if one.status is not None}
    silent = {one.endpoint for one in found if one.status is None}
    head = max(status.commit_index for status in answers.values())
    reporter = max(answers.values(), key=lambda status: (status.role is Role.LEADER, status.term))
    members = {member.node_id: member for member in reporter.members}
    return [
        _node_row(answers[node_id], members.get(node_id), head, rates.get(node_id))
        if node_id in answers
        else _row_without_answer(members[node_id], reporter, was_asked=members[node_id].client_endpoint in silent)
        for node_id in sorted({*answers, *members})
    ]


def _node_row(status: NodeStatus, member: Member | None, head: int, rate: float | None) -> _Row:
    return {
        "node": line(status.node_id),
        "role": "learner" if member is not None and member.is_learner else str(status.role),
        "tone": {Role.LEADER: "ts-good", Role.FOLLOWER: ""}.get(status.role, "ts-warn"),
        "lag": f"{max(0, head - status.applied_index):,}",
        "rate": _UNKNOWN["rate"] if rate is None else f"{rate:,.0f}",
        "used": size(status.journal_size_bytes + status.database_size_bytes),
        "free": f"{size(status.disk_free_bytes)} free",
    }


def _row_without_answer(member: Member, reporter: NodeStatus, *, was_asked: bool) -> _Row:
    """A client with a token asks only the endpoints that it was given."""
    if was_asked or not member.connected:
        return {"node": line(member.node_id), "role": "unreachable", "tone": "ts-bad", **_UNKNOWN}
    leads = member.node_id == reporter.leader_id
    return {"node": line(member.node_id), "role": "leader" if leads else "not asked", "tone": "", **_UNKNOWN}


def node_problems(statuses: Sequence[NodeStatus]) -> list[str]:
    """Return a sentence for a missing leader, for nodes of different clusters, and for each alarm."""
    found = []
    if len({status.cluster_id for status in statuses}) > 1:
        found.append("These nodes belong to different clusters. Check the --endpoints of the console.")
    if not any(status.leader_id for status in statuses):
        found.append("The cluster has no leader. Check that more than half of its nodes run.")
    for status in statuses:
        for alarm in status.alarms:
            code = alarm.partition(":")[0]
            advice = REASONS[Reason(code)].advice if code in Reason.__members__ else "`tallystick status` has details."
            why = status.alarm_reasons.get(alarm, "").rstrip(".")
            found.append(f"Node {status.node_id}: {alarm}{f' ({why})' if why else ''}. {advice}")
    return list(dict.fromkeys(found))
