"""`tallystick agent erase`: removes an agent's data from the files of all nodes."""

from __future__ import annotations

import asyncio
from dataclasses import asdict
from typing import Final

import click

from tallystick import Erasure
from tallystick._common.printable import one_line
from tallystick_node.cli.confirm import YES, confirm
from tallystick_node.cli.connection import AGENT, Connection, connection_options
from tallystick_node.cli.errors import CliError, ExitCode
from tallystick_node.cli.output import pluralize, write_json
from tallystick_node.cli.units import read_duration

NOT_REACHED: Final = (
    "backups and exports from before the erasure was complete",
    "copies of the agent, and payloads that other agents refer to",
    "results that a parent received, and writes outside workflows, to other namespaces or under other leases",
    "shared contexts",
    "outboxes and other files of clients",
    "data folders of removed nodes",
    "the names of the agent, its branches and its questions, in audit logs and in the records of deletions and leases",
)


@click.command()
@AGENT
@click.option(
    "--wait", "wait_s", default="5m", show_default=True, callback=read_duration, metavar="DURATION",
    help="Maximum time to wait for the nodes. They finish by themselves afterwards.",
)  # fmt: skip
@click.option(
    "--keep", multiple=True, metavar="NAME",
    help="An agent that may keep what the runs have written to it, or a prefix that ends in /. May be repeated.",
)  # fmt: skip
@YES
@connection_options
def erase(connection: Connection, name: str, wait_s: int, keep: tuple[str, ...], yes: bool) -> None:
    """Remove an agent from the files of all nodes.

    This also works for an agent that you have already deleted. Each node rewrites its database, and needs free space
    for a copy of it. The exit code is 3 if a node has not finished yet, and 1 if archives, other files or agents
    that its runs have written to are left for you to remove.
    """
    if not yes:
        confirm(f"agent {name} with its branches, questions and payloads")
    done = asyncio.run(_erase(connection, name, wait_s, keep))
    if connection.as_json:
        write_json(_as_json(name, done))
    else:
        for line in _lines(name, done):
            click.echo(one_line(line))
    if done.unfinished:
        message = f"the erasure is not complete on {', '.join(done.unfinished)}"
        raise CliError(message, ExitCode.UNAVAILABLE, "A node that runs finishes by itself. Erase again to check that.")
    if done.leftovers:
        message = "the erasure is not complete: the files that are listed may have the agent's data"
        raise CliError(message, ExitCode.REFUSED, "Remove them. Erase again to check that.")
    if done.written:
        message = "the erasure is not complete: the agent's runs have written to the agents that are listed"
        raise CliError(message, ExitCode.REFUSED, "Erase them too, or name them with --keep. Then erase again.")


async def _erase(connection: Connection, name: str, wait_s: int, keep: tuple[str, ...]) -> Erasure:
    async with connection.open() as client:
        return await client.agent(name).erase(keep=keep, wait_s=wait_s)


def _as_json(name: str, done: Erasure) -> dict[str, object]:
    return {
        "agent": name,
        "revision": str(done.revision),
        "is_complete": done.is_complete,
        "finished": done.finished,
        "unfinished": done.unfinished,
        "leftovers": [asdict(each) for each in done.leftovers],
        "written": done.written,
        "team_checkpoints": done.team_checkpoints,
        "unreferenced_payloads": done.unreferenced_payloads,
        "not_reached": NOT_REACHED,
    }


def _lines(name: str, done: Erasure) -> list[str]:
    lines = [f"erased {name} on {', '.join(done.finished) or 'no node yet'}"]
    lines += [f"not finished on {node_id}: {why}" for node_id, why in done.unfinished.items()]
    lines += [f"left on {each.node_id}: {each.kind.replace('_', ' ')} {each.location}" for each in done.leftovers]
    lines += [f"its runs have written to agent {each}" for each in done.written]
    others = [f"the metadata of team checkpoint {each}, which has other agents too" for each in done.team_checkpoints]
    if done.unreferenced_payloads:
        others.append(f"{pluralize(done.unreferenced_payloads, 'payload')} of no agent, until the grace time ends")
    if any(each.kind.endswith("archive") for each in done.leftovers):
        others.append("archived payloads, in _payloads/ beside the agent's folder")
    return [*lines, "not reached:", *(f"  {each}" for each in (*others, *NOT_REACHED))]
