"""Says what a restore has done with the access rules of the backup."""

from __future__ import annotations

import click

from tallystick._util.printable import one_line
from tallystick_node.backups.access import RestoredAccess
from tallystick_node.cli.output import pluralize


def show_access(access: RestoredAccess | None) -> None:
    """Print it; nothing for a backup without rules."""
    if access is None:
        return
    if access.mode is None:
        click.echo("The access rules of the backup were left out: callers have no identity here.")
        return
    click.echo(f"The access rules were restored as they were at the time of the backup, in the mode {access.mode}.")
    if access.tokens_left_out:
        left_out = pluralize(access.tokens_left_out, "token")
        click.echo(f"  Left out: {left_out}, since tokens revoked later would work again. --keep-tokens keeps them.")
    if access.tokens_kept:
        click.echo(f"  Kept: {pluralize(access.tokens_kept, 'token')}. Tokens that were revoked later work again.")
    names = one_line(", ".join(access.blocked)) or "nobody"
    click.echo(f"  Blocked: {names}. Block names that were revoked later with `tallystick access revoke NAME`.")
