"""Schemas with `$id`, `$anchor`, `$dynamicRef`, and references to any place inside."""

from __future__ import annotations

import hashlib
from pathlib import Path
from typing import Any, cast

import orjson
import pytest

from tallystick.errors import Invalid
from tallystick_node.core import limits
from tallystick_node.core.json_values import JsonObject, JsonValue
from tallystick_node.schemas.compatibility import incompatibilities
from tallystick_node.schemas.document_rules import validate_document
from tallystick_node.schemas.references import resolve_references
from tallystick_node.schemas.validators import CompiledSchema, Validators

SUITE = Path(__file__).with_name("json_schema_test_suite") / "draft2020-12.jsonl"
"""The required tests of github.com/json-schema-org/JSON-Schema-Test-Suite for draft 2020-12."""

ORDER: JsonObject = {
    "$id": "https://shop.example/schemas/order",
    "properties": {
        "ship_to": {"type": "object", "required": ["city"]},
        "bill_to": {"$ref": "#/properties/ship_to"},
        "from": {"$ref": "#city"},
        "price": {"$ref": "money#/$defs/currency"},
        "parts": {"items": {"$ref": "/schemas/order"}},
    },
    "$defs": {
        "city": {"$anchor": "city", "type": "string"},
        "money": {"$id": "money", "$defs": {"currency": {"enum": ["EUR", "USD"]}}},
    },
}


def admitted(document: JsonValue) -> JsonObject:
    return cast("JsonObject", orjson.loads(validate_document(orjson.dumps(document))))


def is_admitted(document: JsonObject) -> bool:
    """Return whether a schema is accepted. If not, the refusal names a reference or the dialect."""
    try:
        admitted(document)
    except Invalid as error:
        return not error.metadata["path"].endswith(("/$ref", "/$schema"))
    return True


@pytest.mark.slow
def test_the_json_schema_test_suite_is_judged_right() -> None:
    """Each case is judged right, or needs a schema from the network and is refused with the place of the reference."""
    judged = refused = 0
    for line in SUITE.read_bytes().splitlines():
        group = orjson.loads(line)
        schema = group["schema"] if isinstance(group["schema"], dict) else {"allOf": [group["schema"]]}
        if b"localhost:1234" in line and not is_admitted(schema):
            refused += len(group["tests"])
            continue
        documents = [admitted(schema)]
        resolved = resolve_references(schema)
        if resolved.is_exact:
            documents.append(resolved.document)
        for value, is_valid in group["tests"]:
            for document in documents:
                assert (CompiledSchema(document).problem(value) is None) == is_valid, (line, value)
            judged += 1
    assert (judged, refused) == (1250, 49)


@pytest.mark.parametrize(
    ("value", "path", "rule"),
    [
        ({"bill_to": {}}, "/bill_to", "required"),
        ({"from": 1}, "/from", "type"),
        ({"price": "GBP"}, "/price", "enum"),
        ({"parts": [{"parts": [{"from": 1}]}]}, "/parts/0/parts/0/from", "type"),
    ],
)
def test_problems_behind_references_have_their_place(value: JsonValue, path: str, rule: str) -> None:
    problem = CompiledSchema(admitted(ORDER)).problem(value)
    assert problem is not None
    assert (problem.path, problem.rule) == (path, rule)


def test_a_value_that_fits_no_target_of_a_dynamic_reference_is_refused() -> None:
    checks = Validators()
    document = orjson.dumps(
        admitted({"properties": {"schema": {"$ref": "https://json-schema.org/draft/2020-12/schema"}}})
    )
    hash_ = hashlib.sha256(document).digest()
    assert checks.problem(document, hash_, {"schema": {"items": {"type": "string"}}}) is None
    problem = checks.problem(document, hash_, {"schema": {"items": {"type": "text"}}})
    assert problem is not None
    assert problem.rule == "$dynamicRef"
    assert checks.problems(document, hash_, {"schema": {"items": {"type": "text"}}}) == [problem]


def test_versions_with_references_are_compared() -> None:
    def changed(place: str, **keywords: Any) -> JsonObject:
        document = orjson.loads(orjson.dumps(ORDER))
        part = document
        for name in place.split("/"):
            part = part[name]
        part.update(keywords)
        return admitted(document)

    old = admitted(ORDER)
    assert incompatibilities(old, old) == []
    assert incompatibilities(old, changed("properties/ship_to", title="address")) == []
    assert incompatibilities(old, changed("$defs/money/$defs/currency", enum=["EUR", "USD", "GBP"])) == []
    problems = incompatibilities(old, changed("properties/ship_to", required=["city", "zip"]))
    assert {(each.path, each.rule) for each in problems} == {("/properties/ship_to", "required")}
    assert [each.rule for each in incompatibilities(old, changed("$defs/city", maxLength=3))] == ["maxLength"]
    dynamic = admitted({"items": {"$ref": "https://json-schema.org/draft/2020-12/schema"}})
    assert incompatibilities(dynamic, dynamic) == []
    assert [each.rule for each in incompatibilities(dynamic, {**dynamic, "title": "schemas"})] == ["$dynamicRef"]


def test_targets_of_references_have_a_limit() -> None:
    """Each place inside is a target of its own: 100 copies of nearly the whole schema."""
    inner: JsonObject = {"title": "t" * 40_000}
    for _ in range(40):
        inner = {"items": inner}
    places: JsonObject = {str(depth): {"$ref": "#/properties/a" + "/items" * depth} for depth in range(40)}
    with pytest.raises(Invalid, match=f"more than {limits.SCHEMA_REFERRED_BYTES} bytes"):
        admitted({"properties": {"a": inner, **places}})
