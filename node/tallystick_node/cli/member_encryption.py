"""Check that a node which joins an encrypted cluster is encrypted too."""

from __future__ import annotations

from typing import Final

import click

import tallystick
from tallystick._util.printable import one_line
from tallystick_node.cli.connection import Connection
from tallystick_node.cli.errors import CliError, ExitCode

_ASK_S: Final = 3.0
_PLAIN: Final = ("off", "waits_for_upgrade", "waits_for_restart")
_ADVICE: Final = "Restart it with encryption_key and recovery_key."


async def check_encryption(connection: Connection, client: tallystick.Client, node_id: str, endpoint: str) -> None:
    """Warn if other members are encrypted, and the node at this client endpoint is not, or cannot be asked.

    Raises:
        CliError: it is not encrypted, and a member has `require_encryption`.
    """
    ask_s = min(connection.timeout_s, _ASK_S)
    answers = [one.status for one in await client.statuses(timeout_s=ask_s) if one.status is not None]
    encrypted = [answer for answer in answers if answer.node_id != node_id and answer.encryption not in _PLAIN]
    if not encrypted:
        return
    is_required = any(answer.requires_encryption for answer in encrypted)
    effect = "gets no data because of require_encryption" if is_required else "stores and backs up plain data"
    state = next((answer.encryption for answer in answers if answer.node_id == node_id), None)
    state = state or await _encryption_at(connection, endpoint, ask_s)
    if state is None:
        _warn(f"{node_id} does not say whether it is encrypted, as other members are. Without a key it {effect}.")
    elif state in _PLAIN and is_required:
        raise CliError(f"{node_id} is not encrypted, and the cluster has require_encryption", ExitCode.REFUSED, _ADVICE)
    elif state in _PLAIN:
        _warn(f"other members are encrypted, but {node_id} is not: it {effect}. {_ADVICE}")


async def _encryption_at(connection: Connection, endpoint: str, timeout_s: float) -> str | None:
    try:
        async with connection.open_node(endpoint) as node:
            return (await node.status(timeout_s=timeout_s)).encryption
    except tallystick.TallystickError:
        return None


def _warn(text: str) -> None:
    click.echo(one_line(f"Warning: {text}"), err=True)
