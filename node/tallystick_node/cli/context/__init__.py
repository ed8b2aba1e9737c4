"""`tallystick context`: commands for shared documents.

| file | commands |
|---|---|
| `manage.py` | `list`, `create`, `describe`, `delete` |
| `content.py` | `show`, `set`, `blame`, `presence` |
| `history.py` | `log`, `overlaps`, `versions`, `save`, `restore` |
| `tasks.py` | `claims`, `release`, `reopen` |
| `maintenance.py` | `verify`, `trim`, `compact`, `late-edits` |

Only `set` and the commands for tasks use a local replica; the others send requests. Update numbers, sizes and histories
are those of the node that answers; `-e` selects one.
"""

from __future__ import annotations

import click

from tallystick_node.cli.context import content, history, maintenance, manage, tasks
from tallystick_node.cli.errors import Group


@click.group(cls=Group)
def context() -> None:
    """Read, edit and manage shared documents."""


for _command in (
    *manage.COMMANDS,
    *content.COMMANDS,
    *history.COMMANDS,
    *tasks.COMMANDS,
    *maintenance.COMMANDS,
):
    context.add_command(_command)
