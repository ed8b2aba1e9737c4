"""Carry objects from one saver to another as the bytes that they are stored as, without their classes.

LangGraph's serializer stores an object as an extension of MessagePack. If it cannot import the class, it silently
returns the object's fields instead. An extension that is left unopened is written again unchanged.
"""

from __future__ import annotations

import copy
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from typing import Any, Final, TypeAlias

import ormsgpack
from langgraph.checkpoint.base import BaseCheckpointSaver
from langgraph.checkpoint.serde.base import SerializerProtocol
from langgraph.checkpoint.serde.encrypted import EncryptedSerializer
from langgraph.checkpoint.serde.event_hooks import SerdeEvent, register_serde_event_listener
from langgraph.checkpoint.serde.jsonplus import JsonPlusSerializer
from langgraph.checkpoint.serde.types import _DeltaSnapshot
from langgraph.types import Interrupt

from tallystick.errors import Invalid

Saver: TypeAlias = BaseCheckpointSaver[Any]

_KEYWORD_ARGUMENTS: Final = 2
_DELTA_SNAPSHOT: Final = 7
_TRANSCRIPT: Final = 8
_INTERRUPT: Final = ormsgpack.packb([Interrupt.__module__, Interrupt.__name__, None])[:-1]
_SAMPLE: Final = [ormsgpack.Ext(0, ormsgpack.packb(["decimal", "Decimal", "1"]))]

_lost: ContextVar[set[str] | None] = ContextVar("lost", default=None)


def without_classes(saver: Saver) -> Saver:
    """Return a saver for the same data that leaves objects unopened, or this one if its serializer cannot."""
    clone = copy.copy(saver)  # as LangGraph's own `with_allowlist` does
    clone.serde = _unopening(saver.serde)
    return saver if clone.serde is saver.serde else clone


def takes_unopened(saver: Saver) -> bool:
    """Return whether a saver stores unopened objects as the bytes that they are."""
    serde = saver.serde.serde if isinstance(saver.serde, EncryptedSerializer) else saver.serde
    with suppress(TypeError):
        return isinstance(serde, JsonPlusSerializer) and serde.dumps_typed(_SAMPLE)[1] == ormsgpack.packb(_SAMPLE)
    return False


def _unopening(serde: SerializerProtocol) -> SerializerProtocol:
    if isinstance(serde, EncryptedSerializer):
        outer = copy.copy(serde)
        outer.serde = _unopening(serde.serde)
        return outer
    if not isinstance(serde, JsonPlusSerializer):
        return serde
    clone = copy.copy(serde)  # a new one would lose the options and the subclass
    clone._unpack_ext_hook, clone._custom_unpack_ext_hook = _unopened, True  # noqa: SLF001
    return clone


def _unopened(code: int, data: bytes) -> Any:
    """Open only what savers look at: interrupts become questions, and Postgres marks snapshots."""
    if code == _DELTA_SNAPSHOT:
        return _DeltaSnapshot(_unpack(data))
    if code == _KEYWORD_ARGUMENTS and data.startswith(_INTERRUPT):
        fields = _unpack(data)[2]
        if fields.keys() <= Interrupt.__dataclass_fields__.keys():  # other versions of LangGraph have other fields
            return Interrupt(**fields)
    if code == _TRANSCRIPT:
        _note("the transcript of a TranscriptChannel")
    return ormsgpack.Ext(code, data)


def _unpack(data: bytes) -> Any:
    return ormsgpack.unpackb(data, ext_hook=_unopened, option=ormsgpack.OPT_NON_STR_KEYS)


@contextmanager
def refusing_lost_objects() -> Iterator[None]:
    """Raise if a serializer that does create objects meets one that it cannot create.

    Raises:
        Invalid: it met one.
    """
    names: set[str] = set()
    token = _lost.set(names)
    try:
        yield
    finally:
        _lost.reset(token)
    if lost := sorted(name for name in names if not _is_imported(name)):
        raise Invalid(
            f"a checkpoint cannot be copied unchanged, because it holds {', '.join(lost)}. If these are classes, run "
            "the copy where they can be imported, and allow them in the old saver's serializer",
            metadata={"types": ", ".join(lost)},
        )


def _is_imported(name: str) -> bool:
    module, _, attribute = name.rpartition(".")
    return hasattr(sys.modules.get(module), attribute)


def _note(name: str) -> None:
    if (names := _lost.get()) is not None:
        names.add(name)


def _on_event(event: SerdeEvent) -> None:
    name = f"{event['module']}.{event['name']}"
    _note(name if event["kind"] == "msgpack_unregistered_allowed" else f"{name} (not allowed)")


register_serde_event_listener(_on_event)
