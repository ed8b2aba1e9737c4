"""The durations of syncs."""

from __future__ import annotations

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
