"""`tallystick run output`: follows what a run emits."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from contextlib import aclosing

import click

from tallystick import OutputEvent
from tallystick._common.printable import one_line, printable
from tallystick._model import json_records
from tallystick_node.cli.connection import AGENT, Connection, connection_options
from tallystick_node.cli.output import compact_json, write_json
from tallystick_node.cli.run.listing import RUN_ID, check_done


@click.command()
@AGENT
@RUN_ID
@click.option("--after", type=click.IntRange(0), default=0, metavar="SEQ", help="Only the events after this one.")
@connection_options
def output(connection: Connection, name: str, run_id: str, after: int) -> None:
    """Print what a run emits, until the run has ended.

    Pieces of text are joined, and any other value is printed as a line of JSON. If a step is attempted again, a line on
    stderr says that its earlier output no longer counts. For a run that has already ended, the earlier output is left
    out. With --json, every event is printed as one line of JSON.
    """
    asyncio.run(_follow(connection, name, run_id, after))


async def _follow(connection: Connection, name: str, run_id: str, after: int) -> None:
    async with connection.open() as client:
        handle, printer = client.agent(name).get_run(run_id), _Printer()
        async with aclosing(handle.output(after=after)) as events:
            if connection.as_json:
                async for event in events:
                    write_json(json_records.fields(event), indent=False)
            elif (await handle.status()).has_ended:
                for event in _without_reset([event async for event in events]):
                    printer.print(event)
            else:
                async for event in events:
                    printer.print(event)
        check_done(await handle.info())


def _without_reset(events: list[OutputEvent]) -> Iterable[OutputEvent]:
    """Return the events that still count."""
    resets = {event.step: event.seq for event in events if event.kind == "reset"}
    return (event for event in events if not event.step or event.seq > resets.get(event.step, 0))


class _Printer:
    """Prints events for people."""

    def __init__(self) -> None:
        self._is_in_line = False
        self._steps: set[str] = set()

    def print(self, event: OutputEvent) -> None:
        if event.kind == "value":
            self._steps.add(event.step)
            if isinstance(event.value, str):
                self._write("\t".join(map(printable, event.value.split("\t"))))
            else:
                self._end_line()
                self._write(one_line(compact_json(event.value)) + "\n")
        elif event.kind == "end":
            self._end_line()
        elif event.step in self._steps:
            self._steps.remove(event.step)
            self._end_line()
            label = one_line(event.step.partition(":")[0])
            click.echo(f"Step {label} is attempted again, so its output above no longer counts.", err=True)

    def _end_line(self) -> None:
        if self._is_in_line:
            self._write("\n")

    def _write(self, text: str) -> None:
        if text:
            click.echo(text, nl=False)
            self._is_in_line = not text.endswith("\n")
