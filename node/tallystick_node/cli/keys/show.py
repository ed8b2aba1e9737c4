"""`tallystick keys show`: the keys that a folder needs, and its plain files."""

from __future__ import annotations

from collections import Counter
from pathlib import Path
from typing import TypedDict

import click

from tallystick._util.printable import one_line
from tallystick_node.cli.keys.options import data_folder, folder_argument
from tallystick_node.cli.output import write_json
from tallystick_node.cli.storage_access import storage_failures
from tallystick_node.storage.encryption.conversion import is_converted
from tallystick_node.storage.encryption.folder import (
    check_files,
    find_keyring,
    key_ids_of_files,
    plain_kept_files,
    plain_leftovers,
)
from tallystick_node.storage.replaced_folder import is_of_audit


class _DataKey(TypedDict):
    id: str
    made: str
    wrapped_by: list[str]
    files: int


@click.command()
@folder_argument
@click.option("--json", "as_json", is_flag=True, help="Print JSON.")
def show(folder: Path, as_json: bool) -> None:
    """Show the keys that a data folder needs, and its plain files.

    It needs no key, and the node may be running.
    """
    with storage_failures():
        folder = data_folder(folder)
        stored, files = find_keyring(folder), key_ids_of_files(folder)
        if stored is not None:
            check_files(folder, stored)
        state = "plain" if stored is None else "encrypted" if is_converted(folder) else "partly encrypted"
    counts = Counter(files.values())
    keys = [
        _DataKey(id=key.key_id.hex(), made=key.made.isoformat(), wrapped_by=[*key.wrapped], files=counts[key.key_id])
        for key in (stored.data_keys if stored is not None else ())
    ]
    paths = [path for path, key_id in files.items() if key_id is None]
    paths += plain_kept_files(folder, {bytes.fromhex(key["id"]) for key in keys})
    paths += [*plain_leftovers(folder), *(path for path in folder.glob("audit*") if is_of_audit(path.name))]
    plain = sorted(str(path.relative_to(folder)) for path in paths)
    if as_json:
        write_json({"state": state, "data_keys": keys, "plain": plain})
        return
    lines = [f"{folder} is {state}"]
    for key in keys:
        lines.append(f"data key {key['id']}, made {key['made']}, files: {key['files']}")
        lines += [f"  opened by {name}" for name in key["wrapped_by"]]
    for line in (*lines, *(f"plain: {name}" for name in plain)):
        click.echo(one_line(line))
