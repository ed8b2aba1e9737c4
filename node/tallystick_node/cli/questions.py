"""`tallystick questions` and `tallystick answer`: the open questions of agents to people."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Sequence
from contextlib import suppress
from decimal import Decimal

import click

from tallystick import JSON, Client, Invalid, Question
from tallystick._common.printable import one_line
from tallystick._model import json_records
from tallystick._model.question_names import YES_AND_NO
from tallystick.runs.questions import check_answer, why_unfit
from tallystick_node.cli.connection import Connection, complete_agent, connection_options
from tallystick_node.cli.output import cell, compact_json, console, table, time_cell, write_json

_YES_NO = {"yes": True, "y": True, "true": True, "no": False, "n": False, "false": False}
_WIDTH = 100


@click.command()
@click.option("--agent", metavar="AGENT", shell_complete=complete_agent, help="Only questions of this agent.")
@click.option("--follow", "-f", is_flag=True, help="Keep printing new questions until Ctrl-C.")
@connection_options
def questions(connection: Connection, agent: str | None, *, follow: bool) -> None:
    """List the open questions of agents, oldest first.

    Use `tallystick answer` to answer a question. With --json, each question is one line of JSON.
    """
    asyncio.run(_list(connection, agent, follow=follow))


async def _list(connection: Connection, agent: str | None, *, follow: bool) -> None:
    async with connection.open() as client:
        if connection.as_json or follow:
            async for question in client.questions(agent=agent, follow=follow):
                if connection.as_json:
                    write_json(json_records.question(question), indent=False)
                else:
                    _show([question], has_head=False)
            return
        _show([question async for question in client.questions(agent=agent)])


def _show(found: Sequence[Question], *, has_head: bool = True) -> None:
    rows = [
        [
            cell(each.id),
            cell(each.agent),
            time_cell(each.asked),
            *map(cell, (_text(each.value), _accepts(each) + _problem(each), each.tag)),
        ]
        for each in found
    ]
    made = table(("id", "agent", "asked", "question", "answer", "tag"), rows)
    made.show_header = has_head
    console().print(made)


def _text(value: JSON) -> str:
    return value if isinstance(value, str) else compact_json(value, _WIDTH)


def _problem(question: Question) -> str:
    return f"; the last answer was dropped: {question.problem}" if question.problem else ""


def _accepts(question: Question) -> str:
    if (schema := question.response_schema) is None:
        return "yes or no"
    if isinstance(schema, dict) and schema.keys() == {YES_AND_NO}:
        return "yes, no or any other value"
    return compact_json(schema, _WIDTH)


@click.command()
@click.argument("question", metavar="ID")
@click.argument("value")
@click.option(
    "--agent", metavar="AGENT", shell_complete=complete_agent, help="The agent that asks, if several use this id."
)
@click.option("--tag", metavar="TAG", help="The tag of the question. It is required if an earlier one had the same ID.")
@connection_options
def answer(connection: Connection, question: str, value: str, agent: str | None, tag: str | None) -> None:
    """Answer an open question of an agent.

    `tallystick questions` shows the ID of each question and which answers it accepts. For a yes-or-no question, VALUE
    is `yes` or `no`. For any other question, it is text or JSON. If an earlier question has had the same ID, pass
    the tag that is listed with the new one.

    \b
    Examples:
      tallystick answer ID yes
      tallystick answer ID yes --tag TAG
      tallystick answer ID '{"amount": 30}'
    """
    asyncio.run(_answer(connection, question, value, agent, tag))


async def _answer(
    connection: Connection, question_id: str, text: str, agent: str | None, tag: str | None = None
) -> None:
    async with connection.open() as client:
        value = await _value(client, question_id, text, agent)
        await client.answer(question_id, value, agent=agent, tag=tag)
    if connection.as_json:
        write_json({"id": question_id, "answer": value})
    else:
        click.echo(one_line(f"answered {question_id}: {_text(value)}"))


async def _value(client: Client, question_id: str, text: str, agent: str | None) -> JSON:
    """Return the text as the kind of value that the question accepts."""
    async for question in client.questions(agent=agent, holds=True):
        if question.id != question_id:
            continue
        schema, is_yes = question.response_schema, _YES_NO.get(text.strip().lower())
        if schema is None:
            return text if is_yes is None else is_yes
        if is_yes is not None and isinstance(schema, dict) and YES_AND_NO in schema:
            return is_yes
        takes_text = not why_unfit(question, text)
        takes_anything = not (why_unfit(question, "") or why_unfit(question, []))  # So it asks for no truth value.
        with suppress(ValueError, Invalid):
            value: JSON = json.loads(text)
            if isinstance(value, float) and takes_text and not takes_anything and Decimal(text) != Decimal(str(value)):
                return text  # A float would lose digits.
            if (isinstance(value, dict | list) and not takes_text) or (isinstance(value, str) and takes_anything):
                return value  # If it doesn't fit, the error says why.
            return check_answer(question, value)
        if is_yes is not None and not (why_unfit(question, is_yes) or takes_anything):
            return is_yes
        return text
    return _YES_NO.get(text.lower(), text)
