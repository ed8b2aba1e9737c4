from __future__ import annotations

from collections import Counter

import pytest

from tallystick.runs.pitfalls import warn_once
from tallystick_node.api.call_dispatch import CallDispatch
from tests.simulated.workflows.harness import happened
from tests.simulated.workflows.versions import world


@pytest.fixture(autouse=True)
def _nothing_has_happened():
    happened.clear()
    warn_once.cache_clear()
    world.is_deployed, world.keys = False, set()


@pytest.fixture
def called(monkeypatch):
    """Counts the calls that reach the nodes, by method. "resumed" counts the further messages of shared streams."""
    counts, start = Counter(), CallDispatch.start

    def counting(dispatch, message):
        counts.update([call.method.rpartition("/")[2] for call in message.calls], resumed=len(message.resumed))
        start(dispatch, message)

    monkeypatch.setattr(CallDispatch, "start", counting)
    return counts
