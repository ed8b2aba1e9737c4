"""Confirmation of permanent deletions, by a prompt or `--yes`."""

from __future__ import annotations

import sys
from typing import Final

import click

from tallystick._util.printable import printable
from tallystick_node.cli.errors import CliError, ExitCode

YES: Final = click.option("--yes", is_flag=True, help="Do not ask for confirmation.")


def confirm(what: str) -> None:
    """Ask for confirmation to delete something permanently.

    Raises:
        CliError: the answer was no, or standard input is not a terminal.
    """
    if not sys.stdin.isatty():
        raise CliError(f"{what} would be deleted permanently", ExitCode.USAGE, "Add --yes to confirm.")
    if not click.confirm(printable(f"Delete {what} permanently?"), err=True):
        raise CliError("nothing was deleted", ExitCode.REFUSED)
