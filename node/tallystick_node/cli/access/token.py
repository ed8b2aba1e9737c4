"""`tallystick access token`: make a static token."""

from __future__ import annotations

import asyncio
import json
from dataclasses import replace
from datetime import UTC, datetime
from typing import Final

import click

from tallystick._util.printable import printable
from tallystick_node.access.identity import is_plain_name
from tallystick_node.access.limits import IDENTITY_CHARS
from tallystick_node.access.rules import ANYONE, Mode, Rules
from tallystick_node.access.tokens import NewToken, make_token
from tallystick_node.cli.access.change import change_rules, open_client
from tallystick_node.cli.access.warnings import warn_of_stray_spaces
from tallystick_node.cli.connection import Connection, connection_options
from tallystick_node.cli.errors import CliError, ExitCode

_DAY_MS: Final = 86_400_000


@click.command()
@click.argument("name")
@click.option(
    "--days", type=click.FloatRange(0, 36_500, min_open=True), default=90, show_default=True, metavar="DAYS",
    help="Time until it expires.",
)  # fmt: skip
@connection_options
def token(connection: Connection, name: str, days: float) -> None:
    """Make a token for the identity NAME, and show it once.

    Standard output has only the token, so `> NAME.token` saves it. Earlier tokens of NAME stay valid.
    """
    if not is_plain_name(name):
        raise CliError(f"NAME must have 1 to {IDENTITY_CHARS} characters, and none of : * {{", ExitCode.USAGE)
    if not days > 0:
        raise CliError("--days must be a number", ExitCode.USAGE)
    warn_of_stray_spaces([name])
    made, rules = asyncio.run(_add(connection, name, days))
    expires_unix_ms = made.stored.expires_unix_ms or 0
    if connection.as_json:
        record = {"id": made.token_id, "name": name, "token": made.text, "expires_unix_ms": expires_unix_ms}
        click.echo(json.dumps(record))
        return
    click.echo(made.text)
    ca = str(connection.tls.ca) if connection.tls is not None else "ca.pem"
    endpoints = connection.endpoints if connection.token_file else "HOST:TOKEN_PORT"
    until = f"{datetime.fromtimestamp(expires_unix_ms / 1000, UTC):%Y-%m-%d %H:%M} UTC"
    arguments = f"{endpoints!r}, tls=tallystick.TLS(ca={ca!r}), token=pathlib.Path('agent.token')"
    lines = [
        f"Token {made.token_id} of {name} is valid until {until}. It cannot be shown again.",
        "Save it in a file that only its user can read, and connect to the token_address of the nodes:",
        f"  client = tallystick.connect({arguments})",
        *_warnings(name, rules),
    ]
    click.echo("\n".join(map(printable, lines)), err=True)


async def _add(connection: Connection, name: str, days: float) -> tuple[NewToken, Rules]:
    async with open_client(connection) as client:
        made = make_token(name, client.outside.unix_ms() + round(days * _DAY_MS))

        def edit(rules: Rules) -> Rules:
            nonlocal made
            if name in rules.blocked:
                raise CliError(f"{name!r} is blocked", ExitCode.REFUSED, "Run `tallystick access unblock` first.")
            if rules.tokens.get(made.token_id, made.stored) != made.stored:
                made = make_token(name, made.stored.expires_unix_ms, taken=rules.tokens)
            return replace(rules, tokens={**rules.tokens, made.token_id: made.stored})

        rules = (await change_rules(client, edit)).after
    return made, rules


def _warnings(name: str, rules: Rules) -> list[str]:
    if rules.mode is not Mode.ENFORCE:
        return ["The rules are not enforced, so it can read and change all data: see `tallystick access enable`."]
    if not any(name in grant.to or ANYONE in grant.to for grant in rules.grants):
        return [f"No grant names {name} yet: see `tallystick access grant`."]
    return []
