"""`tallystick access`: commands for the access rules.

| file | commands |
|---|---|
| `mode.py` | `enable`, `disable` |
| `document.py` | `show`, `apply` |
| `grants.py` | `grant`, `revoke`, `unblock` |
| `questions.py` | `check`, `whoami` |
| `token.py` | `token` |

`change.py` reads and changes the rules for all of them, and `report.py` prints a change.
"""

from __future__ import annotations

import click

from tallystick_node.cli.access import document, grants, mode, questions, token
from tallystick_node.cli.errors import Group


@click.group(cls=Group)
def access() -> None:
    """Manage access rules and tokens.

    Start with `tallystick access enable --dry-run`. The nodes need TLS, since a caller's identity comes from its
    certificate or its token.
    """


for _command in (*mode.COMMANDS, *document.COMMANDS, *grants.COMMANDS, *questions.COMMANDS, token.token):
    access.add_command(_command)
