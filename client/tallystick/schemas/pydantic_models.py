"""Convert Pydantic models to schemas, and states to models. Pydantic itself is not imported.

- The schema of a model contains only keywords that affect validity, so a new docstring makes no new version.
- The schema allows only the model's fields, unless it has `extra="allow"`. Otherwise a later version could not add a
  field, since old states might have other values under its name.
- A `ValueError` of a model is raised as `SCHEMA_VIOLATION`, the error of the nodes.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Final, Protocol, Self, cast, runtime_checkable

from tallystick._model.binary import START_UTF8
from tallystick._model.json import JSON, JSONLike, decode, encode, pointer
from tallystick._model.log import Revision, Snapshot
from tallystick.errors import Invalid, Reason
from tallystick.history.diff import same


class Model(Protocol):
    """The used part of a Pydantic model class (v2)."""

    @classmethod
    def model_json_schema(cls) -> dict[str, JSON]:
        """Return the JSON Schema of the model."""

    @classmethod
    def model_validate(cls, obj: JSON, /) -> Self:
        """Return an instance for a JSON value, or raise `ValueError`."""


class ModelInstance(Protocol):
    """The used part of an instance of a Pydantic model."""

    def model_dump(self, *, mode: str, by_alias: bool) -> dict[str, JSON]:
        """Return its fields."""


@dataclass(frozen=True, slots=True)
class TypedSnapshot[ModelT: Model]:
    """An agent's state as a model, with its snapshot."""

    state: ModelT
    snapshot: Snapshot

    @property
    def seq(self) -> int:
        """The seq of the last mutation in the state."""
        return self.snapshot.seq

    @property
    def revision(self) -> Revision:
        """The revision of the state. A watch after it misses no later change."""
        return self.snapshot.revision


def document_of(schema: Mapping[str, JSONLike] | type[Model]) -> JSONLike:
    """Return the JSON Schema of a model, which allows only the model's fields, or a JSON Schema unchanged.

    Raises:
        Invalid: the argument is neither.
    """
    if isinstance(schema, Mapping):
        return schema
    if not (isinstance(schema, type) and callable(getattr(schema, "model_json_schema", None))):
        raise Invalid("a schema must be a JSON object or a Pydantic model", metadata={"field": "schema"})
    accepted, model = schema.model_json_schema(), cast("object", schema)
    if isinstance(model, _Dumping):
        _add_computed(accepted, model.model_json_schema(mode="serialization"))
    return _validity(accepted)


def as_state(value: JSONLike | ModelInstance) -> JSONLike:
    """Convert a model to a state, with the field names of its schema. Return other values unchanged."""
    if hasattr(value, "model_dump"):
        return cast("ModelInstance", value).model_dump(mode="json", by_alias=True)
    return value


def as_model[ModelT: Model](model: type[ModelT], state: JSON, version: int) -> ModelT:
    """Convert a state to a model. `version` is the schema version of the state.

    Raises:
        Invalid: `SCHEMA_VIOLATION`; the metadata have the path, the rule and the version.
    """
    try:
        return read_model(model, state)
    except ValueError as error:
        path, rule = _place(error)
        raise Invalid(
            f"the state with schema version {version} is not a valid {model.__name__}: at {path or 'its root'}: {rule}",
            reason=Reason.SCHEMA_VIOLATION,
            metadata={"path": path, "rule": rule, "version": str(version)},
        ) from error


def read_model[ModelT: Model](model: type[ModelT], state: JSON) -> ModelT:
    """Convert a state to a model, also to a strict one, which takes a time or a tuple only from JSON text.

    Raises:
        ValueError: the state does not fit.
    """
    try:
        return model.model_validate(state)
    except ValueError:
        if not hasattr(model, "model_validate_json"):
            raise
    return cast("ModelT", _read_strict_model(model, state))


def _read_strict_model(model: Any, state: JSON) -> object:
    text = encode(state)
    if START_UTF8 in text:  # it has bytes, which the text would turn into marked strings
        return model.model_validate(state, strict=False)
    try:
        return model.model_validate_json(text)
    except ValueError:
        # Behind a validator with mode="before", a strict model refuses even the JSON that it has written.
        with suppress(ValueError, Invalid):
            lax = model.model_validate(state, strict=False)
            if same(decode(encode(as_state(lax))), state):
                return lax
        raise


@runtime_checkable
class _Dumping(Protocol):
    """A Pydantic model class, whose `model_dump` may return more than the model needs: its computed fields."""

    def model_json_schema(self, *, mode: str) -> dict[str, JSON]:
        """Return the JSON Schema of what `model_dump` returns, if `mode` is "serialization"."""

    def model_dump(self) -> object:
        """Return the fields of an instance."""


def _add_computed(accepted: dict[str, JSON], dumped: dict[str, JSON]) -> None:
    """Add the computed fields of a model, and of the models that it uses, to its schema."""
    for keyword in ("properties", "$defs"):
        ours, theirs = accepted.get(keyword), dumped.get(keyword)
        if not isinstance(ours, dict) or not isinstance(theirs, dict):
            continue
        for name, schema in theirs.items():
            known = ours.setdefault(name, schema)
            if keyword == "$defs" and isinstance(known, dict) and isinstance(schema, dict):
                _add_computed(known, schema)


@runtime_checkable
class _Listing(Protocol):
    """The used part of Pydantic's `ValidationError`."""

    def errors(self) -> Sequence[Mapping[str, object]]:
        """Return the errors, each with `loc`, a tuple of keys and indices, and `type`, the name of a rule."""


def _place(error: ValueError) -> tuple[str, str]:
    """Return the JSON Pointer of the first error, and the rule that is broken there."""
    if not isinstance(error, _Listing) or not (found := error.errors()):
        return "", type(error).__name__
    location = found[0].get("loc")
    tokens = [str(token) for token in location] if isinstance(location, tuple) else []
    return pointer(*tokens), str(found[0].get("type", ""))


_ANNOTATIONS: Final = frozenset(
    {
        "$comment", "default", "deprecated", "description", "discriminator", "examples", "readOnly", "title",
        "writeOnly",
    }
)  # fmt: skip
_DECIMAL_PATTERN: Final = "^(?!^[-+.]*$)"
"""Pydantic 2.12 and 2.13 give a `Decimal` a pattern with this lookahead, which nodes refuse. Later ones give none."""
_BY_NAME: Final = frozenset({"$defs", "definitions", "dependentSchemas", "patternProperties", "properties"})
_LISTED: Final = frozenset({"allOf", "anyOf", "oneOf", "prefixItems"})
_SINGLE: Final = frozenset(
    {
        "additionalProperties", "contains", "else", "if", "items", "not", "propertyNames", "then",
        "unevaluatedItems", "unevaluatedProperties",
    }
)  # fmt: skip


def _validity(schema: JSON) -> JSON:
    """Remove keywords without effect on validity, and forbid extra fields. Values (`enum`, `const`) are kept."""
    if not isinstance(schema, dict):
        return schema
    closed: dict[str, JSON] = {"additionalProperties": False} if "properties" in schema else {}
    kept = {keyword: _part(keyword, value) for keyword, value in schema.items() if keyword not in _ANNOTATIONS}
    if str(kept.get("pattern")).startswith(_DECIMAL_PATTERN):
        del kept["pattern"]
    return {**closed, **kept}


def _part(keyword: str, value: JSON) -> JSON:
    if keyword in _SINGLE:
        return _validity(value)
    if keyword in _LISTED and isinstance(value, list):
        return [_validity(item) for item in value]
    if keyword in _BY_NAME and isinstance(value, dict):
        return {name: _validity(item) for name, item in value.items()}
    return value
