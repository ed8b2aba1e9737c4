"""LangGraph's values as bytes, called blobs here. A list has one blob for each element.

Nodes of a graph may change a message in place, so neither its identity nor its id shows that it is stored already. The
fingerprint of its list does: the fields of all elements, packed in one call at a fraction of the serializer's cost.
"""

from __future__ import annotations

import sys
import zlib
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from dataclasses import dataclass, replace
from operator import attrgetter
from typing import Any, Final

import ormsgpack
from langchain_core.messages import AIMessage, BaseMessage, HumanMessage, SystemMessage, ToolMessage
from langgraph.checkpoint.serde.base import SerializerProtocol
from langgraph.checkpoint.serde.encrypted import EncryptedSerializer
from langgraph.checkpoint.serde.event_hooks import SerdeEvent, register_serde_event_listener
from langgraph.checkpoint.serde.jsonplus import JsonPlusSerializer

from tallystick._connection import tls
from tallystick._model import divergence
from tallystick.agents import timeline
from tallystick.errors import Invalid
from tallystick.integrations._stores.langgraph_format import ZLIB_DICTIONARY
from tallystick.runs import questions, step_values, steps

_ONLY_PLAIN: Final = (
    ormsgpack.OPT_NON_STR_KEYS
    | ormsgpack.OPT_PASSTHROUGH_DATACLASS
    | ormsgpack.OPT_PASSTHROUGH_DATETIME
    | ormsgpack.OPT_PASSTHROUGH_ENUM
    | ormsgpack.OPT_PASSTHROUGH_SUBCLASS
    | ormsgpack.OPT_PASSTHROUGH_TUPLE
    | ormsgpack.OPT_PASSTHROUGH_UUID
)

_WINDOW_BITS: Final = -12

# A stored value names the module of its class, and these modules have moved since 0.2.0.
sys.modules.update(
    {
        "tallystick._rpc.tls": tls,
        "tallystick.agents.timeline_values": timeline,
        "tallystick.runs.changes.divergence": divergence,
        "tallystick.runs.question": questions,
        "tallystick.steps.steps": steps,
        "tallystick.steps.values": step_values,
    }
)


def _name(kind: type) -> str:
    return f"{kind.__module__}.{kind.__qualname__}"


_COMMON: Final[dict[str, type[BaseMessage]]] = {
    _name(kind): kind for kind in (AIMessage, HumanMessage, SystemMessage, ToolMessage)
}
"""Classes that every saver may create, and whose objects are nothing but their fields."""

_WIDTH: Final = 3
"""Items of a fingerprint for each element: the class, fields and extra fields of a message, or nil, itself, nil."""

_blocked: ContextVar[set[tuple[str, str]] | None] = ContextVar("blocked", default=None)


@dataclass(frozen=True, slots=True)
class Value:
    """The value of a channel: one blob, or those of a list's elements with their fingerprint, if that is known.

    Attributes:
        loaded: so many elements at the start were loaded before, and can be made again from the fingerprint.
        loaded_bytes: their part of the fingerprint.
    """

    is_list: bool
    blobs: list[bytes]
    fingerprint: bytes | None = None
    loaded: int = 0
    loaded_bytes: int = 0


def dump(serde: SerializerProtocol, value: object) -> bytes:
    """Return the blob of a value: the serializer's name for its format, a zero, and the data."""
    kind, data = serde.dumps_typed(value)
    return b"".join((kind.encode(), b"\0", data))


def compressed(blob: bytes) -> bytes:
    """Return a shorter blob for a checkpoint without its values, which repeats names and versions."""
    compressor = zlib.compressobj(wbits=_WINDOW_BITS, memLevel=4, zdict=ZLIB_DICTIONARY)
    return min(blob, b"\0" + compressor.compress(blob) + compressor.flush(), key=len)


def load(serde: SerializerProtocol, blob: bytes) -> Any:
    """Return the value of a blob."""
    kind, _, data = blob.partition(b"\0")
    if not kind:
        kind, _, data = zlib.decompressobj(_WINDOW_BITS, ZLIB_DICTIONARY).decompress(data).partition(b"\0")
    return serde.loads_typed((kind.decode(), data))


def dump_channel(serde: SerializerProtocol, value: object, before: Value | None) -> Value:
    """Serialize the value of a channel. Elements that were there before keep their blobs."""
    if type(value) is not list or (value and isinstance(value[0], int | float)):  # numbers are smaller than a blob
        return Value(is_list=False, blobs=[dump(serde, value)])
    elements = value.copy()
    new = fingerprint(serde, elements)
    if new is None or before is None or before.fingerprint is None:
        blobs = [dump(serde, element) for element in elements]
    elif new.startswith(before.fingerprint):
        blobs = before.blobs + [dump(serde, element) for element in elements[len(before.blobs) :]]
        return replace(before, blobs=blobs, fingerprint=new)
    else:
        known = dict(zip(_parts(before.fingerprint, len(before.blobs)), before.blobs, strict=True))
        parts = _parts(new, len(elements))
        blobs = [known.get(part) or dump(serde, each) for part, each in zip(parts, elements, strict=True)]
    return Value(is_list=True, blobs=blobs, fingerprint=new)


def new_blobs(value: Value, before: Value | None) -> list[bytes]:
    """Return the blobs of a value without those at its start that were there before."""
    count = 0 if before is None else len(before.blobs)
    return value.blobs[count:] if before is not None and value.blobs[:count] == before.blobs else value.blobs


def load_channel(serde: SerializerProtocol, value: Value) -> Any:
    """Return the value of a channel, as new objects."""
    if not value.is_list:
        return load(serde, value.blobs[0])
    return [*_copies(value), *(load(serde, blob) for blob in value.blobs[value.loaded :])]


def after_loading(serde: SerializerProtocol, value: Value, elements: Any) -> Value:
    """Return the value with the fingerprint of the objects that were just loaded from it."""
    if not value.is_list or value.loaded == len(value.blobs):
        return value
    added = elements[value.loaded :]
    with suppress(TypeError):  # an element is more than plain data
        packed = (value.fingerprint or b"")[: value.loaded_bytes] + _pack(_fields(added))
        if type(serde) is JsonPlusSerializer and set(map(type, added)) <= set(_COMMON.values()):
            return replace(value, fingerprint=packed, loaded=len(elements), loaded_bytes=len(packed))
        return replace(value, fingerprint=packed)
    # An object of the user's may have got a new field's default, which is stored only if its blob is made again.
    if isinstance(serde, EncryptedSerializer) or all(isinstance(each, BaseMessage) for each in added):
        return Value(is_list=True, blobs=value.blobs, fingerprint=fingerprint(serde, elements))
    return Value(is_list=True, blobs=value.blobs)


def with_loaded_start(value: Value, later: Value) -> Value:
    """Return a value that is about to be loaded, with the messages at its start that a later one has loaded already."""
    count = min(len(value.blobs), later.loaded)
    if not (count and value.is_list and later.fingerprint and value.blobs[:count] == later.blobs[:count]):
        return value
    packed = _pack(_unpack(later.fingerprint[: later.loaded_bytes], later.loaded)[: _WIDTH * count])
    return replace(value, fingerprint=packed, loaded=count, loaded_bytes=len(packed))


def _copies(value: Value) -> list[BaseMessage]:
    """Return copies of the messages that were loaded before, without validating their fields again."""
    if not value.loaded or value.fingerprint is None:
        return []
    flat = _unpack(value.fingerprint[: value.loaded_bytes], value.loaded)
    return list(map(_message, flat[::_WIDTH], flat[1::_WIDTH], flat[2::_WIDTH], strict=False))


def _message(name: str, fields: dict[str, Any], extra: dict[str, Any] | None) -> BaseMessage:
    """Do what Pydantic's `__setstate__` does, in half of its time."""
    message, assign = object.__new__(_COMMON[name]), object.__setattr__
    assign(message, "__dict__", fields)
    assign(message, "__pydantic_extra__", extra)
    assign(message, "__pydantic_fields_set__", {*fields, *extra} if extra else set(fields))
    assign(message, "__pydantic_private__", None)
    return message


def fingerprint(serde: SerializerProtocol, elements: list[Any]) -> bytes | None:
    """Return MessagePack items that are equal only for equal elements; None if they cannot be packed."""
    stable = serde.serde if isinstance(serde, EncryptedSerializer) else serde  # encrypted blobs differ each time
    try:
        return _pack(_fields(elements), lambda other: ormsgpack.Ext(0, dump(stable, other)))
    except TypeError:
        return None


class InPlaceChanges:
    """Finds the channels whose objects have changed since a graph has read or written them."""

    def __init__(self) -> None:
        self._digests: dict[str, dict[str, int]] = {}

    def find(self, serde: SerializerProtocol, ns: str, channels: Mapping[str, Any]) -> set[str]:
        """Return the channels that differ from the last call for this namespace."""
        old = self._digests.get(ns, {})
        new = self._digests[ns] = {
            name: hash(fingerprint(serde, value if type(value) is list else [value]))
            for name, value in channels.items()
            if not isinstance(value, str | bytes | int | float | None)
        }
        return {name for name, digest in new.items() if old.get(name, digest) != digest}


def _fields(elements: list[Any]) -> list[Any]:
    """Return the items of a fingerprint in one list. A list for each element would keep the garbage collector busy."""
    kinds = list(map(type, elements))
    names = {kind: _name(kind) if issubclass(kind, BaseMessage) else None for kind in set(kinds)}
    flat: list[Any] = [None] * (_WIDTH * len(elements))
    flat[::_WIDTH] = map(names.get, kinds)
    if all(names.values()):
        flat[1::_WIDTH] = map(attrgetter("__dict__"), elements)
        flat[2::_WIDTH] = map(attrgetter("__pydantic_extra__"), elements)
    else:
        flat[1::_WIDTH] = [each.__dict__ if names[type(each)] else each for each in elements]
        flat[2::_WIDTH] = [each.__pydantic_extra__ if names[type(each)] else None for each in elements]
    return flat


def _pack(flat: list[Any], default: Callable[[Any], Any] | None = None) -> bytes:
    """Return items without the header of their array, so that those of a longer list begin with them."""
    header_bytes = 1 if len(flat) < 2**4 else 3 if len(flat) < 2**16 else 5
    return ormsgpack.packb(flat, default=default, option=_ONLY_PLAIN)[header_bytes:]


def _unpack(packed: bytes, count: int) -> Any:
    array = b"\xdd" + (_WIDTH * count).to_bytes(4) + packed
    return ormsgpack.unpackb(array, ext_hook=ormsgpack.Ext, option=ormsgpack.OPT_NON_STR_KEYS)


def _parts(packed: bytes, count: int) -> list[bytes]:
    """Return the fingerprint of each of so many elements."""
    flat = _unpack(packed, count)
    return [_pack(flat[at : at + _WIDTH]) for at in range(0, len(flat), _WIDTH)]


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
            f"`allowed_types=[{', '.join(name for _, name in sorted(found))}]` to `TallystickSaver(...)` or "
            "`run_graph(...)`",
            metadata={"field": "allowed_types", "types": classes},
        )


def _note_blocked(event: SerdeEvent) -> None:
    if event["kind"] == "msgpack_blocked" and (found := _blocked.get()) is not None:
        found.add((event["module"], event["name"]))


register_serde_event_listener(_note_blocked)
