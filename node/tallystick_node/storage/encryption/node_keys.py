"""The keys of a node's process. The master key is used once, when they are opened, and never while the node runs."""

from __future__ import annotations

import threading
from datetime import datetime
from pathlib import Path

from msgspec import Struct

from tallystick_node.storage.encryption.conversion import has_copy_of_keyring, store_keyring
from tallystick_node.storage.encryption.database_keys import check_sqlcipher
from tallystick_node.storage.encryption.errors import NoKeyError, WrongKeyError
from tallystick_node.storage.encryption.folder import check_files, check_unchanged, find_keyring
from tallystick_node.storage.encryption.key_services.pkcs11_token import Pkcs11Key, RefusedPins
from tallystick_node.storage.encryption.key_services.vault_transit import VaultTransitKey
from tallystick_node.storage.encryption.keyring import Keyring, StoredKeyring
from tallystick_node.storage.encryption.master_keys import MasterKey


class MasterKeys(Struct, frozen=True):
    """The keys that a node's settings name.

    Attributes:
        recovery: the public half of the recovery key; None only for a store in a folder.
        old: the former master key, while it is changed.
    """

    master: MasterKey
    recovery: MasterKey | None = None
    old: MasterKey | None = None

    @property
    def opening(self) -> list[MasterKey]:
        """The keys that may open a keyring."""
        return [self.master] if self.old is None else [self.master, self.old]

    @property
    def wrapping(self) -> list[MasterKey]:
        """The keys that wrap each data key."""
        return [self.master] if self.recovery is None else [self.master, self.recovery]

    def would_drop_recovery(self, stored: StoredKeyring) -> bool:
        """Return whether the keyring has a recovery key, and none is given."""
        return self.recovery is None and any(len(key.wrapped) > 1 for key in stored.data_keys)


class NodeKeys:
    """The open keyring of a folder, and new keyrings for a folder that has none, or is emptied by a replacement.

    Creating it blocks while the key service is asked, and changes no file but the note of a refused PIN.

    Raises:
        KeysError: a key is wrong or unavailable, or the keyring doesn't belong to the folder.
        UnsuitableLibraryError: sqlcipher3 is not installed.
    """

    def __init__(self, folder: Path, masters: MasterKeys, now: datetime) -> None:
        check_sqlcipher()
        for master in masters.opening:
            if isinstance(master, Pkcs11Key):
                master.refused_pins = RefusedPins(folder)
        self._folder = folder
        self._master = masters.master
        self._stored = find_keyring(folder)
        self._keyring = None if self._stored is None else _renewed(self._stored, masters, now)
        check_files(folder, self._stored)
        self._unused = [Keyring.new(masters.wrapping, now) for _ in range(2 if self._stored is None else 1)]

    def keep_access(self, stopped: threading.Event) -> None:
        """Keep the token that the next start needs for the key service from expiring, on a thread, until `stopped`."""
        if isinstance(self._master, VaultTransitKey):
            threading.Thread(target=self._master.token.keep_alive, args=(stopped,), name="vault", daemon=True).start()

    def existing(self) -> Keyring | None:
        """Return the keyring of the locked folder, or None if it has none. Write it first if it was renewed."""
        if find_keyring(self._folder) is None:
            return None
        check_unchanged(self._folder, self._stored)
        keyring, stored = self._keyring, self._stored
        if keyring is None or stored is None:
            return None
        is_renewed = stored.data_keys != tuple(key.stored for key in keyring.data_keys.keys)
        if is_renewed or not has_copy_of_keyring(self._folder):
            self._store(keyring)
        return keyring

    def create(self) -> Keyring:
        """Give the locked folder a keyring. After a second replacement in one process it is the same one again."""
        keyring = self._unused.pop() if len(self._unused) > 1 else self._unused[0]
        self._store(keyring)
        return keyring

    def _store(self, keyring: Keyring) -> None:
        store_keyring(self._folder, keyring)
        self._keyring, self._stored = keyring, find_keyring(self._folder)


def _renewed(stored: StoredKeyring, masters: MasterKeys, now: datetime) -> Keyring:
    try:
        keyring = stored.open(masters.opening)
    except WrongKeyError as error:
        if masters.old is not None or masters.recovery is None:  # a store in a folder has other settings
            raise
        raise WrongKeyError(f"{error}. To change the master key, give the former one as encryption_old_key") from None
    if not masters.would_drop_recovery(stored):
        if masters.old is not None and not _opens(masters.master, stored):
            keyring = keyring.rewrapped(masters.wrapping)  # it may have the former name: a moved alias, another server
        return keyring.renewed(masters.wrapping, now)
    if any(masters.master.name not in key.wrapped for key in stored.data_keys):
        raise NoKeyError(f"{stored.path} has a recovery key: give its public half too, to change the master key")
    return keyring


def _opens(master: MasterKey, stored: StoredKeyring) -> bool:
    try:
        stored.open([master])
    except WrongKeyError:
        return False
    return True
