"""Collects what schemas say about a value, for `compatibility`.

- Everything collected is true for all values that the schemas accept. When in doubt, a constraint is left out.
- Numbers are compared as numbers, and other values as canonical JSON, because `True == 1` in Python.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import TYPE_CHECKING, Final

from tallystick_node.core.json_values import JsonObject, JsonValue, canonical_json
from tallystick_node.schemas.subschemas import location, target, with_subschemas
from tallystick_node.schemas.validators import compile_document

if TYPE_CHECKING:
    from jsonschema_rs import Draft202012Validator

type Number = int | float

TYPES: Final = frozenset(("null", "boolean", "object", "array", "integer", "number", "string"))
"""Types of values. Here, `number` excludes integers, so that each value has exactly one type."""

_FOR: Final = {
    "dependencies": "object",
    "dependentRequired": "object",
    "dependentSchemas": "object",
    "contains": "array",
}
_NOT_OWN: Final = frozenset(("$ref", "allOf", "$defs", "unevaluatedItems", "unevaluatedProperties"))
_NUMBERS: Final = frozenset(("integer", "number"))
_LISTED_TYPES: Final = {"null": (None,), "boolean": (False, True)}


class SchemaDocument:
    """A schema document: resolves references and validates values against its schemas."""

    def __init__(self, root: JsonValue) -> None:
        self._root: JsonObject = root if isinstance(root, dict) else {}
        self._validators: dict[bytes, Draft202012Validator] = {}

    def parts(self, schema: JsonValue) -> Iterator[JsonValue]:
        """Yield the schemas that must hold together: the schema itself, its reference and each of `allOf`."""
        return (part for _, part in self.placed_parts(schema, ""))

    def placed_parts(self, schema: JsonValue, path: str) -> Iterator[tuple[str, JsonValue]]:
        """Yield the same schemas with their paths in the document. `path` is that of `schema`."""
        yield path, schema
        if not isinstance(schema, dict):
            return
        reference = schema.get("$ref")
        if isinstance(reference, str):
            yield from self.placed_parts(target(self._root, reference), location(reference))
        for at, each in enumerate(_list(schema, "allOf")):
            yield from self.placed_parts(each, f"{path}/allOf/{at}")

    def validator(self, schema: JsonValue) -> Draft202012Validator:
        """Return a validator for one schema of this document."""
        text = canonical_json(schema)
        if text not in self._validators:
            definitions = named_schemas(self._root, "$defs")
            whole = "document"
            while whole in definitions:
                whole += "_"
            again = f"#/$defs/{whole}"
            defined = {
                name: _replace_root_references(each, again) for name, each in {**definitions, whole: self._root}.items()
            }
            alone: JsonObject = {"$defs": defined, "allOf": [_replace_root_references(schema, again)]}
            self._validators[text] = compile_document(alone)
        return self._validators[text]

    def uses_unevaluated(self, schema: JsonValue) -> bool:
        """Return whether the schema has rules for unevaluated members, which depend on other keywords."""
        return any(
            isinstance(part, dict) and ("unevaluatedItems" in part or "unevaluatedProperties" in part)
            for part in self.parts(schema)
        )

    def shares_definitions(self, other: SchemaDocument) -> bool:
        """Return whether equal references have equal targets in both documents."""
        if is_equal(self._root, other._root):
            return True
        roots = (self._root, other._root)
        return is_equal(*(root.get("$defs") for root in roots)) and not any(
            b'"$ref":"#"' in canonical_json(root) for root in roots
        )

    def are_disjoint(self, schemas: Sequence[JsonValue]) -> bool:
        """Return whether no value can satisfy two of the schemas, as far as this can be proven."""
        known = [Constraints.of(self, [schema]) for schema in schemas]
        return all(_are_disjoint(one, other) for at, one in enumerate(known) for other in known[at + 1 :])


@dataclass(frozen=True)
class Constraints:
    """Constraints on a value that satisfies all of the schemas."""

    side: SchemaDocument
    schemas: tuple[JsonValue, ...]

    @classmethod
    def of(cls, side: SchemaDocument, schemas: Sequence[JsonValue]) -> Constraints:
        """Return the constraints of schemas, including those that they refer to."""
        parts = [_own(part) for schema in schemas for part in side.parts(schema)]
        distinct = {canonical_json(part): part for part in parts if part is not True and part != {}}
        return cls(side, tuple(distinct.values()))

    @cached_property
    def objects(self) -> list[JsonObject]:
        """The schemas that are objects, not `true` or `false`."""
        return [schema for schema in self.schemas if isinstance(schema, dict)]

    @cached_property
    def types(self) -> frozenset[str]:
        """Types that the value may have."""
        types = TYPES
        for schema in self.objects:
            types &= types_of(schema)
        return types

    @property
    def is_empty(self) -> bool:
        """Whether it is proven that no value is accepted."""
        return False in self.schemas or not self.types

    @cached_property
    def listed(self) -> list[JsonValue] | None:
        """All values that are possible, perhaps with others, or None if they are not listed."""
        for schema in self.objects:
            if "const" in schema:
                return [schema["const"]]
            if "enum" in schema:
                return _list(schema, "enum")
        if self.types <= _LISTED_TYPES.keys():
            return [value for type_ in sorted(self.types) for value in _LISTED_TYPES[type_]]
        return None

    def cases(self) -> list[list[JsonValue]]:
        """Return alternative sets of constraints, one of which holds, or an empty list if there are no alternatives."""
        for at, schema in enumerate(self.objects):
            for keyword in ("anyOf", "oneOf"):
                branches = _list(schema, keyword)
                if branches:
                    rest = {name: each for name, each in schema.items() if name != keyword}
                    others = [each for number, each in enumerate(self.objects) if number != at]
                    return [[*others, rest, branch] for branch in branches]
        if 1 < len(self.types) < len(TYPES) and not self.types <= _NUMBERS:
            kinds = sorted({"number" if each in _NUMBERS and self.types >= _NUMBERS else each for each in self.types})
            return [[*self.objects, {"type": each}] for each in kinds]
        return []

    def matters(self, keyword: str) -> bool:
        """Return whether the value may have the type to which a keyword applies."""
        return _FOR.get(keyword) is None or _FOR[keyword] in self.types

    def under(self, keyword: str) -> list[JsonValue]:
        """Return the values of a keyword in all schemas that have it."""
        return [schema[keyword] for schema in self.objects if keyword in schema]

    def limit(self, keyword: str, *, is_lower: bool) -> Number | None:
        """Return the strictest numeric limit of a keyword, or None."""
        numbers = [each for each in self.under(keyword) if _is_number(each)]
        found = [each for each in numbers if isinstance(each, (int, float))]
        return (max(found) if is_lower else min(found)) if found else None

    @cached_property
    def required(self) -> frozenset[str]:
        """Names of required properties."""
        return frozenset(
            each
            for names in self.under("required")
            if isinstance(names, list)
            for each in names
            if isinstance(each, str)
        )

    @cached_property
    def property_names(self) -> frozenset[str]:
        """Names of properties that have a schema."""
        return frozenset(name for schema in self.objects for name in named_schemas(schema, "properties"))

    @cached_property
    def patterns(self) -> frozenset[str]:
        """Patterns of property names that have a schema."""
        return frozenset(name for schema in self.objects for name in named_schemas(schema, "patternProperties"))

    @property
    def is_closed(self) -> bool:
        """Whether only named properties are allowed."""
        return any(
            schema.get("additionalProperties") is False and not named_schemas(schema, "patternProperties")
            for schema in self.objects
        )

    def property(self, name: str) -> list[JsonValue]:
        """Return the schemas that a property's value must satisfy."""
        found: list[JsonValue] = []
        for schema in self.objects:
            properties = named_schemas(schema, "properties")
            if name in properties:
                found.append(properties[name])
            elif "additionalProperties" in schema and not named_schemas(schema, "patternProperties"):
                found.append(schema["additionalProperties"])
        return found

    def pattern(self, pattern: str) -> list[JsonValue]:
        """Return the schemas for properties whose names match a pattern."""
        return [
            patterns[pattern]
            for schema in self.objects
            if pattern in (patterns := named_schemas(schema, "patternProperties"))
        ]

    def other_properties(self) -> list[JsonValue]:
        """Return the schemas for properties without a schema for their name or pattern."""
        return self.under("additionalProperties")

    @cached_property
    def most_items(self) -> Number:
        """Maximum number of items."""
        limit = self.limit("maxItems", is_lower=False)
        return math.inf if limit is None else limit

    @cached_property
    def named_items(self) -> int:
        """Number of items that have their own schema."""
        return max((len(_list(schema, "prefixItems")) for schema in self.objects), default=0)

    def item(self, at: int) -> list[JsonValue]:
        """Return the schemas for the item at an index."""
        found: list[JsonValue] = []
        for schema in self.objects:
            first = _list(schema, "prefixItems")
            if at < len(first):
                found.append(first[at])
            elif "items" in schema:
                found.append(schema["items"])
        return found


def missing_limits(known: Constraints, new: JsonObject) -> Iterator[tuple[str, str]]:
    """Yield keywords of `new` that limit the value itself and do not follow from what is known, each with a reason."""
    if known.types & _NUMBERS:
        yield from _missing_bounds(known, new)
        yield from _missing_multiple(known, new)
    if "string" in known.types:
        yield from _missing_counts(known, new, "minLength", "maxLength", 0)
        if "pattern" in new and new["pattern"] not in known.under("pattern"):
            yield "pattern", "other texts were accepted before"
    if "array" in known.types:
        yield from _missing_counts(known, new, "minItems", "maxItems", 0)
        if new.get("uniqueItems") is True and True not in known.under("uniqueItems") and known.most_items > 1:
            yield "uniqueItems", "duplicate items were accepted before"
    if "object" in known.types:
        yield from _missing_counts(known, new, "minProperties", "maxProperties", len(known.required))
        lost = [name for name in _list(new, "required") if name not in known.required]
        if lost:
            yield "required", f"{', '.join(str(name) for name in lost[:5])} was optional before"


def types_of(schema: JsonObject) -> frozenset[str]:
    """Return the types that `type`, `const` and `enum` allow."""
    types = TYPES
    if "type" in schema:
        declared = schema["type"]
        words = {each for each in (declared if isinstance(declared, list) else [declared]) if isinstance(each, str)}
        types = frozenset(words | {"integer"}) if "number" in words else frozenset(words)
    values = [schema["const"]] if "const" in schema else _list(schema, "enum") if "enum" in schema else None
    return types if values is None else types & {_type(value) for value in values}


def named_schemas(schema: JsonObject, keyword: str) -> JsonObject:
    """Return the schemas under a keyword, by name."""
    found = schema.get(keyword)
    return found if isinstance(found, dict) else {}


def is_equal(one: JsonValue, other: JsonValue) -> bool:
    """Return whether two values have the same canonical JSON."""
    return canonical_json(one) == canonical_json(other)


def refers(schema: JsonValue) -> bool:
    """Return whether a schema contains a reference."""
    return b'"$ref"' in canonical_json(schema)


def _own(schema: JsonValue) -> JsonValue:
    """Return the schema without keywords that `parts` resolves, and without those that depend on them."""
    if not isinstance(schema, dict):
        return schema
    return {name: each for name, each in schema.items() if name not in _NOT_OWN}


def _replace_root_references(schema: JsonValue, whole: str) -> JsonValue:
    """Replace references to `#` by `whole`. Values in `enum` and `const` are not changed."""
    if not isinstance(schema, dict):
        return schema
    changed = with_subschemas(schema, lambda each: _replace_root_references(each, whole))
    return {**changed, "$ref": whole} if changed.get("$ref") == "#" else changed


def _missing_bounds(known: Constraints, new: JsonObject) -> Iterator[tuple[str, str]]:
    for keyword, exclusive, is_lower in (
        ("minimum", "exclusiveMinimum", True),
        ("maximum", "exclusiveMaximum", False),
    ):
        sign = 1 if is_lower else -1
        closed = known.limit(keyword, is_lower=is_lower)
        open_ = known.limit(exclusive, is_lower=is_lower)
        closed = None if closed is None else sign * closed
        open_ = None if open_ is None else sign * open_
        wanted, beyond = new.get(keyword), new.get(exclusive)
        if isinstance(wanted, (int, float)) and not (
            (closed is not None and closed >= sign * wanted) or (open_ is not None and open_ >= sign * wanted)
        ):
            yield keyword, "smaller numbers were accepted before" if is_lower else "larger numbers were accepted before"
        if isinstance(beyond, (int, float)) and not (
            (closed is not None and closed > sign * beyond) or (open_ is not None and open_ >= sign * beyond)
        ):
            yield (
                exclusive,
                "smaller numbers were accepted before" if is_lower else "larger numbers were accepted before",
            )


def _missing_multiple(known: Constraints, new: JsonObject) -> Iterator[tuple[str, str]]:
    wanted = new.get("multipleOf")
    if not isinstance(wanted, (int, float)) or (wanted == 1 and "number" not in known.types):
        return
    for had in known.under("multipleOf"):
        if had == wanted or (isinstance(had, int) and isinstance(wanted, int) and had % wanted == 0):
            return
    yield "multipleOf", "other numbers were accepted before"


def _missing_counts(
    known: Constraints, new: JsonObject, least: str, most: str, implied: int
) -> Iterator[tuple[str, str]]:
    fewest, largest = new.get(least), new.get(most)
    had = known.limit(least, is_lower=True)
    if isinstance(fewest, (int, float)) and max(implied, had or 0) < fewest:
        yield least, "fewer were accepted before" if least != "minLength" else "shorter texts were accepted before"
    had = known.limit(most, is_lower=False)
    if isinstance(largest, (int, float)) and (had is None or had > largest):
        yield most, "more were accepted before" if most != "maxLength" else "longer texts were accepted before"


def _are_disjoint(one: Constraints, other: Constraints) -> bool:
    """Return whether types, listed values or required properties prove that no value satisfies both."""
    if not one.types & other.types or _are_listed_apart(one, other):
        return True
    if one.types != {"object"} or other.types != {"object"}:
        return False
    return (
        _requires_forbidden(one, other)
        or _requires_forbidden(other, one)
        or any(
            _are_listed_apart(
                Constraints.of(one.side, one.property(name)), Constraints.of(other.side, other.property(name))
            )
            for name in one.required & other.required
        )
    )


def _requires_forbidden(one: Constraints, other: Constraints) -> bool:
    """Return whether `one` requires a property that `other` does not allow."""
    return other.is_closed and not one.required <= other.property_names


def _are_listed_apart(one: Constraints, other: Constraints) -> bool:
    if one.listed is None or other.listed is None:
        return False
    return not any(_is_same_value(value, each) for value in one.listed for each in other.listed)


def _is_same_value(one: JsonValue, other: JsonValue) -> bool:
    if _is_number(one) and _is_number(other):
        return one == other
    if isinstance(one, (dict, list)) and isinstance(other, (dict, list)):
        return True  # numbers in them may be written differently
    return is_equal(one, other)


def _type(value: JsonValue) -> str:
    if value is None:
        return "null"
    if isinstance(value, bool):
        return "boolean"
    if isinstance(value, (int, float)):
        return "integer" if isinstance(value, int) or value.is_integer() else "number"
    if isinstance(value, str):
        return "string"
    return "object" if isinstance(value, dict) else "array"


def _is_number(value: JsonValue) -> bool:
    return isinstance(value, (int, float)) and not isinstance(value, bool)


def _list(schema: JsonObject, keyword: str) -> list[JsonValue]:
    found = schema.get(keyword)
    return found if isinstance(found, list) else []
