"""The client applies operations offline with the same results as the node."""

from __future__ import annotations

import copy

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tallystick import Mutation
from tallystick._model.log import Operation as ClientOperation
from tallystick._model.log import OperationKind as ClientKind
from tallystick.errors import Refused
from tallystick.outbox.apply_operations import apply
from tallystick_node.core.editable_state import EditableState
from tallystick_node.core.json_values import JsonValue, canonical_json, format_pointer, json_size
from tallystick_node.core.operations import apply_operation
from tallystick_node.core.types import Operation
from tests.property.test_state_database import VALUES, operations


def as_client(operation: Operation) -> ClientOperation:
    return ClientOperation(ClientKind(operation.kind.name.lower()), format_pointer(operation.tokens), operation.value)


@pytest.mark.long
@given(VALUES, st.lists(operations(), min_size=1, max_size=8))
@settings(max_examples=1500, deadline=None)
def test_the_client_and_the_node_agree(root: JsonValue, changes: list[Operation]) -> None:
    document = EditableState(copy.deepcopy(root), json_size(root))
    state = copy.deepcopy(root)
    for operation in changes:
        before = canonical_json(state)
        try:
            apply_operation(document, operation)
            document.commit()
            refused = False
        except Refused:
            document.rollback()
            refused = True
        try:
            after = apply(state, [Mutation.of(as_client(operation))])
        except Refused:
            assert refused, f"the node takes {operation}"
            continue
        assert not refused, f"the node refuses {operation}"
        assert canonical_json(state) == before, "the state before was changed"
        assert canonical_json(after) == canonical_json(document.root)
        state = after
