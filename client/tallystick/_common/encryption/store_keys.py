"""The keys of a client's own stores: outboxes, local copies of contexts, and a store in a folder."""

from __future__ import annotations

import json
import logging
import os
import re
from pathlib import Path
from typing import Final, NoReturn

from tallystick._warnings import WarningCode, warn
from tallystick.errors import Denied, Invalid, Reason

PLAIN: Final = "plain"
"""In place of a key: stores are plain, and those that have the old key are decrypted."""

KEY_VARIABLE: Final = "TALLYSTICK_STORE_KEY"
OLD_KEY_VARIABLE: Final = "TALLYSTICK_STORE_OLD_KEY"
RECOVERY_VARIABLE: Final = "TALLYSTICK_STORE_RECOVERY_KEY"

OF_ENCRYPTION: Final = re.compile(r"CRYPT|MASTER.?KEY|^(ENC|DATA|DISK)?.?KEY(.?FILE)?$")
"""Finds the names that people may guess for the variable with a key, without their prefix."""

OF_KUBERNETES: Final = re.compile(
    r"(.+_)?(SERVICE_HOST|SERVICE_PORT(_.+)?|PORT|PORT_\d+_(TCP|UDP|SCTP)(_(PROTO|PORT|ADDR))?)"
)
"""Variables that Kubernetes sets in a pod for each Service whose name begins with `tallystick`."""

_ALIKE: Final = 0.75
"""Minimum similarity (`difflib` ratio) of a misspelt name to that of the key, both without their prefix."""

NO_KEY: Final = f"is encrypted, but no key is given: pass store_key to connect, or set {KEY_VARIABLE}"
OTHER_KEY: Final = f"is encrypted with another key: pass that one as store_key to connect, or set {KEY_VARIABLE} to it"


class StoreKeys:
    """The keys. They have no text, and cannot be pickled.

    Attributes:
        key: the key that stores get; None: they are plain.
        old: a key that stores may still have.
        recovery: the file with the public half of a recovery key, for a store in a folder.
    """

    __slots__ = ("key", "old", "recovery")

    def __init__(self, key: bytes | None = None, old: bytes | None = None, recovery: Path | None = None) -> None:
        self.key: Final = key
        self.old: Final = old
        self.recovery: Final = recovery

    def __reduce__(self) -> NoReturn:
        raise TypeError("store keys cannot be pickled or copied: call connect in the other process")

    @property
    def opening(self) -> list[bytes]:
        """The keys that may open a store."""
        return [key for key in (self.key, self.old) if key is not None]

    def refusal(self, path: Path) -> Denied:
        """Return the error for an encrypted store that none of the keys opens."""
        return wrong_key(path, OTHER_KEY if self.opening else NO_KEY)

    def is_in(self, text: str) -> bool:
        """Return whether a text is one of the keys."""
        from tallystick._common.encryption.keys import parse_key

        try:
            return parse_key(text) in self.opening
        except ValueError:
            return False

    def encode(self) -> bytes:
        """Return the message for the node of a folder."""
        keys = [None if key is None else key.hex() for key in (self.key, self.old)]
        return json.dumps([*keys, None if self.recovery is None else str(self.recovery)]).encode()

    @classmethod
    def decode(cls, message: bytes) -> StoreKeys:
        """Read the result of `encode`."""
        *keys, recovery = json.loads(message)
        key, old = (None if text is None else bytes.fromhex(text) for text in keys)
        return cls(key, old, None if recovery is None else Path(recovery))


NO_KEYS: Final = StoreKeys()


def wrong_key(path: Path, problem: str, advice: str | None = None) -> Denied:
    """Return the error for a store that the keys don't fit."""
    return Denied(f"{path} {problem}", reason=Reason.WRONG_KEY, metadata={"path": str(path)}, advice=advice)


def has_store_keys(key: object, old: object) -> bool:
    """Return whether `store_keys_of` has anything to read, in these arguments or in the variables. Raises as it."""
    return key is not None or key_from_environment() is not None or bool(old or os.environ.get(OLD_KEY_VARIABLE))


def key_from_environment() -> str | None:
    """Return the text of the variable with the store key, or None if it is not set.

    Raises:
        Invalid: it is not set, but one with a similar name is, so stores would be plain by mistake.
    """
    if (key := os.environ.get(KEY_VARIABLE)) is not None:
        return key
    for name in os.environ:
        prefix, _, rest = name.upper().partition("_")
        if prefix == "TALLYSTICK" and name != OLD_KEY_VARIABLE and os.environ[name] and _resembles_key(rest):
            problem = f"{name} is not a variable of Tallystick; did you mean {KEY_VARIABLE}? Rename it, or remove it"
            raise Invalid(problem, metadata={"field": "store_key"})
    return None


def check_folder_may_be_plain() -> None:
    """Call this before a store in a folder is used without a key.

    Raises:
        Invalid: a variable seems meant to encrypt it. Other clients may well share their variables with a node.
    """
    for name, value in os.environ.items():
        prefix, _, rest = name.upper().partition("_")
        if prefix == "TALLYSTICK" and value and OF_ENCRYPTION.search(rest) and not OF_KUBERNETES.fullmatch(rest):
            problem = (
                f"{name} does not encrypt a store in a folder. Set {KEY_VARIABLE} to the store's key, "
                f'or to "{PLAIN}" if it needs none'
            )
            raise Invalid(problem, metadata={"field": "store_key"})


def _resembles_key(name: str) -> bool:
    if "KEY" not in name and "STOR" not in name:
        return False
    import difflib  # Few programs get here, and each one waits for the imports of this module.

    return name == "KEY" or difflib.SequenceMatcher(None, name, "STORE_KEY").ratio() >= _ALIKE


def store_keys_of(key: str | bytes | None = None, old: str | bytes | None = None) -> StoreKeys:
    """Return the keys of these arguments, or else of the variables.

    Raises:
        Invalid: one is not a key, only the old one is given, or the variable is misspelt. The message contains no key.
    """
    # An empty variable is refused: a secret that failed to load must not lead to plain files.
    key_name, key = ("store_key", key) if key is not None else (KEY_VARIABLE, key_from_environment())
    old_name, old = ("store_old_key", old) if old is not None else (OLD_KEY_VARIABLE, os.environ.get(OLD_KEY_VARIABLE))
    if key is None and old:
        problem = f'{old_name} needs store_key or {KEY_VARIABLE} too: the new key, or "{PLAIN}" to decrypt'
        raise Invalid(problem, metadata={"field": "store_key"})
    if key is None:
        return NO_KEYS
    recovery = os.environ.get(RECOVERY_VARIABLE)
    return StoreKeys(
        None if isinstance(key, str) and key == PLAIN else _parse(key_name, key, "store_key"),
        _parse(old_name, old, "store_old_key") if old else None,
        Path(recovery).expanduser().absolute() if recovery else None,
    )


def _parse(name: str, given: object, field: str) -> bytes:
    from tallystick._common.encryption.keys import (
        looks_like_password,  # loads cryptography, which few programs need
        parse_key,  # loads cryptography, which few programs need
    )

    if not isinstance(given, str | bytes):
        raise Invalid(f"{name} is the key as text or bytes, not a {type(given).__name__}", metadata={"field": field})
    try:
        key = parse_key(given)
    except ValueError as error:
        raise Invalid(f"{name}{':' if given else ' is empty:'} {error}", metadata={"field": field}) from None
    if field == "store_key" and looks_like_password(given):  # data may depend on it already, so it isn't refused
        warn(
            logging.getLogger(__name__),
            "%s looks like a password, which can be guessed: change to a key of `openssl rand -base64 32`",
            name,
            code=WarningCode.WEAK_KEY,
        )
    return key
