"""Master keys, which wrap data keys and are kept outside the data folder. A setting names one as `SCHEME:LOCATION`."""

from __future__ import annotations

import logging
import os
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Final, Protocol

from tallystick._common.encryption.keys import Cipher, derive, looks_like_password, parse_key
from tallystick.errors import Invalid
from tallystick_node.storage.encryption.errors import KeyUnavailableError, WrongKeyError
from tallystick_node.storage.encryption.limits import KEY_FILE_BYTES

log: Final = logging.getLogger(__name__)


class MasterKey(Protocol):
    """A key that wraps others. Its methods block, and raise `KeyUnavailableError` if its service fails."""

    @property
    def name(self) -> str:
        """`KIND:WHICH`, stored beside the wrapped keys and shown in messages. It contains no secret."""
        ...

    def wrap(self, key: bytes) -> bytes:
        """Return the key, encrypted."""
        ...

    def unwrap(self, wrapped: bytes) -> bytes:
        """Return the key. Raises `WrongKeyError` if another master key wrapped it."""
        ...


class LocalKey:
    """A master key from a file or an environment variable. Its name is a fingerprint, so the key may move."""

    def __init__(self, key: bytes) -> None:
        self.name = f"local:{derive(key, 'fingerprint')[:8].hex()}"
        self._cipher = Cipher(derive(key, "wrap"))

    def wrap(self, key: bytes) -> bytes:
        return self._cipher.encrypt(key)

    def unwrap(self, wrapped: bytes) -> bytes:
        key = self._cipher.decrypt(wrapped)
        if key is None:
            raise WrongKeyError(f"{self.name} is another key")
        return key


def read_key_file(path: Path) -> bytes:
    """Return the content of a file with a key. Raises `KeyUnavailableError`."""
    try:
        with path.expanduser().open("rb") as file:
            return file.read(KEY_FILE_BYTES)
    except OSError as error:
        raise KeyUnavailableError(f"cannot read the key in {path}: {error.strerror}") from error


def _local_key(given: str | bytes, where: str) -> LocalKey:
    try:
        key = LocalKey(parse_key(given))
    except ValueError as error:
        raise KeyUnavailableError(f"{where} contains no master key: {error}") from None
    if looks_like_password(given):  # data may depend on it already, so it isn't refused
        log.warning(
            "a master key looks like a password, which can be guessed: change to a random one of `tallystick keys new`",
            extra={"event": "weak_master_key", "key": key.name},
        )
    return key


def _from_file(location: str, _environment: Mapping[str, str]) -> MasterKey:
    return _local_key(read_key_file(Path(location)), location)


def _from_variable(location: str, environment: Mapping[str, str]) -> MasterKey:
    # The name isn't shown: by mistake it may be the key itself.
    if not environment.get(location):
        raise KeyUnavailableError("the environment variable that is named after `env:` is not set")
    return _local_key(environment[location], "the environment variable that is named after `env:`")


def _from_aws(location: str, _environment: Mapping[str, str]) -> MasterKey:
    from tallystick_node.storage.encryption.key_services.aws_kms import AwsKmsKey

    return AwsKmsKey(location)


def _from_vault(location: str, environment: Mapping[str, str]) -> MasterKey:
    from tallystick_node.storage.encryption.key_services.vault_transit import VaultTransitKey

    return VaultTransitKey(location, environment)


def _from_token(location: str, environment: Mapping[str, str]) -> MasterKey:
    from tallystick_node.storage.encryption.key_services.pkcs11_token import Pkcs11Key

    return Pkcs11Key(location, environment)


_SCHEMES: Final[Mapping[str, Callable[[str, Mapping[str, str]], MasterKey]]] = {
    "file": _from_file,
    "env": _from_variable,
    "aws-kms": _from_aws,
    "vault": _from_vault,
    "pkcs11": _from_token,
}


def split_setting(setting: str) -> tuple[str, str]:
    """Return the scheme and the location of a master key.

    Raises:
        ValueError: it has another form. The message doesn't repeat it, since it may be the key itself.
    """
    scheme, _, location = setting.strip().partition(":")
    if scheme.lower() not in _SCHEMES or not location:
        schemes = ", ".join(f"{name}:" for name in _SCHEMES)
        raise ValueError(f"must say where the key is, beginning with one of {schemes}")
    return scheme.lower(), location


def open_master_key(setting: str, environment: Mapping[str, str] = os.environ) -> MasterKey:
    """Return the master key that a setting names, such as `file:/etc/tallystick/master.key`.

    Raises:
        ValueError: the setting has another form.
        KeyUnavailableError: the key cannot be read.
    """
    scheme, location = split_setting(setting)
    try:
        return _SCHEMES[scheme](location, environment)
    except Invalid as error:  # a service's address, token or library is missing
        raise ValueError(f"cannot be used: {error.message}") from None
