"""Let an approval cover the arguments that the model has left out, including the fields of nested objects.

The question shows their defaults, and the call gets those values even after a deploy. Asking again might never end,
since a default that is computed at import can differ on each worker. The run still gets a warning, because a value
that is passed goes through validators and counts as set, unlike a default.
"""

from __future__ import annotations

import json
import sys
from collections import Counter
from collections.abc import Iterator, Mapping
from contextlib import suppress
from copy import deepcopy
from dataclasses import dataclass
from functools import reduce
from operator import getitem
from typing import Any, Final, cast

from tallystick._model.json import JSON, pointer, split_pointer
from tallystick._model.serialize import to_json
from tallystick.errors import Invalid
from tallystick.runs.questions import schema_validator

type Schema = Mapping[str, Any]
"""The JSON schema of a tool's parameters, or a part of it."""

type Defaults = dict[str, JSON]
"""Values by their paths in a call's arguments, such as `/lines/0/currency`."""

_FINITE: Final = {"Infinity": sys.float_info.max, "-Infinity": -sys.float_info.max}
_ABOUT_FIELDS: Final = ("required", "additionalProperties")
_PASSED: Final = "The call passes the earlier value, so check its effect if the tool treats a given value differently"
_NOT_PASSED: Final = "The call can't pass the earlier value, so check its effect"


@dataclass(frozen=True)
class ApprovedCall:
    """A call of a tool, with the schema that the tool had when the approval was asked for and the one it has now."""

    tool: str
    arguments: object
    earlier: Schema
    present: Schema

    def shown(self) -> Any:
        """Return the arguments for the question."""
        defaults = defaults_of(self.arguments, self.earlier).items()
        # In an object that describes an update, a null would look like a request to clear the field.
        shown = {path: value for path, value in defaults if value is not None or path.count("/") == 1}
        return with_defaults(self.arguments, shown)

    def restored(self) -> dict[str, JSON] | None:
        """Return the arguments with the earlier values of the defaults that have changed, or None if none has."""
        changed = self._restorable()
        return with_defaults(self.arguments, changed) if changed else None

    def check_arguments(self) -> None:
        """Raise `Invalid` if the tool would now ignore one of the arguments."""
        if lost := _unknown_fields(self.arguments, self.present) - _unknown_fields(self.arguments, self.earlier):
            raise Invalid(
                f"tool/{self.tool} no longer takes {_name(min(lost))!r}, which is part of a call that needed an "
                "approval. Deploy the earlier code and retry the run, or send the message again in a new run",
                metadata={"loop": ""},
            )

    def warnings(self, *, is_restored: bool) -> list[str]:
        """Describe changed defaults and new fields. With `is_restored`, the tool gets the result of `restored`."""
        schema = json.loads(schema_text(self.present))  # A part that it uses twice counts twice, as in the stored one.
        restored, present = self._restorable() if is_restored else {}, _omitted_fields(self.arguments, schema)
        known = _omitted_fields(self.arguments, self.earlier)
        texts = {
            f"the default of {_name(path)!r} in tool/{self.tool} has changed since its approval was asked for. "
            + (_PASSED if path in restored else _NOT_PASSED)
            for path, field in known.items()
            if _defaults_within(field, self.earlier) - _defaults_within(present.get(path), schema)
        }
        texts.update(
            f"tool/{self.tool} has got the parameter {_name(path)!r} since its approval was asked for. The call uses "
            "its default, which the question didn't show, so check its effect"
            for path, value in defaults_of(self.arguments, schema).items()
            if value is not None and path not in known and "properties" in self.earlier
        )
        texts.update(f"{each}, so check whether it has rejected the approved call" for each in self._misfits(restored))
        return sorted(texts)

    def check_before_deploy(self) -> None:
        """Raise `Invalid` if the tool would ignore an argument, or may reject the call that a person is asked about."""
        self.check_arguments()
        if misfits := self._misfits(self._restorable()):
            raise Invalid(f"{min(misfits)}, so it may reject a call whose approval is open", metadata={"loop": ""})

    def _misfits(self, restored: Defaults) -> set[str]:
        """Describe what the tool's schema now objects to. The frameworks report such errors only to the model."""
        arguments = with_defaults(self.arguments, restored)
        missing = _missing_fields(arguments, self.present) - _missing_fields(arguments, self.earlier)
        invalid = _invalid_fields(self.arguments, self.present) - _invalid_fields(self.arguments, self.earlier)
        return {f"tool/{self.tool} requires {_name(path)!r} now" for path in missing} | {
            f"tool/{self.tool} has another type or other constraints for {name!r} now" for name in invalid
        }

    def _restorable(self) -> Defaults:
        omitted = _omitted_fields(self.arguments, self.present)
        earlier, present = (defaults_of(self.arguments, each).items() for each in (self.earlier, self.present))
        return {path: value for path, value in earlier if path in omitted and (path, value) not in present}


def schema_text(schema: object) -> str:
    """Return a schema as it is stored. It may have values that only a text can hold, such as an infinity."""
    return json.dumps(schema, default=str)


def defaults_of(arguments: object, schema: Schema) -> Defaults:
    """Return the defaults that a tool's schema has for the fields that a call leaves out."""
    defaults: Defaults = {}
    # An unknown name may be an alias for any of the fields that its object seems to lack.
    unclear = {path.rpartition("/")[0] for path in _unknown_fields(arguments, schema, with_extras=True)}
    for path, field in _omitted_fields(arguments, schema).items():
        if isinstance(field, Mapping) and "default" in field and path.rpartition("/")[0] not in unclear:
            with suppress(Invalid):  # JSON has no infinity, for example.
                defaults[path] = to_json(field["default"])
    return defaults


def unstated_defaults(arguments: object, schema: Schema) -> set[str]:
    """Return the paths of the fields that a call leaves out, and whose defaults the schema lacks, as with a factory."""
    omitted = _omitted_fields(arguments, schema).items()
    return {path for path, field in omitted if isinstance(field, Mapping) and "default" not in field}


def omits_marked_field(arguments: object, schema: Schema, mark: str) -> bool:
    """Return whether a call leaves out a field in whose schema this keyword is true."""
    return any(form.get(mark) for each in _omitted_fields(arguments, schema).values() for form in _forms(each, schema))


def with_defaults(arguments: object, defaults: Defaults) -> Any:
    """Return a copy of a call's arguments that has these values too."""
    result: Any = deepcopy(arguments)
    for path, value in defaults.items():
        (*outer, name), parent = split_pointer(path), result
        for token in outer:
            parent = parent[int(token) if isinstance(parent, list) else token]
        parent[name] = value
    return result


def _name(path: str) -> str:
    """Return the name of a field. The rest of its path may consist of a user's data."""
    return split_pointer(path)[-1]


def _omitted_fields(arguments: object, root: Schema) -> dict[str, object]:
    """Return the schemas of the fields that the objects in the arguments lack, by their paths."""
    return {
        path + pointer(name): field
        for path, value, form in _objects(arguments, root)
        for name, field in (form.get("properties") or {}).items()
        if name not in value
    }


def _missing_fields(arguments: object, root: Schema) -> set[str]:
    """Return the paths of the required fields that are left out. A strict schema requires even those with defaults."""
    objects = _objects(arguments, root)
    required = {path + pointer(name) for path, _, form in objects for name in form.get("required") or ()}
    omitted = _omitted_fields(arguments, root).items()
    return required & {path for path, field in omitted if not (isinstance(field, Mapping) and "default" in field)}


def _invalid_fields(arguments: object, root: Schema) -> set[str]:
    """Return the names of the parameters whose values don't fit. The other functions see to which fields there are."""
    schema = json.loads(schema_text(root), parse_constant=_FINITE.get)
    with suppress(Invalid, ValueError):  # The schema is malformed, or the arguments aren't JSON.
        if validator := schema_validator(schema):
            errors = (each for each in validator.iter_errors(cast("Any", arguments)) if each.instance_path)
            return {str(each.instance_path[0]) for each in errors if each.schema_path[-1] not in _ABOUT_FIELDS}
    return set()


def _unknown_fields(arguments: object, root: Schema, *, with_extras: bool = False) -> set[str]:
    return {
        path + pointer(name)
        for path, value, form in _objects(arguments, root)
        if "properties" in form and (with_extras or not form.get("additionalProperties"))
        for name in value.keys() - set(form["properties"] or ())
    }


def _defaults_within(field: object, root: Schema) -> Counter[tuple[str, str]]:
    """Count the defaults of a field. If a factory makes it, count the named defaults of the classes that it has."""
    found, left, seen = Counter[tuple[str, str]](), [("", field)], set[int]()
    while left:
        name, field = left.pop()
        if id(field) not in seen:
            seen.add(id(field))
            forms = [*_forms(field, root)]
            if defaults := [(name, schema_text(form["default"])) for form in forms if "default" in form]:
                found.update(defaults)
            else:
                left += [each for form in forms for each in (form.get("properties") or {}).items()]
    return found


def _objects(arguments: object, root: Schema) -> Iterator[tuple[str, dict[str, object], Schema]]:
    """Yield the path, the value and the schema of each object in the arguments."""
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
            yield path, value, form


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
    """Return the schema of an object. If it fits several members of a union, each field is a union of theirs."""
    forms = [each for each in forms if each.get("properties") or each.get("additionalProperties")]
    if len(forms) > 1:
        forms = [each for each in forms if value.keys() >= set(each.get("required", ()))]
        forms = [each for each in forms if all(_allows(each, name, item) for name, item in value.items())]
    if len(forms) < 2:
        return forms[0] if forms else {}
    fields = [each.get("properties") or {} for each in forms]
    unknown = {"additionalProperties": True}  # It keeps a nested object from getting the defaults of just one member.
    unions = {name: {"anyOf": [each.get(name, unknown) for each in fields]} for own in fields for name in own}
    return {**unknown, "properties": unions}


def _allows(form: Schema, name: str, value: object) -> bool:
    field = (form.get("properties") or {}).get(name, form.get("additionalProperties"))
    return value in field.get("enum", [field.get("const", value)]) if isinstance(field, Mapping) else bool(field)
