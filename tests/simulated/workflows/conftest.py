from __future__ import annotations

import pytest

from tests.simulated.workflows.harness import happened


@pytest.fixture(autouse=True)
def _nothing_has_happened():
    happened.clear()
