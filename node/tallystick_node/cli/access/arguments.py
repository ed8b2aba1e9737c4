"""Arguments that `grant` and `check` share."""

from __future__ import annotations

from collections.abc import Collection
from typing import Final

import click

from tallystick_node.access.rules import CLUSTER_RIGHTS, Right
from tallystick_node.cli.errors import CliError, ExitCode

NAMESPACE: Final = click.argument("within", metavar="[NAMESPACE]", required=False)
"""Not called `namespace`, which is an option of the connection."""


def read_right(text: str) -> Right:
    """Return the right of this name.

    Raises:
        CliError: there is none.
    """
    try:
        return Right(text.strip().lower())
    except ValueError:
        raise CliError(f"{text!r} is not a right: choose from {', '.join(Right)}", ExitCode.USAGE) from None


def check_place(rights: Collection[Right], namespace: str | None, *, has_names: bool) -> None:
    """Raise `CliError` unless exactly the rights that belong to a namespace have one."""
    for right in rights:
        if right in CLUSTER_RIGHTS and (namespace is not None or has_names):
            raise CliError(
                f"`{right}` is a right in the whole cluster", ExitCode.USAGE, "Omit NAMESPACE, --agent and --context."
            )
        if right not in CLUSTER_RIGHTS and namespace is None:
            raise CliError(
                f"`{right}` is a right in a namespace", ExitCode.USAGE, "Name it after the right; '*' stands for all."
            )
