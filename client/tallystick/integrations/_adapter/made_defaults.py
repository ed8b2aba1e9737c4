"""Give each replay the first value of a `default_factory` in what a framework builds from a model's reply.

`Scope.first_defaults` fills JSON that is then validated again. Here that would repeat the framework's hooks, and pass
a default through validators, so the values are put into a copy of the finished object instead.
"""

from __future__ import annotations

import json
from collections.abc import Callable
from contextlib import suppress
from copy import copy
from dataclasses import dataclass, field, fields, is_dataclass
from typing import Any, Final

from pydantic import BaseModel, TypeAdapter
from pydantic.json_schema import GenerateJsonSchema

from tallystick._model.digests import digest_of
from tallystick._model.json import JSON
from tallystick._model.serialize import check_no_masked_secret, is_model, parts_of, sorted_keys, stored_fields, to_json
from tallystick._warnings import WarningCode
from tallystick.integrations._adapter.approved_defaults import Schema, omits_marked_field, unstated_defaults
from tallystick.integrations._adapter.loop import Loop, model_output_digest
from tallystick.runs.notes import DEFAULTS, DIVERGED
from tallystick.runs.scope import Scope
from tallystick.runs.serialization.shapes import class_with_renamed_field, marked_like

_EMPTY_FACTORIES: Final = (list, dict, set, tuple)
_ENVELOPES: Final = ({"result"}, {"data", "kind"}, {"response"})
"""The frameworks have the model put some outputs into objects with these keys, under the first one of each."""
_IGNORED_KEY: Final = (
    "{} has a key that is no field of {}, while another field gets its default. Check what the run has done with that "
    "default. If you have renamed the field, let the class also accept its earlier name"
)


def with_first_defaults(loop: Loop, place: JSON, sent: object, value: Any, schema: Schema, *, tool: str = "") -> Any:
    """Return an output, or the arguments of `tool`, with the first execution's defaults. Warn if it still differs.

    Args:
        sent: the model's JSON or its text. A retry may get another reply at the same place.
        schema: shows which keys of a dict, such as a tool's parameters, have got their values from factories.
    """
    if (scope := loop.scope) is None:
        return value
    with suppress(ValueError):
        sent = json.loads(sent or "{}") if isinstance(sent, str) else sent
    what = f"an argument of the tool {tool!r}" if tool else f"the output of agent {loop.name!r}"
    _warn_of_ignored_key(scope, what, sent, value)
    notes, key = scope.run.replay.notes, digest_of([scope.identity, loop.id, tool, place, model_output_digest(sent)])
    first = note.value if (note := notes.get(DEFAULTS, key)) else {}
    walk = _Walk(dict(first.get("fields", {})), unstated_defaults(sent, schema))
    value = walk.restored(value, "", (), is_made=False)
    names, digest = model_output_digest(sorted(walk.names)), model_output_digest(walk.values)
    if first.get("type") != names:  # A deploy may have changed the type.
        if walk.first or walk.has_lost:
            notes.replace(DEFAULTS, key, {"fields": walk.first, "type": names, "digest": digest})
    elif (walk.has_lost or first["digest"] != digest) and not (tool and loop.replays_result(f"tool/{tool}", place)):
        notes.warn(
            f"a replay could not restore {what}, so steps and services may have got two different values. Its type "
            "has changed, or makes up a field that the run cannot keep, as a validator may. Make such a value in a "
            "step",
            code=WarningCode.VALUE_DIFFERS,
        )
    return value


def _warn_of_ignored_key(scope: Scope, what: str, sent: Any, value: object) -> None:
    """A deploy may have renamed a field since the model's reply was stored, or the model has misspelled it."""
    own_keys = value if isinstance(value, dict) else stored_fields(type(value)) or ()
    for keys in _ENVELOPES:
        if isinstance(sent, dict) and sent.keys() == keys and keys.isdisjoint(own_keys):
            sent = sent[min(keys)]
    if isinstance(value, dict) and isinstance(sent, dict):  # Parts are paired by position, and defaults add some.
        sent = {key: sent.get(key) for key in value}
    if kind := class_with_renamed_field(value, sent):
        replay, problem = scope.run.replay, _IGNORED_KEY.format(what, kind)
        if replay.notes.get(DIVERGED, digest_of(problem)) is None:  # Otherwise it was so with the earlier code too.
            replay.class_problem = problem
        replay.notes.warn(problem, code=WarningCode.VALUE_DIFFERS)


@dataclass
class _Walk:
    """One pass through a value. `first` has the JSON of the scalars that factories have made, by their paths."""

    first: dict[str, JSON]
    made_keys: set[str]
    names: set[str] = field(default_factory=set)
    values: dict[str, JSON] = field(default_factory=dict)
    has_lost: bool = False

    def restored(self, value: Any, path: str, outer: tuple[int, ...], *, is_made: bool) -> Any:
        if id(value) in outer:
            return value
        parts, made = parts_of(value), _factory_fields(value)
        self.has_lost |= not made <= parts.keys()  # A field that is excluded from JSON must not be stored.
        if not parts:
            return self._scalar(value, path, is_made=is_made)
        if isinstance(value, dict):
            parts = {key: value[key] for key in sorted_keys(value)}
            made = {key for key in parts if f"{path}/{key}" in self.made_keys}
        if is_model(value) or is_dataclass(value) or not path:
            self.names.update(f"{type(value).__name__}.{name}" for name in parts)
        changed = {}
        for key, part in parts.items():
            new = self.restored(part, f"{path}/{key}", (*outer, id(value)), is_made=is_made or key in made)
            if new is not part:
                changed[key] = new
        return self._replaced(value, changed) if changed else value

    def _scalar(self, value: object, path: str, *, is_made: bool) -> object:
        try:
            check_no_masked_secret(value, plain := to_json(value))
            if is_made and (first := self.first.setdefault(path, plain)) != plain:
                value = marked_like(TypeAdapter(type(value)).validate_python(first), value)
            self.values[path] = to_json(value)
        except Exception:  # noqa: BLE001 - a field can hold any object, and its class may raise anything
            self.has_lost |= is_made
        return value

    def _replaced(self, value: Any, changed: dict[Any, object]) -> object:
        """Return a copy with other parts, since a factory may have returned an object that is shared."""
        if is_model(value) or is_dataclass(value):
            value = copy(value)
            for name, part in changed.items():
                object.__setattr__(value, name, part)  # It may be frozen, or validate assignments.
        elif type(value) is dict:
            return value | changed
        elif type(value) in (list, tuple, set, frozenset):
            return type(value)((parts_of(value) | changed).values())
        else:
            self.has_lost = True
        return value


def _factory_fields(value: Any) -> set[Any]:
    """Return the fields that a factory may have filled. A validator's assignment makes even such a field look set."""
    declared: dict[str, Any] = {each.name: each for each in fields(value)} if is_dataclass(value) else {}
    if is_model(value):
        declared = type(value).model_fields
    given, parts = getattr(value, "model_fields_set", ()), parts_of(value)
    return {
        name
        for name, each in declared.items()
        # In a dataclass, Pydantic's `Field` is the default.
        if callable(factory := getattr(each.default, "default_factory", each.default_factory))
        and factory not in _EMPTY_FACTORIES
        and not (name in given and (name not in parts or parts_of(parts[name])))
    }


class _MarkingFactories(GenerateJsonSchema):
    def default_schema(self, schema: Any) -> dict[str, Any]:
        is_made = schema.get("default_factory") not in (None, *_EMPTY_FACTORIES)
        return {**self.generate_inner(schema["schema"]), "is_made": is_made}


def check_defaults(scope: Scope, tool: str, sent: object, schema: Schema, model: Callable[[], type[BaseModel]]) -> None:
    """Warn if a call leaves an argument to a factory. This is for frameworks with no hook for validated arguments."""
    with suppress(Exception):  # A tool may have no Pydantic model for its parameters.
        if unstated_defaults(sent, schema):
            marked = model().model_json_schema(schema_generator=_MarkingFactories)
            if omits_marked_field(sent, marked, "is_made"):
                scope.run.warn(
                    f"a default_factory fills an argument of the tool {tool!r}, so no approval covers its value, which "
                    "may differ if the tool runs again. Require the argument, or make that value in a step",
                    code=WarningCode.APPROVAL_DIFFERS,
                )


def check_unknown_defaults(scope: Scope, tool: str, sent: object, schema: Schema) -> None:
    """Do the same for an approved or repeated call of a tool of which only the JSON schema is known."""
    if unstated_defaults(sent, schema):
        scope.run.warn(
            f"an approved or repeated call of the tool {tool!r} leaves out an argument whose default is unknown. If a "
            "default_factory fills it, its value may have changed meanwhile. Require it, or use a static toolset",
            code=WarningCode.APPROVAL_DIFFERS,
        )
