"""`tallystick keys`: make keys, and change or inspect the encryption of a stopped node's folder."""

from __future__ import annotations

import contextlib
import json
import os
import sys
import tempfile
from collections import Counter
from collections.abc import Generator, Iterator, Sequence
from contextlib import closing
from datetime import UTC, datetime
from pathlib import Path
from typing import Final, TypedDict

import click

from tallystick._common.encryption.keys import new_key_text
from tallystick._common.encryption.store_keys import KEY_VARIABLE, RECOVERY_VARIABLE
from tallystick._common.printable import one_line
from tallystick._common.private_files import make_ignored_folder
from tallystick._common.system import sync_file, sync_folder
from tallystick_node.cli.errors import CliError, ExitCode, Group
from tallystick_node.cli.key_options import (
    FileKeys,
    data_folder,
    folder_argument,
    is_encrypted_file,
    key_options,
    recovery_key,
    store_key,
)
from tallystick_node.cli.output import write_json
from tallystick_node.cli.storage_access import storage_failures
from tallystick_node.cli.whole_file import replacing
from tallystick_node.storage.encryption.conversion import decrypt_folder, is_converted, rotate_folder, store_keyring
from tallystick_node.storage.encryption.encrypted_file import PIECE_BYTES, EncryptedFileDamagedError
from tallystick_node.storage.encryption.errors import NoKeyError
from tallystick_node.storage.encryption.folder import (
    JOURNAL_NAME,
    check_files,
    check_unchanged,
    find_keyring,
    key_ids_of_files,
    open_keyring,
    plain_kept_files,
    plain_leftovers,
    replaced_folders,
)
from tallystick_node.storage.encryption.keyring import KEYRING_NAME, Keyring, read_keyring, write_keyring
from tallystick_node.storage.encryption.master_keys import MasterKey
from tallystick_node.storage.encryption.node_keys import MasterKeys
from tallystick_node.storage.encryption.recovery_key import RecoveryKey, new_recovery_key
from tallystick_node.storage.errors import BackupDamagedError
from tallystick_node.storage.files import RealFiles
from tallystick_node.storage.identity import FOLDER_NODE_ID, IDENTITY_NAME, lock_folder, read_identity
from tallystick_node.storage.replaced_folder import is_of_audit

_MASTER_NAME: Final = "master.key"
_PUBLIC_NAME: Final = "recovery.pub"
_PRIVATE_NAME: Final = "recovery.key"


@click.group(cls=Group)
def keys() -> None:
    """Make keys for encryption at rest, and manage encrypted folders.

    Start with `tallystick keys new`. The commands for a data folder need its node stopped, except `show`.
    """


@keys.command()
@click.argument("folder", type=click.Path(file_okay=False, path_type=Path), default="keys")
@click.option("--only", type=click.Choice(["master", "recovery"]), help="Make only this key, to replace a former one.")
def new(folder: Path, only: str | None) -> None:
    """Make a master key and a recovery key, and print where they belong.

    They are written to FOLDER, by default `keys`. Existing files are never overwritten. With a master key in a key
    service, use --only recovery.
    """
    contents: dict[str, bytes] = {}
    if only != "recovery":
        contents[_MASTER_NAME] = f"{new_key_text()}\n".encode()
    if only != "master":
        contents[_PRIVATE_NAME], contents[_PUBLIC_NAME] = new_recovery_key()
    for name in contents:
        if os.path.lexists(folder / name):
            raise CliError(
                f"{folder / name} exists, and data may depend on it: nothing was written",
                ExitCode.REFUSED,
                "Name another folder.",
            )
    make_ignored_folder(folder)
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
        files.append(_MASTER_NAME)
        settings.append(f"encryption_key = {json.dumps(f'file:{folder / _MASTER_NAME}', ensure_ascii=False)}")
    if only == "master":
        settings.append('encryption_old_key = "<the former encryption_key>"  # not after `tallystick keys recover`')
    else:
        files.append(_PUBLIC_NAME)
        settings.append(f"recovery_key = {json.dumps(str(folder / _PUBLIC_NAME), ensure_ascii=False)}")
        steps.append(
            f"Move {folder / _PRIVATE_NAME} to a safe place offline, and to no node.\n"
            "   It opens all data and backups if the master key is lost."
        )
    apart = "\n   Keep the master key off the disk of the data folder, and out of its backups."
    steps += [
        f"Copy {' and '.join(files)} to each node, readable by its user.{'' if only == 'recovery' else apart}",
        "Add to each node's settings, with the paths there:\n" + "\n".join(f"     {line}" for line in settings),
        "Restart the nodes one by one. `tallystick status` shows which are encrypted.",
    ]
    return "\n".join([f"Made the keys in {folder}.", *(f"{n}. {step}" for n, step in enumerate(steps, 1))])


@keys.command("open")
@click.argument("file", type=click.Path(exists=True, dir_okay=False, path_type=Path))
@click.argument("output", type=click.Path(dir_okay=False, path_type=Path), required=False)
@click.option("--overwrite", is_flag=True, help="Overwrite OUTPUT if it exists.")
@key_options
def open_file(file: Path, output: Path | None, masters: list[MasterKey], *, overwrite: bool) -> None:
    """Decrypt a backup, a file of an archive, or an export.

    Needs the master key or the private half of the recovery key. OUTPUT appears only when it is complete. Without it
    the content goes to stdout, where it ends early if FILE is damaged: check the exit code. A backup needs OUTPUT.
    """
    if output is not None and output.exists() and not overwrite:
        raise CliError(f"{output} exists", ExitCode.REFUSED, "Choose another name, or add --overwrite.")
    keys = FileKeys(masters)
    try:
        with closing(
            _decrypted_content(file, keys) if is_encrypted_file(file) else _decrypted_backup(file, output, keys)
        ) as parts:
            if output is None:
                sys.stdout.buffer.writelines(parts)
                return
            with replacing(output) as out:
                out.writelines(parts)
    except EncryptedFileDamagedError as error:
        raise CliError(str(error), ExitCode.CORRUPT) from error


def _decrypted_content(file: Path, keys: FileKeys) -> Generator[bytes]:
    with file.open("rb") as source, keys.decrypt(source, file) as content:
        yield from iter(lambda: content.read(PIECE_BYTES), b"")


def _decrypted_backup(file: Path, output: Path | None, keys: FileKeys) -> Generator[bytes]:
    # imported here, since every command that takes a key loads this module
    from tallystick_node.backups.file import read_info
    from tallystick_node.backups.keys import source_keys
    from tallystick_node.backups.restore import write_plain

    try:
        read_info(file)
    except BackupDamagedError:
        raise CliError(f"{file} is not encrypted, or its first bytes are damaged", ExitCode.REFUSED) from None
    data_keys = source_keys(file, keys.masters)
    if data_keys is None:
        raise CliError(f"{file} is a backup that is not encrypted", ExitCode.REFUSED)
    if output is None:
        raise CliError(f"{file} is a backup", ExitCode.USAGE, "Name a file for OUTPUT: it is decrypted next to that.")
    with tempfile.TemporaryDirectory(prefix=f".{output.name}.", dir=output.parent) as folder:
        yield from write_plain(file, Path(folder), data_keys)


class _DataKey(TypedDict):
    id: str
    made: str
    wrapped_by: list[str]
    files: int


@keys.command()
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


# Change the encryption of a stopped node's folder.


@keys.command()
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


@keys.command()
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


@keys.command()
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
