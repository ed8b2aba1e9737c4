"""The durations of syncs, and the thread on which they run."""

from __future__ import annotations

import threading

import pytest

from tallystick_node.consensus.limits import FAST_SYNC_S
from tallystick_node.consensus.sync_thread import SyncThread, TimedSyncs


async def test_a_sync_shows_while_it_runs_and_is_counted_at_its_end() -> None:
    now_s, ages_s = 100.0, []

    def sync() -> None:
        nonlocal now_s
        now_s += 0.25
        ages_s.append(syncs.running_s)

    with TimedSyncs(SyncThread, lambda: now_s) as syncs:
        await syncs.run(sync)
        await syncs.run(lambda: None)
    buckets = dict(syncs.buckets())
    assert [buckets[bound] for bound in ("0.0005", "0.1", "0.25", "+Inf")] == [1, 1, 2, 2]
    assert (ages_s, syncs.running_s, syncs.total_s) == ([0.25], 0, 0.25)


async def test_syncs_run_on_the_loop_only_while_the_disk_is_fast() -> None:
    now_s, threads = 100.0, []

    async def runs_on_loop(duration_s: float, *, may_block: bool = True) -> bool:
        def sync() -> None:
            nonlocal now_s
            now_s += duration_s
            threads.append(threading.current_thread())

        await syncs.run(sync, may_block=may_block)
        return threads[-1] is threading.current_thread()

    fast_s, slow_s = FAST_SYNC_S / 4, FAST_SYNC_S * 10
    with SyncThread(lambda: now_s) as syncs:
        assert [await runs_on_loop(fast_s) for _ in range(3)] == [False, True, True]
        assert not await runs_on_loop(fast_s, may_block=False)
        assert [await runs_on_loop(slow_s) for _ in range(3)] == [True, False, False]
        recovery = [await runs_on_loop(fast_s) for _ in range(30)]
        assert (recovery[0], recovery[-1]) == (False, True)


async def test_the_error_of_a_sync_on_the_loop_reaches_its_caller() -> None:
    with SyncThread(lambda: 0.0) as syncs:
        await syncs.run(lambda: None)
        failed = syncs.run(lambda: [][0], may_block=True)
        assert failed.done()
        with pytest.raises(IndexError):
            await failed
