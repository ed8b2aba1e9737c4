"""The arguments of a step in short, for people: `ticket=7, text="Where is my par…`."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Final

from tallystick._model.json import JSON, encode
from tallystick.secrets.redaction import Redaction

if TYPE_CHECKING:
    from tallystick.secrets.guard import Guard

PREVIEW_CHARS: Final = 200
"""Maximum length of the preview of a step's arguments."""

_LEAST_CHARS: Final = 40
"""A long argument keeps at least this much. It is cut so that it doesn't hide those after it."""

_KNOWN_KINDS: Final = Redaction(kinds=True)


def preview_of(arguments: Mapping[str, JSON], guard: Guard | None) -> str:
    """Return the preview, without the client's secrets and without those of known kinds, whatever `redact` says."""
    each_chars = max(_LEAST_CHARS, PREVIEW_CHARS // max(1, len(arguments)))
    shown = []
    for name, value in arguments.items():
        # The whole value is redacted, since the first part of a secret would not be recognized.
        text = encode(value) if guard is None else guard.redaction.json(encode(value), keep_types=True)
        shown.append(_cut(f"{name}={_KNOWN_KINDS.json(text, keep_types=True).decode()}", each_chars))
    return _cut(", ".join(shown), PREVIEW_CHARS)


def _cut(text: str, chars: int) -> str:
    return text if len(text) <= chars else text[: chars - 1] + "…"
