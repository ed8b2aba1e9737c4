r"""Keep text that only looks like a reference from being resolved.

A client with sources resolves the references in the results, arguments, messages, errors and output that it reads,
since redaction has put them in the place of secrets. A customer or a model can write the same characters, and must not
get the secret. So every client escapes those with a `!` after the word `secret`, and takes it out again when it reads.

Before 0.4.0, clients without sources neither added nor removed the `!`. Such clients therefore store `secret!` as
`\u0073ecret` in the JSON text, which older ones and all other programs decode to the original text.
"""

from __future__ import annotations

import re
from typing import Any, Final

from tallystick._model.binary import START_UTF8
from tallystick._model.json import JSON, decode
from tallystick._model.secret import SECRET
from tallystick.secrets.references import MARK, MARK_START, with_texts

_ESCAPED: Final = f"{MARK_START}!"
_AMBIGUOUS: Final = re.compile(f"(?={MARK.pattern}|{re.escape(_ESCAPED)}){re.escape(MARK_START)}")
_VISIBLE: Final = re.compile(rb'(?<=\{\{)secret!|(?<="\$)secret!(?=!*+":)')
_HIDDEN: Final = re.compile(rb'(?<=\{\{)\\u0073ecret|(?<="\$)\\u0073ecret(?=!*+":)')
_SIGNS: Final = (b"{{secret", b"$secret", b"u0073ecret", START_UTF8)  # Bytes may be stored as Base64.


def may_have_references(text: bytes) -> bool:
    """Return False if JSON text surely has no reference, escaped or not."""
    return any(map(text.__contains__, _SIGNS))


def escaped(value: Any) -> Any:
    """Return a copy of a value in which only its `Secret` objects are references.

    Other text, such as `${{secrets.TOKEN}}`, stays as it is. The nodes recognize a run that is started again by the
    stored text of its arguments, so that must be the same as in earlier versions.
    """
    return with_texts(value, lambda text: _AMBIGUOUS.sub(_ESCAPED, text), _escaped_key)


def fully_escaped(value: JSON) -> Any:
    """Escape all text that begins like a reference, as clients with sources do in every version."""
    return with_texts(value, lambda text: text.replace(MARK_START, _ESCAPED), _escaped_key)


def unescaped(stored: JSON) -> JSON:
    """Return a value as it was before either function escaped it."""
    value: JSON = with_texts(stored, lambda text: text.replace(_ESCAPED, MARK_START), _unescaped_key)
    return value


def with_hidden_escapes(text: bytes) -> bytes:
    """Return JSON text in the form that a client without sources stores."""
    return _VISIBLE.sub(rb"\\u0073ecret", text) if b"secret!" in text else text


def with_visible_escapes(text: bytes) -> bytes:
    """Return JSON text whose escapes are still there after it is decoded."""
    return _HIDDEN.sub(b"secret!", text) if b"u0073ecret" in text else text


def as_written(text: bytes) -> JSON:
    """Return the value of stored JSON text without its escapes. References stay as they are."""
    return unescaped(decode(with_visible_escapes(text))) if may_have_references(text) else decode(text)


def _escaped_key(key: str) -> str:
    return f"{key}!" if key.rstrip("!") == SECRET else key


def _unescaped_key(key: str) -> str:
    return key.removesuffix("!") if key.rstrip("!") == SECRET else key
