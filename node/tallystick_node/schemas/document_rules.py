"""Rules for schema documents: JSON Schema 2020-12 without remote references and with bounded validation time.

- References lead to places in the document or to meta-schemas of 2020-12, so a document means the same everywhere.
- Recursive references must descend into the value, and at most `SCHEMA_APPLIED` subschemas may apply to one value.
- `format` and unknown keywords are allowed, but not checked.
"""

from __future__ import annotations

from typing import Final

from tallystick_node.core import limits
from tallystick_node.core.checks import check_bytes
from tallystick_node.core.json_values import JsonObject, JsonValue, canonical_json, parse_json
from tallystick_node.schemas.references import invalid, resolve_references
from tallystick_node.schemas.subschemas import in_place, location, subschemas, target

DIALECT: Final = "https://json-schema.org/draft/2020-12/schema"

_OLDER: Final = ("$recursiveRef", "$recursiveAnchor")


def validate_document(text: bytes) -> bytes:
    """Return a valid schema document as canonical JSON.

    Raises:
        Invalid: the document breaks a rule; `metadata["path"]` is the place.
    """
    check_bytes("document", text, 4 * limits.SCHEMA_DOCUMENT_BYTES)
    root = parse_json(text, "document")
    if not isinstance(root, dict):
        raise invalid("", "a schema must be a JSON object")
    _check_dialect("", root)
    document = canonical_json(root)
    check_bytes("document", document, limits.SCHEMA_DOCUMENT_BYTES)
    _check_all(root)
    return document


def _check_all(root: JsonObject) -> None:
    """Check all subschemas, and how many of them apply to one value."""
    for path, schema in subschemas(root):
        _check_one(path, schema)
    resolved = resolve_references(root).document
    counted: dict[int, int] = {}
    for path, schema in subschemas(resolved):
        _count(resolved, path, schema, counted, set())


def _check_one(path: str, schema: JsonObject) -> None:
    for keyword in _OLDER:
        if keyword in schema:
            raise invalid(f"{path}/{keyword}", f"{keyword} is not part of {DIALECT}: use $dynamicRef")
    if "$id" in schema:
        _check_dialect(path, schema)
    patterns = [schema["pattern"]] if "pattern" in schema else []
    named = schema.get("patternProperties")
    for pattern in [*patterns, *(named if isinstance(named, dict) else ())]:
        if isinstance(pattern, str) and len(pattern) > limits.SCHEMA_PATTERN_CHARS:
            raise invalid(path, f"a pattern can have at most {limits.SCHEMA_PATTERN_CHARS} characters")


def _check_dialect(path: str, schema: JsonObject) -> None:
    if schema.get("$schema", DIALECT) not in (DIALECT, f"{DIALECT}#"):
        raise invalid(f"{path}/$schema", f"only {DIALECT} is supported")


def _count(root: JsonObject, path: str, schema: JsonValue, counted: dict[int, int], open_: set[int]) -> int:
    """Return how many subschemas apply together with this one, including itself."""
    if not isinstance(schema, dict):
        return 1
    if id(schema) in counted:
        return counted[id(schema)]
    if id(schema) in open_:
        raise invalid(path, "references form an infinite loop")
    if len(open_) >= limits.SCHEMA_IN_PLACE_DEPTH:
        raise invalid(path, f"more than {limits.SCHEMA_IN_PLACE_DEPTH} nested subschemas apply to one value")
    open_.add(id(schema))
    count = 1 + sum(_count(root, at, each, counted, open_) for at, each in in_place(path, schema))
    reference = schema.get("$ref")
    if isinstance(reference, str):
        count += _count(root, location(reference), target(root, reference), counted, open_)
    open_.remove(id(schema))
    if count > limits.SCHEMA_APPLIED:
        raise invalid(path, f"more than {limits.SCHEMA_APPLIED} subschemas apply to one value")
    counted[id(schema)] = count
    return count
