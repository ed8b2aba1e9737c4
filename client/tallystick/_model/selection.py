"""Select parts of a state, and checkpoints by their metadata.

Nodes do this, and so does the client if it needs the whole state anyway. Both work on JSON as it is stored, so the
parts that they return are still to be decoded.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Final

import orjson

from tallystick._common import call_limits as limits
from tallystick._model.json import split_pointer
from tallystick.errors import Invalid, Reason
from tallystick.v1 import reads_pb2

_INDEX: Final = re.compile(r"0|[1-9][0-9]{0,9}")
_BAD_ESCAPE: Final = re.compile(r"~(?![01])")
MISSING: Final = object()


class Selection:
    """The parts of a state that a read asks for.

    Raises:
        Invalid: a path is not a JSON Pointer, or a limit is exceeded.
    """

    def __init__(self, message: reads_pb2.Selection) -> None:
        _check_size("paths", len(message.paths), limits.READ_PATHS, "items")
        self._paths = [_tokens("path", path) for path in message.paths]
        self._last = message.last if message.HasField("last") else None
        self.path_count = len(self._paths)

    def parts_of(self, state: object) -> list[bytes]:
        """Return canonical JSON for each path, empty where the state has none. The rest of the state is not visited.

        Raises:
            Invalid: `TOO_LARGE`, paths overlap so that the parts exceed their limit.
        """
        parts: list[bytes] = []
        size_bytes = 0
        for tokens in self._paths:
            value = value_at(state, tokens)
            if self._last is not None and isinstance(value, list):
                value = value[max(0, len(value) - self._last) :]
            parts.append(b"" if value is MISSING else orjson.dumps(value, option=orjson.OPT_SORT_KEYS))
            size_bytes += len(parts[-1])
            if len(parts) > 1:
                _check_size("paths", size_bytes, limits.READ_PARTS_BYTES, "bytes of values")
        return parts


class CheckpointFilter:
    """A prefix of names, and conditions on metadata.

    Raises:
        Invalid: a path is not a JSON Pointer, a value is not JSON, or a limit is exceeded.
    """

    def __init__(self, prefix: str, where: Sequence[reads_pb2.MetadataCondition]) -> None:
        _check_size("where", len(where), limits.WHERE_CONDITIONS, "conditions")
        _check_size("where", sum(len(each.value) for each in where), limits.WHERE_BYTES, "bytes of values")
        self._prefix = prefix
        try:
            self._where = [(_tokens("where", each.path), orjson.loads(each.value)) for each in where]
        except orjson.JSONDecodeError as error:
            raise Invalid(
                f"where: not JSON: {error}", reason=Reason.INVALID_JSON, metadata={"field": "where"}
            ) from None

    def matches(self, name: str, metadata: bytes) -> bool:
        """Return whether a checkpoint with this name and this JSON text as metadata is selected."""
        if not name.startswith(self._prefix):
            return False
        stored = orjson.loads(metadata) if metadata and self._where else {}
        return all(_is_equal(value_at(stored, tokens), wanted) for tokens, wanted in self._where)


def _tokens(field: str, path: str) -> list[str]:
    _check_size(field, len(path.encode()), limits.READ_PATH_BYTES, "bytes in a path")
    if path[:1] not in ("", "/") or _BAD_ESCAPE.search(path):
        raise Invalid(
            f"{path[:100]!r} is not a JSON Pointer: start it with '/', and write '~' as '~0'; see tallystick.pointer",
            reason=Reason.INVALID_POINTER,
            metadata={"field": field},
        )
    return split_pointer(path)


def value_at(value: object, tokens: Sequence[str]) -> object:
    for token in tokens:
        if isinstance(value, dict):
            value = value.get(token, MISSING)
        elif isinstance(value, list) and _INDEX.fullmatch(token) and int(token) < len(value):
            value = value[int(token)]
        else:
            return MISSING
    return value


def _is_equal(stored: object, wanted: object) -> bool:
    """Compare as JSON does: Python alone takes True for 1."""
    if isinstance(stored, dict) and isinstance(wanted, dict):
        return stored.keys() == wanted.keys() and all(_is_equal(stored[key], wanted[key]) for key in stored)
    if isinstance(stored, list) and isinstance(wanted, list):
        return len(stored) == len(wanted) and all(map(_is_equal, stored, wanted, strict=False))
    return isinstance(stored, bool) == isinstance(wanted, bool) and stored == wanted


def _check_size(field: str, size: int, limit: int, unit: str) -> None:
    if size > limit:
        raise Invalid(
            f"{field}: more than {limit} {unit}; ask for less in one call",
            reason=Reason.TOO_LARGE,
            metadata={"field": field, "limit": str(limit)},
        )
