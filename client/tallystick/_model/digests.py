"""Digests of JSON values, which are parts of stored names."""

from __future__ import annotations

import hashlib
from typing import Final

import orjson

from tallystick._model.json import JSON, dumps

DIGEST_CHARS: Final = 16
"""Length of a digest in names. A collision would need billions of different calls in one run."""


def digest_of(value: JSON) -> str:
    """Return a digest of a JSON value, which does not depend on the order of keys."""
    text = dumps(value, orjson.OPT_SORT_KEYS)
    return hashlib.sha256(text).hexdigest()[:DIGEST_CHARS]


def digest_number(value: JSON) -> int:
    """Return the first 60 bits of that digest, which fit into a signed integer of 64 bits."""
    return int(digest_of(value)[:15], 16)
