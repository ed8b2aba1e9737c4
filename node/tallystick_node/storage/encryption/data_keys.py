"""Data keys, wrapped and open, and the keys of single files.

A file begins with a salt of 16 bytes: the id of a data key, and 8 random bytes. The file's key is derived from both, so
a new file needs no change of the keyring, and its key can be handed to another node without opening any other file.
"""

from __future__ import annotations

import base64
import hmac
import os
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime
from typing import Any, Final, Literal

from msgspec import Struct

from tallystick._common.encryption.keys import KEY_BYTES, derive
from tallystick_node.storage.encryption.errors import (
    KeyringMissingError,
    KeyUnavailableError,
    NoKeyError,
    WrongKeyError,
)
from tallystick_node.storage.encryption.master_keys import MasterKey

ID_BYTES: Final = 8
SALT_BYTES: Final = 16

type Purpose = Literal["database", "journal", "file"]


class WrappedKey(Struct, frozen=True):
    """A data key as it is stored.

    Attributes:
        key_id: random.
        made: when it was made.
        proof: derived from the key, to distinguish a wrong key from damaged data.
        wrapped: the encrypted key, by the name of the master key.
    """

    key_id: bytes
    made: datetime
    proof: bytes
    wrapped: Mapping[str, bytes]

    def to_json(self) -> dict[str, object]:
        """Return the form that keyrings and encrypted files contain."""
        return {
            "id": self.key_id.hex(),
            "made": self.made.isoformat(timespec="seconds"),
            "proof": self.proof.hex(),
            "wrapped": [{"by": by, "blob": base64.b64encode(blob).decode()} for by, blob in self.wrapped.items()],
        }

    @classmethod
    def from_json(cls, stored: Any) -> WrappedKey:
        """Read the result of `to_json`. Raises ValueError."""
        try:
            wrapped = {str(each["by"]): base64.b64decode(each["blob"], validate=True) for each in stored["wrapped"]}
            made = datetime.fromisoformat(stored["made"]).astimezone(UTC)
            return cls(bytes.fromhex(stored["id"]), made, bytes.fromhex(stored["proof"]), wrapped)
        except (KeyError, TypeError, OverflowError) as error:
            raise ValueError("a data key is incomplete") from error

    def open(self, masters: Sequence[MasterKey], where: object) -> DataKey:
        """Unwrap the key with the first master key that fits. `where` names the file in messages.

        Raises:
            WrongKeyError: none fits.
            KeyUnavailableError: none is given, or one that might fit cannot be reached.
        """
        needed = " or ".join(self.wrapped)
        if not masters:
            raise NoKeyError(f"{where} is encrypted, but no key is given: it needs {needed}")
        unavailable: KeyUnavailableError | None = None
        for master in masters:
            # A service may know one key by several names, so the kind decides and not the name.
            for blob in (blob for by, blob in self.wrapped.items() if _kind(by) == _kind(master.name)):
                try:
                    key = master.unwrap(blob)
                except WrongKeyError:
                    continue
                except KeyUnavailableError as error:
                    if not isinstance(error, NoKeyError) or len(masters) == 1:  # else a wrong master key is the cause
                        unavailable = error
                    continue
                if hmac.compare_digest(derive(key, "proof", self.key_id), self.proof):
                    return DataKey(key, self)
        given = " and ".join(master.name for master in masters)
        raise unavailable or WrongKeyError(f"{where} is encrypted with another key: it needs {needed}, but got {given}")


def _kind(name: str) -> str:
    return name.partition(":")[0]


@dataclass(frozen=True, slots=True)
class FileKey:
    """The key of one file, and the salt with which the file begins."""

    salt: bytes
    key: bytes = field(repr=False)


@dataclass(frozen=True, slots=True)
class DataKey:
    """An open data key, and its stored form."""

    key: bytes = field(repr=False)
    stored: WrappedKey

    @classmethod
    def new(cls, masters: Sequence[MasterKey], now: datetime) -> DataKey:
        """Make a random key, wrapped by each of the master keys."""
        key, key_id = os.urandom(KEY_BYTES), os.urandom(ID_BYTES)
        wrapped = {master.name: master.wrap(key) for master in masters}
        return cls(key, WrappedKey(key_id, now.replace(microsecond=0), derive(key, "proof", key_id), wrapped))

    def file_key(self, purpose: Purpose, salt: bytes | None = None) -> FileKey:
        """Return the key of the file that has this salt, or of a new file."""
        salt = salt or self.stored.key_id + os.urandom(SALT_BYTES - ID_BYTES)
        return FileKey(salt, derive(self.key, purpose, salt))


class DataKeys(Struct, frozen=True):
    """The open data keys of a folder, the oldest first."""

    keys: tuple[DataKey, ...]

    @property
    def newest(self) -> DataKey:
        """The key for new files."""
        return self.keys[-1]

    def file_key(self, purpose: Purpose, salt: bytes, where: object) -> FileKey:
        """Return the key of an existing file. `where` names it in messages.

        Raises:
            KeyringMissingError: none of the data keys is that of the file.
        """
        for key in self.keys:
            if key.stored.key_id == salt[:ID_BYTES]:
                return key.file_key(purpose, salt)
        raise KeyringMissingError(
            f"{where} needs the data key {salt[:ID_BYTES].hex()}, which the keyring lacks: the file or the keyring is "
            "from another folder or time, or the file's first bytes are damaged. Restore the complete folder, or "
            "replace this node"
        )
