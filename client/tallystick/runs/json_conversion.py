"""Convert stored arguments and results back to their annotated types. `_model/conversion.py` makes their JSON.

- Pydantic, if it is installed, does most of it. The types of the standard library's containers don't need it.
- What the JSON doesn't say comes from the value's shape (`shapes.py`). What still differs is logged.
- A result that does not fit its annotation is returned as JSON: the step has happened, so it must not fail.
"""

from __future__ import annotations

import collections
import dataclasses
import enum
import functools
import logging
import types
import typing
import warnings
from collections import abc
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from copy import deepcopy
from decimal import Decimal
from typing import TYPE_CHECKING, Any, Final, cast

import orjson

from tallystick._model.binary import START_UTF8
from tallystick._model.conversion import stored_fields, to_json
from tallystick._model.json import JSON, PayloadRef, decode, dumps, encode
from tallystick._model.shaped import Shape, Shaped, with_shape, without_shape
from tallystick._util.signatures import annotation, field_annotations
from tallystick.errors import Invalid, Reason
from tallystick.runs.annotated_classes import allowed_classes, rivals_of_text
from tallystick.runs.losses import SCALARS, Loss, first_loss, first_lost_key
from tallystick.runs.shapes import (
    Shapes,
    class_with_renamed_field,
    has_factories,
    lost_objects,
    made_defaults,
    marked_like,
    one_way_aliases,
    with_read_keys,
)

if TYPE_CHECKING:
    from pydantic import TypeAdapter

_JSON_TYPES: Final = (str, int, float, bool, None, type(None), dict, list, object, Any)
"""Annotations whose values JSON returns unchanged."""

logger = logging.getLogger(__name__)

_COLLECTIONS: Final[Mapping[object, type]] = {
    **dict.fromkeys((list, abc.Sequence, abc.MutableSequence, abc.Collection, abc.Iterable), list),
    **dict.fromkeys((set, abc.Set, abc.MutableSet), set),
    frozenset: frozenset,
}
_MAPPINGS: Final[Mapping[object, type]] = {
    **dict.fromkeys((dict, abc.Mapping, abc.MutableMapping), dict),
    collections.OrderedDict: collections.OrderedDict,
}
_WRAPPERS: Final = (typing.Annotated, typing.Required, typing.NotRequired, typing.Final)

_TRUTH: Final = {"yes": True, "y": True, "on": True, "1": True, "no": False, "n": False, "off": False, "0": False}
"""What people write for a `bool`, besides `true` and `false`."""

_RENAMED: Final = "Its annotation no longer allows the stored class. That is harmless if you have only renamed it."


class Types:
    """The annotations of a function, to convert JSON back to its types. They are read when they are first needed."""

    def __init__(self, function: Callable[..., object], **annotations: object) -> None:
        self._function = function
        self._shown = getattr(function, "__qualname__", "a step")
        self._annotations = annotations
        self._is_json: dict[str, bool] = {}
        self._rivals_of_text = functools.cache(lambda name: rivals_of_text(self._annotation(name)))
        self._adapters: dict[int, tuple[object, TypeAdapter[object] | None]] = {}
        self._from_json = _FromJson(self._other_class)
        self._from_input = _FromJson(self._other_class, _input_scalar)
        self._warned: set[str] = set()
        self.shapes: Final = Shapes(self._as_type, self._from_json.convert)

    def is_json(self, name: str) -> bool:
        """Return whether values of the parameter `name`, or of "return", need no conversion."""
        if name not in self._is_json:
            self._is_json[name] = _is_json_type(self._annotation(name))
        return self._is_json[name]

    def is_scalar(self, name: str) -> bool:
        """Return whether the annotation of a parameter allows only texts, numbers, truth values or None."""
        wanted = self._annotation(name)
        members = typing.get_args(wanted) if isinstance(wanted, types.UnionType) else (wanted,)
        return all(typing.get_origin(it) is typing.Literal or any(it is each for each in SCALARS) for it in members)

    def result_json(self, result: object) -> JSON:
        """Return what is stored for a result of the function, and log once if it will not come back as it is."""
        stored, is_exact = to_json(result), False
        if not self.is_json("return"):
            shape, is_exact = self.shapes.shape_as(self._annotation("return"), result, stored)
            stored = with_shape(stored, shape)
        if not is_exact:
            self.log_loss("return", result, stored)
            if isinstance(without_shape(stored), dict | list) and self._result_classes:
                return self._with_made_defaults(stored)
        return stored

    def _with_made_defaults(self, stored: JSON) -> JSON:
        """A function may return a dict for a class, whose factories would make other defaults in each replay."""
        with suppress(Exception):  # Validators may raise anything, and `convert` reports that.
            value, filled = self.validate("return", deepcopy(stored)), deepcopy(stored)
            for _, owner, key, made in (defaults := list(made_defaults(value, without_shape(filled)))):
                owner[key] = made
            if defaults:  # Those fields stay unset.
                plain = without_shape(filled)
                filled = with_shape(plain, self.shapes.shape_as(self._annotation("return"), value, plain)[0])
            with suppress(ValueError):  # A default need not be valid input.
                if to_json(value) == to_json(self.validate("return", deepcopy(filled))):
                    return filled if defaults else stored
            self._log_if_unstable("return", value, deepcopy(stored))
        return stored

    def with_first_defaults(self, stored: JSON, fill: Callable[..., Any]) -> JSON:
        """Complete a stored result whose class has gained a field with a factory. `fill` is `Scope.first_defaults`."""
        if self._result_has_factories:
            with suppress(Exception):
                value = self.validate("return", deepcopy(stored))
                if any(made_defaults(value, without_shape(stored))):
                    made: Any = self._with_made_defaults(stored)
                    if made is not stored:
                        return with_shape(without_shape(fill(value, stored)[0]), made.shape)
        return stored

    @functools.cached_property
    def _result_classes(self) -> list[type]:
        return [] if self.is_json("return") else list(self.classes(["return"]))

    @functools.cached_property
    def _result_has_factories(self) -> bool:
        return any(map(has_factories, self._result_classes))

    def log_loss(self, name: str, value: object, stored: JSON, remedy: str = "", *, must_fit: bool = False) -> None:
        """Log once if the value of the parameter `name`, or of "return", will not come back as it is."""
        if name not in self._warned:
            self._log(name, self.loss(name, value, stored, must_fit=must_fit), remedy)

    def stable(self, name: str, value: object, stored: JSON, fill: Callable[..., Any] | None) -> object:
        """Return a value that was made from `stored` as each replay gets it, or log once that a replay gets another.

        `fill` is `Scope.first_defaults` for this value. Outside a run it is None.
        """
        if fill is None or self.is_json(name) or not isinstance(without_shape(stored), dict | list):
            return value
        with suppress(ValueError, Invalid):
            filled, is_same = fill(value, stored)
            with suppress(ValueError):  # A default need not be valid input.
                if not is_same:
                    value = marked_like(self.validate(name, filled), value)
                if to_json(value) == to_json(self.validate(name, filled)):
                    return value
            self._log_if_unstable(name, value, stored)
        return value

    def _log_if_unstable(self, name: str, value: object, stored: JSON) -> None:
        if name not in self._warned and to_json(value) != to_json(self.validate(name, stored)):
            self._warned.add(name)
            logger.warning(
                "%s gets another value in each replay, so the steps that take it are repeated. Its type makes up a "
                "field that the run cannot keep, as a validator may. %s",
                name if self._function is reader else f"{self._shown}: its {_place(name)}",
                "Return an object of that type" if name == "return" else "Send that field, or fill it in a step",
            )

    def log_gained_nulls(self, name: str, value: object, stored: JSON) -> None:
        """Log once if a model inside of a value is stored with `null` for fields that it had left unset."""
        if name in self._warned or not isinstance(stored, dict):
            return
        given = to_json(value, has_unset_nulls=False)
        if isinstance(given, dict) and stored | given != stored:
            self._warned.add(name)
            logger.warning(
                "%s: its %s has a model with unset fields, which the next step gets as fields that are set to None. "
                'If that matters, store model_dump(mode="json", exclude_unset=True). Otherwise, pass None for them.',
                self._shown,
                _place(name),
            )

    def _log(self, name: str, loss: Loss | None, remedy: str = "") -> None:
        if loss and name not in self._warned:
            self._warned.add(name)
            # This is no `warnings.warn`, which a filter can turn into an error of a step that has happened.
            logger.warning("%s", self._advice(name, loss, remedy))

    def _advice(self, name: str, loss: Loss, remedy: str) -> str:
        if self._function is reader:
            return f"{name} has {loss.described('Pass its exact type as `as_type`.')}"
        remedy = remedy or "Annotate it with its exact type, and import that type outside `if TYPE_CHECKING`."
        install = "" if _has_pydantic() else " Dataclasses need no extra; most other classes need tallystick[pydantic]."
        return f"{self._shown}: its {_place(name)} has {loss.described(remedy + install)}"

    def convert(self, name: str, value: JSON | Shaped, on_change: Callable[[Invalid], None] | None = None) -> object:
        """Return the value of the parameter `name`, or of "return", as it is annotated.

        Args:
            on_change: gets the problem if the value had fitted when it was stored, and its class has changed too much.
        """
        if not (isinstance(value, Shaped) and "fits" in value.shape):
            on_change = None
        try:
            restored = self.validate(name, value)
        except ValueError as error:
            if on_change is None:
                return self.unfit(name, value, error)
        else:
            if on_change and (problem := self.renamed_field(name, restored, value)):
                on_change(problem)
            return restored
        on_change(self._changed_class(name, "no longer fits its annotation, so it can only come back as JSON"))
        return without_shape(value)

    def renamed_field(self, name: str, restored: object, stored: JSON | Shaped) -> Invalid | None:
        """Return the error for a stored object that has come back with a default in place of one of its values."""
        # `validate` has logged any key that is lost, so most values need no second look.
        has_lost = name in self._warned and isinstance(stored, Shaped) and "has_classes" in stored.shape
        if not (has_lost and (kind := class_with_renamed_field(restored, without_shape(stored)))):
            return None
        return Invalid(
            f"{self._shown}: its stored {_place(name)} has a key that is no field of {kind}, while another field gets "
            "its default. If you have renamed that field, let the class also accept its earlier name. Otherwise, keep "
            "the removed field while runs are open. Then retry the run"
        )

    def unfit(self, name: str, value: JSON | Shaped, error: ValueError) -> object:
        """Warn that a value does not fit its annotation, and return it as JSON."""
        text = f"the {_place(name)} does not fit its annotation ({type(error).__name__}), and is returned as JSON"
        warnings.warn(f"{self._shown}: {text}", RuntimeWarning, stacklevel=3)
        return without_shape(value)

    def unfit_fields(self, name: str, error: ValueError) -> str:
        """Name the fields of a model that an error of Pydantic is about. The rest of it may quote the value."""
        fields = getattr(self._annotation(name), "model_fields", {})
        places = {each["loc"][:1] for each in getattr(error, "errors", list)()}
        keys = [key for key in (field.alias or each for each, field in fields.items()) if (key,) in places]
        return f" (missing or wrong: {', '.join(keys)})" if keys else ""

    def validate(self, name: str, value: JSON | Shaped, *, checks_json: bool = False) -> object:
        """Do the same as `convert`, but raise `ValueError` if the value does not fit.

        Args:
            checks_json: also check annotations such as `int`, whose values need no conversion.
        """
        wanted = self._annotation(name)
        plain, shape = (value.value, value.shape) if isinstance(value, Shaped) else (value, {})
        if self.is_json(name):
            if "sent" in shape:
                self._log(name, Loss(*shape["sent"]))
            return self._from_json.convert(wanted, plain) if checks_json else plain
        try:
            restored = self.shapes.restore(wanted, plain, shape)
            if name == "state" and self._state_has_one_way_aliases:
                restored = with_read_keys(restored, plain, functools.partial(self._as_type, wanted))
        except ValueError:
            if "fits" in shape and "rivals" in shape:  # As JSON, it would fail each `isinstance` without an error.
                raise self._changed_class(name, "no longer fits the classes of its annotation") from None
            raise
        if "has_classes" in shape and (loss := next(lost_objects(restored, shape), None)):
            if mistaken := self.shapes.mistaken_class(wanted, restored, plain, shape):
                problem = f"has a value of type {mistaken.given}, which the run would get as {mistaken.restored}"
                raise self._changed_class(name, problem)
            self._log(name, loss, _RENAMED if "fits" in shape else "")
        elif name not in self._warned:
            self._log(name, self.shapes.lost_keys(wanted, restored, plain, shape))
            if name != "state":  # `StepState` warns when a step changes the class.
                self._log(name, self.shapes.ambiguous_class(wanted, restored, plain, shape))
                # An earlier execution may have kept these keys, with another annotation or on Python 3.11.
                self._log(name, first_lost_key(plain, restored))
        return restored

    @functools.cached_property
    def _state_has_one_way_aliases(self) -> bool:
        return any(map(one_way_aliases, self.classes(["state"])))

    def _changed_class(self, name: str, problem: str) -> Invalid:
        what = name if self._function is reader else f"{self._shown}: its stored {_place(name)}"
        return Invalid(
            f"{what} {problem}. While runs are open, keep each class in the annotation, give its new fields a "
            "default, and keep the values of enums. If you have renamed a class, keep the earlier name for a subclass "
            "of the new one. Then retry the run"
        )

    def classes(self, names: Iterable[str]) -> Iterator[type]:
        """Yield the models, dataclasses and enums that these parameters allow, at any depth."""
        for name in names:
            yield from allowed_classes(self._annotation(name))

    def fit(self, name: str, value: JSON, text: str | None) -> object:
        """Return an argument from HTTP or the command line as it is annotated, or raise `ValueError`.

        The first of these that fits is used: the value, the text that was typed for it, and the value with numbers in
        place of their text or the other way round, and with truth values in place of words such as "no".
        """
        with suppress(ValueError):
            fitting = self.validate(name, value, checks_json=True)
            if text is None or not isinstance(fitting, Decimal):  # A float has lost digits of the text.
                return fitting
        if text is not None:
            with suppress(ValueError):
                return self.validate(name, text, checks_json=True)
        wanted = self._annotation(name)
        if self.is_json(name) or self._adapter(wanted) is None:
            return self._from_input.convert(wanted, value)
        return self.validate(name, _other_form(value))

    def _as_type(self, wanted: object, value: JSON) -> object:
        adapter = self._adapter(wanted)
        return self._from_json.convert(wanted, value) if adapter is None else _validate(adapter, value)

    def loss(self, name: str, value: object, stored: JSON | Shaped, *, must_fit: bool = False) -> Loss | None:
        """Return the first part of a value that will not come back as it is, or None."""
        plain = without_shape(stored)
        is_plain = first_loss(value, plain) is None  # It is meant to get the type that its annotation asks for.
        if is_plain and (self.is_json(name) or (type(value) in SCALARS and not self._rivals_of_text(name))):
            return None
        try:
            copy = decode(encode(plain))
            restored = self.validate(name, Shaped(copy, stored.shape) if isinstance(stored, Shaped) else copy)
            return self._loss_of_json(name, value, restored) if is_plain else first_loss(value, restored)
        except Exception:  # noqa: BLE001 - validators may raise anything; `convert` reports it once the value is stored
            return Loss(type(value).__qualname__, "", is_unreadable=True) if must_fit else None

    def _loss_of_json(self, name: str, value: object, restored: object) -> Loss | None:
        loss = first_loss(value, restored) if (rivals := self._rivals_of_text(name)) else None
        if loss and loss.given == "str" and loss.restored in rivals:
            return loss._replace(is_text_in_union=True)
        return first_lost_key(value, restored)

    def _annotation(self, name: str) -> object:
        if name not in self._annotations:
            self._annotations[name] = annotation(self._function, name)
        return self._annotations[name]

    def _adapter(self, wanted: object) -> TypeAdapter[object] | None:
        if id(wanted) not in self._adapters:  # not every annotation can be hashed
            self._adapters[id(wanted)] = wanted, _adapter(wanted)
        return self._adapters[id(wanted)][1]

    def _other_class(self, kind: type, value: JSON) -> object:
        adapter = self._adapter(kind)
        if adapter is not None and to_json(value) != value:  # It has objects that `Shapes` has built.
            return adapter.validate_python(value)
        return value if adapter is None else _validate(adapter, value)


def sent_shape(value: object) -> Shape:
    """Return the shape of a value for a receiver whose annotation is unknown. That receiver logs what it loses."""
    loss = first_loss(value, to_json(value))
    return {**Types(sent_shape).shapes.shape_of(value), "sent": [loss.given, loss.restored]} if loss else {}


@functools.lru_cache(maxsize=200)
def reader(what: str, as_type: object) -> Callable[..., Any]:
    """Return a function that gives "a message" or "an answer" its type. For the type None, it returns JSON."""
    types = Types(reader, **{what: Any if as_type is None else as_type})

    def read(stored: JSON, fill: Callable[..., Any] | None = None) -> object:
        try:
            value = types.validate(what, stored, checks_json=True)
        except ValueError as error:
            raise Invalid(
                f"{what} does not fit the type in `as_type`{types.unfit_fields(what, error)}. Catch this error to "
                "continue without it, or pass a type that it fits",
                reason=Reason.SCHEMA_VIOLATION,
                advice="",
            ) from None
        return types.stable(what, value, stored, fill)

    return read


def _place(name: str) -> str:
    return "result" if name == "return" else f"argument {name!r}"


def _has_pydantic() -> bool:
    try:
        import pydantic  # noqa: F401 - only whether it can be imported
    except ImportError:
        return False
    return True


def _adapter(wanted: object) -> TypeAdapter[object] | None:
    """Return what Pydantic converts JSON to a type with; None without Pydantic, or if it cannot do that."""
    if not _has_pydantic() or _names_payload(wanted):
        return None
    from pydantic import PydanticUndefinedAnnotation, PydanticUserError, TypeAdapter, ValidationError

    try:
        adapter: TypeAdapter[object] = TypeAdapter(cast("Any", wanted))
        if not getattr(adapter, "pydantic_complete", True):
            with suppress(ValidationError):
                adapter.validate_python(None)  # tries once more to resolve the fields, and raises if it cannot
    except PydanticUserError, PydanticUndefinedAnnotation:  # an unknown class, or a field with an undefined type
        return None
    return adapter


def _names_payload(wanted: object) -> bool:
    """Return whether a type has a `PayloadRef` in it, whose JSON has other names than its fields."""
    return wanted is PayloadRef or any(map(_names_payload, typing.get_args(wanted)))


def _validate(adapter: TypeAdapter[object], value: JSON) -> object:
    return _with_lists(_validate_lazily(adapter, value))


def _with_lists(value: object) -> object:
    """Replace the iterators that Pydantic makes for an `Iterable`, as in an SDK's messages. They work only once."""
    if type(value) in SCALARS:
        return value
    if type(value) is dict:
        return {key: _with_lists(item) for key, item in value.items()}
    if type(value) is tuple:
        return tuple(map(_with_lists, value))
    if type(value) is list or type(value).__name__ == "ValidatorIterator":
        return list(map(_with_lists, cast("abc.Iterable[object]", value)))
    return value


def _validate_lazily(adapter: TypeAdapter[object], value: JSON) -> object:
    text = dumps(value)
    if START_UTF8 in text:
        return adapter.validate_python(value, strict=False)
    try:
        return adapter.validate_json(text)
    except ValueError:
        from tallystick.history.diff import same  # Its package loads most of the client.

        # Behind a validator with mode="before", a strict model refuses even the JSON that it has written.
        with suppress(ValueError, Invalid):
            lax = adapter.validate_python(value, strict=False)
            if same(to_json(lax), value):
                return lax
        raise


def _is_json_type(wanted: object) -> bool:
    """Return whether values of this type are the same after a conversion to JSON and back."""
    kind, args = typing.get_origin(wanted), typing.get_args(wanted)
    if kind is types.UnionType or kind is typing.Union:
        return all(_is_json_type(each) or (each is bytes and str in args) for each in args)
    if kind is list:
        return all(map(_is_json_type, args))
    if kind is dict:
        return not args or (args[0] in (str, Any) and _is_json_type(args[-1]))
    return wanted in _JSON_TYPES or isinstance(wanted, typing.ForwardRef)  # the inner part of a recursive alias


class _FromJson:
    """Converts JSON to the types of the standard library, where Pydantic is missing or doesn't know the annotation.

    Args:
        other: converts a value to a class that is not one of the standard library.
        scalar: converts a value to a number, a text or a truth value. By default, it has to be one already.
    """

    def __init__(
        self, other: Callable[[type, JSON], object], scalar: Callable[[type, JSON], object] | None = None
    ) -> None:
        self._other, self._scalar = other, scalar or _scalar
        self._fields: dict[type, dict[str, object]] = {}

    def convert(self, annotation: Any, value: JSON) -> object:
        """Return the value as the type of the annotation. Raises `ValueError` if it does not fit."""
        kind, args = typing.get_origin(annotation) or annotation, typing.get_args(annotation)
        if kind in _WRAPPERS and args:
            return self.convert(args[0], value)
        if kind is typing.Union or kind is types.UnionType:
            return self._first_fitting(args, value)
        if kind is typing.Literal:
            return _choice(args, value)
        if isinstance(kind, typing.NewType):
            return self.convert(kind.__supertype__, value)
        if type(kind).__name__ == "TypeAliasType":  # `type X = ...`, or its twin in typing_extensions
            return self.convert(kind.__value__, value)
        if kind is Any or kind is object or not isinstance(kind, type):
            return value
        return self._instance(kind, args, value)

    def _instance(self, kind: type, args: tuple[Any, ...], value: JSON) -> object:
        if kind in type(value).__mro__ and stored_fields(type(value)) is not None:  # `Shapes` has built it.
            return value
        if kind in _COLLECTIONS:
            items = [self.convert(args[0] if args else Any, item) for item in _expect(list, value)]
            return _construct(_COLLECTIONS[kind], items)
        if kind in _MAPPINGS:
            keys, values = args if len(args) == 2 else (Any, Any)
            pairs = [(self._key(keys, key), self.convert(values, item)) for key, item in _expect(dict, value).items()]
            return _construct(_MAPPINGS[kind], pairs)
        if issubclass(kind, tuple):
            return self._tuple(kind, args, _expect(list, value))
        if kind is PayloadRef:
            return _construct(PayloadRef.of, value)
        if dataclasses.is_dataclass(kind):
            known = {each.name for each in dataclasses.fields(kind) if each.init}
            given = {name: item for name, item in _expect(dict, value).items() if name in known}
            return _construct(kind, **self._members(kind, given))
        if typing.is_typeddict(kind):
            return self._members(kind, _expect(dict, value))
        if issubclass(kind, enum.Enum):
            return _construct(kind, value)
        return self._scalar(kind, value) if kind in SCALARS else self._other(kind, value)

    def _first_fitting(self, members: tuple[Any, ...], value: JSON) -> object:
        """Return the value as a member of a union. Of several dataclasses, one that has all its fields comes first."""
        if not isinstance(value, dict | list) and type(value) in members:
            return value
        for member in sorted(members, key=lambda member: _lacks_fields(member, value)):
            with suppress(ValueError):
                return self.convert(member, value)
        raise ValueError(f"a {type(value).__name__} fits no member of the union")

    def _key(self, annotation: object, key: str) -> object:
        """Return a key of an object. One that was not a string is stored as its JSON text."""
        try:
            return self.convert(annotation, key)
        except ValueError:
            return self.convert(annotation, orjson.loads(key))

    def _tuple(self, kind: type, args: tuple[Any, ...], items: list[JSON]) -> object:
        names = getattr(kind, "_fields", None)
        if names is not None:
            return _construct(kind, **self._members(kind, dict(zip(names, items, strict=False))))
        if not args or args[-1] is Ellipsis:
            args = (args[0] if args else Any,) * len(items)
        return _construct(kind, [self.convert(each, item) for each, item in zip(args, items, strict=True)])

    def _members(self, kind: type, given: Mapping[str, JSON]) -> dict[str, object]:
        if kind not in self._fields:
            self._fields[kind] = field_annotations(kind)
        return {name: self.convert(self._fields[kind].get(name, Any), item) for name, item in given.items()}


def _lacks_fields(member: object, value: JSON) -> bool:
    if not (isinstance(value, dict) and dataclasses.is_dataclass(member)):
        return True
    return value.keys() != {each.name for each in dataclasses.fields(member) if each.init}


def _choice(choices: tuple[object, ...], value: JSON) -> object:
    for choice in choices:
        plain = choice.value if isinstance(choice, enum.Enum) else choice
        if type(plain) is type(value) and plain == value:
            return choice
    raise ValueError("the value is none of those that the Literal lists")


def _scalar(kind: type, value: JSON) -> object:
    if kind is bytes and isinstance(value, str):  # arguments are stored as text if they are UTF-8
        return value.encode()
    if (kind, type(value)) in ((float, int), (int, bool)):
        return value
    return _expect(kind, value)


def _input_scalar(kind: type, value: JSON) -> object:
    with suppress(ValueError):
        return _scalar(kind, value)
    if kind is bool and (word := str(value).lower()) in _TRUTH:
        return _TRUTH[word]
    other = _other_form(value)
    return float(other) if kind is float and type(other) is int else _expect(kind, other)


def _other_form(value: JSON) -> JSON:
    """Return the number or truth value that a text spells, the text of an integer, or a whole float as an integer."""
    with suppress(orjson.JSONDecodeError):
        if isinstance(value, str) and isinstance(spelled := orjson.loads(value.lower()), int | float):
            return spelled
    if isinstance(value, float) and value.is_integer() and abs(value) < 2**53:
        return int(value)
    return str(value) if type(value) is int else value


def _expect(kind: type, value: JSON) -> Any:
    if type(value) is not kind:
        raise ValueError(f"expected {kind.__name__}, but found {type(value).__name__}")
    return value


def _construct(make: Callable[..., object], /, *args: object, **kwargs: object) -> object:
    try:
        return make(*args, **kwargs)
    except (TypeError, Invalid) as error:
        raise ValueError(str(error)) from error


def from_json(wanted: object, value: JSON) -> object:
    """Return a value as a type of the standard library or a dataclass, without Pydantic."""
    return _FromJson(lambda _kind, other: other).convert(wanted, value)
