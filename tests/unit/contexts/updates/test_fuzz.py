"""A short run of `make fuzz`, and regression cases from the fuzzer."""

from __future__ import annotations

import pytest

from tests.fuzz.run import run


@pytest.mark.long
def test_hostile_updates_do_no_harm() -> None:
    report = run(20, inputs=2500)
    assert report.findings == []
    assert report.outcomes["ok"] > 100
    assert report.outcomes["MALFORMED_UPDATE"] > 1000
    assert report.outcomes["TOO_DEEP"] > 0
