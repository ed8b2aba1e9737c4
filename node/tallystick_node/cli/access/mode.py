"""`tallystick access enable | disable`."""

from __future__ import annotations

from dataclasses import replace
from typing import Final

import click

from tallystick_node.access.rules import Mode
from tallystick_node.cli.access.change import run_change
from tallystick_node.cli.access.report import report
from tallystick_node.cli.connection import Connection, connection_options


@click.command()
@click.option("--dry-run", is_flag=True, help="Serve all calls, and only log those that would be refused.")
@connection_options
def enable(connection: Connection, *, dry_run: bool) -> None:
    """Switch the access rules on, or end a dry run.

    If the cluster has no rules yet, you become its administrator, and nobody else has a right: on a cluster that is in
    use, start with --dry-run.
    """
    mode = Mode.LOG if dry_run else Mode.ENFORCE
    report(connection, run_change(connection, lambda rules: replace(rules, mode=mode)))


@click.command()
@connection_options
def disable(connection: Connection) -> None:
    """Switch the access rules off.

    Grants and tokens are kept, and only administrators can read or change them.
    """
    report(connection, run_change(connection, lambda rules: replace(rules, mode=Mode.OFF)))


COMMANDS: Final = (enable, disable)
