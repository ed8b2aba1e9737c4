"""Store an exception as JSON, and rebuild it for a continued run.

Nothing is pickled or imported, and no `__init__` runs: an error comes back as the nearest of its classes that this
process already has. What could not be stored raises `Invalid` when it is read, so that the code never decides by a
wrong value.
"""

from __future__ import annotations

import enum
import re
import sys
from collections.abc import Iterator
from contextlib import suppress
from itertools import islice
from types import MemberDescriptorType
from typing import Any, Final, NoReturn, cast

from tallystick._model.json import JSON, decode, encode
from tallystick.errors import Invalid

VALUE_BYTES: Final = 64 * 1024
"""Maximum size of the message of a remembered error, and of each of its arguments and attributes, as JSON text."""

PARTS: Final = 200
"""Maximum number of the attributes of a remembered error or of an object in it, and of the members of a group."""

_DEPTH: Final = 3
"""How deep errors within errors are followed: causes, members of groups and attributes."""

_CREDENTIALS: Final = re.compile(r"auth|api_?key|cookie|credential|header|passw|secret|token$", re.IGNORECASE)
"""Errors of HTTP clients carry their request, and often the client. Fields with such names are not stored."""

_PYDANTIC: Final = ["pydantic_core._pydantic_core", "ValidationError"]


def stored_error(error: BaseException, depth: int = 0) -> dict[str, Any]:
    """Return what `rebuilt_error` needs."""
    stored: dict[str, Any] = {
        "classes": [_class_name(each) for each in type(error).__mro__ if issubclass(each, BaseException)],
        "message": _message(error),
        "args": [_stored(each, depth) for each in error.args[:PARTS]],
        "attributes": {name: _stored_field(name, value, depth) for name, value in islice(_fields(error), PARTS)},
    }
    if isinstance(error, BaseExceptionGroup):
        stored["members"] = [stored_error(each, depth + 1) for each in error.exceptions[:PARTS]]
    if error.__cause__ is not None and depth < _DEPTH:
        stored["cause"] = stored_error(error.__cause__, depth + 1)
    if _class_name(type(error)) == _PYDANTIC:
        stored["validation"] = _stored_validation(error)
    return stored


def rebuilt_error(stored: dict[str, Any]) -> Exception:
    """Return an exception that behaves like the stored one."""
    error = next(made for names in stored["classes"] if (made := _empty_error(names, stored)) is not None)
    if "members" not in stored:
        object.__setattr__(error, "args", tuple(_rebuilt(each, "an argument") for each in stored["args"]))
    for name, value in stored["attributes"].items():
        with suppress(AttributeError, TypeError):  # it is read-only, or takes only one type
            object.__setattr__(error, name, _rebuilt(value, name))
    if "cause" in stored:
        object.__setattr__(error, "__cause__", rebuilt_error(stored["cause"]))
    message = stored["message"]
    if _message(error) != message and isinstance(message, str):  # Its `__str__` needs something that wasn't kept.
        kind = type(error)
        own = {"__str__": lambda _: message, "__module__": kind.__module__, "__qualname__": kind.__qualname__}
        with suppress(TypeError):
            same = type(kind.__name__, (kind,), own)
            copy = _new(same, stored)
            for name, value in [("args", error.args), ("__cause__", error.__cause__), *_fields(error)]:
                with suppress(AttributeError, TypeError):
                    object.__setattr__(copy, name, value)
            return copy
    return error


class _Remains:
    """An object within a remembered error. It has the fields that were JSON, and refuses everything else."""

    def __init__(self, place: str, fields: dict[str, object], others: list[str] | None) -> None:
        vars(self).update(fields)
        self.__place, self.__others = place, others

    def __getattr__(self, name: str) -> NoReturn:
        if name.startswith("_") or (self.__others is not None and name not in self.__others):
            raise AttributeError(name)
        raise _not_kept(f"{self.__place}.{name}")

    def __repr__(self) -> str:
        return f"<{self.__place} of a remembered error>"

    def __refuse(self, *_: object) -> NoReturn:
        raise _not_kept(self.__place)

    def __hash__(self) -> int:
        return id(self)

    __bool__ = __call__ = __contains__ = __eq__ = __getitem__ = __iter__ = __len__ = __str__ = __refuse
    __lt__ = __le__ = __gt__ = __ge__ = __int__ = __float__ = __refuse


class _TrueRemains(_Remains):
    """The same for an object whose class has no truth value of its own, so that `if error.response:` works."""

    def __bool__(self) -> bool:  # type: ignore[override]
        return True


def _not_kept(place: str) -> Invalid:
    return Invalid(
        f"the run remembers this error from before a restart, but {place} could not be stored with it. Catch the "
        "error inside the step, and return or raise what the run needs. To get past this run, pass resume=False"
    )


def _fields(value: object) -> Iterator[tuple[str, object]]:
    """Yield the attributes of an object: those in its dictionary, and slots such as `errno`."""
    yield from ((name, each) for name, each in getattr(value, "__dict__", {}).items() if isinstance(name, str))
    for kind in type(value).__mro__:
        for name, member in vars(kind).items():
            if isinstance(member, MemberDescriptorType) and not name.startswith("__"):
                with suppress(AttributeError):
                    if (each := member.__get__(value)) is not None or kind.__module__ != "builtins":
                        yield name, each


def _stored_field(name: str, value: object, depth: int) -> list[Any]:
    return ["lost"] if value is not None and _CREDENTIALS.search(name) else _stored(value, depth)


def _stored(value: object, depth: int) -> list[Any]:
    """Return a value as a list whose first item says what it is."""
    if isinstance(value, enum.Enum) and _is_json(value.value):
        return ["enum", _class_name(type(value)), value.value]
    if _is_json(value):
        return ["json", value]
    if depth >= _DEPTH:
        return ["lost"]
    if isinstance(value, Exception):
        return ["error", stored_error(value, depth + 1)]
    if type(value) is tuple and len(value) <= PARTS:
        return ["tuple", [_stored(each, depth + 1) for each in value]]
    public = ((name, each) for name, each in _fields(value) if not name.startswith("_"))
    fields = {name: _stored_field(name, each, _DEPTH) for name, each in islice(public, PARTS)}
    kept = {name: each for name, each in fields.items() if each != ["lost"]}
    others = [name for name in dir(value) if not name.startswith("_") and name not in kept]
    is_true = not (hasattr(value, "__bool__") or hasattr(value, "__len__"))
    return ["object", kept, others if len(others) <= PARTS else None, is_true]


def _rebuilt(stored: list[Any], place: str) -> object:
    match stored:
        case ["json", value]:
            return value
        case ["enum", names, value]:
            with suppress(ValueError):
                return value if (kind := _find_class(names, enum.Enum)) is None else kind(value)
            return value
        case ["error", error]:
            return rebuilt_error(error)
        case ["tuple", items]:
            return tuple(_rebuilt(each, place) for each in items)
        case ["object", fields, others, is_true]:
            rebuilt = {name: _rebuilt(each, name) for name, each in fields.items()}
            return (_TrueRemains if is_true else _Remains)(place.lstrip("_"), rebuilt, others)
    return _Remains(place.lstrip("_"), {}, None)


def _is_json(value: Any) -> bool:
    """Return whether a value is small, and comes back from JSON as it is."""
    if value is not None and not isinstance(value, str | bytes | int | float | list | dict):
        return False
    try:
        text = encode(value)
        return len(text) <= VALUE_BYTES and bool(decode(text) == value)
    except (Invalid, ValueError):
        return False


def _message(error: BaseException) -> str:
    try:
        return str(error).encode(errors="replace")[:VALUE_BYTES].decode(errors="ignore")
    except Exception:  # noqa: BLE001 - the text of any exception may fail
        return ""


def _class_name(kind: type) -> list[str]:
    return [kind.__module__.replace("__mp_main__", "__main__"), kind.__qualname__]


def _find_class(names: list[str], base: type) -> Any:
    """Return the class with these names if this process has it, or None."""
    found = getattr(sys.modules.get(names[0]), "__dict__", {}).get(names[1])
    if isinstance(found, type) and issubclass(found, base):
        return found
    left = [base]  # It may be defined in a class or a function, or by the SDK of a service at run time.
    while left:
        kind = left.pop()
        if _class_name(kind) == names:
            return kind
        left += type.__subclasses__(kind)
    return None


def _empty_error(names: list[str], stored: dict[str, Any]) -> Exception | None:
    kind = _find_class(names, Exception)
    if kind is None:
        return None
    try:
        return _rebuilt_validation(kind, stored["validation"]) if names == _PYDANTIC else _new(kind, stored)
    except TypeError:  # a class of an extension module, which only that module can create
        return None


def _new(kind: type, stored: dict[str, Any]) -> Exception:
    builtin: Any = next(each for each in kind.__mro__ if each.__module__ == "builtins")
    arguments = []
    if issubclass(kind, BaseExceptionGroup):
        arguments = [str(_rebuilt(stored["args"][0], "the message")), list(map(rebuilt_error, stored["members"]))]
    return cast("Exception", builtin.__new__(kind, *arguments))


def _stored_validation(error: Any) -> JSON:
    """Pydantic's error is the usual one for a model's bad answer, and it keeps its details outside of attributes."""
    details = [
        {"type": each["type"], "msg": each["msg"], "loc": list(each["loc"]), "input": _stored(each["input"], _DEPTH)}
        for each in error.errors()[:PARTS]
    ]
    return {"title": error.title, "details": list(details)}


def _rebuilt_validation(kind: Any, stored: dict[str, Any]) -> Exception:
    custom = sys.modules[_PYDANTIC[0]].PydanticCustomError
    details = [
        {
            "type": custom(each["type"], each["msg"]),
            "loc": tuple(each["loc"]),
            "input": _rebuilt(each["input"], "input"),
        }
        for each in stored["details"]
    ]
    error: Exception = kind.from_exception_data(stored["title"], details)
    return error
