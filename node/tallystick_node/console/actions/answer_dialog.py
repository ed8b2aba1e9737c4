"""Answer a question: the dialog, the form that fits the question, and the sending of the answer."""

from __future__ import annotations

import enum
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Final, cast

from nicegui import ui

from tallystick import JSON, Client, Question, Reason, Refused, Undecided
from tallystick._model.question_names import is_hold
from tallystick.json_text import to_text
from tallystick_node.console import formats, limits
from tallystick_node.console.actions.dialog import ActionDialog
from tallystick_node.console.actions.refusal import NotSent, parse
from tallystick_node.console.widgets import JsonValue, muted, text

_CAUSE: Final = "console:answer"

_EMPTY: Final[dict[str, JSON]] = {"string": "", "array": [], "object": {}}


async def answer(question: Question, dialog: ActionDialog) -> str:
    """Show the whole question, and a form that fits it."""
    dialog.title(f"Answer {question.agent}")
    with ui.element().classes("ts-quote"):
        if isinstance(question.value, str):
            text(question.value, max_chars=len(question.value))  # questions have a limit
        else:
            JsonValue(question.value)
    form, sender = form_for(question.response_schema), Answer(dialog.view.client, question)
    if is_hold(question.id):
        text(
            "With “keep”, the run uses the stored results although the arguments differ. With “repeat”, it makes the "
            "new call, which can repeat an effect, or leaves out the stored call that the code no longer makes. An "
            "answer with a name is about that stored call alone."
        )
        form = _Form(Kind.CHOICE, tuple(_choices(cast("dict[str, JSON]", question.response_schema))))
    if form.kind is Kind.YES_NO:
        choices = {"No": partial(sender.send, False), "Yes": partial(sender.send, True)}  # noqa: FBT003
        muted("The agent continues with your answer. It cannot be taken back.")
        await dialog.ask(choices)
    else:
        value = _draw_form(dialog, form, question.response_schema)
        muted("The agent continues with your answer. It cannot be taken back.")
        await dialog.ask({"Send answer": lambda: sender.send(value())})
    return f"Answered {question.agent}."


def _draw_form(dialog: ActionDialog, form: _Form, schema: JSON) -> Callable[[], JSON]:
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


class Kind(enum.Enum):
    """The kinds of forms."""

    YES_NO = enum.auto()
    CHOICE = enum.auto()
    TEXT = enum.auto()
    JSON = enum.auto()


@dataclass(frozen=True, slots=True)
class _Form:
    """A form with its choices, or with the JSON text that it begins with."""

    kind: Kind
    choices: tuple[JSON, ...] = ()
    start: str = ""


def form_for(schema: JSON) -> _Form:
    """Return the form for a response schema. The answer is checked against the whole schema when it is sent."""
    if schema is None:
        return _Form(Kind.YES_NO)
    if not isinstance(schema, dict):
        return _Form(Kind.JSON)
    choices = _choices(schema)
    if 0 < len(choices) <= limits.CHOICES:
        return _Form(Kind.CHOICE, tuple(choices))
    if schema.get("type") == "boolean":
        return _Form(Kind.YES_NO)
    if schema.get("type") == "string":
        return _Form(Kind.TEXT)
    return _Form(Kind.JSON, start=_start(schema))


def _choices(schema: dict[str, JSON]) -> list[JSON]:
    if "const" in schema:
        return [schema["const"]]
    if isinstance(listed := schema.get("enum"), list):
        return listed
    options = schema.get("oneOf", schema.get("anyOf"))
    if not isinstance(options, list):
        return []
    found = [_choices(each) if isinstance(each, dict) else [] for each in options]
    return [choice for each in found for choice in each] if all(found) else []


def _start(schema: dict[str, JSON]) -> str:
    """Return an object with the required keys, without deciding anything for the person."""
    required, properties = schema.get("required", []), schema.get("properties")
    if not (isinstance(required, list) and isinstance(properties, dict)):
        return ""
    start: dict[str, JSON] = {}
    for key in map(str, required):
        member = properties.get(key)
        start[key] = _EMPTY.get(str(member.get("type"))) if isinstance(member, dict) else None
    return to_text(start)


class Answer:
    """The answer to a question as it was shown. The nodes accept one answer, however often it is sent."""

    def __init__(self, client: Client, question: Question) -> None:
        self._client, self._question = client, question
        self._may_be_sent = False

    async def send(self, value: JSON) -> None:
        """Answer the question.

        Raises:
            NotSent: it is not open any more, or the agent now asks something else under its id.
            Invalid: the value does not fit.
        """
        shown = self._question
        found = [each async for each in self._client.questions(agent=shown.agent, holds=True) if each.id == shown.id]
        if not found:
            raise self._ended()
        if found[0].tag != shown.tag:
            raise NotSent("The agent has replaced this question. Nothing was sent. Close this, and read the new one.")
        try:
            await self._client.answer(shown, value, cause=_CAUSE)
        except Undecided:
            self._may_be_sent = True
            raise
        except Refused as error:
            if error.reason in (Reason.QUESTION_ANSWERED, Reason.QUESTION_NOT_FOUND):
                raise self._ended() from error
            raise

    def _ended(self) -> NotSent:
        if self._may_be_sent:
            return NotSent("The question is not open any more, probably by your first attempt. Nothing more was sent.")
        return NotSent("The question was answered or withdrawn meanwhile. Your answer was not sent.")
