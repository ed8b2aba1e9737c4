"""`append` ends early for plain appends. That ending must not overlook a field that was added later.

`tests/property/test_plain_appends.py` compares what the two endings store.
"""

from __future__ import annotations

import ast
import inspect

import pytest

from tallystick_node.core import logs
from tallystick_node.core.logs import Append
from tallystick_node.core.types import LogRecord, Mutation

NODES = [node for each in (logs._is_plain, logs._store_plain) for node in ast.walk(ast.parse(inspect.getsource(each)))]

FIELDS = {"command": set(Append.__struct_fields__), "mutation": set(Mutation._fields)}

USED_BEFORE = {
    "command": {"target", "idempotency", "expected_seq", "expected_hash", "for_run", "epoch", "schemas", "head"},
    "mutation": {"operations", "pieces", "schema_version"},
}
"""The fields that have had their whole effect before `append` chooses an ending."""


@pytest.mark.parametrize("variable", FIELDS)
def test_the_plain_ending_names_every_field(variable):
    named = {node.attr for node in NODES if isinstance(node, ast.Attribute) and ast.unparse(node.value) == variable}
    assert FIELDS[variable] - USED_BEFORE[variable] == named, "store the field, or let `_is_plain` return False for it"


def test_the_plain_ending_leaves_no_field_of_the_record_at_its_default():
    (call,) = [node for node in NODES if isinstance(node, ast.Call) and ast.unparse(node.func) == "LogRecord"]
    assert len(call.args) == len(LogRecord._fields)
