"""`tallystick subject`: the keys of values that are encrypted per person. No node is contacted."""

from __future__ import annotations

import sys
from pathlib import Path

import click

from tallystick._common.printable import printable
from tallystick.errors import Invalid
from tallystick.secrets import FolderKeys, SubjectKeys, VaultKeys
from tallystick.secrets.limits import SUBJECT_CACHE_S
from tallystick_node.cli.errors import CliError, ExitCode, Group
from tallystick_node.cli.output import write_json


@click.group(cls=Group)
def subject() -> None:
    """Erase values that are encrypted per person."""


@subject.command()
@click.argument("name")
@click.option("--keys-folder", type=click.Path(path_type=Path), metavar="FOLDER", help="The folder of FolderKeys.")
@click.option(
    "--vault-mount",
    metavar="MOUNT",
    help="The engine of VaultKeys. Reads VAULT_TOKEN or VAULT_TOKEN_FILE, VAULT_CACERT and VAULT_NAMESPACE.",
)
@click.option("--vault-path", metavar="PATH", default="tallystick", show_default=True, help="The path of VaultKeys.")
@click.option("--vault-address", metavar="URL", help="The address of Vault. Default: VAULT_ADDR.")
@click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
@click.option("--json", "as_json", is_flag=True, help="Print JSON.")
def erase(
    *,
    name: str,
    keys_folder: Path | None,
    vault_mount: str | None,
    vault_path: str,
    vault_address: str | None,
    yes: bool,
    as_json: bool,
) -> None:
    """Destroy the key of the subject NAME.

    Afterwards, no copy of the subject's values can be read, not even in backups.

    The exit code is 1 if there is no key for NAME. Either the key was erased before, or you gave the wrong name or the
    wrong store of keys.
    """
    keys = _open_keys(keys_folder, vault_mount, vault_path, vault_address)
    if not yes:
        if not sys.stdin.isatty():
            raise CliError("an erasure cannot be undone: confirm it with --yes", ExitCode.USAGE)
        click.confirm(f"Permanently erase {printable(name)}?", abort=True, err=True)
    keys.erase(name)
    if as_json:
        write_json({"subject": name, "erased": True})
        return
    click.echo(f"Erased {printable(name)}.")
    click.echo(f"Running programs can read its values for their cache time, by default {SUBJECT_CACHE_S:g} s.")
    click.echo("Backups of the store for keys still have the key.")


def _open_keys(folder: Path | None, mount: str | None, path: str, address: str | None) -> SubjectKeys:
    if folder is not None and mount is None:
        return FolderKeys(folder)
    if folder is not None or mount is None:
        raise CliError("name the store for keys with either --keys-folder or --vault-mount", ExitCode.USAGE)
    try:
        return VaultKeys(address, mount=mount, path=path)
    except Invalid as error:
        raise CliError(error.message, ExitCode.USAGE) from None
