"""A value in a thread names the module that its class had when it was stored."""

import ormsgpack
import pytest
from langgraph.checkpoint.serde.jsonplus import EXT_CONSTRUCTOR_KW_ARGS, JsonPlusSerializer

import tallystick.integrations.langgraph.saver.saver  # noqa: F401 - It makes the former modules known.
from tallystick.steps import Happened, StepError


@pytest.mark.parametrize(
    ("fields", "expected"),
    [({"result": 1}, Happened(1)), ({"type": "Bad", "message": "no"}, StepError("Bad", "no"))],
)
def test_a_value_of_version_0_2_gets_its_class(fields, expected):
    name = ("tallystick.steps.values", type(expected).__name__)
    stored = ormsgpack.packb(ormsgpack.Ext(EXT_CONSTRUCTOR_KW_ARGS, ormsgpack.packb((*name, fields))))
    assert JsonPlusSerializer(allowed_msgpack_modules=[name]).loads_typed(("msgpack", stored)) == expected
