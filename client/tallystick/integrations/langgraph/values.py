"""LangGraph's values as bytes, called blobs here. A list has one blob for each element.

Nodes of a graph may change a message in place, so neither its identity nor its id shows that it is stored already. The
fingerprint of its list does: the fields of all elements, packed in one call at a fraction of the serializer's cost.
"""

from __future__ import annotations

from collections.abc import Iterator, Sized
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any, Final

import ormsgpack
from langchain_core.messages import BaseMessage
from langgraph.checkpoint.serde.base import SerializerProtocol
from langgraph.checkpoint.serde.encrypted import EncryptedSerializer
from langgraph.checkpoint.serde.event_hooks import SerdeEvent, register_serde_event_listener

from tallystick.errors import Invalid

_ONLY_PLAIN: Final = (
    ormsgpack.OPT_NON_STR_KEYS
    | ormsgpack.OPT_PASSTHROUGH_DATACLASS
    | ormsgpack.OPT_PASSTHROUGH_DATETIME
    | ormsgpack.OPT_PASSTHROUGH_ENUM
    | ormsgpack.OPT_PASSTHROUGH_SUBCLASS
    | ormsgpack.OPT_PASSTHROUGH_TUPLE
    | ormsgpack.OPT_PASSTHROUGH_UUID
)

_blocked: ContextVar[set[tuple[str, str]] | None] = ContextVar("blocked", default=None)


@dataclass(frozen=True, slots=True)
class Value:
    """The value of a channel: one blob, or those of a list's elements with their fingerprint, if that is known."""

    is_list: bool
    blobs: list[bytes]
    fingerprint: bytes | None = None


def dump(serde: SerializerProtocol, value: object) -> bytes:
    """Return the blob of a value: the serializer's name for its format, a zero, and the data."""
    kind, data = serde.dumps_typed(value)
    return b"".join((kind.encode(), b"\0", data))


def load(serde: SerializerProtocol, blob: bytes) -> Any:
    """Return the value of a blob."""
    kind, _, data = blob.partition(b"\0")
    return serde.loads_typed((kind.decode(), data))


def dump_channel(serde: SerializerProtocol, value: object, before: Value | None) -> Value:
    """Serialize the value of a channel. Elements that were there before keep their blobs."""
    if type(value) is not list or (value and isinstance(value[0], int | float)):  # numbers are smaller than a blob
        return Value(is_list=False, blobs=[dump(serde, value)])
    elements = value.copy()
    new = fingerprint(serde, elements)
    if new is None or before is None or before.fingerprint is None:
        blobs = [dump(serde, element) for element in elements]
    elif new.startswith(memoryview(before.fingerprint)[_header_bytes(before.blobs) :], _header_bytes(elements)):
        blobs = before.blobs + [dump(serde, element) for element in elements[len(before.blobs) :]]
    else:
        known = dict(zip(_parts(before.fingerprint), before.blobs, strict=True))
        blobs = [known.get(part) or dump(serde, each) for part, each in zip(_parts(new), elements, strict=True)]
    return Value(is_list=True, blobs=blobs, fingerprint=new)


def load_channel(serde: SerializerProtocol, value: Value) -> Any:
    """Return the value of a channel."""
    return [load(serde, blob) for blob in value.blobs] if value.is_list else load(serde, value.blobs[0])


def fingerprint(serde: SerializerProtocol, elements: list[Any]) -> bytes | None:
    """Return a MessagePack array whose items are equal only for equal elements; None if they cannot be packed."""
    names = {kind: f"{kind.__module__}.{kind.__qualname__}" for kind in set(map(type, elements))}
    messages = {kind: name for kind, name in names.items() if issubclass(kind, BaseMessage)}
    plain = [
        [name, each.__dict__, each.__pydantic_extra__] if (name := messages.get(type(each))) else [each]
        for each in elements
    ]
    stable = serde.serde if isinstance(serde, EncryptedSerializer) else serde  # encrypted blobs differ each time
    try:
        return ormsgpack.packb(plain, default=lambda other: ormsgpack.Ext(0, dump(stable, other)), option=_ONLY_PLAIN)
    except TypeError:
        return None


def _header_bytes(array: Sized) -> int:
    return 1 if len(array) < 2**4 else 3 if len(array) < 2**16 else 5


def _parts(packed: bytes) -> list[bytes]:
    """Return the fingerprint of each element."""
    parts = ormsgpack.unpackb(packed, ext_hook=ormsgpack.Ext, option=ormsgpack.OPT_NON_STR_KEYS)
    return [ormsgpack.packb(part, option=_ONLY_PLAIN) for part in parts]


@contextmanager
def refusing_blocked_types() -> Iterator[None]:
    """Raise if the serializer meets a class that is not allowed. By itself it returns the object's fields as a dict.

    Raises:
        Invalid: it met one; the message says what to add.
    """
    found: set[tuple[str, str]] = set()
    token = _blocked.set(found)
    try:
        yield
    finally:
        _blocked.reset(token)
    if found:
        classes = ", ".join(f"{module}.{name}" for module, name in sorted(found))
        raise Invalid(
            f"the checkpoint has objects of classes that the saver may not create: {classes}. If they are yours, add "
            f"`allowed_types=[{', '.join(name for _, name in sorted(found))}]` to `TallystickSaver(...)`",
            metadata={"field": "allowed_types", "types": classes},
        )


def _note_blocked(event: SerdeEvent) -> None:
    if event["kind"] == "msgpack_blocked" and (found := _blocked.get()) is not None:
        found.add((event["module"], event["name"]))


register_serde_event_listener(_note_blocked)
