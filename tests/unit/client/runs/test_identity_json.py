"""The JSON that identifies calls and runs is that of 0.3.0. Otherwise open runs would repeat their steps.

Release 0.3.0 has written the recorded file, so never write it again with later code. For each sample, it has the JSON
as a step's argument, as a run's arguments, and as a step's argument after another step has returned it.
"""

from __future__ import annotations

from pathlib import Path

import pytest

from tallystick._model.json import encode
from tallystick._model.serialize import argument_json, to_json
from tallystick.workflows.decorator import stored_call
from tests.support.typed_values import SAMPLES, types_of

LINES = (Path(__file__).parents[3] / "recorded/values/identities-0.3.0.txt").read_bytes().splitlines()
RECORDED = {name.decode(): texts for name, *texts in (line.split(b"\t") for line in LINES)}
FALSIFIED = {"validator", "alias"}
"""0.3.0 returned another number than the step had, so it made the next call with that number."""


@pytest.mark.parametrize("name", SAMPLES)
def test_identities_are_those_of_the_release(name):
    (wanted, value), (of_step, of_run, passed_on) = SAMPLES[name], RECORDED[name]
    assert encode(argument_json(value)) == of_step
    assert encode(stored_call("w", [value], {"z": 1, "a": 2})[1].identity) == of_run

    types = types_of(wanted)
    stored_then, stored_now = to_json(value), types.result_json(value)
    assert encode(argument_json(types.convert("return", stored_then))) == passed_on
    if name == "no annotation":  # It is refused today.
        return
    assert encode(argument_json(types.convert("return", stored_now))) == (of_step if name in FALSIFIED else passed_on)


def test_a_time_in_the_repeated_hour_keeps_its_zone():
    wanted, value = SAMPLES["repeated hour"]
    types = types_of(wanted)
    assert repr(types.convert("return", types.result_json(value))) == repr(value)
