"""`tallystick keys plain | rotate | recover`: change the encryption of a stopped node's folder."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator, Sequence
from datetime import UTC, datetime
from pathlib import Path

import click

from tallystick._encryption.store_keys import KEY_VARIABLE, RECOVERY_VARIABLE
from tallystick_node.cli.errors import CliError, ExitCode
from tallystick_node.cli.keys.file_keys import store_key
from tallystick_node.cli.keys.options import data_folder, folder_argument, key_options, recovery_key
from tallystick_node.storage.encryption.conversion import decrypt_folder, rotate_folder, store_keyring
from tallystick_node.storage.encryption.errors import NoKeyError
from tallystick_node.storage.encryption.folder import (
    JOURNAL_NAME,
    check_unchanged,
    find_keyring,
    open_keyring,
    replaced_folders,
)
from tallystick_node.storage.encryption.keyring import KEYRING_NAME, Keyring, read_keyring, write_keyring
from tallystick_node.storage.encryption.master_keys import MasterKey
from tallystick_node.storage.encryption.node_keys import MasterKeys
from tallystick_node.storage.encryption.recovery_key import RecoveryKey
from tallystick_node.storage.files import RealFiles
from tallystick_node.storage.identity import FOLDER_NODE_ID, IDENTITY_NAME, lock_folder, read_identity


@click.command()
@folder_argument
@key_options
def plain(folder: Path, masters: list[MasterKey]) -> None:
    """Decrypt the data folder of a stopped node, and remove its keyring.

    Needs the master key, or the private recovery key. After an interruption, run it again.
    """
    folder = data_folder(folder)
    if find_keyring(folder) is None:
        click.echo(f"{folder} is not encrypted.")
        return
    with _changing(folder, _with_store_key(folder, masters)) as keyring:
        decrypt_folder(folder, keyring)
    if _is_store(folder):
        click.echo(f"{folder} is plain. Start its programs without store_key and {KEY_VARIABLE}.")
    else:
        click.echo(f"{folder} is plain. Start its node without encryption_key and recovery_key.")
    _name_replaced(folder)


@click.command()
@folder_argument
@key_options
def rotate(folder: Path, masters: list[MasterKey]) -> None:
    """Write all files of a stopped node again with a new data key.

    The former data keys are removed. Needs the master key and the public recovery key. After an interruption, run it
    again.
    """
    folder = data_folder(folder)
    given, stored = _master_first(_with_store_key(folder, masters)), find_keyring(folder)
    if stored is not None and given.would_drop_recovery(stored):
        raise NoKeyError("the new data key needs a recovery key too: give its public half with --recovery-key")
    with _changing(folder, given.opening) as keyring:
        key_id = rotate_folder(folder, keyring, given.wrapping, datetime.now(UTC))
    click.echo(f"All files in {folder} have the new data key {key_id.hex()}. Older backups keep their keys.")
    _name_replaced(folder)


@click.command()
@click.argument("path", type=click.Path(exists=True, path_type=Path))
@key_options
def recover(path: Path, masters: list[MasterKey]) -> None:
    """Give a keyring a new master key, after the former one was lost.

    PATH is a copy of a node's keyring.json, or the data folder of a stopped node. Give the private recovery key with
    --recovery-key, and the new master key with --encryption-key. Run it on a trusted machine.
    """
    given = _master_first(_with_store_key(data_folder(path), masters) if path.is_dir() else masters)
    if given.recovery is None:
        raise NoKeyError("give the private half of the recovery key with --recovery-key")
    if path.name == KEYRING_NAME and path.with_name(IDENTITY_NAME).exists():
        path = path.parent
    if path.is_dir():
        folder = data_folder(path)
        with _changing(folder, [given.recovery]) as keyring:
            store_keyring(folder, keyring.rewrapped(given.wrapping))
        step = "Start its node"
    else:
        stored = read_keyring(RealFiles(), path)
        if stored is None:
            raise CliError(f"{path} does not exist", ExitCode.REFUSED)
        write_keyring(RealFiles(), path, stored.open([given.recovery]).rewrapped(given.wrapping), keep_old=False)
        step = f"Copy it over the node's {KEYRING_NAME}, and start the node"
    click.echo(f"{path} has the master key {given.master.name}. {step} with that key.")


def _is_store(folder: Path) -> bool:
    identity = read_identity(folder)
    return identity is not None and identity.node_id == FOLDER_NODE_ID and identity.cluster_id.startswith("folder-")


def _with_store_key(folder: Path, masters: Sequence[MasterKey]) -> Sequence[MasterKey]:
    """Take the keys that no option names from the variables of programs, if this is the data folder of a store."""
    if not _is_store(folder):
        return masters
    master = [key for key in masters if not isinstance(key, RecoveryKey)] or store_key()
    recovery = [key for key in masters if isinstance(key, RecoveryKey)]
    if not (master or recovery):
        raise NoKeyError(f"{folder} belongs to a store: set {KEY_VARIABLE} to its key")
    if not recovery and (file := os.environ.get(RECOVERY_VARIABLE)):
        recovery = [recovery_key(file)]
    return [*master, *recovery]


def _master_first(masters: Sequence[MasterKey]) -> MasterKeys:
    if not masters or isinstance(masters[0], RecoveryKey):
        raise NoKeyError("give the master key with --encryption-key")
    return MasterKeys(masters[0], masters[1] if len(masters) > 1 else None)


@contextlib.contextmanager
def _changing(folder: Path, masters: Sequence[MasterKey]) -> Iterator[Keyring]:
    """Open the keyring, and lock the folder during a block."""
    opened = open_keyring(folder, masters)
    if opened is None:
        advice = "A node encrypts its folder when it starts with encryption_key."
        raise CliError(f"{folder} is not encrypted", ExitCode.REFUSED, advice)
    stored, keyring = opened
    with _keeping_owner(folder), lock_folder(folder):
        check_unchanged(folder, stored)
        yield keyring


@contextlib.contextmanager
def _keeping_owner(folder: Path) -> Iterator[None]:
    """Give the node's user the files that root writes during a block, or the node couldn't read them."""
    owner = (folder / IDENTITY_NAME).stat()
    before = {path: path.lstat().st_uid for path in _own_files(folder)}
    try:
        yield
    finally:
        for path in _own_files(folder) if os.geteuid() == 0 else ():
            if path.lstat().st_uid == 0 and before.get(path, owner.st_uid) != 0:
                os.chown(path, owner.st_uid, owner.st_gid, follow_symlinks=False)


def _own_files(folder: Path) -> list[Path]:
    return [*folder.glob("*"), *folder.glob(f"{JOURNAL_NAME}/*")]


def _name_replaced(folder: Path) -> None:
    for kept in replaced_folders(folder):
        click.echo(f"{kept} is from before the node was replaced, and is unchanged: remove it, or name it as FOLDER.")
