"""Warn about changes of the access rules that may not be meant."""

from __future__ import annotations

import sys
from collections.abc import Iterable
from typing import Final

import click

from tallystick_node.access.rules import Mode, Rules
from tallystick_node.cli.access.report import note
from tallystick_node.cli.errors import CliError, ExitCode

YES: Final = click.option("--yes", is_flag=True, help="Do not ask before the enforcement of the rules ends.")

_NAMED: Final = 10
_EFFECT: Final = "every caller with a certificate or a valid token, blocked ones too, can read and change all data"


class EnforcementCheck:
    """Asks on a terminal before a command ends the enforcement. In a script it warns afterwards, and stops nothing."""

    def __init__(self, *, yes: bool) -> None:
        self._asks = not yes and sys.stdin.isatty() and sys.stderr.isatty()

    def confirm(self, before: Rules, after: Rules) -> Rules:
        """Return `after`. The question is asked once, also if the change has to be repeated.

        Raises:
            CliError: the answer was no.
        """
        if self._asks and _ends_enforcement(before, after):
            if not click.confirm(f"The rules are enforced. After this change, {_EFFECT}. Continue?", err=True):
                raise CliError("nothing was changed: the rules are still enforced", ExitCode.REFUSED)
            self._asks = False
        return after

    @staticmethod
    def warn(before: Rules, after: Rules) -> None:
        """Print a warning if a change has ended the enforcement."""
        if _ends_enforcement(before, after):
            note(f"Warning: the rules were enforced, and no longer are: {_EFFECT}.")


def _ends_enforcement(before: Rules, after: Rules) -> bool:
    return before.mode is Mode.ENFORCE and after.mode is not Mode.ENFORCE


def names_in(rules: Rules) -> list[str]:
    """Return the identities and groups that rules name."""
    granted = (name for grant in rules.grants for name in grant.to)
    return [*granted, *rules.blocked, *(token.name for token in rules.tokens.values())]


def warn_of_stray_spaces(names: Iterable[str]) -> None:
    """Print a warning for names with white space at an end. They are stored as they are, since a name may have it."""
    stray = [name for name in dict.fromkeys(names) if name != _trimmed(name)]
    for name in stray[:_NAMED]:
        note(f"Warning: {name!r} has stray white space, so it does not match {_trimmed(name)!r}.")
    if len(stray) > _NAMED:
        note(f"Warning: {len(stray) - _NAMED} more names have stray white space.")


def _trimmed(name: str) -> str:
    kind, colon, rest = name.partition(":")
    return f"{kind.strip()}{colon}{rest.strip()}"
