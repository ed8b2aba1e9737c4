"""Keeps the keys and passwords that errors quote out of logs and out of the store."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Any, Final

from tallystick.secrets.redaction import Redaction

if TYPE_CHECKING:
    from tallystick.secrets.guard import Guard

KNOWN_KINDS: Final = Redaction(kinds=True)

_HIDDEN: Final = "***"
_NAMES: Final = (
    r"(?i:password|passwd|pwd|(?<!\$)secret|token"  # "$secret" marks a mere reference.
    r"|(?:api|access|secret|private|signing|encryption|master)[_-]?key)"
)
_KEY: Final = r"[\w.~+/=-]{12,}"
_WORD: Final = r"(?:[A-Z]?[a-z]+|[A-Z]+)(?![\w+/=])"
"""What follows "Basic" in a sentence. Credentials are in Base64 there, which mixes cases and digits."""
_NAME: Final = re.compile(f"{_NAMES}$")
_ACCESS: Final = re.compile(f"(?:{_NAMES}|(?i:headers?|authorization|auth|credentials?|cookies?|extra_query))$")
_CREDENTIAL: Final = re.compile(
    r"""(://[^\s/:@]*:)[^\s/]+(?=@)"""  # the password in a URL
    r"""|([?&][\w.-]+=)(?!\*\*\*)[^\s&'"]+"""  # any value in its query
    rf"""|(\bBearer |\bBasic (?!{_WORD})|\bsk-){_KEY}"""
    rf"""|({_NAMES}(?:=|['"]: ?+))(?!['"]?\*\*\*|None\b|null\b)(?:'[^']*'?|"[^"]*"?|\S+)"""
)
"""Where HTTP clients and database drivers quote credentials in their errors. The one group that matches is kept."""
_PROVIDER_KEY: Final = re.compile(rf"sk-(?:(?<!\wsk-)|(?<=\\[nrt]sk-)){_KEY}".encode())
"""Such a key in JSON text, where the escape of a line break ends with a letter."""


def without_provider_keys(text: bytes) -> bytes:
    """Return JSON text without the keys of model providers. The other patterns for errors would change messages."""
    return _PROVIDER_KEY.sub(f"sk-{_HIDDEN}".encode(), text)


def text_without_credentials(text: str, guard: Guard | None = None) -> str:
    """Return an error's text without credentials, and without secrets of known kinds. A second pass changes nothing."""
    if guard is not None and _CREDENTIAL.search(text):  # The pattern may cover only a part of a resolved secret.
        text = guard.redaction.text(text)
    return _CREDENTIAL.sub(rf"\1\2\3\4{_HIDDEN}", KNOWN_KINDS.text(text))


def is_credential(name: str) -> bool:
    """Return whether an argument or a setting of this name gives access to a service, as headers and keys do."""
    return _ACCESS.search(name) is not None


def without_credentials(value: Any, guard: Guard | None = None) -> Any:
    """Return a copy of a JSON value with such texts, and without the values of keys such as "password"."""
    if isinstance(value, str):
        return text_without_credentials(value, guard)
    if isinstance(value, bytes):
        text = text_without_credentials(value.decode(errors="surrogateescape"), guard)
        return text.encode(errors="surrogateescape")
    if isinstance(value, list):
        return [without_credentials(each, guard) for each in value]
    if not isinstance(value, dict):
        return value
    return {
        without_credentials(key, guard): (
            _HIDDEN if each is not None and _NAME.search(key) else without_credentials(each, guard)
        )
        for key, each in value.items()
    }
