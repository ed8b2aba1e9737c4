"""Store an exception as JSON, and rebuild it for a continued run.

Nothing is pickled, and no `__init__` runs: an error comes back with those of its classes that the program has imported,
also lazily. What could not be stored raises `Invalid` when it is read, so that the code never decides by a wrong value.
"""

from __future__ import annotations

import enum
import re
import sys
from collections.abc import Callable, Container, Iterator, Mapping, Sequence
from contextlib import suppress
from copy import deepcopy
from datetime import date, datetime, time, timedelta, timezone
from decimal import Decimal
from functools import cache, partial
from itertools import islice, product
from pathlib import Path, PurePosixPath
from types import MemberDescriptorType, NoneType
from typing import TYPE_CHECKING, Any, Final, NoReturn, cast
from uuid import UUID
from zoneinfo import ZoneInfo

from tallystick._model.json import JSON, PAYLOAD, decode, dumps, encode
from tallystick._model.serialize import is_model, stored_fields, to_json
from tallystick._util.lazy_imports import import_pending
from tallystick._warnings import WarningCode
from tallystick.errors import Invalid
from tallystick.runs.call_identity.identity import module_name
from tallystick.runs.current import CURRENT
from tallystick.runs.errors.error_classes import (
    class_name,
    error_classes,
    find_class,
    namesake,
    stand_in,
    twin,
    why_uncertain,
    with_local_bases,
)
from tallystick.runs.errors.error_credentials import text_without_credentials, without_credentials
from tallystick.runs.serialization.arguments_and_results import Types
from tallystick.runs.serialization.common_types import in_zone
from tallystick.runs.serialization.hidden_fields import content_hash

if TYPE_CHECKING:
    from tallystick.secrets.guard import Guard

VALUE_BYTES: Final = 64 * 1024
"""Maximum size of the message of a remembered error, and of each of its arguments and attributes, as JSON text."""

PARTS: Final = 200
"""Maximum number of the attributes of a remembered error or of an object in it, and of an inner group's members."""

MEMBERS: Final = 2000
"""Maximum number of the members of a remembered error that is a group."""

_LINKS: Final = 10
"""This many of the errors that have led to a remembered one are stored with it."""

_DEPTH: Final = 3
"""How deep the causes and attributes of errors within errors are followed."""

_GROUP_DEPTH: Final = 8
"""Groups that are nested deeper than this become one group."""

_VALUE_DEPTH: Final = 64
"""Maximum nesting of a JSON value in an error. With the levels around it, that stays below the limit of the nodes."""

_ERROR_BYTES: Final = 32 * 1024 * 1024
"""A larger error is stored without its cause, and without the values that exceed `_OUTLINE_BYTES`."""

_OUTLINE_BYTES: Final = 200
"""Maximum size of a value in an error that is too large as a whole."""

_CREDENTIALS: Final = re.compile(r"auth|api_?key|cookie|credential|header|passw|secret|token$", re.IGNORECASE)
"""Errors of HTTP clients carry their request, and often the client. Fields with such names are not stored."""

_HARMLESS_HEADER: Final = re.compile(
    r"retry-after(-ms)?|x-should-retry|content-type|date|(x-)?request-id|(x-|anthropic-)?rate-?limit(-[a-z-]+)?"
)
"""Of the headers in an error, only these are stored."""

_CLASS: Final = "__class__"
"""Among the fields of an object: the names of its class and of the script, and whether no field is missing."""

_AS_RESULT: Final = "__json__"
"""Among the fields of a model or a dataclass: its JSON and its shape, if only those restore it."""

_FROM_TEXT: Final[dict[type, Callable[[str], object]]] = {
    Decimal: Decimal,
    UUID: UUID,
    date: date.fromisoformat,
    datetime: datetime.fromisoformat,
    time: time.fromisoformat,
    type(Path()): Path,
    PurePosixPath: PurePosixPath,
}
_CONTAINERS: Final[dict[str, type]] = {"list": list, "set": set, "frozenset": frozenset}
_WHOLE: Final = frozenset({"json", "enum", "text", "zoned", "duration", "container", "class"})
"""The kinds of stored values that come back as they were."""

_PYDANTIC: Final = ["pydantic_core._pydantic_core", "ValidationError"]


def stored_error(error: BaseException, guard: Guard | None = None) -> dict[str, Any]:
    """Return what `rebuilt_error` needs, in a form that the nodes accept.

    Credentials are removed from the error itself, so that the code that catches it now sees what a replay will see.
    """
    _remove_credentials(error, guard, set())
    whole = _stored_error(error, 0, _LINKS)
    if len(dumps(whole)) <= _ERROR_BYTES:
        return whole
    if "members" not in whole:
        return _outline(whole)
    leaves = _leaves(error)
    members = [_outline(_stored_error(each, _DEPTH)) for each in _chosen(leaves, PARTS)]
    return _outline(whole) | {"members": members, "omitted": len(leaves) - len(members)}


def _remove_credentials(error: BaseException, guard: Guard | None, seen: set[int], depth: int = 0) -> None:
    """Change the arguments, the attributes and the text of an error, and those of the errors that it refers to."""
    if id(error) in seen or depth > _LINKS + _GROUP_DEPTH:
        return
    seen.add(id(error))

    def cleaned(value: object) -> object:
        if isinstance(value, BaseException):
            _remove_credentials(value, guard, seen, depth + 1)
        elif type(value) is str or _fits_json(value):
            return value if (clean := without_credentials(value, guard)) == value else clean
        return value

    for each in (
        error.__cause__,
        error.__context__,
        *(_leaves(error) if isinstance(error, BaseExceptionGroup) else ()),
    ):
        cleaned(each)
    fields = [(name, value) for name, value in islice(_fields(error), PARTS) if not _CREDENTIALS.search(name)]
    changed = {name: clean for name, value in fields if (clean := cleaned(value)) is not value}
    _with_fields(error, changed | {"args": tuple(map(cleaned, error.args))})
    with suppress(Exception):  # Its text may fail, and a built-in class allows no change.
        if (message := text_without_credentials(text := str(error), guard)) != text:  # It quotes another object.
            object.__setattr__(error, "__class__", twin(type(error), __str__=lambda _: message))


def _outline(stored: dict[str, Any]) -> dict[str, Any]:
    """Return a stored error with only its classes, its message and its small values."""

    def small(value: list[Any]) -> list[Any]:
        return value if len(dumps(value)) <= _OUTLINE_BYTES else ["lost"]

    attributes = {name: small(value) for name, value in stored["attributes"].items()}
    args = [small(each) for each in stored["args"]]
    kept = {key: stored[key] for key in ("classes", "script", "message") if key in stored}
    return kept | {"args": args, "attributes": attributes}


def _stored_error(error: BaseException, depth: int, links: int = 0) -> dict[str, Any]:
    """Store an error with this many of those that have led to it. Without `links`, only its first causes count."""
    classes = error_classes(type(error))
    stored: dict[str, Any] = {
        # Workers of 0.3.0 rebuild only an `Exception`, also as a cause. Later ones stop at `BaseException`.
        "classes": classes if isinstance(error, Exception) else [*classes, class_name(Exception)],
        "message": _message(error),
        "args": [_stored(each, depth) for each in error.args[:PARTS]],
        "attributes": {name: _stored_field(name, value, depth) for name, value in islice(_fields(error), PARTS)},
    }
    if script := next((module_name(each) for each in type(error).__mro__ if class_name(each)[0] == "__main__"), ""):
        stored["script"] = script
    if isinstance(error, BaseExceptionGroup):
        members = error.exceptions if depth < _GROUP_DEPTH else _leaves(error)
        stored["members"] = [_stored_error(each, depth + 1) for each in _chosen(members, PARTS if depth else MEMBERS)]
        if omitted := len(members) - len(stored["members"]):
            stored["omitted"] = omitted
    if error.__cause__ is not None and (links or depth < _DEPTH):
        stored["cause"] = _stored_error(error.__cause__, depth + 1, max(0, links - 1))
    elif error.__context__ is not None and links and not error.__suppress_context__:
        stored["context"] = _stored_error(error.__context__, depth + 1, links - 1)
    if class_name(type(error)) == _PYDANTIC:
        stored["validation"] = _stored_validation(error)
    return stored


def stored_error_text(stored: object) -> str:
    """Return the class and the message of a stored error, even if this process lacks the class; or "" for other JSON.

    The message of a group names no cause, so the texts of its members follow it.
    """
    match stored:
        case {"classes": [[_, str(kind)], *_], "message": message, **rest}:
            text = f"{kind.rpartition('.')[2]}: {message}"
            if isinstance(members := rest.get("members"), list):
                return _clipped(f"{text}: {'; '.join(sorted(set(map(stored_error_text, members))))}")
            return text
    return ""


def rebuilt_error(stored: dict[str, Any], note: str = "", *, keeps_names: bool = False) -> Exception:
    """Return an exception that behaves like the one that ended a call or a run. This succeeds for every stored error.

    Args:
        note: is added to the error's own notes.
        keeps_names: a class that this process lacks is replaced by an empty one with its name, and not by its base.
    """
    # Only its causes and parts can be of another kind.
    return cast("Exception", _any_error(stored, note, keeps_names=keeps_names))


def class_warning(stored: dict[str, Any]) -> str:
    """Return a warning if a rebuilt error or one of its members may have another class than it had, or else ""."""
    for each in {repr(each["classes"]): each for each in _with_members(stored)}.values():
        if why := why_uncertain(each["classes"], each.get("script", "")):
            return (
                f"a replay raises a stored {'.'.join(each['classes'][0])}, but {why}, so an `except` that names it may "
                "be passed over. Check which way the run has taken. Keep such a class importable under its old name. "
                "If a library makes it at run time, catch it inside the step"
            )
    return ""


def add_local_bases(error: BaseException, earlier: Container[type]) -> str:
    """Give a rebuilt error, its members and its causes the classes of `with_local_bases`. Return a warning or ""."""
    with_bases: Callable[[type], type] = cache(partial(with_local_bases, earlier=earlier))
    left = [error]
    while left:
        each = left.pop()
        left += [link for link in (each.__cause__, each.__context__) if link is not None]
        left += each.exceptions if isinstance(each, BaseExceptionGroup) else ()
        try:
            if (kind := with_bases(type(each))) is not type(each):
                object.__setattr__(each, "__class__", kind)
        except TypeError:
            return (
                f"a replay raises a stored {type(each).__qualname__}, but each run defines that class again, so an "
                "`except` that names it may be passed over. Check which way the run has taken, and define the class "
                "outside the function"
            )
    return ""


def marker_warning(stored: dict[str, Any]) -> str:
    """Return a warning if an error has a marker such as `NEVER = object()` that a replay can't find, or else ""."""
    for each in _with_members(stored):
        public = [(name, value) for name, value in each["attributes"].items() if not name.startswith("_")]
        for name, value in (*public, *(("args", value) for value in each["args"])):
            if value[0] == "marker" and _sentinel(*value[1:]) is None:
                return (
                    f"a replay raises a stored {each['classes'][0][1]}, but its attribute {name!r} has another object "
                    "than before, so a comparison with `is` fails. Check which way the run has taken, and use a member "
                    "of an enum as that marker"
                )
    return ""


def size_warning(stored: dict[str, Any]) -> str:
    """Return a warning if a group was too large to be stored with all its members, or else ""."""
    omitted = sum(each.get("omitted", 0) for each in _with_members(stored))
    return (
        f"a stored group of errors lacks {omitted} of its members, since it was too large. If the code goes through "
        "them, check what it has missed. Return the failed items as a result instead"
        if omitted
        else ""
    )


def _with_members(stored: dict[str, Any]) -> Iterator[dict[str, Any]]:
    yield stored
    for each in stored.get("members", ()):
        yield from _with_members(each)


def _any_error(stored: dict[str, Any], note: str = "", *, keeps_names: bool = False) -> BaseException:
    members = [_any_error(each, keeps_names=keeps_names) for each in stored.get("members", ())]
    script = stored.get("script", "")
    fields = {name: _rebuilt(value, name, script) for name, value in stored["attributes"].items()}
    if "members" not in stored:
        fields["args"] = tuple(_rebuilt(each, "an argument", script) for each in stored["args"])
    for link in ("cause", "context"):
        if link in stored:
            fields[f"__{link}__"] = _any_error(stored[link], keeps_names=keeps_names)
    notes = fields.pop("__notes__", None)  # `add_note` and tracebacks need a list here.
    if notes := [*(notes if type(notes) is list else ()), *([note] if note else ())]:
        fields["__notes__"] = notes
    if keeps_names and find_class(stored["classes"][0], BaseException, script) is None:
        with suppress(Exception):  # Its bases may allow no subclass.
            return _error_of(stand_in(stored["classes"], script), stored, members, fields)
    for names in stored["classes"]:
        with suppress(Exception):  # This class can't be made without its `__init__`, so the next one is tried.
            if (kind := find_class(names, BaseException, script)) is not None:
                return _error_of(namesake(kind, stored["classes"]), stored, members, fields)
    return _error_of(Exception, stored, members, fields)


def _error_of(
    kind: type[BaseException], stored: dict[str, Any], members: list[BaseException], fields: dict[str, object]
) -> BaseException:
    """Return an error of a class, or of a subclass if the class's `__str__` needs something that wasn't kept."""
    if class_name(kind) == _PYDANTIC:
        return _with_fields(_rebuilt_validation(kind, stored["validation"], stored["message"]), fields)
    error = _with_fields(_new(kind, stored, members), fields)
    unfreeze(error)
    message = stored["message"]
    # Python formats the `object` of a `UnicodeError` without checking its type, which can crash the process.
    is_printable = not (isinstance(error, UnicodeError) and isinstance(fields.get("object"), _Remains))
    with suppress(Exception):
        if is_printable and (_clipped(str(error)) == message or not isinstance(message, str)):  # It was redacted.
            return error
    with suppress(Exception):  # Some classes of extension modules take no subclasses.
        return _with_fields(_new(twin(type(error), __str__=lambda _: str(message)), stored, members), fields)
    return error


def unfreeze(error: BaseException) -> None:
    """Let an error such as a frozen dataclass take a traceback, which `contextlib` assigns on the error's way out."""
    try:
        error.__traceback__ = error.__traceback__
    except AttributeError, TypeError:
        with suppress(TypeError):
            object.__setattr__(error, "__class__", twin(type(error), __setattr__=BaseException.__setattr__))


def _with_fields(error: BaseException, fields: dict[str, object]) -> BaseException:
    for name, value in fields.items():
        with suppress(Exception):  # It is read-only, or takes only some values.
            object.__setattr__(error, name, value)
    return error


def _chosen(members: Sequence[BaseException], most: int) -> list[BaseException]:
    """Return at most this many members in their order. The first of each class is preferred, for `except*`."""
    if len(members) <= most:
        return list(members)
    firsts = {frozenset(map(type, _leaves(each))): index for index, each in reversed(list(enumerate(members)))}
    indexes = dict.fromkeys([*sorted(firsts.values()), *range(len(members))])
    return [members[index] for index in sorted(islice(indexes, most))]


def _leaves(error: BaseException) -> list[BaseException]:
    """Return the errors in a group and in its inner groups, or else the error itself."""
    leaves, left = [], [error]
    while left:
        if isinstance(each := left.pop(), BaseExceptionGroup):
            left += reversed(each.exceptions)
        else:
            leaves.append(each)
    return leaves


class _Remains:
    """An object within a remembered error. It has the fields that were JSON, and refuses everything else."""

    def __init__(self, place: str, stored: list[Any], fields: dict[str, object], others: list[str] | None) -> None:
        self.__kind = cache(partial(_class_of_object, fields.pop(_CLASS, None)))
        vars(self).update(fields)
        self.__place, self.__others = place, others
        self.__stored__ = stored

    @property  # type: ignore[misc]
    def __class__(self) -> type:
        """`isinstance` and `match` read this, so they take the same branch as they did for the object itself."""
        return self.__kind() or type(self)

    def __reduce__(self) -> tuple[Any, ...]:
        return _rebuilt, (self.__stored__, self.__place)

    def __getattr__(self, name: str) -> NoReturn:
        if name.startswith("_") or (self.__others is not None and name not in self.__others):
            raise AttributeError(name)
        raise _not_kept(f"{self.__place}.{name}")

    def __repr__(self) -> str:
        text = f"<{self.__place} of a remembered error>"
        if (scope := CURRENT.get()) is not None:  # An error here would end a run that only logs the text.
            scope.run.warn(
                f"a replay has got the text {text} from repr(), since that part of the error could not be stored. If "
                "the run passes the text on, use str(error) instead, or catch the error inside the step",
                code=WarningCode.ERROR_DIFFERS,
            )
        return text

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


@Mapping.register
class _DictRemains(_Remains):
    """A mapping pattern then raises the error, instead of passing on to the next `case`."""


@Sequence.register
class _ListRemains(_Remains):
    """The same for a sequence pattern."""


_MATCHED: Final[dict[tuple[str, ...], type[_Remains]]] = {
    ("builtins", "dict"): _DictRemains,
    ("builtins", "list"): _ListRemains,
}


class _Headers(dict[str, str]):
    """The harmless headers of a remembered error, by their names in any case. Reading another one raises `Invalid`."""

    def __getitem__(self, name: str) -> str:
        return super().__getitem__(self._kept(name))

    def __contains__(self, name: object) -> bool:
        return super().__contains__(self._kept(str(name)))

    def get(self, name: str, default: Any = None) -> Any:
        return super().get(self._kept(name), default)

    @staticmethod
    def _kept(name: str) -> str:
        if not _HARMLESS_HEADER.fullmatch(name.lower()):
            raise _not_kept(f"the header {name}")
        return name.lower()


def _not_kept(place: str) -> Invalid:
    return Invalid(
        f"the run has got this error from the store, but {place} could not be stored with it. Catch the error inside "
        "the step, and return or raise what the run needs. To get past this run, start a new one, as agent.run does "
        "with resume=False"
    )


def _fields(value: object) -> Iterator[tuple[str, object]]:
    """Yield the attributes of an object: those in its dictionary, a model's extra fields, and slots such as `errno`."""
    extra = cast("Any", value).model_extra if is_model(value) else None
    for fields in (getattr(value, "__dict__", {}), extra or {}):
        yield from ((name, each) for name, each in fields.items() if _is_name(name))
    for kind in type(value).__mro__:
        for name, member in vars(kind).items():
            if isinstance(member, MemberDescriptorType) and not name.startswith("__"):
                with suppress(AttributeError):
                    if (each := member.__get__(value)) is not None or kind.__module__ != "builtins":
                        yield name, each


def _is_name(name: object) -> bool:
    return type(name) is str and name.isprintable()


def _stored_field(name: str, value: object, depth: int) -> list[Any]:
    if name in ("headers", "hdrs"):  # The second is the name in `urllib`.
        with suppress(Exception):  # They may be of any type.
            given = ((key.lower(), each) for key, each in cast("Mapping[str, str]", value).items())
            kept = dict(islice(((key, each) for key, each in given if _HARMLESS_HEADER.fullmatch(key)), PARTS))
            if _is_json(kept):
                return ["headers", kept]  # To 0.3.0, every unknown kind means "lost".
    return ["lost"] if value is not None and _CREDENTIALS.search(name) else _stored(value, depth)


def _stored(value: object, depth: int) -> list[Any]:
    """Return a value as a list whose first item says what it is."""
    try:
        return _described(value, depth)
    except Exception:  # noqa: BLE001 - a proxy or a closed object may raise anything when it is looked at
        return ["lost"]


def _described(value: object, depth: int) -> list[Any]:
    if isinstance(value, _Remains):  # A parent has raised the error of its child again.
        return value.__stored__
    if isinstance(value, enum.Enum) and _is_json(value.value):
        return ["enum", class_name(type(value)), value.value]
    if _is_json(value):
        return ["json", value]
    if type(value) in _FROM_TEXT and type(getattr(value, "tzinfo", None)) in (NoneType, timezone):
        return ["text", type(value).__name__, str(value)] if _is_json(str(value)) else ["lost"]
    if type(value) is datetime and isinstance(value.tzinfo, ZoneInfo) and value.tzinfo.key:
        return ["zoned", str(value), value.tzinfo.key]
    if type(value) is timedelta:
        return ["duration", value.days, value.seconds, value.microseconds]
    if isinstance(value, type):
        return ["class", class_name(value), module_name(value)]
    if type(value) is object:
        return ["marker", "", ""]
    if class_name(type(value)) == ["builtins", "sentinel"]:
        return ["marker", value.__module__, cast("Any", value).__name__]
    if depth >= _DEPTH:
        return ["lost"]
    if whole := _whole_container(value, depth):
        return whole
    if isinstance(value, BaseException):
        return ["error", _stored_error(value, depth + 1)]
    if type(value) is tuple and len(value) <= PARTS:
        return ["tuple", [_stored(each, depth + 1) for each in value]]
    public = ((name, each) for name, each in _fields(value) if not name.startswith("_"))
    kind = type(value)
    names = stored_fields(kind)
    fields = {name: _field_of_object(name, each, depth if names else _DEPTH) for name, each in islice(public, PARTS)}
    kept = {name: each for name, each in fields.items() if each != ["lost"]}
    others = [name for name in sorted({*dir(value), *fields} - kept.keys()) if _is_name(name) and name[:1] != "_"]
    is_record = names is not None and fields.keys() == set(names)
    is_whole = is_record and fields == kept and not _has_private_fields(value)
    kept[_CLASS] = ["json", [*class_name(kind), module_name(kind), is_whole]]  # 0.3.0 takes it for a field.
    if is_model(value):
        kept[_CLASS][1].append([name for name in fields if name not in cast("Any", value).model_fields_set])
    if names is not None and not is_whole and (as_result := _as_result(value)):
        kept[_AS_RESULT] = ["json", as_result]
    is_true = not (hasattr(value, "__bool__") or hasattr(value, "__len__"))
    may_have_more = len(others) > PARTS or (hasattr(kind, "__getattr__") and not is_model(value))
    return ["object", kept, None if may_have_more else others, is_true]


def _field_of_object(name: str, value: object, depth: int) -> list[Any]:
    """Return a field with its parts if they all come back. Any other part may be a client with its credentials."""
    if depth < _DEPTH and _is_whole(whole := _stored_field(name, value, depth + 1)):
        return whole
    return _stored_field(name, value, _DEPTH)


def _as_result(value: object) -> list[Any] | None:
    """Return an object as a step's result is stored, if it then comes back whole and has no credentials."""
    with suppress(Exception):  # It may have no JSON, and validators may raise anything.
        if not _is_json(stored := to_json(value)) or _has_credentials(stored):
            return None
        shape, is_exact = Types(_as_result).shapes.shape_as(type(value), value, stored)
        copy = _from_result(type(value), [stored, shape])
        is_whole = is_exact and repr(copy) == repr(value) and content_hash([copy]) == content_hash([value])
        if is_whole and _is_json([stored, shape]) and not _has_credentials(stored):  # It may have gained fields.
            return [stored, shape]
    return None


def _from_result(kind: type, as_result: list[Any]) -> object:
    return Types(_as_result).shapes.restore(kind, *deepcopy(as_result))


def _has_credentials(value: JSON) -> bool:
    if isinstance(value, dict):
        return any(
            _has_credentials(each) or (each is not None and _CREDENTIALS.search(key)) for key, each in value.items()
        )
    return isinstance(value, list) and any(map(_has_credentials, value))


def _whole_container(value: Any, depth: int) -> list[Any] | None:
    """Return a small list, set or dict if all its parts come back. Any other may have a client and its credentials."""
    if type(value) not in (dict, *_CONTAINERS.values()) or len(value) > PARTS:
        return None
    is_dict = type(value) is dict
    if is_dict and any(_CREDENTIALS.search(key) for key in value if isinstance(key, str)):
        return None
    parts = [_stored(each, depth + 1) for each in ([*value, *value.values()] if is_dict else value)]
    is_whole = all(map(_is_whole, parts))
    return ["container", type(value).__name__, parts] if is_whole and len(dumps(parts)) <= VALUE_BYTES else None


def _is_whole(stored: list[Any]) -> bool:
    if stored[0] == "tuple":
        return all(map(_is_whole, stored[1]))
    return bool(stored[1][_CLASS][1][3] or _AS_RESULT in stored[1]) if stored[0] == "object" else stored[0] in _WHOLE


def _rebuilt(stored: list[Any], place: str, script: str = "") -> object:
    match stored:
        case ["json", value]:
            return value
        case ["enum", names, value]:
            with suppress(Exception):  # The enum may have lost this member.
                return value if (kind := find_class(names, enum.Enum, script)) is None else kind(value)
            return value
        case ["text", name, text]:
            with suppress(Exception):  # Redaction may have changed the text.
                return next(read for kind, read in _FROM_TEXT.items() if kind.__name__ == name)(text)
        case ["zoned", text, zone]:
            with suppress(ValueError):
                return in_zone(datetime.fromisoformat(text), zone)
        case ["class", names, module]:
            if (kind := find_class(names, object, module)) is not None:
                return kind
        case ["marker", module, name] if (found := _sentinel(module, name)) is not None:
            return found
        case ["duration", *parts]:
            return timedelta(*parts)
        case ["container", name, parts]:
            items = [_rebuilt(each, place, script) for each in parts]
            half = len(items) // 2
            with suppress(TypeError):  # A deploy may have taken the hash from a key's class.
                return (
                    dict(zip(items[:half], items[half:], strict=True)) if name == "dict" else _CONTAINERS[name](items)
                )
        case ["headers", headers]:
            return _Headers(headers)
        case ["error", error]:
            return _any_error(error)
        case ["tuple", items]:
            return tuple(_rebuilt(each, place, script) for each in items)
        case ["object", fields, others, is_true]:
            rebuilt = {name: _rebuilt(each, name, script) for name, each in fields.items()}
            if (record := _whole_record(rebuilt)) is not None:
                return record
            usual = _TrueRemains if is_true else _Remains
            return _MATCHED.get(tuple(fields.get(_CLASS, ["", ()])[1][:2]), usual)(
                place.lstrip("_"), stored, rebuilt, others
            )
    return _Remains(place.lstrip("_"), stored, {}, None)


def _sentinel(module: str, name: str) -> object:
    """Return the `sentinel` of Python 3.15 with these names, or None."""
    if module:
        import_pending(module)
    found = getattr(sys.modules.get(module), name, None)
    return found if class_name(type(found)) == ["builtins", "sentinel"] else None


def _has_private_fields(value: object) -> bool:
    if is_model(value):
        return bool(cast("Any", value).__private_attributes__ or cast("Any", value).model_extra)
    return any(name.startswith("_") for name, _ in _fields(value))


def _class_of_object(described: Any) -> Any:
    return find_class(described[:2], object, described[2]) if isinstance(described, list) else None


def _whole_record(stored: dict[str, Any]) -> object:
    """Return a model or a dataclass if all its fields were stored, and its class still has just these."""
    fields = stored.copy()
    described, as_result = fields.pop(_CLASS, None), fields.pop(_AS_RESULT, None)
    if not (isinstance(described, list) and (described[3] or as_result) and (kind := _class_of_object(described))):
        return None
    with suppress(Exception):
        if as_result:
            return record if to_json(record := _from_result(kind, as_result)) == as_result[0] else None
        if (names := stored_fields(kind)) is None or fields.keys() != set(names):
            return None
        record = kind.model_construct() if hasattr(kind, "model_construct") else object.__new__(kind)
        getattr(record, "__dict__", {}).clear()  # Its defaults would come first in its text.
        for name in names:
            object.__setattr__(record, name, fields[name])
        if is_model(record):
            record.model_fields_set.update(fields.keys() - (described[4] if len(described) > 4 else ()))
        return record
    return None


def _is_json(value: Any) -> bool:
    """Return whether a value can be stored as it is. With credentials it is lost, since a changed one would mislead."""
    return _fits_json(value) and without_credentials(value) == value


def _fits_json(value: Any) -> bool:
    """Return whether a value is small, and comes back from JSON as it is."""
    if value is not None and not isinstance(value, str | bytes | int | float | list | dict):
        return False
    try:
        text = encode(value)
        if len(text) > VALUE_BYTES or decode(text) != value:
            return False
    except Invalid, ValueError:
        return False
    return _is_plain(value, _VALUE_DEPTH)


def _is_plain(value: object, levels: int) -> bool:
    """Return False for JSON that the nodes may refuse: it is too deep, or names a payload, which may not exist."""
    if isinstance(value, dict):
        return PAYLOAD not in value and _is_plain(list(value.values()), levels)
    return not isinstance(value, list) or (levels > 0 and all(_is_plain(each, levels - 1) for each in value))


def _message(error: BaseException) -> str:
    try:
        return _clipped(text_without_credentials(str(error)))
    except Exception:  # noqa: BLE001 - the text of any exception may fail
        return ""


def _clipped(text: str) -> str:
    return text.encode(errors="replace")[:VALUE_BYTES].decode(errors="ignore")


def _new(kind: type, stored: dict[str, Any], members: list[BaseException]) -> BaseException:
    """Return an empty error. Of several built-in bases, only one can make it, and not always the first."""
    arguments = (_group_message(stored), members) if issubclass(kind, BaseExceptionGroup) else ()
    for builtin in (cast("Any", each) for each in kind.__mro__ if each.__module__ == "builtins"):
        with suppress(TypeError):
            return cast("BaseException", builtin.__new__(kind, *arguments))
    raise TypeError(f"only its own module can make an error of the class {kind.__qualname__}")


def _group_message(stored: dict[str, Any]) -> str:
    match stored["attributes"].get("message"):
        case ["json", str(message)]:
            return message
    return str(stored["message"])


def _stored_validation(error: Any) -> JSON:
    """Pydantic's error is the usual one for a model's bad answer, and it keeps its details outside of attributes."""
    details = [
        {
            "type": each["type"],
            "msg": text_without_credentials(each["msg"]),
            "loc": list(each["loc"]),
            "input": _stored(each["input"], _DEPTH),
            "ctx": {name: _stored(value, _DEPTH - 1) for name, value in each.get("ctx", {}).items()},
            "is_known": "url" in each,
        }
        for each in error.errors()[:PARTS]
    ]
    return {"title": error.title, "details": list(details)}


def _rebuilt_validation(kind: Any, stored: dict[str, Any], message: object) -> BaseException:
    """Return Pydantic's error with its stored text, since programs pass that to a model."""
    details = [_validation_detail(kind, each) for each in stored["details"]]
    # The error doesn't tell these options, but they show in its text.
    variants: list[BaseException] = [
        kind.from_exception_data(stored["title"], details, input_type=input_type, hide_input=hides)
        for input_type, hides in product(("python", "json"), (False, True))
    ]
    for error in variants:
        if _clipped(str(error)) == message:
            return error
    with suppress(Exception):  # Older versions of Pydantic allow no subclass.
        printing: Any = twin(kind, __str__=lambda _: str(message), __repr__=lambda _: str(message))
        return cast("BaseException", printing.from_exception_data(stored["title"], details))
    return variants[0]


def _validation_detail(kind: Any, stored: dict[str, Any]) -> dict[str, object]:
    context = {name: _rebuilt(value, name) for name, value in stored.get("ctx", {}).items()}
    detail = {"loc": tuple(stored["loc"]), "input": _rebuilt(stored["input"], "input")}
    known = {**detail, "type": stored["type"], **({"ctx": context} if context else {})}
    with suppress(Exception):  # Another version of Pydantic may not know the type, or want another context.
        for input_type in ("python", "json") if stored.get("is_known") else ():
            if kind.from_exception_data("", [known], input_type=input_type).errors()[0]["msg"] == stored["msg"]:
                return known
    custom = sys.modules[_PYDANTIC[0]].PydanticCustomError
    return {**detail, "type": custom(stored["type"], stored["msg"], context or None)}
