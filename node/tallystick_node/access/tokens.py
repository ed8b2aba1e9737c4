"""Static tokens: `tly_`, an id of 8 hex digits, `_`, and 32 random bytes. The rules store only their hashes."""

from __future__ import annotations

import hashlib
import re
import secrets
from collections.abc import Container
from typing import Final, NamedTuple

from tallystick_node.access.rules import Token

PREFIX: Final = "tly_"

_FORM: Final = re.compile(rf"{PREFIX}([0-9a-f]{{8}})_[A-Za-z0-9_-]{{43}}")


class NewToken(NamedTuple):
    """A token that was just made.

    Attributes:
        text: the secret for the client.
        stored: its entry in `Rules.tokens`, under `token_id`.
    """

    token_id: str
    text: str
    stored: Token

    def __repr__(self) -> str:
        return f"NewToken({self.token_id!r}, name={self.stored.name!r})"


def make_token(name: str, expires_unix_ms: int | None = None, *, taken: Container[str] = ()) -> NewToken:
    """Return a new token for an identity, with an id that is not in `taken`."""
    while (token_id := secrets.token_hex(4)) in taken:
        pass
    text = f"{PREFIX}{token_id}_{secrets.token_urlsafe(32)}"
    return NewToken(token_id, text, Token(name, token_hash(text), expires_unix_ms))


def token_hash(text: str) -> str:
    """Return the SHA-256 of a token in hex. Tokens are random, so a slow hash would add nothing."""
    return hashlib.sha256(text.encode(errors="replace")).hexdigest()


def token_id_of(text: str) -> str | None:
    """Return the id in a static token, or None if the text has another form."""
    found = _FORM.fullmatch(text)
    return None if found is None else found[1]
