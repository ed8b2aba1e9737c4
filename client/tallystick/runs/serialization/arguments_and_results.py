"""Convert stored arguments and results back to their annotated types. `_model/serialize.py` makes their JSON.

- Pydantic, if it is installed, does most of it. The types of the standard library's containers don't need it.
- What the JSON doesn't say comes from the value's shape (`shapes.py`). A value that would still differ is refused.
- A result is stored before it is refused: the step has happened, and a corrected annotation finds it.
"""

from __future__ import annotations

import collections
import dataclasses
import enum
import functools
import types
import typing
from collections import abc
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from copy import deepcopy
from decimal import Decimal
from typing import TYPE_CHECKING, Any, Final, cast

import orjson

from tallystick._model.binary import START_UTF8
from tallystick._model.json import JSON, PayloadRef, decode, dumps, encode
from tallystick._model.serialize import stored_fields, to_json, with_number_texts
from tallystick._model.shaped import Shape, Shaped, with_shape, without_shape
from tallystick._util.signatures import annotation, field_annotations
from tallystick.errors import Invalid, Reason
from tallystick.runs.current import CURRENT
from tallystick.runs.serialization.annotated_classes import allowed_classes, annotation_digest, rivals_of_text
from tallystick.runs.serialization.common_types import types_in, with_types
from tallystick.runs.serialization.losses import SCALARS, UNLISTED_KEYS, Allowed, Loss, first_loss, lacks_keys
from tallystick.runs.serialization.shapes import (
    Shapes,
    class_with_renamed_field,
    cut_loss,
    has_factories,
    has_ignored_keys,
    library_classes,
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

_UNFIT: Final = "a value that its annotation doesn't restore. Annotate it with its exact type"
_UNSTABLE: Final = "a field that its type makes up again in each replay, as a validator may"
_RESULT_IS_KEPT: Final = "The result is stored. Once its annotation has changed, a retry gets it without a new call."
_STEP_IS_FINISHED: Final = (
    "The step has finished and isn't called again. For new runs, let it return JSON, a dataclass or a Pydantic model. "
    "To continue this run without the result, annotate the step with `-> None`."
)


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
        self._package = (getattr(function, "__module__", None) or "").partition(".")[0]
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
        """Return what is stored for a result. If it won't come back equal, its shape says so, and `convert` raises."""
        try:
            stored = to_json(result)
        except Invalid:
            return self._with_number_texts(result)
        if stored is result and type(result) in SCALARS and self.is_json("return"):
            return stored
        wanted = self._annotation("return")
        shape, is_exact = ({}, False) if self.is_json("return") else self.shapes.shape_as(wanted, result, stored)
        if is_exact:
            return with_shape(stored, shape)
        if loss := self.loss("return", result, with_shape(stored, shape), must_fit=True):
            if self.is_json("return"):
                shape = self.shapes.shape_of(result)
                shape |= library_classes(result, shape, self._package)
            if tree := types_in(result, enters_objects=True):
                shape["types"] = tree
            shape, loss = self.exact_shape("return", result, stored, shape)
        if loss:
            return with_shape(stored, shape | {"lost": [annotation_digest(wanted), self._described(loss)]})
        if isinstance(stored, dict | list) and self._result_classes and "own" not in shape:
            return self._with_made_defaults(with_shape(stored, shape | {"fits": True}))
        return with_shape(stored, shape)

    def _with_number_texts(self, result: object) -> JSON:
        """Return what is stored for a result with a number that JSON can't hold. Raise `Invalid` for other results."""
        stored = with_number_texts(result)
        typed = {"types": types_in(result, enters_objects=True)}
        for shape in typed, {"own": True, "types": types_in(result, enters_objects=False)}:
            with suppress(Exception):  # Validators may raise anything.
                restored = self.validate("return", with_shape(deepcopy(stored), shape))
                if not first_loss(result, restored, Allowed(self._package)):
                    return with_shape(stored, shape)
        return with_shape(stored, typed | {"lost": [annotation_digest(self._annotation("return")), _UNFIT]})

    def exact_shape(self, name: str, value: object, stored: JSON, shape: Shape) -> tuple[Shape, Loss | None]:
        """Return a shape and what is lost with it, or one that ignores the annotation if only that is in the way."""
        if not (loss := self.loss(name, value, with_shape(stored, shape), must_fit=True)):
            return shape, None
        tree = types_in(value, enters_objects=False)
        if first_loss(value, with_types(stored, tree), Allowed(self._package)):
            return shape, loss
        return {"own": True, "types": tree}, None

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
            if to_json(value) != to_json(self.validate("return", deepcopy(stored))):
                lost = [annotation_digest(self._annotation("return")), f"{_UNSTABLE}. Return an object of that type"]
                return with_shape(without_shape(stored), getattr(stored, "shape", {}) | {"lost": lost})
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

    def check(self, name: str, value: object, stored: JSON, remedy: str = "", *, must_fit: bool = False) -> None:
        """Raise `Invalid` if the value of the parameter `name` will not come back as it is."""
        if loss := self.loss(name, value, stored, must_fit=must_fit):
            raise self._lost(name, self._described(loss, remedy))

    def stable(self, name: str, value: object, stored: JSON, fill: Callable[..., Any] | None) -> object:
        """Return a value that was made from `stored` as each replay gets it. Raise `Invalid` if they differ.

        `fill` is `Scope.first_defaults` for this value. Outside a run it is None.
        """
        if fill is None or self.is_json(name) or not isinstance(without_shape(stored), dict | list):
            return value
        is_stable = True
        with suppress(ValueError, Invalid):
            filled, is_same = fill(value, stored)
            with suppress(ValueError):  # A default need not be valid input.
                if not is_same:
                    value = marked_like(self.validate(name, filled), value)
                if to_json(value) == to_json(self.validate(name, filled)):
                    return value
            is_stable = to_json(value) == to_json(self.validate(name, stored))
        if not is_stable:
            raise self._lost(name, f"{_UNSTABLE}. Send that field, or fill it in a step")
        return value

    def _described(self, loss: Loss, remedy: str = "") -> str:
        install = "" if _has_pydantic() else ". Dataclasses need no extra; most other classes need tallystick[pydantic]"
        return loss.described(remedy) + install

    def _lost(self, name: str, what: str) -> Invalid:
        whose = name if self._function in (reader, sent_shape) else f"{self._shown}: its {_place(name)}"
        advice = _RESULT_IS_KEPT if name == "return" else ""
        advice = "`as_type` is its annotation." if self._function is reader else advice
        return Invalid(f"{whose} has {what}", reason=Reason.VALUE_LOST, metadata={"field": name}, advice=advice)

    def convert(self, name: str, value: JSON | Shaped) -> object:
        """Return the stored value of a step's parameter `name`, or of "return", as it is annotated.

        Raises:
            Invalid: it would differ from the value that was stored.
        """
        plain, shape = (value.value, value.shape) if isinstance(value, Shaped) else (value, {})
        if not shape and self.is_json(name):
            return plain
        try:
            restored = self.validate(name, value)
        except ValueError:
            if "fits" in shape:
                raise self._changed_class(name, "no longer fits its annotation") from None
            if "has_classes" in shape:
                raise held_if_old(self._lost(name, _UNFIT)) from None
            return with_types(plain, shape.get("types", {}))  # It has never fitted, and was JSON from the start.
        except Invalid as error:
            raise held_if_old(error) from None
        if "fits" in shape and (problem := self.renamed_field(name, restored, value)):
            raise problem
        return restored

    def renamed_field(self, name: str, restored: object, stored: JSON | Shaped) -> Invalid | None:
        """Return the error for a stored object that has come back with a default in place of one of its values."""
        plain, shape = (stored.value, stored.shape) if isinstance(stored, Shaped) else (stored, {})
        has_lost = "has_classes" in shape and has_ignored_keys(restored, plain, shape)
        if not (has_lost and (kind := class_with_renamed_field(restored, plain))):
            return None
        return Invalid(
            f"{self._shown}: its stored {_place(name)} has a key that is no field of {kind}, while another field gets "
            "its default. If you have renamed that field, let the class also accept its earlier name. Otherwise, keep "
            "the removed field while runs are open. Then retry the run"
        )

    def unfit_fields(self, name: str, error: ValueError) -> str:
        """Name the fields of a model that an error of Pydantic is about. The rest of it may quote the value."""
        fields = getattr(self._annotation(name), "model_fields", {})
        places = {each["loc"][:1] for each in getattr(error, "errors", list)()}
        keys = [key for key in (field.alias or each for each, field in fields.items()) if (key,) in places]
        return f" (missing or wrong: {', '.join(keys)})" if keys else ""

    def validate(self, name: str, value: JSON | Shaped, *, is_sent: bool = False) -> object:
        """Return a value as it is annotated. Raises `ValueError` if it doesn't fit, and `Invalid` if it loses a part.

        Args:
            is_sent: it comes from other code, so even an annotation such as `int` is checked.
        """
        wanted = self._annotation(name)
        if type(value) is wanted and wanted in SCALARS:
            return value
        plain, shape = (value.value, value.shape) if isinstance(value, Shaped) else (value, {})
        if "unstored" in shape and wanted not in (None, type(None)):
            text = f"{self._shown}: its result cannot be stored: {shape['unstored']}"
            raise Invalid(text, reason=Reason.VALUE_LOST, metadata={"field": name}, advice=_STEP_IS_FINISHED)
        if "lost" in shape and shape["lost"][0] == annotation_digest(wanted):
            raise self._lost(name, shape["lost"][1])
        if name == "return" and "library" in shape and "lost" not in shape and self.is_json(name):
            return self.shapes.restore_by_names(plain, shape)  # Only the run's own code has written this shape.
        if self.is_json(name) or "own" in shape:
            typed = with_types(plain, shape["types"]) if "types" in shape else plain
            if is_sent and typed is not plain:
                with suppress(ValueError):  # Otherwise the annotation asks for its JSON, as `str` does for a UUID.
                    return self._from_json.convert(wanted, typed)
            return self._from_json.convert(wanted, plain) if is_sent else typed
        try:
            restored = self.shapes.restore(wanted, plain, shape)
            if name == "state" and self._state_has_one_way_aliases:
                restored = with_read_keys(restored, plain, functools.partial(self._as_type, wanted))
        except ValueError:
            if "fits" in shape and "rivals" in shape:  # As JSON, it would fail each `isinstance` without an error.
                raise self._changed_class(name, "no longer fits the classes of its annotation") from None
            raise
        has_other_class = "has_classes" in shape and any(lost_objects(restored, shape))
        if has_other_class and (mistaken := self.shapes.mistaken_class(wanted, restored, plain, shape)):
            problem = f"has a value of type {mistaken.given}, which the run would get as {mistaken.restored}"
            raise self._changed_class(name, problem)
        if is_sent:
            found = wanted, restored, plain, shape
            if loss := self.shapes.mistaken_dict(*found) or self.shapes.ambiguous_class(*found):
                raise self._lost(name, loss.described())
            if lacks_keys(plain, restored):
                raise self._lost(name, UNLISTED_KEYS)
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
            fitting = self.validate(name, value, is_sent=True)
            if text is None or not isinstance(fitting, Decimal):  # A float has lost digits of the text.
                return fitting
        if text is not None:
            with suppress(ValueError):
                return self.validate(name, text, is_sent=True)
        wanted = self._annotation(name)
        if self.is_json(name) or self._adapter(wanted) is None:
            return self._from_input.convert(wanted, value)
        return self.validate(name, _other_form(value), is_sent=True)

    def _as_type(self, wanted: object, value: JSON) -> object:
        adapter = self._adapter(wanted)
        return self._from_json.convert(wanted, value) if adapter is None else _validate(adapter, value)

    def loss(self, name: str, value: object, stored: JSON | Shaped, *, must_fit: bool = False) -> Loss | None:
        """Return the first part of a value that will not come back as it is, or None."""
        plain, shape = (stored.value, stored.shape) if isinstance(stored, Shaped) else (stored, {})
        if (type(value) in SCALARS and not self._rivals_of_text(name)) or self._arrives_as_json(name, value, plain):
            return None
        try:
            restored = self.validate(name, with_shape(decode(encode(plain)), shape))
        except Exception:  # noqa: BLE001 - validators may raise anything
            return Loss(type(value).__qualname__, "", _UNFIT) if must_fit else None
        allowed = Allowed(self._package, self._rivals_of_text(name), drops_objects=name == "state")
        loss = first_loss(value, restored, allowed)
        return loss and (cut_loss(restored, shape) or loss)

    def _arrives_as_json(self, name: str, value: object, plain: JSON) -> bool:
        """Return whether a value is JSON for an annotation that takes JSON, or a parameter asks for only its JSON."""
        if not self.is_json(name):
            return False
        if first_loss(value, plain) is None:
            return True
        try:
            if name not in ("return", "state"):
                self._from_json.convert(self._annotation(name), cast("JSON", value))
        except ValueError:
            return True
        return False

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


def unstored_result(error: Invalid) -> JSON:
    """Return what is stored in place of a step's result that has no JSON. `convert` raises for it."""
    problem = error.message.removesuffix(f", at {error.metadata.get('path')}")  # A shape must not hold keys.
    return with_shape(None, {"unstored": problem})


def held_if_old(error: Invalid) -> BaseException:
    """Return what the running code raises for an error. A run of an earlier release is held at a lost value."""
    if error.reason is not Reason.VALUE_LOST or (scope := CURRENT.get()) is None:
        return error
    from tallystick.runs.refusals import refusal  # It loads most of the client.

    return refusal(scope, error)


def sent_shape(value: object) -> Shape:
    """Return the shape of a value for a receiver whose annotation is unknown. One without any refuses an object.

    Raises:
        Invalid: no annotation would restore the value.
    """
    if first_loss(value, plain := to_json(value)) is None:
        return {}
    types = Types(sent_shape)
    shape = types.shapes.shape_of(value)
    if loss := types.shapes.loss_in_objects(value, shape):
        raise held_if_old(types._lost("what you send", loss.described()))  # noqa: SLF001
    loss = first_loss(value, with_types(plain, shape.get("types", {})), Allowed())
    return shape | {"lost": [annotation_digest(Any), loss.described()]} if loss else shape


@functools.lru_cache(maxsize=200)
def reader(what: str, as_type: object) -> Callable[..., Any]:
    """Return a function that gives "a message" or "an answer" its type. For the type None, it returns JSON."""
    types = Types(reader, **{what: Any if as_type is None else as_type})

    def read(stored: JSON, fill: Callable[..., Any] | None = None) -> object:
        try:
            value = types.validate(what, stored, is_sent=True)
            return types.stable(what, value, stored, fill)
        except Invalid as error:
            raise held_if_old(error) from None
        except ValueError as error:
            raise Invalid(
                f"{what} does not fit the type in `as_type`{types.unfit_fields(what, error)}. Catch this error to "
                "continue without it, or pass a type that it fits",
                reason=Reason.SCHEMA_VIOLATION,
                advice="",
            ) from None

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
