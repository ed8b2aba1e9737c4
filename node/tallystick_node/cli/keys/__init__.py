"""`tallystick keys`: make keys, and change or inspect the encryption of a stopped node's folder."""

from __future__ import annotations

import click

from tallystick_node.cli.errors import Group
from tallystick_node.cli.keys.change import plain, recover, rotate
from tallystick_node.cli.keys.new import new
from tallystick_node.cli.keys.open import open_file
from tallystick_node.cli.keys.show import show


@click.group(cls=Group)
def keys() -> None:
    """Make keys for encryption at rest, and manage encrypted folders.

    Start with `tallystick keys new`. The commands for a data folder need its node stopped, except `show`.
    """


keys.add_command(new)
keys.add_command(open_file)
keys.add_command(show)
keys.add_command(rotate)
keys.add_command(recover)
keys.add_command(plain)
