"""`tallystick context claims | release | reopen`: claims of the tasks of a board."""

from __future__ import annotations

import asyncio
from typing import Final

import click

from tallystick._common.printable import one_line
from tallystick._model.json import to_time
from tallystick_node.cli.connection import Connection, connection_options
from tallystick_node.cli.context import json_records
from tallystick_node.cli.context.arguments import ACTOR, NAME
from tallystick_node.cli.errors import CliError, ExitCode
from tallystick_node.cli.output import cell, console, table, time_cell, write_json

BOARD: Final = click.argument("board", metavar="BOARD")
TASK: Final = click.argument("task", metavar="TASK")


@click.command()
@NAME
@BOARD
@connection_options
def claims(connection: Connection, name: str, board: str) -> None:
    """List who has claimed or finished the tasks of a board.

    With --json, the output is JSON Lines.
    """
    asyncio.run(_claims(connection, name, board))


async def _claims(connection: Connection, name: str, board: str) -> None:
    async with connection.open() as client, client.context(name, create=False) as context:
        found = await context.board(board).claims()
    if connection.as_json:
        for claim in found.values():
            write_json(json_records.claim(claim), indent=False)
        return
    rows = [
        [
            cell(claim.task),
            cell(claim.actor),
            cell("finished")
            if claim.is_finished
            else cell(f"the end of {claim.who}")
            if claim.run
            else time_cell(to_time(claim.until_unix_ms)),
            cell(claim.epoch),
        ]
        for claim in found.values()
    ]
    console().print(table(("task", "claimed by", "until", "epoch"), rows))


@click.command()
@NAME
@BOARD
@TASK
@click.option(
    "--epoch", type=click.IntRange(1), help="End only this claim, and no later one.  [default: the current one]"
)
@ACTOR
@connection_options
def release(connection: Connection, name: str, board: str, task: str, epoch: int | None, actor: str) -> None:
    """End the claim of a task.

    Use this command if the program that claimed the task has died. Other programs can then claim the task.
    """
    asyncio.run(_release(connection, name, (board, task), epoch, actor=actor))


async def _release(connection: Connection, name: str, place: tuple[str, str], epoch: int | None, *, actor: str) -> None:
    board, task = place
    async with connection.open(actor=actor) as client, client.context(name, create=False) as context:
        tasks = context.board(board)
        claim = (await tasks.claims()).get(task)
        if claim is not None and claim.is_finished:
            raise CliError(
                f"the task {task} is finished",
                ExitCode.REFUSED,
                "`tallystick context reopen` lets it be claimed again.",
            )
        is_released = claim is not None and await tasks.release(task, claim.epoch if epoch is None else epoch)
    _print_result(
        connection, (name, board, task), is_changed=is_released, done="released", otherwise="has no such claim"
    )


@click.command()
@NAME
@BOARD
@TASK
@ACTOR
@connection_options
def reopen(connection: Connection, name: str, board: str, task: str, actor: str) -> None:
    """Let a finished task be claimed again. Its fields stay."""
    asyncio.run(_reopen(connection, name, board, task, actor=actor))


async def _reopen(connection: Connection, name: str, board: str, task: str, *, actor: str) -> None:
    async with connection.open(actor=actor) as client, client.context(name, create=False) as context:
        is_reopened = await context.board(board).reopen(task)
    _print_result(connection, (name, board, task), is_changed=is_reopened, done="reopened", otherwise="is not finished")


def _print_result(
    connection: Connection, place: tuple[str, str, str], *, is_changed: bool, done: str, otherwise: str
) -> None:
    name, board, task = place
    if connection.as_json:
        write_json({"context": name, "board": board, "task": task, "changed": is_changed}, indent=False)
    else:
        click.echo(one_line(f"{done} {task}" if is_changed else f"{task} {otherwise}"))


COMMANDS: Final = (claims, release, reopen)
