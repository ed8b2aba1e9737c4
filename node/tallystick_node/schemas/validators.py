"""Validates JSON values against JSON Schemas.

- jsonschema-rs is imported with the first schema, since most nodes never need it.
- No remote references are loaded, patterns are matched by automata, and formats are not checked.
- Compiled schemas are cached by their hash; the least recently used one is removed first.
- Errors are found with a separate schema (`error_schema`), because the library collects all errors before it returns
  the first.
"""

from __future__ import annotations

import re
from collections import OrderedDict
from functools import cached_property
from itertools import islice
from typing import TYPE_CHECKING, Final, NamedTuple

import orjson

from tallystick._model.json import pointer
from tallystick.errors import Invalid
from tallystick_node.core import limits
from tallystick_node.core.json_values import JsonObject, JsonValue, canonical_json
from tallystick_node.schemas.references import ResolvedSchema, resolve_references
from tallystick_node.schemas.subschemas import DEFS, ROOT, definitions_of, target, with_subschemas

if TYPE_CHECKING:
    from jsonschema_rs import Draft202012Validator, ValidationError


DOCUMENTS_KEPT: Final = 256
"""Maximum number of cached compiled schemas."""

PROBLEMS: Final = 20
"""Maximum number of problems returned for a value."""

EXPLAINED_BYTES: Final = 256 * 1024
"""For values larger than this, only the first problem is returned."""

_EXPLAIN_COST: Final = 16 * 1024 * 1024
"""The same for values whose size, multiplied by the number of subschemas that apply to one place, is larger."""

_REGEX_BYTES: Final = 1024 * 1024
_UNFIT_PATTERN: Final = (
    "nodes can't match this pattern. It must be a valid regular expression without lookaheads, lookbehinds or "
    'backreferences, and its automaton must fit into 1 MiB. In place of (?!x), write "not": {"pattern": "x"}'
)
_MESSAGE_CHARS: Final = 300

_ALTERNATIVES: Final = ("anyOf", "oneOf")
_UNEVALUATED: Final = ("unevaluatedItems", "unevaluatedProperties")

_MANY: Final = 2 * limits.SCHEMA_APPLIED
"""From this number of subschemas that apply to one place, errors have no exact location."""

_SAME: Final = ("allOf", "then", "else", "dependentSchemas", "dependencies")
_MEMBERS: Final = ("properties", "additionalProperties", "prefixItems", "items")
_NAMED: Final = frozenset(("properties", "patternProperties", "dependentSchemas", "dependencies"))

_WHOLE: Final = re.compile(f"{re.escape(DEFS)}told_*")
"""Reference to the document in its error schema."""

_WORDS: Final = {
    "anyOf": "the value is not valid under any of the schemas listed in the 'anyOf' keyword",
    "oneOf": "the value is not valid under exactly one of the schemas listed in the 'oneOf' keyword",
}


class Problem(NamedTuple):
    """Why a value is invalid or a schema is incompatible: JSON Pointer, keyword and message."""

    path: str
    rule: str
    message: str


_NO_PLACE: Final = Problem(
    "", "$dynamicRef", "the value is not valid; a $dynamicRef with several targets prevents a more exact location"
)


class Validators:
    """Validates values, and caches compiled schemas."""

    def __init__(self) -> None:
        self._compiled: OrderedDict[bytes, CompiledSchema] = OrderedDict()

    def problem(self, document: bytes, hash_: bytes, value: JsonValue) -> Problem | None:
        """Return the first problem of a value, or None if it is valid."""
        return self._compiled_of(document, hash_).problem(value)

    def problems(self, document: bytes, hash_: bytes, value: JsonValue) -> list[Problem]:
        """Return up to `PROBLEMS` problems of a value."""
        return self._compiled_of(document, hash_).problems(value, PROBLEMS)

    def _compiled_of(self, document: bytes, hash_: bytes) -> CompiledSchema:
        found = self._compiled.get(hash_)
        if found is None:
            found = self._compiled[hash_] = CompiledSchema(orjson.loads(document))
            if len(self._compiled) > DOCUMENTS_KEPT:
                self._compiled.popitem(last=False)
        self._compiled.move_to_end(hash_)
        return found


class CompiledSchema:
    """A compiled schema document. Its error schema is compiled when it is first needed.

    Raises:
        Invalid: as `compile_document`.
    """

    def __init__(self, root: JsonObject) -> None:
        self._root = root
        self._checks = compile_document(root)

    def problem(self, value: JsonValue) -> Problem | None:
        """Return the first problem of a value, or None if it is valid."""
        if self._checks.is_valid(value):
            return None
        return _first(self._explainer, value) if self._resolved.is_exact else _NO_PLACE

    def problems(self, value: JsonValue, limit: int) -> list[Problem]:
        """Return up to `limit` problems of a value, but only the first of a large one."""
        first = self.problem(value)
        if first is None or first is _NO_PLACE:
            return [] if first is None else [first]
        size_bytes = len(canonical_json(value))
        if size_bytes > EXPLAINED_BYTES or size_bytes * self._applied > _EXPLAIN_COST:
            return [first]
        return [_problem(error) for error in islice(self._explainer.iter_errors(value), limit)]

    @cached_property
    def _resolved(self) -> ResolvedSchema:
        return resolve_references(self._root)

    @cached_property
    def _error_schema(self) -> JsonObject:
        return error_schema(self._resolved.document)

    @cached_property
    def _applied(self) -> int:
        return _count_applied(self._error_schema)

    @cached_property
    def _explainer(self) -> Draft202012Validator:
        return compile_document(self._error_schema)


def compile_document(root: JsonObject) -> Draft202012Validator:
    """Return the validator of a schema document.

    Raises:
        Invalid: it is not a JSON Schema, or it has a pattern that automata cannot match.
    """
    from jsonschema_rs import Draft202012Validator, RegexOptions, ValidationError

    options = RegexOptions(size_limit=_REGEX_BYTES, dfa_size_limit=_REGEX_BYTES)
    try:
        return Draft202012Validator(root, validate_formats=False, offline=True, pattern_options=options)
    except ValidationError as error:
        path = pointer(*error.instance_path)
        problem = _UNFIT_PATTERN if getattr(error.kind, "format", "") == "regex" else _short(error.message)
        raise Invalid(f"document at {path or '/'}: {problem}", metadata={"field": "document", "path": path}) from error


def _first(explainer: Draft202012Validator, value: JsonValue) -> Problem:
    from jsonschema_rs import ValidationError

    try:
        explainer.validate(value)
    except ValidationError as error:
        return _problem(error)
    return Problem("", "schema", "the value is not valid")  # unreachable, since both schemas accept the same values


def _problem(error: ValidationError) -> Problem:
    path = pointer(*error.instance_path)
    rule, why = error.kind.name, error.message
    if rule == "not":
        rule, why = _explain_not(getattr(error.kind, "schema", None)) or (rule, why)
    return Problem(path, rule, _short(why))


def _short(message: str) -> str:
    return message if len(message) <= _MESSAGE_CHARS else f"{message[:_MESSAGE_CHARS]}..."


def error_schema(root: JsonObject) -> JsonObject:
    """Return the error schema of a valid document.

    For a value that matches no alternative of `anyOf` or `oneOf`, the library collects the errors of every alternative,
    also of nested ones. With a recursive schema, the time doubles with each level of the value. Checking only whether a
    value is valid is fast. So alternatives are wrapped in two `not`, for which the library reports a single error.

    Subschemas of `allOf` that apply to the same members double the time in the same way. A schema in which too many
    apply to one place of a nested value is wrapped as a whole.

    Schemas inside `not` keep all their keywords, because the rules for unevaluated members depend on them. For the same
    reason, a schema with such rules is wrapped as a whole.
    """
    telling = _ErrorSchemaBuilder(root)
    document = telling.document()
    return document if _count_applied(document) < _MANY else {"$defs": document["$defs"], **_not_not(telling.whole)}


def _count_applied(document: JsonObject) -> int:
    """Return how many subschemas the search for errors applies to one place of a value, or `_MANY` if there are more.

    Values nest up to `JSON_DEPTH`. Subschemas that are only checked, such as those of `not`, do not count.
    """
    schemas: dict[int, _Subschemas] = {}
    seen: set[int] = set()
    left = [document]
    while left:
        try:
            _collect(document, left.pop(), schemas, seen, left)
        except RecursionError:
            return _MANY
    above = dict.fromkeys(schemas, 0)
    most = 0
    for is_below in (False, *(True,) * limits.JSON_DEPTH):
        counts: dict[int, int] = {}
        for key, (same, members) in schemas.items():  # `_MANY` if a schema applies itself to the same value
            count = sum(counts.get(each, _MANY) for each in same)
            count += sum(max(above[each] for each in group) for group in members) if is_below else 1
            counts[key] = min(count, _MANY)
        if counts == above:
            break
        above = counts
        most = max(most, counts[id(document)])
    return most


class _Subschemas(NamedTuple):
    """Subschemas that apply to the same value, and groups of which at most one applies to each member."""

    same: list[int]
    members: list[list[int]]


def _collect(
    document: JsonObject, schema: JsonObject, found: dict[int, _Subschemas], seen: set[int], left: list[JsonObject]
) -> None:
    """Add a schema to `found`, after those that apply to the same value, and to `left` those of members."""
    if id(schema) in seen:
        return
    seen.add(id(schema))
    same = [each for keyword in _SAME for each in _values(schema, keyword)]
    reference = schema.get("$ref")
    if isinstance(reference, str) and isinstance(referred := target(document, reference), dict):
        same.append(referred)
    for each in same:
        _collect(document, each, found, seen, left)
    members = [[each for keyword in _MEMBERS for each in _values(schema, keyword)]]
    members += [[each] for each in _values(schema, "patternProperties")]
    left.extend(each for group in members for each in group)
    found[id(schema)] = _Subschemas(
        [id(each) for each in same], [[id(each) for each in group] for group in members if group]
    )


def _values(schema: JsonObject, keyword: str) -> list[JsonObject]:
    """Return the subschemas of a keyword that has one, a list of them, or an object, without `true` and `false`."""
    found = schema.get(keyword)
    if keyword in _NAMED and isinstance(found, dict):
        found = list(found.values())
    return [each for each in (found if isinstance(found, list) else [found]) if isinstance(each, dict)]


def _explain_not(schema: JsonValue) -> tuple[str, str] | None:
    """Return keyword and message for an error of a `not` that this module added, or None for other schemas."""
    inner = schema.get("not") if isinstance(schema, dict) else None
    if not isinstance(inner, dict):
        return None
    if inner.keys() == {"$ref"} and _WHOLE.fullmatch(str(inner["$ref"])):
        return "schema", "the value is not valid; the schema applies too many subschemas to find the exact location"
    for keyword in (*_UNEVALUATED, *_ALTERNATIVES):
        if keyword in inner:
            return keyword, _WORDS.get(keyword, f"the value is not valid; '{keyword}' prevents a more exact location")
    return None


class _ErrorSchemaBuilder:
    def __init__(self, root: JsonObject) -> None:
        self._root = root
        self._definitions = definitions_of(root)
        self._prefix = "told"  # no definition of the document starts with it
        while any(name.startswith(self._prefix) for name in self._definitions):
            self._prefix += "_"
        self.whole: JsonObject = {"$ref": f"{DEFS}{self._prefix}"}

    def document(self) -> JsonObject:
        rewritten = {f"{self._prefix}.{name}": self._rewrite(each) for name, each in self._definitions.items()}
        kept = {name: self._kept(each) for name, each in self._definitions.items()}
        return {
            **self._rewrite_object(self._root),
            "$defs": {**kept, **rewritten, self._prefix: self._kept({**self._root, "$defs": {}})},
        }

    def _rewrite(self, schema: JsonValue) -> JsonValue:
        return self._rewrite_object(schema) if isinstance(schema, dict) else schema

    def _rewrite_object(self, schema: JsonObject) -> JsonObject:
        if any(keyword in schema for keyword in _UNEVALUATED):
            return _not_not(self._kept(schema))
        alternatives = {name: schema[name] for name in _ALTERNATIVES if name in schema}
        rewritten = with_subschemas({name: schema[name] for name in schema if name not in alternatives}, self._rewrite)
        reference = rewritten.get("$ref")
        if isinstance(reference, str) and reference != ROOT:
            rewritten["$ref"] = f"{DEFS}{self._prefix}.{reference[len(DEFS) :]}"
        if alternatives:
            all_of = rewritten.get("allOf")
            each = [_not_not(self._kept({name: schemas})) for name, schemas in alternatives.items()]
            rewritten["allOf"] = [*(all_of if isinstance(all_of, list) else ()), *each]
        return rewritten

    def _kept(self, schema: JsonValue) -> JsonValue:
        """Return the schema unchanged, except that references to the whole document use its new name."""
        if not isinstance(schema, dict):
            return schema
        kept = with_subschemas(schema, self._kept)
        return {**kept, **self.whole} if kept.get("$ref") == ROOT else kept


def _not_not(schema: JsonValue) -> JsonObject:
    return {"not": {"not": schema}}
