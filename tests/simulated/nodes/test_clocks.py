"""Wrong clocks in the simulation: times of writes stay true, and nothing is removed before its age."""

from __future__ import annotations

import pytest

from tests.seeds.clocks import run_clocks


@pytest.mark.long(keep=1)
@pytest.mark.slow
@pytest.mark.parametrize(("seed", "nodes"), [(1, 3), (2, 3), (3, 5), (4, 1), (5, 2)])
def test_wrong_clocks_remove_nothing_and_date_nothing_wrongly(seed: int, nodes: int) -> None:
    run_clocks(seed, nodes)
