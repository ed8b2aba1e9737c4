import json

import pytest

from tallystick.runs.errors.tracebacks import described


def test_a_check_names_the_line_of_the_program_rather_than_that_of_a_library():
    with pytest.raises(json.JSONDecodeError) as raised:
        json.loads("{")
    assert described(raised.value) == f"JSONDecodeError at {__file__}:{raised.tb.tb_lineno}"
