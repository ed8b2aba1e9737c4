"""`fail_next` in streams: the same scenario on a real node and on a simulated one."""

from contextlib import aclosing

import pytest

from tallystick import Unavailable, Undecided, ops
from tallystick.testing import LocalCluster, SimCluster
from tallystick.testing.wait import eventually

ALL = 1_000_000


def left(cluster):
    return cluster._fail_next._plans["clients"].left


async def sees(context, notes):
    async def has_them():
        return context.to_json() == {"notes": notes}

    await eventually(has_them, within_s=20, what=f"the notes {notes!r}")


async def appends_downloads_and_watches(cluster, client, after_effect):
    agent = client.agent("x")
    start = (await client.agent("y").append(ops.set("/n", 1))).revision
    async with agent.stream() as stream:
        for number in range(6):
            if number == 3:
                await stream.flush()
                await cluster.fail_next(2, after_effect=after_effect)
            await stream.append(ops.append("/list", number))
    assert left(cluster) == 0
    assert (await agent.read()).state == {"list": list(range(6))}

    payload = await client.payloads.put(b"x" * 100_000)
    await cluster.fail_next(2, after_effect=after_effect)
    assert await client.payloads.get(payload) == b"x" * 100_000
    assert left(cluster) == 0

    await cluster.fail_next(2, after_effect=after_effect)
    async with aclosing(client.watch(agent="x", after=start)) as events:
        seqs = [(await anext(events)).mutation.seq for _ in range(6)]
    assert (seqs, left(cluster)) == ([1, 2, 3, 4, 5, 6], 0)


async def edits(cluster, client, other, after_effect):
    async with client.context("plan") as plan, other.context("plan") as witness:
        plan.text("notes").append("one")
        await plan.flush()
        await cluster.fail_next(ALL, after_effect=after_effect)
        plan.text("notes").append(" two")
        with pytest.raises((Undecided, Unavailable)):
            await plan.flush(timeout_s=0.5)
        await sees(witness, "one two" if after_effect else "one")
        await cluster.heal()
        await plan.flush()
        await sees(witness, "one two")


async def scenario(cluster):
    for after_effect in (False, True):
        namespace = "after" if after_effect else "before"
        async with cluster.connect(namespace) as client, cluster.connect_via("a", namespace) as other:
            await appends_downloads_and_watches(cluster, client, after_effect)
            await edits(cluster, client, other, after_effect)


async def test_streams_of_a_real_node_break_and_continue_without_a_gap():
    async with LocalCluster(1) as cluster:
        await scenario(cluster)


def test_streams_of_a_simulated_node_break_and_continue_without_a_gap():
    with SimCluster(1, contexts=True) as cluster:
        cluster.run(scenario)
