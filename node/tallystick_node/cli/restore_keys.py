"""The keys of `tallystick restore`: options open the backup, and the new node's settings encrypt its folder."""

from __future__ import annotations

import os
from dataclasses import dataclass
from pathlib import Path

from tallystick._encryption.store_keys import KEY_VARIABLE, RECOVERY_VARIABLE
from tallystick_node.backups.keys import RestoreKeys, WouldDecryptError, restore_keys
from tallystick_node.cli.errors import CliError, ExitCode
from tallystick_node.cli.keys.file_keys import store_key, with_store_keys
from tallystick_node.cli.keys.options import recovery_key
from tallystick_node.cli.storage_access import master_key
from tallystick_node.config.values import NodeConfig
from tallystick_node.storage.encryption.errors import NoKeyError, WrongKeyError
from tallystick_node.storage.encryption.master_keys import MasterKey
from tallystick_node.storage.encryption.recovery_key import read_public_half


@dataclass(frozen=True, slots=True)
class KeyOptions:
    """The options of the command. Methods raise `CliError`, `ConfigError` or `StorageError`."""

    backup_key: str | None
    backup_recovery_key: str | None
    decrypt: bool

    @property
    def words(self) -> list[str]:
        """The options as they are typed."""
        words = ["--backup-key", self.backup_key] if self.backup_key else []
        words += ["--backup-recovery-key", self.backup_recovery_key] if self.backup_recovery_key else []
        return [*words, "--decrypt"] if self.decrypt else words

    def for_node(self, source: Path, config: NodeConfig) -> RestoreKeys:
        """Open the keys for the restore of a node."""
        settings = {"encryption_key": config.encryption_key, "encryption_old_key": config.encryption_old_key}
        own = [master_key(name, location) for name, location in settings.items() if location is not None]
        recovery = [] if config.recovery_key is None else [read_public_half(config.recovery_key)]
        return self._open(source, own, [*own[:1], *recovery], "encryption_key")

    def for_store(self, source: Path) -> RestoreKeys:
        """Open the keys for the restore of a store in a folder."""
        wrapping = store_key()
        if wrapping and (recovery := os.environ.get(RECOVERY_VARIABLE)):
            wrapping.append(read_public_half(Path(recovery)))
        return self._open(source, [], wrapping, KEY_VARIABLE)

    def _open(self, source: Path, own: list[MasterKey], wrapping: list[MasterKey], setting: str) -> RestoreKeys:
        if self.decrypt and wrapping:
            raise CliError(f"--decrypt makes a plain folder, but {setting} is set", ExitCode.USAGE, "Remove one.")
        given = [master_key("--backup-key", self.backup_key)] if self.backup_key else []
        given += [recovery_key(self.backup_recovery_key)] if self.backup_recovery_key else []
        try:
            return restore_keys(source, with_store_keys([*given, *own]), wrapping, decrypt=self.decrypt)
        except WouldDecryptError as error:
            raise CliError(str(error), ExitCode.USAGE, f"Set {setting}, or add --decrypt.") from error
        except (NoKeyError, WrongKeyError) as error:
            code = ExitCode.USAGE if isinstance(error, NoKeyError) else ExitCode.REFUSED
            raise CliError(str(error), code, "Name its key with --backup-key or --backup-recovery-key.") from error
