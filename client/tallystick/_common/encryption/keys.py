"""Keys of 256 bits: read them from text, derive others from them, and encrypt with them. Nodes use it too."""

from __future__ import annotations

import base64
import binascii
import contextlib
import hmac
import os
import re
from typing import Final

KEY_BYTES: Final = 32
NONCE_BYTES: Final = 12
OVERHEAD_BYTES: Final = NONCE_BYTES + 16
"""Growth of data by `encrypt`: the nonce and the tag."""

_HEX: Final = re.compile(rb"[0-9a-fA-F]{64}")
_IGNORED: Final = bytes([*range(33), *b"\"'", *range(128, 256)])
"""A key's text is ASCII: without these bytes it has no white space, quotes or byte order mark, and isn't UTF-16."""
_BETWEEN_WORDS: Final = re.compile(rb"[A-Za-z] (?=[A-Za-z])")
_URL_SAFE: Final = bytes.maketrans(b"-_", b"+/")


def new_key_text() -> str:
    """Return a random key in Base64."""
    return base64.b64encode(os.urandom(KEY_BYTES)).decode()


def parse_key(given: str | bytes) -> bytes:
    """Return a key that is given as 32 bytes, or as their text in Base64 or hex.

    Raises:
        ValueError: it is neither. The message contains nothing of it.
    """
    if isinstance(given, bytes) and len(given) == KEY_BYTES:
        return given
    text = (given if isinstance(given, bytes) else given.encode(errors="replace")).translate(None, _IGNORED)
    if _HEX.fullmatch(text):
        return bytes.fromhex(text.decode())
    try:
        key = base64.b64decode(text.translate(_URL_SAFE).rstrip(b"=") + b"=", validate=True)
    except binascii.Error:
        key = b""
    if len(key) != KEY_BYTES:
        raise ValueError(
            "a key is 32 random bytes in Base64 or hex, not a password: `openssl rand -base64 32` makes one"
        )
    return key


def looks_like_password(given: str | bytes) -> bool:
    """Return whether a key that `parse_key` accepts was probably typed by a person.

    That is so if its 32 bytes are text, or if words happen to be valid Base64. Of random keys, less than one in a
    billion is taken for a password.
    """
    with contextlib.suppress(UnicodeDecodeError):
        if "".join(parse_key(given).decode().split()).isprintable():
            return True
    data = given if isinstance(given, bytes) else given.encode(errors="replace")
    text = data.translate(None, _IGNORED)
    if len(data) == KEY_BYTES or _HEX.fullmatch(text):
        return False
    return text.islower() or text.isupper() or len(_BETWEEN_WORDS.findall(data)) > 1


def derive(key: bytes, purpose: str, salt: bytes = b"") -> bytes:
    """Return a key for one purpose and salt, by HMAC-SHA256. It reveals nothing about `key` or other derived keys."""
    return hmac.digest(key, b"tallystick " + purpose.encode() + b"\0" + salt, "sha256")


class Cipher:
    """AES-256-GCM with a random nonce before each message. A key is good for 2**32 messages."""

    def __init__(self, key: bytes) -> None:
        from cryptography.exceptions import InvalidTag  # It takes a while to import, and plain stores don't need it.
        from cryptography.hazmat.primitives.ciphers.aead import AESGCM

        self._aes, self._invalid_tag = AESGCM(key), InvalidTag

    def encrypt(self, plain: bytes, bound_to: bytes = b"") -> bytes:
        """Return the message, which can only be decrypted with the same `bound_to`."""
        nonce = os.urandom(NONCE_BYTES)
        return nonce + self._aes.encrypt(nonce, plain, bound_to)

    def decrypt(self, message: bytes, bound_to: bytes = b"") -> bytes | None:
        """Return the content, or None if the key or `bound_to` is another, or the message was changed."""
        if len(message) < OVERHEAD_BYTES:
            return None
        try:
            return self._aes.decrypt(message[:NONCE_BYTES], message[NONCE_BYTES:], bound_to)
        except self._invalid_tag:
            return None
