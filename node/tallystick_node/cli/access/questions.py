"""`tallystick access check | whoami`."""

from __future__ import annotations

import asyncio
import dataclasses
from typing import Final

import click
import orjson

from tallystick._model.json import to_time
from tallystick._util.printable import one_line
from tallystick.access import Caller
from tallystick_node.access.identity import Identity
from tallystick_node.access.needs import Need, Reach, denied
from tallystick_node.access.permissions import Kind, Policy
from tallystick_node.access.rules import FORMAT, Mode, Right, Rules, parse_rules
from tallystick_node.cli.access.arguments import NAMESPACE, check_place, read_right
from tallystick_node.cli.access.change import open_client, read_rules
from tallystick_node.cli.access.report import MODES, rights
from tallystick_node.cli.connection import Connection, connection_options
from tallystick_node.cli.errors import CliError, ExitCode
from tallystick_node.cli.output import clock, write_json


@click.command()
@click.argument("who")
@click.argument("right")
@NAMESPACE
@click.option("--agent", metavar="NAME", help="The right to this agent; PREFIX* for all with a prefix.")
@click.option("--context", metavar="NAME", help="The right to this context; PREFIX* for all with a prefix.")
@click.option("--group", "groups", metavar="NAME", multiple=True, help="A group in WHO's JWT. May be repeated.")
@connection_options
def check(
    connection: Connection,
    who: str,
    right: str,
    within: str | None,
    *,
    agent: str | None,
    context: str | None,
    groups: tuple[str, ...],
) -> None:
    """Say whether the rules give WHO a right.

    The exit code is 1 if not. Without --agent or --context, the right must cover the whole NAMESPACE. The answer does
    not depend on the mode, or on the setting access_admins of a node.
    """
    need = _need(read_right(right), within, agent, context)

    async def read() -> Rules:
        async with open_client(connection) as client:
            return (await read_rules(client))[0] or Rules()

    rules = asyncio.run(read())
    identity = Identity(who, groups=tuple(f"group:{each.removeprefix('group:')}" for each in groups))
    permissions = Policy(rules).permissions(identity)
    is_allowed = need.is_met(permissions)
    why = "" if is_allowed else f"{who!r} is blocked" if permissions.is_blocked else denied(who, need).message
    if connection.as_json:
        write_json({"allowed": is_allowed, "why": why, "mode": rules.mode})
    else:
        click.echo("yes" if is_allowed else one_line(f"no: {why}"))
        if rules.mode is not Mode.ENFORCE:
            click.echo(MODES[rules.mode])
    if not is_allowed:
        raise click.exceptions.Exit(ExitCode.REFUSED)


def _need(right: Right, namespace: str | None, agent: str | None, context: str | None) -> Need:
    if agent is not None and context is not None:
        raise CliError("give either --agent or --context", ExitCode.USAGE)
    kind, name = (Kind.AGENT, agent) if context is None else (Kind.CONTEXT, context)
    check_place([right], namespace, has_names=name is not None)
    if namespace is None:
        return Need.in_cluster(right)
    if name is None:
        return Need(right, "" if namespace == "*" else namespace, reach=Reach.NAMESPACE)
    return Need(right, namespace, name.removesuffix("*"), kind, Reach.PREFIX if name.endswith("*") else Reach.NAME)


@click.command()
@connection_options
def whoami(connection: Connection) -> None:
    """Print your identity and your grants."""

    async def ask() -> Caller:
        async with open_client(connection) as client:
            return await client.access.whoami()

    me = asyncio.run(ask())
    if connection.as_json:
        write_json(dataclasses.asdict(me))
        return
    until = "" if me.expires_unix_ms is None else f", until {clock(to_time(me.expires_unix_ms))}"
    lines = [f"{me.name} (by {me.by}{until})", *(f"in {group}" for group in me.groups)]
    document = {"format": FORMAT, "mode": me.mode, "grants": [{**each, "to": ["*"]} for each in me.grants]}
    rules = parse_rules(orjson.dumps(document))
    may = ["admin, which includes all rights"] if me.is_admin else [rights(each) for each in rules.grants]
    lines += [f"rights: {each}" for each in may or ["none"]]
    for line in (*lines, MODES[rules.mode]):
        click.echo(one_line(line))


COMMANDS: Final = (check, whoami)
