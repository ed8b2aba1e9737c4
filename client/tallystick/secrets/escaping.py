"""Keep text that only looks like a reference from being resolved.

A client with sources resolves the references in the results, arguments, messages, errors and output that it reads,
since redaction has put them in the place of secrets. A customer or a model can write the same characters, and must not
get the secret. So every client stores those with a `!` after the word `secret`, and takes it out again when it reads.
"""

from __future__ import annotations

import re
from typing import Any, Final

from tallystick._model.binary import START_UTF8
from tallystick._model.json import JSON, dumps
from tallystick._model.secret import SECRET
from tallystick.secrets.references import MARK, MARK_START, with_texts

_ESCAPED: Final = f"{MARK_START}!"
_AMBIGUOUS: Final = re.compile(f"(?={MARK.pattern}|{re.escape(_ESCAPED)}){re.escape(MARK_START)}")
_SIGNS: Final = (SECRET.encode(), MARK_START.encode(), START_UTF8)  # Base64 may hide the other two.


def may_have_references(text: bytes) -> bool:
    """Return False if JSON text surely has no reference, escaped or not."""
    return any(each in text for each in _SIGNS)


def escaped(value: Any) -> Any:
    """Return a copy of a value in which only its `Secret` objects are references.

    Other text, such as `${{secrets.TOKEN}}`, stays as it is, since older clients without sources don't unescape it.
    """
    return with_texts(value, lambda text: _AMBIGUOUS.sub(_ESCAPED, text), _escaped_key)


def fully_escaped(value: JSON) -> Any:
    """Escape all text that begins like a reference. Clients with sources must keep to this form.

    The nodes recognize a run that is started again by the stored text of its arguments.
    """
    return with_texts(value, lambda text: text.replace(MARK_START, _ESCAPED), _escaped_key)


def unescaped(stored: JSON) -> JSON:
    """Return a stored value as it was before either function escaped it."""
    if not may_have_references(dumps(stored)):  # This is much quicker than a pass over the value.
        return stored
    value: JSON = with_texts(stored, lambda text: text.replace(_ESCAPED, MARK_START), _unescaped_key)
    return value


def _escaped_key(key: str) -> str:
    return f"{key}!" if key.rstrip("!") == SECRET else key


def _unescaped_key(key: str) -> str:
    return key.removesuffix("!") if key.rstrip("!") == SECRET else key
