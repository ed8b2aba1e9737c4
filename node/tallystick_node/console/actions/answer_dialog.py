"""The dialog that answers a question."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from nicegui import ui

from tallystick import JSON, Question
from tallystick_node.console import formats, limits
from tallystick_node.console.actions.answers import Answer, Form, Kind, form_for
from tallystick_node.console.actions.dialog import ActionDialog
from tallystick_node.console.actions.refusal import NotSent, parse
from tallystick_node.console.widgets.text import muted, text
from tallystick_node.console.widgets.value import JsonValue


async def answer(question: Question, dialog: ActionDialog) -> str:
    """Show the whole question, and a form that fits it."""
    dialog.title(f"Answer {question.agent}")
    with ui.element().classes("ts-quote"):
        if isinstance(question.value, str):
            text(question.value, max_chars=len(question.value))  # questions have a limit
        else:
            JsonValue(question.value)
    form, sender = form_for(question.response_schema), Answer(dialog.view.client, question)
    if form.kind is Kind.YES_NO:
        choices = {"No": partial(sender.send, False), "Yes": partial(sender.send, True)}  # noqa: FBT003
        muted("The agent continues with your answer. It cannot be taken back.")
        await dialog.ask(choices)
    else:
        value = _draw_form(dialog, form, question.response_schema)
        muted("The agent continues with your answer. It cannot be taken back.")
        await dialog.ask({"Send answer": lambda: sender.send(value())})
    return f"Answered {question.agent}."


def _draw_form(dialog: ActionDialog, form: Form, schema: JSON) -> Callable[[], JSON]:
    if isinstance(schema, dict) and isinstance(description := schema.get("description"), str):
        text(description)
    if form.kind is Kind.CHOICE:
        return _draw_choices(dialog, form.choices)
    if form.kind is Kind.TEXT:
        words = dialog.field("Answer", rows=4)
        return lambda: words.value or ""
    typed = dialog.field("Answer as JSON", form.start, rows=6, mono=True)
    muted("It must fit this schema:")
    JsonValue(schema, open_levels=3)
    return lambda: parse(typed.value or "")


def _draw_choices(dialog: ActionDialog, choices: tuple[JSON, ...]) -> Callable[[], JSON]:
    labels = [formats.line(each, limits.TEXT_CHARS) for each in choices if isinstance(each, str) and each.strip()]
    if len(labels) < len(choices):  # as JSON, or "1" and 1 would look alike
        labels = [formats.brief(each, limits.TEXT_CHARS) for each in choices]
    options = dialog.options("Answer", labels)

    def chosen() -> JSON:
        if options.value is None:
            raise NotSent("Choose an answer.")
        return choices[int(options.value)]

    return chosen
