"""Schemas of shared contexts: `{"roots": {name: {"type": kind, "schema": {...}}}, "strict": bool}`.

- Each root's schema is JSON Schema, Draft 2020-12, without keywords that can take unlimited time or access the network:
  no patterns, no `unevaluated...`, and only references within the schema.
- A root is validated as clients see it: a counter is a number, a board an object of tasks.
- A reference to a missing definition allows any value.
"""

from __future__ import annotations

import difflib
import re
from collections.abc import Iterator, Mapping
from typing import Any, Final

import orjson
from msgspec import Struct

from tallystick.errors import Invalid, Reason
from tallystick_node.contexts.limits import DOCUMENT_ROOTS
from tallystick_node.core.json_values import JsonObject, JsonValue
from tallystick_node.schemas.subschemas import (
    DEFS,
    ROOT,
    definition_name,
    definitions_of,
    with_subschemas,
)
from tallystick_node.schemas.validators import CompiledSchema

MAP_KINDS: Final = frozenset(("map", "counter", "set", "register", "board"))
KINDS: Final = MAP_KINDS | {"list", "text"}

_KEYS: Final = frozenset(("roots", "strict"))
_ROOT_KEYS: Final = frozenset(("type", "schema"))
_REFUSED: Final = frozenset(
    (
        "pattern", "patternProperties", "unevaluatedItems", "unevaluatedProperties", "$dynamicRef", "$dynamicAnchor",
        "$id", "$anchor", "$vocabulary", "$recursiveRef",
    )
)  # fmt: skip
_OF_NAMES: Final = ("properties", "$defs", "definitions", "dependentSchemas")
_OF_MANY: Final = ("allOf", "anyOf", "oneOf", "prefixItems")
_OF_ONE: Final = ("items", "contains", "additionalProperties", "propertyNames", "if", "then", "else", "not")
_REFERENCE: Final = re.compile(r"#(/(\$defs|definitions)/[^/]+)?")
_DEFINITIONS: Final = "#/definitions/"
_IGNORED: Final = frozenset(("$schema", "dependencies", "definitions"))
"""Keywords that the library applies although Draft 2020-12 lacks them, or that `_document` replaces."""


class ContextSchema(Struct, frozen=True):
    """Parsed schema of a context.

    Attributes:
        roots: names of all declared roots.
        kinds: declared kind by root.
        schemas: JSON Schema by root.
        is_strict: undeclared roots are refused.
    """

    roots: frozenset[str]
    kinds: Mapping[str, str]
    schemas: Mapping[str, JsonValue]
    is_strict: bool


def check_schema(text: bytes) -> None:
    """Check the schema of a new context. A key that is probably misspelled is refused, since it would have no effect.

    Raises:
        Invalid: INVALID_JSON, the schema is invalid.
    """
    from jsonschema_rs import Draft202012Validator, ValidationError

    document = orjson.loads(text)
    if isinstance(document, dict):
        _check_keys(document)
    # The library bundles this document. Its own check of schemas would let a `$schema` select an older draft.
    meta = Draft202012Validator({"$ref": "https://json-schema.org/draft/2020-12/schema"}, offline=True)
    for name, schema in parse_schema(text).schemas.items():
        try:
            meta.validate(schema)
        except ValidationError as error:
            raise _invalid(f"root {name!r}: {error.message[:200]}") from None


def with_roots(text: bytes, roots: JsonValue) -> bytes:
    """Return a schema with those of the roots that it lacks; the same bytes if it has all. Raises Invalid."""
    document = orjson.loads(text or b"{}")
    known = document.get("roots", {})
    if not isinstance(roots, dict) or not isinstance(known, dict):
        raise _invalid('"roots" must be an object')
    return text if roots.keys() <= known.keys() else orjson.dumps({**document, "roots": roots | known})


def _check_keys(document: JsonObject) -> None:
    if document and not _KEYS & document.keys():
        raise _invalid(f'it has no "roots", but {next(iter(document))!r}; write {{"roots": {{NAME: ...}}}}')
    roots = document.get("roots")
    parts = [("", document, _KEYS)]
    if isinstance(roots, dict):
        parts += [(f"root {name!r}: ", root, _ROOT_KEYS) for name, root in roots.items() if isinstance(root, dict)]
    for where, part, known in parts:
        for key in sorted(part.keys() - known):
            near = difflib.get_close_matches(key.lower(), known, n=1)
            if near:
                raise _invalid(f"{where}{key!r} is not a key; did you mean {near[0]!r}?")


def parse_schema(text: bytes) -> ContextSchema:
    """Parse a schema.

    Raises:
        Invalid: INVALID_JSON, the schema is invalid.
    """
    try:
        parsed: object = orjson.loads(text)
    except orjson.JSONDecodeError:
        raise _invalid("it is not JSON") from None
    if not isinstance(parsed, dict):
        raise _invalid("it is not an object")
    roots, is_strict = parsed.get("roots", {}), parsed.get("strict", False)
    if not isinstance(roots, dict) or not isinstance(is_strict, bool) or len(roots) > DOCUMENT_ROOTS:
        raise _invalid(f'"roots" must be an object with at most {DOCUMENT_ROOTS} entries, and "strict" true or false')
    kinds: dict[str, str] = {}
    schemas: dict[str, JsonValue] = {}
    for name, root in roots.items():
        if not isinstance(root, dict):
            raise _invalid(f"root {name!r} is not an object")
        if "type" in root:
            if root["type"] not in KINDS:
                raise _invalid(f"the type of root {name!r} must be one of {', '.join(sorted(KINDS))}")
            kinds[name] = root["type"]
        if "schema" in root:
            _check_keywords(name, root["schema"])
            schemas[name] = root["schema"]
    return ContextSchema(frozenset(roots), kinds, schemas, is_strict)


def _check_keywords(name: str, schema: JsonValue) -> None:
    for part in _parts(schema):
        refused = sorted(_REFUSED.intersection(part))
        if refused:
            raise _invalid(f"root {name!r}: the keyword {refused[0]!r} is not supported")
        reference = part.get("$ref", "#")
        if not isinstance(reference, str) or _REFERENCE.fullmatch(reference) is None:
            raise _invalid(f"root {name!r}: a reference must start with #, #/$defs/... or #/definitions/...")


def _parts(schema: object) -> Iterator[JsonObject]:
    """Yield a schema and all schemas inside it."""
    left: list[object] = [schema]
    while left:
        part = left.pop()
        if not isinstance(part, dict):
            continue
        yield part
        for key in _OF_NAMES:
            if isinstance(inner := part.get(key), dict):
                left.extend(inner.values())
        for key in _OF_MANY:
            if isinstance(several := part.get(key), list):
                left.extend(several)
        left.extend(part[key] for key in _OF_ONE if key in part)


def _invalid(message: str) -> Invalid:
    return Invalid(f"schema: {message}", reason=Reason.INVALID_JSON, metadata={"field": "schema"})


BREAKS: Final = 8
"""Maximum messages for one edit."""
BREAK_CHARACTERS: Final = 200


class SchemaViolations:
    """Finds violations of a schema."""

    def __init__(self, declared: ContextSchema) -> None:
        self._compiled = {name: CompiledSchema(_document(schema)) for name, schema in declared.schemas.items()}

    @property
    def roots(self) -> frozenset[str]:
        """Return the names of the roots that are validated."""
        return frozenset(self._compiled)

    def of(self, root: str, value: Any) -> list[str]:
        """Return a message for each violation in a root, given as JSON value."""
        problems = self._compiled[root].problems(value, BREAKS)
        return [f"schema: /{root}{each.path}: {each.message}"[:BREAK_CHARACTERS] for each in problems]


def _document(schema: JsonValue) -> JsonObject:
    """Return a schema as a document that `CompiledSchema` reads: an object with all definitions in `$defs`."""
    root: JsonObject = schema if isinstance(schema, dict) else {"allOf": [schema]}
    older = root.get("definitions")
    every = {f"definitions/{name}": each for name, each in (older if isinstance(older, dict) else {}).items()}
    definitions = {name: _replaced(each) for name, each in {**every, **definitions_of(root)}.items()}
    document: JsonObject = {**_replaced_object(root), "$defs": definitions}
    for part in _parts(document):
        reference = part.get("$ref", ROOT)
        if isinstance(reference, str) and reference != ROOT:
            definitions.setdefault(definition_name(reference), True)
    return document


def _replaced(schema: JsonValue) -> JsonValue:
    return _replaced_object(schema) if isinstance(schema, dict) else schema


def _replaced_object(schema: JsonObject) -> JsonObject:
    kept = with_subschemas({name: each for name, each in schema.items() if name not in _IGNORED}, _replaced)
    reference = kept.get("$ref")
    if isinstance(reference, str) and reference.startswith(_DEFINITIONS):
        kept["$ref"] = f"{DEFS}definitions~1{reference[len(_DEFINITIONS) :]}"
    return kept
