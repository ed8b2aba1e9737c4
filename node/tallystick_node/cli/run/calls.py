"""`tallystick run calls`: the calls of a run in order, and what a model was given."""

from __future__ import annotations

import asyncio
from typing import Final

import click

from tallystick import RunCall
from tallystick._common.printable import one_line, printable
from tallystick._model import json_records
from tallystick._model.json import clock
from tallystick.workflows.run_calls import chosen_call
from tallystick_node.cli.connection import AGENT, Connection, connection_options
from tallystick_node.cli.output import cell, compact_json, console, indented_json, table, time_cell, write_json
from tallystick_node.cli.run.listing import RUN_ID

_OUTCOME_CHARS: Final = 60


@click.command()
@AGENT
@RUN_ID
@click.argument("index", metavar="[INDEX]", type=click.IntRange(0), required=False)
@click.option("--requests", "with_requests", is_flag=True, help="With --json, include every request in the list.")
@connection_options
def calls(connection: Connection, name: str, run_id: str, index: int | None, *, with_requests: bool) -> None:
    """List the calls of a run in order, or show one in full.

    The calls inside a step are indented below it. With INDEX, that call is shown with its result, and a model call with
    its request. With --json, the list has one line for each call.

    \b
    Examples:
      tallystick run calls greeter r1
      tallystick run calls greeter r1 3
    """
    asyncio.run(_calls(connection, name, run_id, index, with_requests=with_requests))


async def _calls(connection: Connection, name: str, run_id: str, index: int | None, *, with_requests: bool) -> None:
    async with connection.open() as client:
        found = await client.agent(name).get_run(run_id).calls()
    if index is not None and connection.as_json:
        write_json(_record(chosen_call(found, index), with_request=True))
    elif index is not None:
        _show(chosen_call(found, index))
    elif connection.as_json:
        for call in found:
            write_json(_record(call, with_request=with_requests), indent=False)
    elif found:
        rows = [
            [
                *map(cell, (call.index, "  " * call.depth + call.name, call.kind, call.status)),
                time_cell(call.begun),
                *map(cell, (_took(call), _usage(call), _outcome(call))),
            ]
            for call in found
        ]
        console().print(table(["index", "call", "kind", "status", "begun", "took", "usage", "outcome"], rows))
    else:
        click.echo("The run has made no calls, or retention has removed them.")


def _record(call: RunCall, *, with_request: bool) -> json_records.Record:
    record = {**json_records.fields(call, _request=None), "result": call.result}
    return {**record, "request": call.request} if with_request else record


def _show(call: RunCall) -> None:
    facts = {
        "call": f"{call.name} ({call.kind})",
        "id": call.id,
        "status": call.status,
        "attempts": call.attempts > 1 and call.attempts,
        "begun": clock(call.begun),
        "took": _took(call),
        "version": call.version,
        "usage": _usage(call),
        "error": call.error,
        "request": call.request_problem and f"not recorded in full, since {call.request_problem}",
    }
    for label, text in facts.items():
        if text:
            click.echo(one_line(f"{label + ':':10}{text}"))
    if (request := call.request) is not None:
        click.echo(f"\nrequest:\n{printable(indented_json(request))}")
    if call.status == "done":
        click.echo(f"\nresult:\n{printable(indented_json(call.result))}")


def _took(call: RunCall) -> str:
    return f"{(call.ended - call.begun).total_seconds():.3f} s" if call.ended else ""


def _usage(call: RunCall) -> str:
    return ", ".join(f"{name} {amount:.12g}" for name, amount in call.usage.items())


def _outcome(call: RunCall) -> str:
    return compact_json(call.result, _OUTCOME_CHARS) if call.status == "done" else call.error[:_OUTCOME_CHARS]
