"""`tallystick keys new`: make a master key and a recovery key, and print where they belong."""

from __future__ import annotations

import json
import os
from pathlib import Path
from typing import Final

import click

from tallystick._encryption.keys import new_key_text
from tallystick._os.system import sync_file, sync_folder
from tallystick_node.cli.errors import CliError, ExitCode
from tallystick_node.storage.encryption.recovery_key import new_recovery_key

MASTER_NAME: Final = "master.key"
PUBLIC_NAME: Final = "recovery.pub"
PRIVATE_NAME: Final = "recovery.key"


@click.command()
@click.argument("folder", type=click.Path(file_okay=False, path_type=Path), default="keys")
@click.option("--only", type=click.Choice(["master", "recovery"]), help="Make only this key, to replace a former one.")
def new(folder: Path, only: str | None) -> None:
    """Make a master key and a recovery key, and print where they belong.

    They are written to FOLDER, by default `keys`. Existing files are never overwritten. With a master key in a key
    service, use --only recovery.
    """
    contents: dict[str, bytes] = {}
    if only != "recovery":
        contents[MASTER_NAME] = f"{new_key_text()}\n".encode()
    if only != "master":
        contents[PRIVATE_NAME], contents[PUBLIC_NAME] = new_recovery_key()
    for name in contents:
        if os.path.lexists(folder / name):
            raise CliError(
                f"{folder / name} exists, and data may depend on it: nothing was written",
                ExitCode.REFUSED,
                "Name another folder.",
            )
    folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    for name, content in contents.items():
        with os.fdopen(os.open(folder / name, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as file:
            file.write(content)
            file.flush()
            sync_file(file.fileno())
    sync_folder(folder)
    sync_folder(folder.absolute().parent)
    click.echo(_instructions(folder.absolute(), only))


def _instructions(folder: Path, only: str | None) -> str:
    """Return the steps. JSON quotes a path as TOML does."""
    files, settings, steps = [], [], []
    if only != "recovery":
        files.append(MASTER_NAME)
        settings.append(f"encryption_key = {json.dumps(f'file:{folder / MASTER_NAME}', ensure_ascii=False)}")
    if only == "master":
        settings.append('encryption_old_key = "<the former encryption_key>"  # not after `tallystick keys recover`')
    else:
        files.append(PUBLIC_NAME)
        settings.append(f"recovery_key = {json.dumps(str(folder / PUBLIC_NAME), ensure_ascii=False)}")
        steps.append(
            f"Move {folder / PRIVATE_NAME} to a safe place offline, and to no node.\n"
            "   It opens all data and backups if the master key is lost."
        )
    apart = "\n   Keep the master key off the disk of the data folder, and out of its backups."
    steps += [
        f"Copy {' and '.join(files)} to each node, readable by its user.{'' if only == 'recovery' else apart}",
        "Add to each node's settings, with the paths there:\n" + "\n".join(f"     {line}" for line in settings),
        "Restart the nodes one by one. `tallystick status` shows which are encrypted.",
    ]
    return "\n".join([f"Made the keys in {folder}.", *(f"{n}. {step}" for n, step in enumerate(steps, 1))])
