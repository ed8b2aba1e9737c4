"""The open questions of a namespace."""

from __future__ import annotations

from nicegui import ui

from tallystick import Question
from tallystick_node.console import limits, paths
from tallystick_node.console.actions import answer_button
from tallystick_node.console.formats import ago, clock
from tallystick_node.console.overview.first_items import first_items
from tallystick_node.console.view import View
from tallystick_node.console.widgets.keyed_rows import KeyedRows
from tallystick_node.console.widgets.text import card, link, muted, text
from tallystick_node.console.widgets.value import JsonValue


class QuestionsCard:
    """The oldest open questions, each with its button."""

    def __init__(self, view: View) -> None:
        self._view = view
        self._ages: dict[tuple[str, str], ui.label] = {}
        with card("Open questions") as self._card:
            view.keep(self._read, every_s=limits.REFRESH_S)
            self._rows = KeyedRows(self._draw)
            self._remark = muted("Loading…").classes("ts-remark")

    async def _read(self) -> None:
        oldest = self._view.client.questions(limit=limits.QUESTIONS + 1)
        questions, has_more = await first_items(oldest, limits.QUESTIONS)
        self._rows.show({question.key: question for question in questions})
        self._ages = {question.key: self._ages[question.key] for question in questions}
        for question in questions:
            self._show_age(question)
        self._remark.text = (
            f'These are the oldest {len(questions)}. "Waiting" below lists every agent that asks.'
            if has_more
            else "No agent waits for an answer."
        )
        self._remark.visible = has_more or not questions
        self._card.classes(**{"add" if questions else "remove": "ts-asks"})

    def _draw(self, question: Question) -> None:
        with ui.element().classes("ts-question"):
            with ui.element().classes("col"):
                with ui.element().classes("ts-row"):
                    link(question.agent, paths.agent_path(self._view.namespace, question.agent, question.branch))
                    self._ages[question.key] = muted("")
                if isinstance(question.value, str):
                    text(question.value, max_chars=limits.QUESTION_CHARS)
                else:
                    JsonValue(question.value, open_levels=0)
            if not self._view.read_only:
                answer_button(self._view, question)

    def _show_age(self, question: Question) -> None:
        label = self._ages[question.key]
        label.text = f"asked {ago(question.asked)}"
        label.props["title"] = clock(question.asked)
