"""Confirmation of permanent deletions and of bulk changes, by a prompt or `--yes`."""

from __future__ import annotations

import sys
from typing import Final

import click

from tallystick._common.printable import printable
from tallystick_node.cli.errors import CliError, ExitCode

YES: Final = click.option("--yes", is_flag=True, help="Do not ask for confirmation.")


def confirm(what: str) -> None:
    """Ask for confirmation to delete something permanently, as `ask` does."""
    ask(f"Delete {what} permanently?", f"{what} would be deleted permanently", "nothing was deleted")


def ask(question: str, if_unasked: str, if_declined: str) -> None:
    """Ask for confirmation.

    Raises:
        CliError: the answer was no, or standard input is not a terminal.
    """
    if not sys.stdin.isatty():
        raise CliError(if_unasked, ExitCode.USAGE, "Add --yes to confirm.")
    if not click.confirm(printable(question), err=True):
        raise CliError(if_declined, ExitCode.REFUSED)
