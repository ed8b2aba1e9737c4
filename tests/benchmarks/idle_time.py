"""CPU time of an hour in the simulation, with and without skipping: `python -m tests.benchmarks.idle_time`."""

from __future__ import annotations

import time

from tallystick.testing import SimCluster

HOUR_S = 3600.0


async def idle_hour(cluster: SimCluster) -> None:
    await cluster.sleep(HOUR_S)


async def idle_month(cluster: SimCluster) -> None:
    await cluster.sleep(30 * 24 * HOUR_S)


async def lease_of_an_hour_expires(cluster: SimCluster) -> None:
    began_s = cluster.now_s
    async with cluster.connect() as holder, cluster.connect() as waiter:
        lease = await holder.agent("worker").lease(ttl_s=HOUR_S).__aenter__()
        lease._keeping.cancel()  # as if its program had died
        await lease._keeping.ended()
        async with waiter.agent("worker").lease(wait_s=2 * HOUR_S):
            assert HOUR_S < cluster.now_s - began_s < HOUR_S + 1


def cpu_s(scenario, *, skip_idle: bool) -> float:
    """Seconds of CPU for the scenario on three nodes, without their start."""
    with SimCluster(nodes=3, seed=1, skip_idle=skip_idle) as cluster:
        cluster.run(SimCluster.wait_for_leader)
        began_s = time.process_time()
        cluster.run(scenario, within_s=1000 * HOUR_S)
        return time.process_time() - began_s


def main() -> None:
    for scenario in (idle_hour, lease_of_an_hour_expires, idle_month):
        print(f"{scenario.__name__}: {cpu_s(scenario, skip_idle=True):.2f} s of CPU", flush=True)
    for scenario in (idle_hour, lease_of_an_hour_expires):
        print(f"{scenario.__name__}, skip_idle=False: {cpu_s(scenario, skip_idle=False):.1f} s of CPU", flush=True)


if __name__ == "__main__":
    main()
