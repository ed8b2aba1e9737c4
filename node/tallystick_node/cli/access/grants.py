"""`tallystick access grant | revoke | unblock`."""

from __future__ import annotations

import re
import shlex
from dataclasses import replace
from typing import Final

import click

from tallystick import Invalid
from tallystick_node.access.rules import Grant, Rules, parse_rules
from tallystick_node.cli.access.arguments import NAMESPACE, check_place, read_right
from tallystick_node.cli.access.change import run_change
from tallystick_node.cli.access.report import note, report
from tallystick_node.cli.access.warnings import warn_of_stray_spaces
from tallystick_node.cli.connection import Connection, connection_options
from tallystick_node.cli.errors import CliError, ExitCode

_TOKEN: Final = re.compile(r"(?:token:|tly_)?([0-9a-f]{8})|tly_([0-9a-f]{8})_.*", re.IGNORECASE | re.DOTALL)
"""A token's id, also as the audit log has it; or the token itself, which must never be stored as a blocked name."""


@click.command()
@click.argument("who")
@click.argument("right")
@NAMESPACE
@click.option("--agent", "agents", metavar="PATTERN", multiple=True, help="Only these agents. May be repeated.")
@click.option("--context", "contexts", metavar="PATTERN", multiple=True, help="Only these contexts. May be repeated.")
@connection_options
def grant(
    connection: Connection, who: str, right: str, within: str | None, agents: tuple[str, ...], contexts: tuple[str, ...]
) -> None:
    """Give WHO a right.

    WHO is the name in a certificate or of a token, oidc:SUBJECT, group:NAME, or '*' for anyone with an identity. RIGHT
    is read, write, delete, manage or answer in a NAMESPACE; or status, operate, backup or admin in the cluster.
    Separate several by commas. NAMESPACE and PATTERN are a name, or a prefix followed by *, and may contain {me}.

    To take a right away, edit the output of `show`, and `apply` it.
    """
    may = tuple(dict.fromkeys(read_right(each) for each in right.split(",")))
    check_place(may, within, has_names=bool(agents or contexts))
    wanted = Grant((who,), may, within, agents or None, contexts or None)
    _check_arguments(Rules(grants=(wanted,)))
    warn_of_stray_spaces([who])
    changed = run_change(connection, lambda rules: _with_grant(rules, wanted))
    report(connection, changed)
    if who in changed.after.blocked:
        note(f"{who} is blocked, and has no right until: {shlex.join(['tallystick', 'access', 'unblock', who])}")


def _with_grant(rules: Rules, wanted: Grant) -> Rules:
    given = {
        right
        for each in rules.grants
        if wanted.to[0] in each.to and replace(each, to=wanted.to, may=wanted.may) == wanted
        for right in each.may
    }
    missing = tuple(right for right in wanted.may if right not in given)
    return replace(rules, grants=(*rules.grants, replace(wanted, may=missing))) if missing else rules


@click.command()
@click.argument("what", metavar="TOKEN_ID|NAME")
@click.option("--name", "is_name", is_flag=True, help="It is a name, although it looks like the id of a token.")
@connection_options
def revoke(connection: Connection, what: str, *, is_name: bool) -> None:
    """Revoke a token, or block a name and revoke all its tokens.

    A blocked name has no right, whatever its grants: this revokes a certificate or a JWT. NAME may be oidc:SUBJECT or
    group:NAME. `unblock` ends the block.
    """
    what = what.strip()
    if not is_name and (found := _TOKEN.fullmatch(what)):
        token_id = (found[1] or found[2]).lower()
        report(connection, run_change(connection, lambda rules: _without_token(rules, token_id)))
        return
    _check_arguments(Rules(blocked=(what,)))
    warn_of_stray_spaces([what])
    changed = run_change(connection, lambda rules: _with_blocked(rules, what))
    report(connection, changed)
    before = changed.before
    known = {*before.blocked, *(token.name for token in before.tokens.values())}
    if what not in known and not any(what in each.to for each in before.grants):
        note(f"No grant or token names {what}: check that it is spelt as the caller's `whoami` prints it.")


def _without_token(rules: Rules, token_id: str) -> Rules:
    if token_id not in rules.tokens:
        raise CliError(
            f"there is no token {token_id}: it was revoked before, or the id is wrong",
            ExitCode.REFUSED,
            "`tallystick access show` lists the tokens. To block a name of this form, add --name.",
        )
    return replace(rules, tokens={each: token for each, token in rules.tokens.items() if each != token_id})


def _with_blocked(rules: Rules, name: str) -> Rules:
    tokens = {token_id: token for token_id, token in rules.tokens.items() if token.name != name}
    return replace(rules, tokens=tokens, blocked=rules.blocked if name in rules.blocked else (*rules.blocked, name))


@click.command()
@click.argument("name")
@connection_options
def unblock(connection: Connection, name: str) -> None:
    """Give a blocked name its rights back. Its tokens stay revoked; its certificates work again."""

    def edit(rules: Rules) -> Rules:
        return replace(rules, blocked=tuple(each for each in rules.blocked if each != name))

    report(connection, run_change(connection, edit))


def _check_arguments(rules: Rules) -> None:
    """Raise `CliError` if rules that were made of arguments are not valid, or have a token in place of a name."""
    names = (*rules.blocked, *(name for each in rules.grants for name in each.to))
    if any((found := _TOKEN.fullmatch(name)) and found[2] for name in names):
        raise CliError("that is a token, not a name", ExitCode.USAGE, "`tallystick access show` has its name.")
    try:
        parse_rules(rules.encode())
    except Invalid as error:
        raise CliError(error.message.partition(": ")[2] or error.message, ExitCode.USAGE) from error


COMMANDS: Final = (grant, revoke, unblock)
