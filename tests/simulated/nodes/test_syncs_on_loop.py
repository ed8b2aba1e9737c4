"""The only member of a cluster keeps all guarantees when it syncs on its event loop."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable

import pytest

from tallystick_node.sim.host import SimMachine, SimSyncer
from tests.seeds.seed import Plan, SeedPassed, run_seed

KINDS = ("kill", "power_cut", "blackout", "slow_disk", "full_disk")


@pytest.mark.slow
@pytest.mark.parametrize("seed", [1, 2, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(3, 40))])
def test_no_acknowledged_write_is_lost(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    on_loop: Counter[bool] = Counter()
    run = SimSyncer.run

    def counting(syncer: SimSyncer, job: Callable[[], None], *, may_block: bool = False) -> asyncio.Future[None]:
        future = run(syncer, job, may_block=may_block)
        on_loop[future.done()] += 1
        return future

    monkeypatch.setattr(SimSyncer, "run", counting)
    monkeypatch.setattr(SimMachine, "syncs_on_loop", True)
    outcome = run_seed(Plan(seed, nodes=1, seconds=6.0, kinds=KINDS, basic=True))
    assert isinstance(outcome, SeedPassed), outcome
    assert on_loop[True] > 10
