"""`tallystick agent log`: prints or follows the events of an agent."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
from collections.abc import AsyncIterator

import click
from rich.text import Text

import tallystick
from tallystick import Compacted, DecidedMutation, MutationEvent, Operation, OperationKind, PinnedEvent, RetentionEvent
from tallystick._common.printable import one_line
from tallystick._model import json_records
from tallystick._model.json import clock
from tallystick_node.cli.connection import AGENT, Connection, branch_option, connection_options
from tallystick_node.cli.output import compact_json, console, write_json


@click.command()
@AGENT
@click.option("--after", type=click.IntRange(0), help="Seq to start after.  [default: the newest mutations]")
@click.option(
    "--limit",
    type=click.IntRange(1, 100_000),
    default=50,
    show_default=True,
    help="Maximum number of mutations.  [default: none with --follow --after]",
)
@click.option("-f", "--follow", is_flag=True, help="Keep printing new mutations until Ctrl-C.")
@branch_option
@connection_options
def log(connection: Connection, name: str, after: int | None, limit: int, follow: bool, branch: str) -> None:
    """List an agent's mutations, oldest first.

    Without --after, the list has the newest mutations. With --json, each mutation is one line of JSON.

    \b
    Examples:
      tallystick agent log support --follow
      tallystick agent log support --after 0 --limit 10
    """
    asyncio.run(show_log(connection, name, branch, after, limit, follow=follow))


async def show_log(
    connection: Connection, name: str, branch: str, after: int | None, limit: int, *, follow: bool
) -> None:
    """Print the mutations after a seq, or the newest; then new events, if `follow` is set."""
    async with connection.open() as client:
        handle = client.agent(name, branch=branch)
        head = await handle.rehydrate(tail=0, missing_ok=follow)
        bounded = not (follow and after is not None)
        start = after if after is not None else max(0, head.seq - limit)
        revision = head.revision
        shown = itertools.count(1)
        if head.seq > start:
            log = handle.log(after_seq=start) if after is not None else _kept_after(handle, start)
            async for mutation in log:
                _show_event(connection, MutationEvent(name, mutation, mutation.revision, branch))
                revision = mutation.revision
                if next(shown) == limit and bounded:
                    break
        if follow:
            async for event in client.watch(agent=name, after=revision):
                if getattr(event, "branch", branch) == branch:
                    _show_event(connection, event)


async def _kept_after(handle: tallystick.Agent, seq: int) -> AsyncIterator[DecidedMutation]:
    """Iterate over the mutations after a seq. If retention removed some, start with the oldest one left."""
    try:
        async with contextlib.aclosing(handle.log(after_seq=seq)) as log:
            async for mutation in log:
                yield mutation
    except Compacted as error:
        async with contextlib.aclosing(handle.log(after_seq=int(error.metadata["oldest_seq"]))) as log:
            async for mutation in log:
                yield mutation


def _show_event(connection: Connection, event: tallystick.Event) -> None:
    if connection.as_json:
        write_json(json_records.event(event), indent=False)
    else:
        console().print(_line(event), soft_wrap=True)


def _line(event: tallystick.Event) -> Text:
    if isinstance(event, MutationEvent):
        return _mutation_line(event.mutation)
    if isinstance(event, tallystick.CheckpointEvent):
        made = event.checkpoint
        return Text(
            one_line(f"checkpoint {made.name} at {made.seq}, step {made.step}  {clock(made.time)}"), style="cyan"
        )
    if isinstance(event, tallystick.CheckpointDeletedEvent):
        return Text(one_line(f"checkpoint {event.name} at {event.seq} deleted  {clock(event.time)}"), style="red")
    if isinstance(event, tallystick.ContextEvent):
        return Text(one_line(f"context {event.context} {event.change}  {clock(event.time)}"))
    if isinstance(event, tallystick.TeamCheckpointEvent):
        return Text(
            one_line(f"team checkpoint {event.name} of {event.agents} agents  {clock(event.time)}"), style="cyan"
        )
    if isinstance(event, tallystick.TeamCheckpointDeletedEvent):
        return Text(one_line(f"team checkpoint {event.name} deleted  {clock(event.time)}"), style="red")
    if isinstance(event, tallystick.SchemaEvent):
        return Text(one_line(f"schema of {event.subject}, version {event.version}  {clock(event.time)}"), style="cyan")
    if isinstance(event, tallystick.LeaseEvent):
        style = "red" if event.change is tallystick.LeaseChange.EXPIRED else "cyan"
        text = f"lease {event.change} by {event.holder}, epoch {event.epoch}  {clock(event.time)}"
        return Text(one_line(text), style=style)
    if isinstance(event, tallystick.ForkedEvent):
        text = f"branch {event.branch} forked from {event.parent} at seq {event.fork_seq}  {clock(event.time)}"
        return Text(one_line(text), style="cyan")
    if isinstance(event, (tallystick.CompactedEvent, tallystick.PinnedEvent, tallystick.RetentionEvent)):
        return Text(one_line(_retention_line(event)), style="cyan")
    return Text(f"deleted at seq {event.last_seq}  {clock(event.time)}", style="bold red")


def _mutation_line(mutation: DecidedMutation) -> Text:
    what = _summary(mutation, limit=160)
    return Text.assemble(
        (f"{mutation.seq:>6} ", "bold"),
        (f"{clock(mutation.time)} ", "dim"),
        one_line(f"{mutation.actor or '-'} "),
        (one_line(f"{mutation.kind} "), "" if mutation.kind == "state" else "magenta"),
        (one_line(f"{mutation.cause} ") if mutation.cause else "", "blue"),
        one_line(what),
    )


def _summary(decided: DecidedMutation, limit: int) -> str:
    """Describe a mutation on one line, such as `set /next 2; append /done 1`."""
    texts = [] if decided.kind == "state" else [compact_json(decided.payload, limit)]
    text = "; ".join([*texts, *(_words(operation, limit) for operation in decided.operations)])
    return (text or "no change") if len(text) <= limit else text[: limit - 1] + "…"


def _words(operation: Operation, limit: int) -> str:
    value = "" if operation.kind is OperationKind.DELETE else " " + compact_json(operation.value, limit)
    return f"{operation.kind} {operation.path or '(all)'}{value}"


def _retention_line(event: json_records.Retained) -> str:
    """Describe an event of retention on one line."""
    if isinstance(event, RetentionEvent):
        return f"retention set by {event.actor or '-'}  {clock(event.time)}"
    if isinstance(event, PinnedEvent):
        return f"checkpoint {event.name} {'pinned' if event.is_pinned else 'unpinned'}  {clock(event.time)}"
    return f"{event.mutations} mutations up to seq {event.anchor_seq} removed by retention  {clock(event.time)}"
