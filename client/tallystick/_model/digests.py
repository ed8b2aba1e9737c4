"""Digests of JSON values: as parts of stored names, and for nodes to compare a value with the one a run waits for."""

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


def value_digest(value: object) -> bytes:
    """Return 16 bytes that are the same for equal JSON values. As in a context, 1.0 is 1, but True is not."""
    return hashlib.sha256(orjson.dumps(_with_integers(value), option=orjson.OPT_SORT_KEYS)).digest()[:16]


def _with_integers(value: object) -> object:
    if isinstance(value, dict):
        return {key: _with_integers(each) for key, each in value.items()}
    if isinstance(value, list):
        return [_with_integers(each) for each in value]
    return int(value) if isinstance(value, float) and value.is_integer() and abs(value) < 2**63 else value
