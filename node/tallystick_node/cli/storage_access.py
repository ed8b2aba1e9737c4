"""Open master keys, and give errors of data folders and keys their exit codes. Also for `serve`."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from typing import Final

from tallystick_node.cli.errors import CliError, ExitCode
from tallystick_node.config.key_settings import read_key_location
from tallystick_node.config.values import ConfigError
from tallystick_node.storage import errors
from tallystick_node.storage.encryption.errors import KeyUnavailableError, NoKeyError
from tallystick_node.storage.encryption.master_keys import MasterKey, open_master_key

_DAMAGE: Final = (
    errors.JournalDamagedError,
    errors.IdentityDamagedError,
    errors.DatabaseDamagedError,
    errors.BackupDamagedError,
)


def storage_exit_code(error: errors.StorageError) -> ExitCode:
    """Return the exit code for an error of a data folder or a key."""
    if isinstance(error, _DAMAGE):
        return ExitCode.CORRUPT
    if isinstance(error, NoKeyError):
        return ExitCode.USAGE
    may_pass = (errors.DataFolderInUseError, errors.DiskFailedError, KeyUnavailableError)
    return ExitCode.UNAVAILABLE if isinstance(error, may_pass) else ExitCode.REFUSED


@contextlib.contextmanager
def storage_failures() -> Iterator[None]:
    """Raise a `StorageError` of the block as `CliError`."""
    try:
        yield
    except errors.StorageError as error:
        raise CliError(str(error), storage_exit_code(error)) from error


def master_key(name: str, location: str) -> MasterKey:
    """Open the master key of a setting or option. Raises `ConfigError` with its name, or `KeyUnavailableError`."""
    try:
        return open_master_key(read_key_location(location))
    except ValueError as error:
        raise ConfigError(name, str(error)) from None
