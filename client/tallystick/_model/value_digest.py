"""The digest by which nodes compare a value with the one that a run waits for."""

from __future__ import annotations

import hashlib

import orjson


def value_digest(value: object) -> bytes:
    """Return 16 bytes that are the same for equal JSON values. As in a context, 1.0 is 1, but True is not."""
    return hashlib.sha256(orjson.dumps(_with_integers(value), option=orjson.OPT_SORT_KEYS)).digest()[:16]


def _with_integers(value: object) -> object:
    if isinstance(value, dict):
        return {key: _with_integers(each) for key, each in value.items()}
    if isinstance(value, list):
        return [_with_integers(each) for each in value]
    return int(value) if isinstance(value, float) and value.is_integer() and abs(value) < 2**63 else value
