"""`faults` on real nodes, with and without an event loop."""

import asyncio
import contextlib

import pytest

from tallystick import Unavailable, Undecided, ops
from tallystick.testing import Fault, LocalCluster, eventually, faults


@pytest.mark.long
async def test_every_kind_begins_beside_an_agent_and_ends_with_the_block():
    first = [
        Fault("pause", "leader", at_s=0, for_s=0.2),
        Fault("partition", ["a", "clients"], at_s=0, for_s=0.2),
        Fault("cut", "b", "clients", at_s=0, for_s=0.2),
        Fault("drop", "a", "b", at_s=0),
        Fault("delay", "a", "c", 0.02, at_s=0),
        Fault("lose", "c", "a", 0.1, at_s=0),
        Fault("fail_next", 2, after_effect=True, at_s=0),
        Fault("jump_clock", "c", 60, at_s=0),
    ]
    second = [Fault("kill", "a", at_s=0), Fault("power_cut", "b", at_s=0), Fault("stop", "c", at_s=0)]
    async with LocalCluster() as cluster, cluster.connect() as client:
        for number, plan in enumerate((first, second, [Fault("fill_disk", "a", at_s=0)])):
            async with faults(cluster, plan) as block:
                writing = asyncio.create_task(write_once(client, number))

                async def have_begun(block=block, plan=plan):
                    return set(block.begun) == set(plan)

                await eventually(have_begun, within_s=30, what="all faults have begun")
            assert len(await cluster.statuses()) == 3
            await writing
        assert (await client.agent("x").read()).state == {"done": [0, 1, 2]}
        await cluster.wait_equal()


async def write_once(client, number):
    while True:
        with contextlib.suppress(Unavailable, Undecided):
            return await client.agent("x").append(ops.append("/done", number), idempotency_key=str(number))


def test_a_blocking_test_has_random_faults_beside_it():
    with LocalCluster().sync() as cluster, cluster.connect(timeout_s=60) as client:
        with pytest.raises(ValueError, match="no seed"):
            faults(cluster)
        written = 0
        with faults(cluster, 1, kinds=["kill", "drop"], seconds=1, every_s=0.2) as block:
            while not any(fault.kind == "kill" for fault in block.begun):
                written = client.agent("x").append(ops.append("/done", written)).seq
        assert len(cluster.statuses()) == 3
        assert client.agent("x").append(ops.append("/done", written)).seq == written + 1
        with pytest.raises(RuntimeError, match="used before"), block:
            pass
