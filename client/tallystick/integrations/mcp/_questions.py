"""Tools for the open questions of agents."""

from __future__ import annotations

from collections.abc import AsyncGenerator
from typing import Final

from pydantic import Field

from tallystick._model.binary import from_stored, to_stored
from tallystick.errors import Invalid, NotFound, Reason, Undecided
from tallystick.integrations.mcp._pages import list_page, part_at, time_text, value_page
from tallystick.integrations.mcp._tool import Arguments, Limit, Offset, Pointer, Record, Service, Tool, ToolError, Value
from tallystick.runs.questions import Question

_UNDECIDED: Final = "The answer may have been stored. Repeat the call: a question is answered only once."


class ListQuestions(Arguments):
    agent: str | None = Field(default=None, description="Only questions of this agent.")
    after: str = Field(default="", description="Only to continue: the value of `next`.")
    limit: Limit = 50


async def list_questions(service: Service, given: ListQuestions) -> Record:
    """List the questions that agents have asked people and wait for, oldest first.

    An answer must fit `response_schema`. Members in `omitted` were too large: use read_question.
    """
    # Not by an offset, which would skip questions once earlier ones are answered.
    found = {_place(each): each async for each in service.client.questions(agent=given.agent)}
    places = sorted(place for place in found if place > given.after)

    async def records() -> AsyncGenerator[Record]:
        for place in places:
            yield _record(found[place])

    page = await list_page("questions", records(), given.limit, service.chars, lambda _: {})
    return page | {"next": {"after": places[len(page["questions"]) - 1]}} if "next" in page else page


def _place(question: Question) -> str:
    return f"{question.asked_unix_ms:015} {question.agent} {question.id}"


def _record(question: Question) -> Record:
    schema = {"type": "boolean"} if question.response_schema is None else question.response_schema
    return {
        "id": question.id,
        "agent": question.agent,
        "tag": question.tag,
        "asked": time_text(question.asked),
        "question": to_stored(question.value),
        "response_schema": to_stored(schema),
    }


class OfQuestion(Arguments):
    id: str = Field(description="Id of the question.")
    agent: str | None = Field(default=None, description="The agent that asks; needed if several use this id.")


class ReadQuestion(OfQuestion):
    path: Pointer = ""
    offset: Offset = 0


async def read_question(service: Service, given: ReadQuestion) -> Record:
    """Read one question of list_questions, or a part of it such as /question, in pages."""
    found = [each async for each in service.client.questions(agent=given.agent) if each.id == given.id]
    if not found:
        raise NotFound(f"there is no open question with the id {given.id!r}", reason=Reason.QUESTION_NOT_FOUND)
    if len(found) > 1:
        raise Invalid(f"several agents ask a question with the id {given.id!r}: name the agent too")
    return value_page(part_at(_record(found[0]), given.path), given.offset, service.chars)


class AnswerQuestion(OfQuestion):
    answer: Value = Field(description="A value that fits the question's response_schema.")
    tag: str | None = Field(default=None, description="Always pass the listed tag: a later question may reuse the id.")


async def answer_question(service: Service, given: AnswerQuestion) -> Record:
    """Answer an open question. The agent acts on the answer, which cannot be changed.

    Questions are meant for people: answer only as the user has instructed you.
    """
    try:
        await service.client.answer(given.id, from_stored(given.answer), agent=given.agent, tag=given.tag)
    except Undecided as error:
        raise ToolError(error, _UNDECIDED) from error
    return {"answered": given.id}


TOOLS: Final = (
    Tool(list_questions),
    Tool(read_question),
    Tool(answer_question, writes=True, destroys=True, flag="answer"),
)
