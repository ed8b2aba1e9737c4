"""`fault_lists`: a strategy of Hypothesis, which is imported only when it is called."""

from __future__ import annotations

import math
import random
from collections.abc import Collection, Sequence
from typing import TYPE_CHECKING

from tallystick.testing.fault import Fault
from tallystick.testing.nemesis import Draw, Nemesis, draws_of, in_order

if TYPE_CHECKING:
    from hypothesis.strategies import SearchStrategy


def fault_lists(
    nodes: Sequence[str] = ("a", "b", "c"),
    *,
    kinds: Collection[str] | None = None,
    seconds: float = 2.0,
    max_draws: int = 5,
) -> SearchStrategy[list[Fault]]:
    """Return a strategy for lists of faults, which shrink to fewer and earlier ones.

    Example:
        @settings(deadline=None)
        @given(fault_lists())
        def test_trip(plan):
            replay(scenario, plan)

    Args:
        nodes: names of the cluster's nodes.
        kinds: as in `faults`.
        seconds: draws are within this time; take the time that the block needs without faults.
        max_draws: maximum number of draws. One can give several faults, such as cuts of both directions.

    Raises:
        ImportError: Hypothesis is not installed.
        ValueError: an unknown kind, no node, or `seconds` isn't positive.
    """
    try:
        from hypothesis import strategies
    except ModuleNotFoundError as error:
        raise ImportError("fault_lists needs Hypothesis: pip install hypothesis") from error
    if not nodes or not 0 < seconds < math.inf:
        raise ValueError("fault_lists needs the names of the nodes, and a positive number of seconds")

    def drawn(draw: Draw, at_ms: int, seed: int) -> list[Fault]:
        nemesis = Nemesis(random.Random(seed), nodes)
        draw(nemesis, at_ms / 1000)
        return nemesis.faults

    draws = strategies.sampled_from(draws_of(kinds))
    one = strategies.builds(drawn, draws, strategies.integers(0, int(seconds * 1000)), strategies.integers(0, 255))
    return strategies.lists(one, max_size=max_draws).map(lambda lists: in_order([f for each in lists for f in each]))
