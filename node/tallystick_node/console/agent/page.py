"""The agent page: its frame, and the controls that select a point."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from typing import Final

from nicegui import ui

from tallystick import DeletedEvent, Denied, Event, LeaseChange, NotFound, Question, TimelineStep
from tallystick._model.owned_names import prefix_of_questions
from tallystick_node.console import formats, limits, nicegui_internals, paths, rights
from tallystick_node.console.actions import agent_actions, answer_button
from tallystick_node.console.actions.dialog import drop_dialog
from tallystick_node.console.agent import lists, point_parts, runs
from tallystick_node.console.agent.knowledge import KnowledgePart
from tallystick_node.console.agent.log_reads import Head, take
from tallystick_node.console.agent.points import Selection, find_point, why_no_state
from tallystick_node.console.agent.rows import Pages, Row, Rows, icon_button
from tallystick_node.console.agent.runs_tab import RunsTab
from tallystick_node.console.agent.timeline import Chart
from tallystick_node.console.agent.visit import Visit
from tallystick_node.console.standing import Standing, read_standings
from tallystick_node.console.view import View
from tallystick_node.console.widgets import Notice, card, link, muted, status_tag, tag, text, title

type Part = Callable[[Visit, Callable[[], bool]], object]
"""Draws the content of a tab. It reads only while its second argument returns true."""

_LISTS: Mapping[str, Part] = {
    "Mutations": lists.LogList,
    "Steps": lists.StepList,
    "Checkpoints": lists.CheckpointList,
    "Leases": partial(lists.plain_list, read=lists.lease_rows, empty="No lease was acquired."),
    "Branches": partial(lists.plain_list, read=lists.branch_rows, empty=""),
}
_DETAILS: Mapping[str, Part] = {
    "State": point_parts.state_part,
    "Difference": point_parts.DifferencePart,
    "Knew": KnowledgePart,
    "Writers": point_parts.WritersPart,
}
_OF_THE_LOG: Final = frozenset({"seq", "base", "base_branch", "zoom", "list", "show"})
"""An address with one of these parameters and without `tab` opens the log."""


def agent_page(view: View) -> None:
    """Draw the agent of the address that `paths.agent_path` makes, with `tab`, `run`, `seq` and `base`."""
    view.is_sent_with_content = True
    visit = Visit(view)
    with ui.element().classes("ts-row"):
        title(visit.agent.name)
        status = ui.element().classes("ts-row")
        with ui.element().classes("ts-row ts-at-end") as actions:
            agent_actions(view, visit.agent, lambda: visit.selection.seq)
    _follow_head(visit, lambda: (status, actions, main))
    _questions(visit)
    with ui.element().classes("ts-stack") as main:
        with ui.tabs().classes("ts-tabs").props("dense align=left narrow-indicator breakpoint=0") as tabs:
            ui.tab("runs", "Runs")
            ui.tab("log", "Log")
        problems, body = ui.element().classes("ts-problems"), ui.element().classes("ts-stack")
    tabs.value = "log" if _is_log(view.query) else "runs"
    runs_tab: RunsTab | None = None

    def draw_tab() -> None:
        nonlocal runs_tab
        if runs_tab is not None:
            runs_tab.close()
        with body.clear():
            runs_tab = RunsTab(visit) if str(tabs.value) == "runs" else None
            if runs_tab is None:
                _log_tab(visit)
        visit.drop_deleted_parts()

    def draw_all() -> None:
        drop_dialog(view)
        with status.clear():
            _status(visit)
        with problems.clear():
            _follow_doing(visit)
        draw_tab()

    def on_tab() -> None:
        view.set_query(tab=str(tabs.value))
        if str(tabs.value) == "runs":  # The buttons must not act on a point that isn't shown.
            visit.selection = Selection()
            view.set_query(**visit.selection.to_query())
        draw_tab()

    if _is_log(view.query):
        nicegui_internals.preload_charts()
    tabs.on_value_change(on_tab)
    visit.on_forget = draw_all
    draw_all()
    status.visible = actions.visible = main.visible = False


def _log_tab(visit: Visit) -> None:
    """Draw the parts that show the log."""
    with card().props('aria-label="Timeline"'):
        Chart(visit, _point_controls(visit))
    with ui.element().classes("ts-columns ts-halves"):
        with card().props('aria-label="Lists"'):
            _tabs(visit, "list", _LISTS)
        with card().props('aria-label="Selected point"'):
            _point(visit)


def _follow_doing(visit: Visit) -> None:
    """Read the agent's status and runs after each change, and regularly, since a queue changes without events."""
    view, agent = visit.view, visit.agent
    recent: tuple[object, list[TimelineStep]] = None, []

    async def read() -> None:
        nonlocal recent
        if (head := visit.head) is None:
            return
        if recent[0] != (key := (head.branch.hash, head.oldest)):
            recent = key, await runs.read_recent_steps(agent, head.seq)
        caller = await view.caller()
        visit.rights = frozenset(
            each for each in ("write", "send") if rights.may(caller, each, view.namespace, agent.name)
        )
        visit.doing = await runs.read_doing(agent, head, recent[1], visit.questions)
        visit.doing_reads += 1
        visit.changed()

    visit.keep_doing(read)


def _follow_head(visit: Visit, parts: Callable[[], tuple[ui.element, ...]]) -> None:
    """Read the extent of the log after each event, and show the parts while it exists."""
    agent = visit.agent

    async def read() -> None:
        try:
            await visit.read_head()
        except NotFound:
            visit.forget()
        except Denied:
            visit.forget()
            missing.visible = False
            raise
        finally:
            for part in parts():
                part.visible = visit.head is not None
        missing.visible = visit.head is None

    def on_event(event: Event | None) -> None:
        if isinstance(event, DeletedEvent):  # It may have a new log by the next read.
            visit.forget()
        job.soon()

    job = visit.view.keep(read, every_s=limits.QUIET_S)
    job.notice.classes("ts-first")  # hides the same error of other parts
    visit.view.watch(on_event, agent=agent.name)
    with card() as missing:
        subject = "agent" if agent.branch == "main" else f"branch, {formats.line(agent.branch)},"
        text(f"This {subject} was deleted, or has written nothing yet. It appears here once it has a log.")
        if agent.branch != "main":
            link("Show the branch main", _path_of_branch(visit, "main"))
        link("Show all agents", paths.overview_path(agent.namespace))
    missing.visible = False


def _path_of_branch(visit: Visit, branch: str) -> str:
    """Return the address of another branch, with the tab that is shown."""
    tab = "log" if _is_log(visit.view.query) else None
    return paths.agent_path(visit.agent.namespace, visit.agent.name, branch, tab=tab)


def _is_log(query: Mapping[str, str]) -> bool:
    return query["tab"] == "log" if "tab" in query else bool(_OF_THE_LOG & query.keys())


def _status(visit: Visit) -> None:
    """Draw the agent's status, the choice of the branch, and the lease."""
    agent = visit.agent
    status = ui.element().classes("ts-row").props('role=status aria-label="Status"')

    async def draw_status(_: Head) -> None:
        with status.clear():
            if visit.doing is not None:
                status_tag(visit.doing.status).classes("ts-large")
                if visit.doing.why:
                    text(visit.doing.why)

    visit.follow(lambda: visit.doing and (visit.doing.status, visit.doing.why), draw_status)
    branch = ui.select([agent.branch], label="Branch", value=agent.branch).props("dense outlined options-dense")
    branch.classes("ts-field")
    branch.on_value_change(lambda event: ui.navigate.to(_path_of_branch(visit, event.value)))
    lease = ui.element().classes("ts-row")

    async def draw(head: Head) -> None:
        branch.set_options([each.name for each in head.branches])
        branch.visible = len(head.branches) > 1
        with lease.clear():
            if head.lease.change in (LeaseChange.ACQUIRED, LeaseChange.EXPIRED):
                tag("lease held") if head.lease.is_held else tag("lease expired", "bad")
                muted(f"{formats.holder(head.lease.holder, 60)}, since {formats.clock(head.lease.since)}")

    visit.follow(lambda: visit.head and (visit.head.lease, [each.name for each in visit.head.branches]), draw)


def _questions(visit: Visit) -> None:
    """Draw the open questions of all branches. An agent may ask before it has a log."""
    pages = Pages()

    def row(question: Question, standing: Standing) -> Row:
        value = question.value
        words = value if isinstance(value, str) else formats.whole(value)
        note = f"Asked {formats.clock(question.asked)}" + (
            "" if question.branch == "main" else f" on {question.branch}"
        )
        note += f". {standing.words}" if standing.words else ""
        return Row(words, note, identity=question.id, extra=partial(answer_button, visit.view, question))

    async def read() -> None:
        oldest = visit.view.client.questions(agent=visit.agent.name, limit=limits.AGENT_ITEMS, holds=True)
        try:
            questions = await take(oldest, limits.AGENT_ITEMS)
        except Denied:
            rows.show([], "")
            box.visible = False
            raise
        shown = questions[pages.window(len(questions))]
        standings = await read_standings(visit.view, shown)
        pages.show(rows, [*map(row, shown, standings, strict=True)], len(questions), empty="")
        box.visible = bool(questions)
        if questions != visit.questions:
            visit.questions = questions
            visit.has_news()

    def turn(direction: int) -> None:
        pages.turn(direction)
        job.again()

    async def read_again(_: Head) -> None:
        if visit.questions:
            job.soon()

    job = visit.view.keep(read, every_s=limits.QUIET_S)
    visit.follow(lambda: visit.doing and [(run.status, run.why) for run in visit.doing.runs], read_again)
    visit.view.watch(lambda _: job.soon(), prefix=prefix_of_questions(visit.agent.name))
    with card("Open questions").classes("ts-asking") as box:
        rows = Rows(visit.select, turn)
    box.visible = False


def _point_controls(visit: Visit) -> ui.element:
    """Draw the buttons and the field that select a point. Return the place for the buttons of the chart."""

    def move(by: int) -> None:
        if (head := visit.head) is not None:
            visit.select(min(max(visit.seq + by, head.oldest), head.seq))

    async def go_to() -> None:
        if visit.head is not None:
            with problem.catching():
                visit.select(await find_point(visit.agent, visit.head, field.value or ""))

    async def draw(_: Head) -> None:
        is_live = visit.selection.seq is None
        live.visible, follow.visible = is_live, not is_live
        problem.clear()

    with ui.element().classes("ts-row"):
        field = ui.input("Go to", placeholder="seq, checkpoint, time").props("dense outlined stack-label")
        field.classes("ts-field").on("keydown.enter", go_to)
        icon_button("arrow_back", "Select the mutation before", lambda: move(-1))
        icon_button("arrow_forward", "Select the next mutation", lambda: move(1))
        live = tag("at the end").classes("ts-live")
        follow = ui.button("Follow the end", on_click=lambda: visit.select(None)).props("flat dense")
        place = ui.element().classes("ts-row no-wrap q-ml-auto")
    problem = Notice()
    visit.follow(lambda: visit.selection, draw)
    return place


def _point(visit: Visit) -> None:
    """Draw the selected point, or the reason why the log doesn't have it."""

    async def read(head: Head) -> None:
        reason = why_no_state(head, visit.seq)
        problem.show(f"{reason} Select another point.") if reason else problem.clear()
        await visit.read_point(head)
        content.visible = not reason

    problem = Notice()
    visit.follow(lambda: (visit.head, visit.seq), read)
    with ui.element().classes("ts-facts") as content:
        point_parts.mutation_part(visit)
        _tabs(visit, "show", _DETAILS)


def _tabs(visit: Visit, parameter: str, parts: Mapping[str, Part]) -> None:
    """Draw tabs whose choice is a parameter of the address."""
    names = [name.lower() for name in parts]
    wanted = visit.view.query.get(parameter, "difference" if visit.selection.is_comparison else "")
    with ui.tabs().classes("ts-tabs") as tabs:
        tabs.props("dense align=left narrow-indicator breakpoint=0")
        for name in parts:
            ui.tab(name.lower(), name)
    tabs.value = wanted if wanted in names else names[0]

    def on_change() -> None:
        visit.view.set_query(**{parameter: str(tabs.value)})
        visit.changed()

    def is_shown(name: str) -> bool:
        return str(tabs.value) == name

    tabs.on_value_change(on_change)
    with ui.tab_panels(tabs, value=tabs.value, animated=False).classes("ts-panels"):
        for name, part in zip(names, parts.values(), strict=True):
            with ui.tab_panel(name):
                part(visit, partial(is_shown, name))
