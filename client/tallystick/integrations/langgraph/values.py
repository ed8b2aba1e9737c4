"""LangGraph's values as bytes, called blobs here. A list has one blob for each element.

Nodes of a graph may change a message in place, so neither its identity nor its id shows that it is stored already. Its
fingerprint does: the packed fields, which cost a fraction of what the serializer needs.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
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
    ormsgpack.OPT_PASSTHROUGH_DATACLASS
    | ormsgpack.OPT_PASSTHROUGH_DATETIME
    | ormsgpack.OPT_PASSTHROUGH_ENUM
    | ormsgpack.OPT_PASSTHROUGH_SUBCLASS
    | ormsgpack.OPT_PASSTHROUGH_TUPLE
    | ormsgpack.OPT_PASSTHROUGH_UUID
)

_blocked: ContextVar[set[tuple[str, str]] | None] = ContextVar("blocked", default=None)


@dataclass(frozen=True, slots=True)
class Value:
    """The value of a channel: one blob, or those of a list's elements with the fingerprints that are known."""

    is_list: bool
    blobs: list[bytes]
    fingerprints: Iterable[bytes | None] = ()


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
    keys = fingerprints(serde, elements)
    known = dict(zip(before.fingerprints, before.blobs, strict=False)) if before is not None else {}
    known.pop(None, None)
    blobs = [known.get(key) or dump(serde, element) for key, element in zip(keys, elements, strict=True)]
    return Value(is_list=True, blobs=blobs, fingerprints=keys)


def load_channel(serde: SerializerProtocol, value: Value) -> Any:
    """Return the value of a channel."""
    return [load(serde, blob) for blob in value.blobs] if value.is_list else load(serde, value.blobs[0])


def fingerprints(serde: SerializerProtocol, elements: list[Any]) -> list[bytes | None]:
    """Return bytes that are equal only for equal elements; None where only their blobs can be compared."""
    is_message = {kind: issubclass(kind, BaseMessage) for kind in set(map(type, elements))}
    found: list[bytes | None] = []
    for element in elements:
        kind = type(element)
        if is_message[kind]:
            plain = [kind.__module__, kind.__qualname__, element.__dict__, element.__pydantic_extra__]
        else:
            plain = [element]
        try:
            found.append(ormsgpack.packb(plain, option=_ONLY_PLAIN))
        except TypeError:  # encrypted blobs differ each time
            found.append(b"\0" + dump(serde.serde, element) if isinstance(serde, EncryptedSerializer) else None)
    return found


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
