"""`tallystick access enable | disable`."""

from __future__ import annotations

from dataclasses import replace
from typing import Final

import click

from tallystick_node.access.rules import Mode
from tallystick_node.cli.access.change import run_change
from tallystick_node.cli.access.report import report
from tallystick_node.cli.access.warnings import YES, EnforcementCheck
from tallystick_node.cli.connection import Connection, connection_options


@click.command()
@click.option("--dry-run", is_flag=True, help="Serve all calls, and only log those that would be refused.")
@YES
@connection_options
def enable(connection: Connection, *, dry_run: bool, yes: bool) -> None:
    """Switch the access rules on, or end a dry run.

    If the cluster has no rules yet, you become its administrator, and nobody else has a right: on a cluster that is in
    use, start with --dry-run. If the rules are enforced already, --dry-run ends that.
    """
    _set_mode(connection, Mode.LOG if dry_run else Mode.ENFORCE, yes=yes)


@click.command()
@YES
@connection_options
def disable(connection: Connection, *, yes: bool) -> None:
    """Switch the access rules off.

    Grants and tokens are kept, and only administrators can read or change them.
    """
    _set_mode(connection, Mode.OFF, yes=yes)


def _set_mode(connection: Connection, mode: Mode, *, yes: bool) -> None:
    check = EnforcementCheck(yes=yes)
    changed = run_change(connection, lambda rules: check.confirm(rules, replace(rules, mode=mode)))
    report(connection, changed)
    check.warn(changed.before, changed.after)


COMMANDS: Final = (enable, disable)
