"""The tab "Runs": one run in detail, the list of all, and the agent's conversation or state."""

from __future__ import annotations

from contextlib import suppress
from typing import Final

from nicegui import ui

from tallystick import NotFound
from tallystick._model.json import to_time
from tallystick._model.thread_names import THREADS, prefix_of_thread
from tallystick_node.console import formats, limits, paths
from tallystick_node.console.agent.conversation import ConversationBox
from tallystick_node.console.agent.log_reads import Head, read_mutation
from tallystick_node.console.agent.rows import Pages, Row, Rows, member
from tallystick_node.console.agent.run_card import RunCard
from tallystick_node.console.agent.runs import Run, current, of_workflow
from tallystick_node.console.agent.visit import Visit
from tallystick_node.console.widgets import TONES, JsonValue, card, folded, heading, link, muted
from tallystick_node.console.workflows import read_details

_NO_RUNS: Final = "This agent has no runs or steps. The tab Log shows its mutations."


class RunsTab:
    """Shows the run that the address names, or else the one that matters now."""

    def __init__(self, visit: Visit) -> None:
        self._visit, self._pages = visit, Pages(limits.RUN_ROWS)
        self._card: tuple[str, RunCard] | None = None
        self._chosen = visit.view.query.get("run", "")
        with ui.element().classes("ts-columns ts-runs"):
            with card().props('aria-label="Run"'):
                visit.follow(lambda: visit.doing and visit.doing_reads, self._show_run)
                self._box = ui.element().classes("ts-stack")
            with ui.element().classes("ts-stack"):
                with card("Runs") as self._list:
                    visit.follow(lambda: visit.doing and (visit.doing_reads, self._pages.start), self._show_list)
                    self._total = muted("")
                    self._rows = Rows(visit.select, self._turn)
                with card().props('aria-label="State"'):
                    self._draw_state()
        self._list.visible = False

    def close(self) -> None:
        """End the stream of the run that is shown."""
        if self._card is not None:
            self._card[1].close()
        self._card = None

    @property
    def _has_graph(self) -> bool:
        return bool(self._visit.doing and self._visit.doing.graph_seq)

    def _turn(self, direction: int) -> None:
        self._pages.turn(direction)
        self._visit.changed()

    def _listed(self) -> Run | None:
        runs = self._visit.doing.runs if self._visit.doing else []
        return next((run for run in runs if run.key == self._chosen), None) if self._chosen else current(runs)

    async def _show_run(self, head: Head) -> None:
        visit, run = self._visit, self._listed()
        if run is None and self._chosen:  # It may be older than those in the list.
            run = of_workflow((await read_details(visit.view.client, visit.agent.name, self._chosen)).info, ())
        if self._box.is_deleted:
            return
        if run is None or self._card is None or self._card[0] != run.key:
            self.close()
            with self._box.clear():
                if run is None:
                    muted(_NO_RUNS).classes("ts-no-runs")
                    return
                self._card = run.key, RunCard(visit, run)
        await self._card[1].show(run, head)

    async def _show_list(self, _: Head) -> None:
        if (doing := self._visit.doing) is None:
            return
        self._list.visible = bool(doing.runs)
        self._total.text = f"In all: {formats.usage(doing.usage)}"
        self._total.visible = bool(doing.usage)
        shown = self._listed()
        rows = [self._row(run, is_current=run is shown) for run in doing.runs[self._pages.window(len(doing.runs))]]
        remark = "Older runs are left out, also of the sums." if doing.has_more else ""
        self._pages.show(self._rows, rows, len(doing.runs), empty="", remark=remark)

    def _row(self, run: Run, *, is_current: bool) -> Row:
        agent = self._visit.agent
        has_begun = run.info is None or run.info.started is not None
        took = formats.duration(run.ended_ms - run.begun_ms) if run.ended_ms and has_begun else ""
        facts = formats.clock(to_time(run.begun_ms)), took, formats.usage(run.info.usage) if run.info else ""
        path = paths.agent_path(agent.namespace, agent.name, agent.branch, run=run.key)
        note, tone = " · ".join(filter(None, facts)), TONES.get(run.status, "")
        return Row(run.title, note, tag=run.status, tone=tone, path=path, is_current=is_current)

    def _draw_state(self) -> None:
        visit = self._visit

        async def draw(head: Head) -> None:
            state = (await visit.agent.read(seq=head.seq)).state
            is_conversation = await conversation.show(visit.agent, state, head.seq)
            if not plain.is_deleted:
                plain.visible, stored.visible = (
                    not is_conversation and bool(state or not self._has_graph),
                    is_conversation,
                )
                value.set({} if is_conversation else state)
                stored_value.set(state if is_conversation else {})

        visit.follow(lambda: visit.head and (visit.head.branch.hash, self._has_graph), draw)
        self._draw_thread()
        conversation = ConversationBox()
        with folded("Stored state") as stored:
            stored_value = JsonValue({}, open_levels=0)
        with ui.element().classes("ts-facts") as plain:
            heading("State")
            value = JsonValue({})
        plain.visible = stored.visible = False

    def _draw_thread(self) -> None:
        """A graph keeps its conversation in the agent of its thread."""
        visit = self._visit
        shown: tuple[str, int] | None = None

        async def draw(_: Head) -> None:
            nonlocal shown
            begun = await read_mutation(visit.agent, visit.doing.graph_seq) if visit.doing else None
            found = None
            match begun and member(begun, "result"):
                case [str(thread_id), *_]:
                    thread = visit.view.client.agent(f"{prefix_of_thread(THREADS, thread_id)}graph")
                    with suppress(NotFound):  # It may have no checkpoint yet, or a saver with a prefix of its own.
                        found = thread.name, (await thread.read(paths=())).seq
                    if found and found != shown:
                        await conversation.show(thread, (await thread.read(seq=found[1])).state, found[1])
                        with address.clear():
                            link(thread.name, paths.agent_path(visit.view.namespace, thread.name))
            if found is None and shown is not None:
                await conversation.show(visit.agent, None, 0)
                address.clear()
            shown = found

        visit.follow(lambda: visit.doing_reads if self._has_graph else None, draw)
        conversation, address = ConversationBox(), ui.element().classes("ts-problems ts-small")
