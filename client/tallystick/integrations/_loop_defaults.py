"""Let an approval cover the arguments that the model has left out, including the fields of nested objects.

The question shows their defaults, and the call gets those values even after a deploy. Asking again might never end,
since a default that is computed at import can differ on each worker.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import suppress
from copy import deepcopy
from functools import reduce
from operator import getitem
from typing import Any, TypeAlias, cast

from tallystick._model.conversion import to_json
from tallystick._model.digests import digest_of
from tallystick._model.json import JSON, pointer, split_pointer
from tallystick.errors import Invalid
from tallystick.runs.notes import BEGUN, Notes

Schema: TypeAlias = Mapping[str, Any]
"""The JSON schema of a tool's parameters, or a part of it."""

Defaults: TypeAlias = dict[str, JSON]
"""Values by their paths in a call's arguments, such as `fee` or `lines/0/currency`."""


class ApprovedDefaults:
    """The defaults in the question of the approval with the given name."""

    def __init__(self, notes: Notes, approval: str, schema: Schema) -> None:
        self._notes, self._key, self._schema = notes, digest_of(["approved defaults", approval]), schema

    def add_to(self, arguments: JSON, *, was_asked: bool) -> JSON:
        """Return the arguments with the defaults that the tool had when the question was first asked."""
        if not (was_asked or self.stored) and (omitted := defaults_of(arguments, self._schema)):
            self._notes.add(BEGUN, self._key, {"defaults": omitted})
        # In an object that describes an update, a null would look like a request to clear the field.
        shown = {path: value for path, value in self.stored.items() if value is not None or "/" not in path}
        return cast("JSON", with_defaults(arguments, shown))

    def restore(self, arguments: JSON) -> dict[str, JSON] | None:
        """Return the arguments with those defaults that have changed since the question, or None if none has."""
        changed = changed_defaults(self.stored, arguments, self._schema)
        return with_defaults(arguments, changed) if changed else None

    @property
    def stored(self) -> Defaults:
        """The defaults that the call would have got when the question was first asked."""
        note = self._notes.get(BEGUN, self._key)
        return note.value["defaults"] if note else {}


def defaults_of(arguments: object, schema: Schema) -> Defaults:
    """Return the defaults that a tool's schema has for the fields that a call leaves out."""
    defaults: Defaults = {}
    for path, field in _omitted_fields(arguments, schema):
        if isinstance(field, Mapping) and "default" in field:
            with suppress(Invalid):  # JSON has no infinity, for example.
                defaults[path] = to_json(field["default"])
    return defaults


def changed_defaults(earlier: Defaults, arguments: object, schema: Schema) -> Defaults:
    """Return the earlier defaults of the omitted fields that now have another default, or none."""
    omitted, present = dict(_omitted_fields(arguments, schema)), defaults_of(arguments, schema).items()
    return {path: value for path, value in earlier.items() if path in omitted and (path, value) not in present}


def with_defaults(arguments: object, defaults: Defaults) -> Any:
    """Return a copy of a call's arguments that has these values too."""
    result: Any = deepcopy(arguments)
    for path, value in defaults.items():
        (*outer, name), parent = split_pointer(f"/{path}"), result
        with suppress(LookupError, TypeError, ValueError):  # A new hook may have rewritten the arguments.
            for token in outer:
                parent = parent[int(token) if isinstance(parent, list) else token]
            parent[name] = value
    return result


def _omitted_fields(arguments: object, root: Schema) -> Iterator[tuple[str, object]]:
    """Yield the path and the schema of each field that an object in the arguments lacks."""
    left: list[tuple[str, object, object]] = [("", arguments, root)]
    while left:
        path, value, schema = left.pop()
        if isinstance(value, list):
            forms = [*_forms(schema, root)]
            for at, item in enumerate(value):
                choices = [dict(enumerate(each.get("prefixItems", ()))).get(at, each.get("items")) for each in forms]
                left.append((f"{path}/{at}", item, {"anyOf": choices}))
        elif isinstance(value, dict):
            form = root if schema is root and "properties" in root else _form_of(value, [*_forms(schema, root)])
            fields, other = form.get("properties") or {}, form.get("additionalProperties")
            left += [(path + pointer(name), item, fields.get(name, other)) for name, item in value.items()]
            yield from (((path + pointer(name))[1:], field) for name, field in fields.items() if name not in value)


def _forms(schema: object, root: Schema) -> Iterator[Schema]:
    """Yield a schema and those that its references and unions lead to, each of them once."""
    left, seen = [schema], set[int]()
    while left:
        if isinstance(form := left.pop(), Mapping) and id(form) not in seen:
            seen.add(id(form))
            yield form
            left += [*form.get("anyOf", ()), *form.get("oneOf", ()), *form.get("allOf", ())]
            if str(form.get("$ref")).startswith("#"):
                with suppress(LookupError, TypeError):
                    left.append(reduce(getitem, split_pointer(form["$ref"]), root))


def _form_of(value: Mapping[str, object], forms: list[Schema]) -> Schema:
    """Return the schema of an object. It is empty if several members of a union allow the object's fields."""
    forms = [each for each in forms if each.get("properties") or each.get("additionalProperties")]
    if len(forms) > 1:
        forms = [each for each in forms if value.keys() >= set(each.get("required", ()))]
        forms = [each for each in forms if all(_allows(each, name, item) for name, item in value.items())]
    return forms[0] if len(forms) == 1 else {}


def _allows(form: Schema, name: str, value: object) -> bool:
    field = (form.get("properties") or {}).get(name, form.get("additionalProperties"))
    return value in field.get("enum", [field.get("const", value)]) if isinstance(field, Mapping) else bool(field)
