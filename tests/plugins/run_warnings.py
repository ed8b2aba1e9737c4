"""The fixture `run_warnings`: what runs have warned about in this test."""

import pytest

from tallystick.runs import pitfalls, step_function


@pytest.fixture
def run_warnings(caplog, monkeypatch):
    """Returns a function that lists the warnings. A process logs each one once, so the test starts afresh."""
    pitfalls.warn_once.cache_clear()
    monkeypatch.setattr(step_function, "_names", {})
    return lambda: [each.getMessage() for each in caplog.records if each.name == pitfalls.__name__]
