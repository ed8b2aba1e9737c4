"""The classes that a saver may create when it loads, and warnings about objects that it can't restore."""

from __future__ import annotations

import collections.abc
import dataclasses
import logging
import sys
import typing
from collections.abc import Iterable, Iterator
from contextlib import suppress
from enum import Enum
from typing import Annotated, Any, ClassVar, Final, Literal

import ormsgpack
from langgraph.checkpoint.serde._msgpack import SAFE_MSGPACK_TYPES
from langgraph.checkpoint.serde.base import SerializerProtocol
from langgraph.checkpoint.serde.encrypted import EncryptedSerializer
from typing_extensions import is_typeddict

from tallystick._model.serialize import is_model
from tallystick._warnings import WarningCode, warn
from tallystick.errors import Invalid
from tallystick.integrations.langgraph.saver.round_trips import changed_field, nested_values
from tallystick.integrations.langgraph.saver.values import Value
from tallystick.runs.serialization.lookalikes import ADD_FIELD
from tallystick.runs.serialization.losses import Loss
from tallystick.runs.serialization.shapes import class_with_renamed_field, lost_objects, named_shape

type Name = tuple[str, str]
"""The module and the name of a class, as the serializer stores them."""

OF_LANGCHAIN: Final[frozenset[Name]] = frozenset(
    (f"langchain_core.{module}", name)
    for module, names in {
        "agents": ("AgentAction", "AgentActionMessageLog", "AgentFinish", "AgentStep"),
        "outputs.chat_generation": ("ChatGeneration", "ChatGenerationChunk"),
        "outputs.chat_result": ("ChatResult",),
        "outputs.generation": ("Generation", "GenerationChunk"),
        "outputs.llm_result": ("LLMResult",),
        "outputs.run_info": ("RunInfo",),
        "prompt_values": ("ChatPromptValue", "ChatPromptValueConcrete", "ImagePromptValue", "StringPromptValue"),
    }.items()
    for name in names
)
"""LangChain's classes that only hold data, beside those that LangGraph allows. `Blob` can read files, so it is none."""

WARNED_TYPES: Final = 1000
"""A saver warns of at most so many classes."""

_log: Final = logging.getLogger("tallystick")

# The serializer's extension types that begin with the name of a class, those of Pydantic, and a delta's snapshot.
_WITH_CLASS: Final = frozenset({0, 1, 2, 4, 5})
_PYDANTIC: Final = frozenset({4, 5})
_SNAPSHOT: Final = 7

_NO_VALUES: Final = (ClassVar, type, collections.abc.Callable)
"""A field never holds objects of the arguments of these."""


def names_with_field_classes(given: Iterable[type | Name]) -> set[Name]:
    """Return the names of these classes, and of the data classes that their fields declare, at any depth."""
    names: set[Name] = set()
    left: list[Any] = []
    for each in given:
        names.add(each if isinstance(each, tuple) else (each.__module__, each.__name__))
        left.append(_imported(each) if isinstance(each, tuple) else each)
    seen: dict[int, object] = {}  # not every annotation has a hash
    while left:
        if id(kind := left.pop()) not in seen:
            seen[id(kind)] = kind
            if _holds_data(kind):
                names.add((kind.__module__, kind.__name__))
            left += _parts(kind)
    return names


def _imported(name: Name) -> object:
    """Return the class with a name if its module is imported already, or else None."""
    return getattr(sys.modules.get(name[0]), name[1], None)


def _holds_data(kind: Any) -> bool:
    if not isinstance(kind, type):
        return False
    has_fields = any(hasattr(kind, each) for each in ("model_fields", "__fields__", "_asdict", "get_secret_value"))
    return has_fields or dataclasses.is_dataclass(kind) or issubclass(kind, Enum)


def _parts(kind: Any) -> list[Any]:
    """Return the annotations within an annotation, or those of the fields of a class."""
    origin, arguments = typing.get_origin(kind), typing.get_args(kind)
    if origin is Annotated:
        return [arguments[0]]
    if origin is Literal:
        return [type(each) for each in arguments]
    if origin is not None:
        return [] if origin in _NO_VALUES else [origin, *arguments]
    if not isinstance(kind, type):  # perhaps a `NewType`, an alias or a type variable
        return [getattr(kind, each, None) for each in ("__supertype__", "__value__", "__bound__")]
    if isinstance(fields := getattr(kind, "model_fields", None), dict):
        return [each.annotation for each in fields.values()]
    return _annotations(kind) if is_typeddict(kind) or (_holds_data(kind) and not issubclass(kind, Enum)) else []


def _annotations(kind: type) -> list[Any]:
    """Return the annotations of a class. Each is resolved by itself, since some may exist only for type checkers."""
    found: list[Any] = []
    for base in kind.__mro__:
        with suppress(NameError):
            for name, annotation in getattr(base, "__annotations__", {}).items():
                one = type("One", (), {"__annotations__": {name: annotation}, "__module__": base.__module__})
                with suppress(NameError, TypeError, AttributeError, SyntaxError):
                    scope = {**vars(sys.modules.get(base.__module__, sys)), **vars(base), kind.__name__: kind}
                    found += typing.get_type_hints(one, localns=scope).values()
    return found


class Warnings:
    """Warns once of each class that a saver writes and could not load, or whose stored objects don't fit it."""

    def __init__(self) -> None:
        self._warned: set[Name] = set()

    def check(self, serde: SerializerProtocol, blobs: Iterable[bytes]) -> None:
        """Look at new blobs. No object is created."""
        _, allowed = _rules(serde)
        if allowed is True or len(self._warned) >= WARNED_TYPES:
            return
        found: dict[Name, bool] = {}
        for data in _packed(serde, blobs):
            with suppress(ValueError):  # a warning is no reason to refuse a write
                _find(data, found, is_validated=False)
        new = sorted(found.keys() - SAFE_MSGPACK_TYPES - self._warned)
        if blocked := [name for name in new if name not in (allowed or ())]:
            self._warn(
                blocked,
                "it may not create, so loading this thread will fail",
                f"If they are yours, add `allowed_types=[{', '.join(name for _, name in blocked)}]` to "
                "`TallystickSaver(...)` or `run_graph(...)`",
            )
        if hidden := [name for name in new if name not in blocked and not found[name] and _imported(name) is None]:
            self._warn(
                hidden,
                "cannot be imported by their names, so loading gives only their fields",
                "Define them at the top level of a module",
            )

    def check_models(self, values: Iterable[object]) -> None:
        """Warn of a Pydantic model whose parts come back as other classes, since only its plain fields are stored."""
        found = nested_values(values, enters=lambda each: not is_model(each))
        for value in filter(is_model, found) if len(self._warned) < WARNED_TYPES else ():
            name = type(value).__module__, type(value).__name__
            if name not in SAFE_MSGPACK_TYPES and name not in self._warned and (loss := _lost_part(value)):
                self._warned.add(name)
                warn(
                    _log,
                    "The %s inside the model %s is loaded as %s, since LangGraph stores only the fields of a model's "
                    "parts. Make that model a dataclass, or declare the field as a union of the exact classes and %s",
                    loss.given,
                    name[1],
                    loss.restored,
                    ADD_FIELD,
                    code=WarningCode.VALUE_DIFFERS,
                )

    def check_fields(self, serde: SerializerProtocol, values: Iterable[object]) -> None:
        """Warn of an object whose fields come back with other values."""
        if len(self._warned) < WARNED_TYPES and (changed := changed_field(serde, values)):
            name = changed.kind.__module__, changed.kind.__name__
            if name not in self._warned:
                self._warned.add(name)
                warn(_log, "When a thread is continued, %s", changed, code=WarningCode.VALUE_DIFFERS)

    def check_loaded(
        self, serde: SerializerProtocol, channels: Iterable[Value], writes: Iterable[tuple[str, str, bytes]]
    ) -> None:
        """Create the user's objects in loaded data once more, since the serializer hides that a class refused one."""
        plain, allowed = _rules(serde)
        if (allowed is not True and OF_LANGCHAIN.issuperset(allowed or ())) or len(self._warned) >= WARNED_TYPES:
            return

        def check(code: int, data: bytes) -> None:
            if code != _SNAPSHOT and code not in _WITH_CLASS:
                return
            parts = ormsgpack.unpackb(data, ext_hook=check, option=ormsgpack.OPT_NON_STR_KEYS)
            if code == _SNAPSHOT or (name := (parts[0], parts[1])) in SAFE_MSGPACK_TYPES or name in self._warned:
                return
            if (allowed is True or name in allowed) and not _fits(plain, _imported(name), code, data):
                self._warned.add(name)
                warn(
                    _log,
                    "A stored object no longer fits its class %s, so it was loaded unchecked or incomplete. Give new "
                    "fields a default, and let the class accept the stored values",
                    ".".join(name),
                    code=WarningCode.VALUE_DIFFERS,
                )

        blobs = [blob for value in channels for blob in value.blobs[value.loaded :]]
        for data in _packed(serde, [*blobs, *(blob for _, _, blob in writes)]):
            with suppress(ValueError):
                check(_SNAPSHOT, data)

    def _warn(self, names: list[Name], problem: str, remedy: str) -> None:
        self._warned.update(names)
        classes = ", ".join(".".join(name) for name in names)
        warn(
            _log,
            "The saver is storing objects of classes that %s: %s. %s",
            problem,
            classes,
            remedy,
            code=WarningCode.VALUE_DIFFERS,
        )


def _lost_part(model: Any) -> Loss | None:
    """Return an object in a model that gets another class if the model is created from its fields, as in a load."""
    shape = named_shape(model)
    if "parts" in shape:
        with suppress(Exception):  # `check_loaded` reports a model that refuses its fields.
            return next(lost_objects(type(model)(**model.model_dump(warnings=False)), shape), None)
    return None


def _rules(serde: SerializerProtocol) -> tuple[SerializerProtocol, Any]:
    """Return the serializer without its encryption, and the names that it allows, or True for all."""
    inner = serde.serde if isinstance(serde, EncryptedSerializer) else serde
    return inner, getattr(inner, "_allowed_msgpack_modules", True)


def _packed(serde: SerializerProtocol, blobs: Iterable[bytes]) -> Iterator[bytes]:
    """Yield the data of those blobs that are MessagePack."""
    for blob in blobs:
        kind, _, data = blob.partition(b"\0")
        form, _, cipher = kind.decode().partition("+")
        if form == "msgpack":
            yield serde.cipher.decrypt(cipher, data) if cipher and isinstance(serde, EncryptedSerializer) else data


def _fits(serde: SerializerProtocol, kind: Any, code: int, data: bytes) -> bool:
    """Return False if a class refuses the stored argument (code 0), arguments (1) or fields, or has renamed one."""
    if _holds_data(kind):
        try:
            stored = serde.loads_typed(("msgpack", data))[2]
            made = kind(stored) if code == 0 else kind(*stored) if code == 1 else kind(**stored)
        except Exception:  # noqa: BLE001 - a validator may raise anything
            return False
        with suppress(Invalid):  # LangGraph stores some values that have no JSON.
            return not class_with_renamed_field(made, stored)
    return True


def _find(data: bytes, found: dict[Name, bool], *, is_validated: bool) -> Any:
    """Add the classes in MessagePack data, each with whether a Pydantic model around it would restore its objects."""

    def note(code: int, inner: bytes) -> None:
        if code == _SNAPSHOT:
            _find(inner, found, is_validated=is_validated)
        elif code in _WITH_CLASS:
            module, name, *_ = _find(inner, found, is_validated=is_validated or code in _PYDANTIC)
            found[module, name] = is_validated and found.get((module, name), True)

    return ormsgpack.unpackb(data, ext_hook=note, option=ormsgpack.OPT_NON_STR_KEYS)
