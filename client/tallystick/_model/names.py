"""The name of a namespace, agent, branch or checkpoint has up to 200 characters from `A-Z a-z 0-9 . _ : / @ -`.

To use other text in a name, such as an email address, pass it through `quote`: `quote("ann@example.org")` returns
`ann@40example.org`, and `unquote` returns the text again. Quoting keeps prefixes and escapes `/`, so you can join
quoted parts with `/` and list them by prefix. A text that is too long is cut and ends in a hash, and `unquote` can't
restore it.
"""

from __future__ import annotations

import hashlib
import re
from typing import Final

from tallystick.errors import Invalid, Reason

NAME_CHARS: Final = 200
"""The longest name that nodes accept."""

MAIN: Final = "main"
"""The branch that every agent starts with."""

PAUSES: Final = "tallystick.pauses/"
"""Prefix of the names whose leases ask for pauses and grant them."""

JOURNAL_CLAIM: Final = "journal/"
"""The start of the key of a worker's claim. A run keeps the newest key, which so says by which rule it is replayed."""

QUESTIONS: Final = "tallystick.questions/"
"""Prefix of the agents that hold questions to people. They are in no listing and no team."""

STORE_MARK: Final = "tallystick.store"
"""An ended lease whose name is a prefix and this word says that an integration keeps its data under that prefix."""

MANAGED_PREFIXES: Final = (
    *("tallystick.", "claims/", "a2a/", "adk/", "claude/", "langgraph/", "langgraph-store/"),
    *("openai-agents/", "pydantic-ai/", "strands/"),
)
"""These need no `STORE_MARK`. A conversation or board can have several agents, so an old one may still be in use."""

_ESCAPED: Final = re.compile(r"[^A-Za-z0-9._:-]+")
_ESCAPES: Final = re.compile(r"(?:@[0-9A-F]{2})+")
# No escape begins like these two marks, so different texts keep different names.
_START: Final = "0@-"
_CUT: Final = "@_"
_HASH_CHARS: Final = 32
_LEAST_CHARS: Final = len(_START) + len(_CUT) + _HASH_CHARS


def quote(text: str, *, max_chars: int = NAME_CHARS) -> str:
    """Return a valid name for any text. Different texts get different names.

    Letters, digits and `._:-` stay; each other byte becomes `@` and two hex digits. So does `/`, which is therefore
    free to join names. The name of a text begins with the name of each of its non-empty prefixes, so listing by prefix
    works.

    Example:
        >>> "threads/" + quote("ann@example.org")
        'threads/ann@40example.org'

    Args:
        max_chars: at least 37. A name that would be longer is cut, and its last 34 characters are a hash of the text:
            `unquote` cannot restore it, and only the characters before the hash are found by prefix.

    Raises:
        Invalid: `max_chars` is too small.
    """
    if max_chars < _LEAST_CHARS:
        raise Invalid(f"max_chars must be at least {_LEAST_CHARS}", metadata={"field": "max_chars"})
    name = _ESCAPED.sub(lambda found: "@" + _utf8(found[0]).hex("@").upper(), text[: max_chars + 1])
    if not name[:1].isalnum():
        name = _START + name
    if len(name) <= max_chars:
        return name
    end = _CUT + hashlib.sha256(_utf8(text)).hexdigest()[:_HASH_CHARS]
    return name[: max_chars - len(end)] + end


def unquote(name: str) -> str:
    """Return the text for which `quote` made a name.

    Example:
        >>> unquote("ann@40example.org")
        'ann@example.org'

    Raises:
        Invalid: `INVALID_NAME`; the name was cut, or `quote` did not make it.
    """
    try:
        text = _ESCAPES.sub(
            lambda found: bytes.fromhex(found[0].replace("@", "")).decode(errors="surrogatepass"),
            name.removeprefix(_START),
        )
    except UnicodeDecodeError:
        text = None
    if text is None or quote(text, max_chars=max(len(name), _LEAST_CHARS)) != name:
        why = "was cut, and has only a hash of its text" if _CUT in name else "was not made by `quote`"
        raise Invalid(f"the name {name[:50]!r} {why}", reason=Reason.INVALID_NAME, metadata={"field": "name"})
    return text


def _utf8(text: str) -> bytes:
    return text.encode(errors="surrogatepass")
