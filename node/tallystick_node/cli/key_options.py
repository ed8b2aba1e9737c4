"""The keys of commands that open encrypted data: their options, and the keys of stores in the environment."""

from __future__ import annotations

import functools
import os
import sys
from collections.abc import Callable, Sequence
from io import BufferedReader
from pathlib import Path
from typing import Any, Final

import click

from tallystick._common.encryption.keys import parse_key
from tallystick._common.encryption.pem import is_encrypted, read_pem
from tallystick._common.encryption.store_keys import KEY_VARIABLE, OLD_KEY_VARIABLE, PLAIN, key_from_environment
from tallystick._connection.folder.files import data_folder_of
from tallystick_node.cli.errors import CliError, ExitCode
from tallystick_node.cli.storage_access import master_key, storage_failures
from tallystick_node.config.key_settings import read_key_path
from tallystick_node.config.values import ConfigError
from tallystick_node.storage.encryption.data_keys import DataKey, WrappedKey
from tallystick_node.storage.encryption.encrypted_file import MAGIC, decrypt
from tallystick_node.storage.encryption.errors import KeyUnavailableError
from tallystick_node.storage.encryption.master_keys import LocalKey, MasterKey, read_key_file
from tallystick_node.storage.encryption.recovery_key import RecoveryKey, read_private_half, read_public_half
from tallystick_node.storage.identity import IDENTITY_NAME

PASSPHRASE_VARIABLE: Final = "TALLYSTICK_RECOVERY_PASSPHRASE"  # noqa: S105 - its name

encryption_key_option: Final = click.option(
    "--encryption-key",
    metavar="SOURCE",
    envvar="TALLYSTICK_ENCRYPTION_KEY",
    help="Master key of encrypted data, as in the node's settings, such as file:/etc/tallystick/master.key.",
)

folder_argument: Final = click.argument("folder", type=click.Path(exists=True, file_okay=False, path_type=Path))


def recovery_key(path: str) -> RecoveryKey:
    """Open either half of the recovery key, and ask for a passphrase that it has. Raises as `master_key`."""
    try:
        file = read_key_path(path)
    except ValueError as error:
        raise ConfigError("--recovery-key", str(error)) from None
    pem = read_pem(read_key_file(file))
    if b"PRIVATE KEY" not in pem:
        return read_public_half(file)
    passphrase = os.environ.get(PASSPHRASE_VARIABLE, "")
    if is_encrypted(pem) and not passphrase and sys.stdin.isatty():
        passphrase = click.prompt(f"Passphrase of {file}", hide_input=True, err=True)
    return read_private_half(file, passphrase.encode() or None)


def key_options(command: Callable[..., None]) -> Callable[..., None]:
    """Add `--encryption-key` and `--recovery-key`. The command gets `masters`: a list of the given keys, in this order.

    The recovery key may be either half: the public one wraps new data keys, the private one also opens data.
    """

    @encryption_key_option
    @click.option(
        "--recovery-key",
        "recovery_file",
        metavar="FILE",
        envvar="TALLYSTICK_RECOVERY_KEY",
        help="Recovery key. Its private half opens encrypted data without the master key.",
    )
    @functools.wraps(command)
    def with_keys(*arguments: Any, encryption_key: str | None, recovery_file: str | None, **options: Any) -> None:
        with storage_failures():
            masters = [master_key("--encryption-key", encryption_key)] if encryption_key else []
            masters += [recovery_key(recovery_file)] if recovery_file else []
            command(*arguments, masters=masters, **options)

    return with_keys


def data_folder(folder: Path) -> Path:
    """Return the data folder of a node or of a store in a folder. Raises `CliError` if it is neither."""
    data = data_folder_of(folder)
    if not (data / IDENTITY_NAME).exists():
        raise CliError(f"{folder} is neither the data folder of a node nor a store", ExitCode.REFUSED)
    return data


def store_key(variable: str = KEY_VARIABLE) -> list[MasterKey]:
    """Return the key that a variable has for stores in folders, if any. Raises `KeyUnavailableError`."""
    given = key_from_environment() if variable == KEY_VARIABLE else os.environ.get(variable)
    if given is None or given == PLAIN or (not given and variable != KEY_VARIABLE):
        return []
    try:
        return [LocalKey(parse_key(given))]
    except ValueError as error:
        raise KeyUnavailableError(f"{variable}: {error}") from None


def with_store_keys(masters: Sequence[MasterKey]) -> list[MasterKey]:
    """Return these keys, and those that the environment has for stores in folders. Raises `KeyUnavailableError`."""
    return [*masters, *store_key(), *store_key(OLD_KEY_VARIABLE)]


def is_encrypted_file(path: Path) -> bool:
    """Return whether a file begins like an encrypted one."""
    with path.open("rb") as file:
        return file.read(len(MAGIC)) == MAGIC


class FileKeys:
    """Opens encrypted files. Each data key is unwrapped once, since that may be a call to a key service."""

    def __init__(self, masters: Sequence[MasterKey]) -> None:
        self.masters = with_store_keys(masters)
        self._opened: dict[bytes, DataKey] = {}

    def decrypt(self, file: BufferedReader, path: Path) -> BufferedReader:
        """Return the content of an open file. Raises as `encrypted_file.decrypt`."""

        def open_key(wrapped: WrappedKey) -> DataKey:
            if wrapped.key_id not in self._opened:
                self._opened[wrapped.key_id] = wrapped.open(self.masters, path)
            return self._opened[wrapped.key_id]

        return decrypt(file, open_key, path)
