"""The form that fits a question, and the sending of its answer."""

from __future__ import annotations

import enum
from dataclasses import dataclass
from typing import Final

from tallystick import JSON, Client, Question, Reason, Refused, Undecided
from tallystick.json_text import to_text
from tallystick_node.console import limits
from tallystick_node.console.actions.refusal import NotSent

CAUSE: Final = "console:answer"

_EMPTY: Final[dict[str, JSON]] = {"string": "", "array": [], "object": {}}


class Kind(enum.Enum):
    """The kinds of forms."""

    YES_NO = enum.auto()
    CHOICE = enum.auto()
    TEXT = enum.auto()
    JSON = enum.auto()


@dataclass(frozen=True, slots=True)
class Form:
    """A form with its choices, or with the JSON text that it begins with."""

    kind: Kind
    choices: tuple[JSON, ...] = ()
    start: str = ""


def form_for(schema: JSON) -> Form:
    """Return the form for a response schema. The answer is checked against the whole schema when it is sent."""
    if schema is None:
        return Form(Kind.YES_NO)
    if not isinstance(schema, dict):
        return Form(Kind.JSON)
    choices = _choices(schema)
    if 0 < len(choices) <= limits.CHOICES:
        return Form(Kind.CHOICE, tuple(choices))
    if schema.get("type") == "boolean":
        return Form(Kind.YES_NO)
    if schema.get("type") == "string":
        return Form(Kind.TEXT)
    return Form(Kind.JSON, start=_start(schema))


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
        found = [each async for each in self._client.questions(agent=shown.agent) if each.id == shown.id]
        if not found:
            raise self._ended()
        if found[0].asked_unix_ms != shown.asked_unix_ms or not found[0].is_same(shown):
            raise NotSent("The agent has replaced this question. Nothing was sent. Close this, and read the new one.")
        try:
            await self._client.answer(shown.id, value, agent=shown.agent, cause=CAUSE)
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
