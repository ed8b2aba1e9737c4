"""Decode the MessagePack of LangGraph's serializer to plain data. An object becomes its fields or arguments.

The command line works without LangGraph, and so without its library for MessagePack.
"""

from __future__ import annotations

import uuid
from functools import partial
from typing import Any, Final

_WITH_CLASS: Final = range(6)  # the extensions that hold a module, a name, and the fields or arguments
_DELTA_SNAPSHOT: Final = 7


def unpack_plain(data: bytes) -> Any:
    """Return the value of MessagePack data.

    Raises:
        ValueError, RecursionError: the data is not valid, or is nested too deeply.
    """
    import msgpack  # Most commands don't need it.

    try:
        unpacked = msgpack.unpackb(
            data,
            ext_hook=lambda *each: partial(_extension, *each),
            object_pairs_hook=tuple,
            strict_map_key=False,
            unicode_errors="replace",
            timestamp=1,
        )
    except ValueError as error:
        raise ValueError("the MessagePack data is not valid") from error
    return _plain(unpacked)


def _plain(value: Any) -> Any:
    """Open the extensions. Within the library's hook, deeply nested ones would overflow the C stack."""
    if isinstance(value, partial):
        return value()
    if isinstance(value, tuple):
        pairs = [(_plain(key), _plain(each)) for key, each in value]
        return {str(key) if isinstance(key, list | dict) else key: each for key, each in pairs}
    return [_plain(each) for each in value] if isinstance(value, list) else value


def _extension(code: int, data: bytes) -> Any:
    if code == _DELTA_SNAPSHOT:
        return unpack_plain(data)
    if code not in _WITH_CLASS:
        return data
    module, name, content, *_ = unpack_plain(data)
    if name in ("SecretStr", "SecretBytes"):
        return "**********"
    if (module, name) == ("uuid", "UUID"):
        return str(uuid.UUID(content))
    if (module, name) == ("datetime", "date"):
        return "{:04}-{:02}-{:02}".format(*content)
    if name == "Overwrite":  # LangGraph also accepts this form of it
        return {"__overwrite__": content["value"]}
    return content
