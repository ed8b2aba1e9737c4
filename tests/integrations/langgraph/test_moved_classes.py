"""A value in a thread names the module that its class had when it was stored."""

from dataclasses import asdict

import ormsgpack
import pytest
from langgraph.checkpoint.serde.jsonplus import EXT_CONSTRUCTOR_KW_ARGS, JsonPlusSerializer

import tallystick.integrations.langgraph.saver.saver  # noqa: F401 - It makes the former modules known.
from tallystick import TLS
from tallystick._model.divergence import Divergence
from tallystick.steps import Happened, StepError


@pytest.mark.parametrize(
    ("module", "expected"),
    [
        ("tallystick.steps.values", Happened(1)),
        ("tallystick.steps.values", StepError("Bad", "no")),
        ("tallystick.runs.changes.divergence", Divergence("missed_turn", "Choose `repeat`.", "tool/pay", arguments=[])),
        ("tallystick._rpc.tls", TLS("ca.pem")),
    ],
)
def test_a_value_of_an_earlier_release_gets_its_class(module, expected):
    name, fields = (module, type(expected).__name__), asdict(expected)
    stored = ormsgpack.packb(ormsgpack.Ext(EXT_CONSTRUCTOR_KW_ARGS, ormsgpack.packb((*name, fields))))
    assert JsonPlusSerializer(allowed_msgpack_modules=[name]).loads_typed(("msgpack", stored)) == expected
