"""`faults` on a simulated cluster: faults begin and end on time, and none outlasts its block."""

import math

import pytest

from tallystick import Unavailable, Undecided, ops
from tallystick.testing import Fault, SimCluster, faults
from tallystick.testing.fault import SIGNATURES
from tallystick.testing.nemesis import draw_faults

NODES = ("a", "b", "c")


def run(scenario, seed=0, nodes=3):
    with SimCluster(nodes, seed=seed) as cluster:
        cluster.run(scenario)
        return cluster.trace_hash


def harm(cluster):
    """Return the kinds of faults that are in effect."""
    nodes, network = cluster.nodes.values(), cluster.network
    ends = (*cluster.node_ids, "clients")
    found = {
        "down": any(not node.is_up for node in nodes),
        "paused": any(node.is_paused for node in nodes),
        "cut": any(network.is_cut(one, other) for one in ends for other in ends),
        "slow": any(most_s for _, most_s in network.delay_s.values()),
        "lossy": any(network.loss_share.values()),
        "full": any(node.machine.files.room_bytes < 1_000_000 for node in nodes),
        "clock": any(node.machine.wall_offset_s for node in nodes),
    }
    return [name for name, is_so in found.items() if is_so]


@pytest.mark.long(keep=2)
@pytest.mark.slow
@pytest.mark.parametrize(
    ("call", "effect"),
    [
        (("kill", "a", "b"), "down"),
        (("stop", "leader"), "down"),
        (("power_cut", "leader"), "down"),
        (("pause", "leader"), "paused"),
        (("partition", ["leader", "clients"]), "cut"),
        (("cut", "a", "clients"), "cut"),
        (("delay", "a", "b", 0.1), "slow"),
        (("lose", "a", "b", 0.5), "lossy"),
        (("fill_disk", "a"), "full"),
        (("jump_clock", "a", 60), "clock"),
    ],
)
def test_a_fault_lasts_for_its_time_or_until_the_block_ends_even_by_an_error(call, effect):
    async def scenario(cluster):
        plan = [Fault(*call, at_s=0.2, for_s=2), Fault(*call, at_s=4), Fault(*call, at_s=5.5)]
        seen = []
        with pytest.raises(KeyError) as caught:  # noqa: PT012
            async with faults(cluster, plan):
                for wait_s in (0.1, 1.9, 1.5, 1.9):
                    await cluster.sleep(wait_s)
                    seen.append(harm(cluster))
                raise KeyError
        assert seen == [[], [effect], [], [effect]]
        assert repr(plan[1]) in caught.value.__notes__[0] and repr(plan[2]) not in caught.value.__notes__[0]
        assert harm(cluster) == []
        assert await cluster.leader() is not None
        await cluster.sleep(1)
        assert harm(cluster) == []

    run(scenario)


@pytest.mark.slow
def test_failed_requests_end_with_the_block():
    async def scenario(cluster):
        async with cluster.connect(timeout_s=1) as client:
            async with faults(cluster, [Fault("fail_next", 1000, after_effect=True, at_s=0)]):
                await cluster.sleep(0.1)
                with pytest.raises((Undecided, Unavailable)):
                    await client.agent("x").append(ops.set("/n", 1))
            assert (await client.agent("x").read()).state == {"n": 1}

    run(scenario)


def test_the_leader_is_hit_and_faults_that_cannot_begin_are_skipped():
    async def scenario(cluster):
        leader = await cluster.wait_for_leader()
        plan = [
            Fault("cut", "leader", leader, at_s=0),
            Fault("pause", "leader", at_s=0.01),
            Fault("kill", leader, at_s=0.02),
            Fault("kill", "leader", at_s=0.03),
        ]
        async with faults(cluster, plan) as block:
            await cluster.sleep(0.1)
            assert cluster.nodes[leader].is_paused
        assert block.begun == [plan[1]]

    run(scenario)


def test_nodes_that_the_test_killed_stay_down():
    async def scenario(cluster):
        cluster.kill("a", "b")
        async with faults(cluster, [Fault("kill", "a", at_s=0)]):
            await cluster.sleep(0.1)
        assert not cluster.nodes["a"].is_up

    run(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("nodes", [1, 3])
def test_two_blocks_at_once_end_healed(nodes):
    async def scenario(cluster):
        async with faults(cluster, every_s=0.2) as one, faults(cluster, 99, every_s=0.2) as other:
            await cluster.sleep(4)
        assert one.begun and other.begun
        assert harm(cluster) == []
        await cluster.wait_equal()

    run(scenario, nodes, nodes)


@pytest.mark.slow
def test_a_seed_and_the_list_of_its_faults_give_the_same_run():
    def scenario(source):
        async def run_it(cluster):
            async with faults(cluster, source):
                await cluster.sleep(3)

        return run_it

    assert run(scenario(None), 5) == run(scenario(draw_faults(5, NODES)), 5) != run(scenario(6), 5)


def test_seeds_draw_every_kind_and_faults_print_as_python():
    drawn = [fault for seed in range(10) for fault in draw_faults(seed, NODES)]
    assert {fault.kind for fault in drawn} == set(SIGNATURES)
    assert eval(repr(drawn)) == drawn  # noqa: S307
    assert draw_faults(1, NODES, ["kill", "cut"]) == draw_faults(1, NODES, {"cut", "kill"})
    assert {fault.kind for fault in draw_faults(1, NODES, ["kill", "cut"])} == {"kill", "cut"}
    assert min(draw_faults(seed, NODES)[0].at_s for seed in range(10)) < 0.02  # for agents that take milliseconds


def test_an_error_of_a_fault_is_raised_at_the_end_but_hides_no_other():
    async def scenario(cluster):
        plan = [Fault("kill", "a", at_s=0), Fault("cut", "a", "nobody", at_s=0)]
        with pytest.raises(ValueError, match="nobody"):
            async with faults(cluster, plan):
                await cluster.sleep(0.1)
        assert harm(cluster) == []
        with pytest.raises(KeyError, match="nobody"):  # noqa: PT012
            async with faults(cluster, plan):
                await cluster.sleep(0.1)
                raise KeyError

    run(scenario)


@pytest.mark.slow(keep=1)
@pytest.mark.parametrize(
    ("make", "text"),
    [
        (lambda cluster: Fault("flood", at_s=0), "none of kill"),
        (lambda cluster: Fault("kill", at_s=0), "kill needs 1"),
        (lambda cluster: Fault("kill", "a", at_s=math.nan), "finite"),
        (lambda cluster: Fault("kill", "a", at_s=0, for_s=-1), "at least 0"),
        (lambda cluster: faults(cluster, kinds=["flood"]), "some of kill"),
        (lambda cluster: faults(cluster, kinds=[]), "some of kill"),
        (lambda cluster: faults(cluster, every_s=0), "positive"),
        (lambda cluster: faults(cluster, seconds=math.inf), "at most 1000"),
        (lambda cluster: faults(cluster, [Fault("kill", "z", at_s=0)]), "none of a, b, c"),
        (lambda cluster: faults(cluster, [Fault("delay", "a", "b", at_s=0)]), "most_s"),
        (lambda cluster: faults(cluster, [Fault("kill", "a", at_s=0)] * 10_001), "at most 10000"),
        (lambda cluster: faults(cluster, "kill"), "not str"),
        (lambda cluster: faults(cluster).__enter__(), "async with"),
    ],
)
def test_invalid_input_is_refused_at_once(make, text):
    with SimCluster() as cluster, pytest.raises((ValueError, TypeError), match=text):
        make(cluster)
