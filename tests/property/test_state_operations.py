"""In-place state operations track the exact size, and a rollback restores the exact old value."""

from __future__ import annotations

import copy

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tallystick.errors import Refused
from tallystick_node.core.editable_state import EditableState
from tallystick_node.core.json_values import (
    JsonValue,
    canonical_json,
    format_pointer,
    json_size,
    parse_json,
    parse_pointer,
)
from tallystick_node.core.operations import apply_operation
from tallystick_node.core.types import Operation
from tests.property.examples import share_of
from tests.property.test_state_database import VALUES, operations


@pytest.mark.slow
@given(VALUES, st.lists(operations(), max_size=12))
@settings(max_examples=share_of(400), deadline=None)
def test_rollback_restores_value_and_size(root: JsonValue, changes: list[Operation]) -> None:
    before = copy.deepcopy(root)
    document = EditableState(root, json_size(root))
    for operation in changes:
        try:
            apply_operation(document, operation)
        except Refused:
            continue
        assert document.size_bytes == json_size(document.root)
    document.rollback()
    assert canonical_json(document.root) == canonical_json(before)
    assert document.size_bytes == json_size(before)


@pytest.mark.slow
@given(VALUES, operations())
@settings(max_examples=share_of(200), deadline=None)
def test_a_document_shares_nothing_with_the_operation(root: JsonValue, operation: Operation) -> None:
    documents = [EditableState(copy.deepcopy(root), json_size(root)) for _ in range(2)]
    for document in documents:
        try:
            apply_operation(document, operation)
        except Refused:
            return
    left, right = (_containers(document.root) for document in documents)
    assert not left & right


def _containers(value: JsonValue) -> set[int]:
    if isinstance(value, dict):
        return {id(value)}.union(*[_containers(item) for item in value.values()])
    if isinstance(value, list):
        return {id(value)}.union(*[_containers(item) for item in value])
    return set()


@pytest.mark.slow
@given(st.lists(st.text("~/01-aé", max_size=4), max_size=5))
def test_pointers_round_trip(tokens: list[str]) -> None:
    assert parse_pointer(format_pointer(tuple(tokens))) == tuple(tokens)


@pytest.mark.slow
@given(VALUES)
def test_canonical_json_round_trips(value: JsonValue) -> None:
    text = canonical_json(value)
    assert canonical_json(parse_json(text)) == text
