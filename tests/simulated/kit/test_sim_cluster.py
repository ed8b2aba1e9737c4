"""The public `SimCluster`: its API, determinism across processes, and the detection of failures."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

from tallystick import Conflict, ops
from tallystick.testing import SimCluster, SimulationFailed
from tallystick_node.storage.errors import DiskFullError
from tests.seeds.seed import Plan, SeedPassed, run_seed


@pytest.mark.slow
def test_an_agent_goes_on_across_a_partition() -> None:
    async def scenario(cluster: SimCluster) -> int:
        async with cluster.connect(namespace="demo") as client:
            agent = client.agent("migrator")
            await agent.append(ops.set("/next_batch", 1))
            leader = await cluster.wait_for_leader()
            cluster.partition([leader], cluster.others(leader))
            done = await agent.append(ops.set("/next_batch", 2), expected_seq=1)
            assert await cluster.wait_for_leader(among=cluster.others(leader)) != leader
            with pytest.raises(Conflict):
                await agent.append(ops.set("/next_batch", 2), expected_seq=1)
            cluster.heal()
            await cluster.wait_equal()
            return done.seq

    with SimCluster(nodes=3, seed=7) as cluster:
        assert cluster.run(scenario) == 2


@pytest.mark.slow
def test_what_was_acknowledged_survives_a_power_cut_of_all() -> None:
    async def scenario(cluster: SimCluster) -> None:
        async with cluster.connect() as client:
            agent = client.agent("x")
            for number in range(20):
                await agent.append(ops.append("/log", number))
            cluster.power_cut(*cluster.node_ids)
            await cluster.sleep(1.0)
            await cluster.start(*cluster.node_ids)
            assert (await agent.read()).state == {"log": list(range(20))}

    for seed in range(5):
        with SimCluster(nodes=3, seed=seed) as cluster:
            cluster.run(scenario)


def test_a_full_disk_is_logged_once_and_so_is_its_end(caplog: pytest.LogCaptureFixture) -> None:
    def no_room() -> None:
        raise DiskFullError("no room")

    def logged() -> list[str]:
        events = [getattr(record, "event", "") for record in caplog.records]
        return [event for event in events if event.startswith("disk_")]

    async def scenario(cluster: SimCluster) -> None:
        node = cluster.nodes["a"]._node
        assert node is not None
        async with cluster.connect() as client:
            with pytest.MonkeyPatch.context() as patched:
                patched.setattr(node._parts.database, "checkpoint", no_room)
                await client.agent("x").append(ops.set("/n", 1))
                await cluster.sleep(20.0)
            assert logged() == ["disk_full"]
            await cluster.sleep(20.0)
            assert logged() == ["disk_full", "disk_has_room"]

    with SimCluster(nodes=1, seed=1) as cluster:
        cluster.run(scenario)


@pytest.mark.slow
def test_every_fault_can_be_done_and_undone() -> None:
    async def scenario(cluster: SimCluster) -> None:
        async with cluster.connect() as client:
            agent = client.agent("x")
            cluster.kill("a")
            await agent.append(ops.set("/n", 1))
            await cluster.start("a")
            cluster.pause("b")
            await cluster.sleep(10.0)
            assert await cluster.status("b") is None
            cluster.resume("b", clock_stood=True)
            cluster.cut("clients", "c")
            cluster.delay("a", "b", 0.1)
            cluster.drop("a", "b")
            cluster.slow_disk("a", 0.2)
            cluster.stick_disk("b")
            await agent.append(ops.set("/n", 2))
            cluster.heal()
            cluster.heal_disk("b")
            cluster.fill_disk("c")
            cluster.jump_clock("a", -3600.0)
            await agent.append(ops.set("/n", 3))
            cluster.heal_disk("c")
            await cluster.restart("a")
            await cluster.wait_equal()

    with SimCluster(nodes=3, seed=3) as cluster:
        cluster.run(scenario)


@pytest.mark.slow
def test_a_node_with_a_rotten_journal_stops_and_is_not_served() -> None:
    async def scenario(cluster: SimCluster) -> None:
        async with cluster.connect() as client:
            agent = client.agent("x")
            for number in range(20):
                await agent.append(ops.append("/log", number))
            cluster.kill("a")
            assert cluster.rot("a")
            cluster.nodes["a"].start()
            await cluster.sleep(5.0)
            assert not cluster.nodes["a"].is_up
            assert (await agent.read()).state == {"log": list(range(20))}

    for seed in range(5):
        with SimCluster(nodes=3, seed=seed) as cluster:
            cluster.run(scenario)


def test_a_node_that_ends_by_itself_fails_the_test() -> None:
    async def scenario(cluster: SimCluster) -> None:
        cluster.kill("a")
        cluster.nodes["a"].machine.files.rot()  # past `cluster.rot`: nobody knows why it fails
        cluster.nodes["a"].start()
        await cluster.sleep(1.0)

    with pytest.raises(SimulationFailed, match="node a ended"), SimCluster(nodes=3, seed=1) as cluster:
        cluster.run(scenario)


def test_names_and_numbers_are_checked() -> None:
    with pytest.raises(ValueError, match="1 to 9 nodes"):
        SimCluster(nodes=10)
    with pytest.raises(ValueError, match="names of nodes differ"):
        SimCluster(nodes=["a", "a"])
    with SimCluster(nodes=["x", "y"]) as cluster, pytest.raises(ValueError, match="'z' is none of x, y"):
        cluster.kill("z")


_REPLAY = "from tests.simulated.kit.test_sim_cluster import trace_of; print(trace_of(5))"


def trace_of(seed: int) -> str:
    """The hash of a seed's trace."""
    outcome = run_seed(Plan(seed, nodes=3, seconds=5.0))
    assert isinstance(outcome, SeedPassed), outcome
    return outcome.trace_hash


@pytest.mark.long
def test_a_seed_replays_byte_for_byte_in_another_process() -> None:
    answers = set()
    for hash_seed in ("1", "4242"):
        environment = {**os.environ, "PYTHONHASHSEED": hash_seed}
        command = [sys.executable, "-c", _REPLAY]
        done = subprocess.run(command, env=environment, capture_output=True, text=True, check=True, timeout=120)
        answers.add(done.stdout.strip())
    assert answers == {trace_of(5)}
    assert trace_of(6) not in answers


@pytest.mark.long
@pytest.mark.parametrize(("nodes", "seeds"), [(3, range(2)), (5, range(6, 9))])
def test_seeds_keep_every_promise(nodes: int, seeds: range) -> None:
    for seed in seeds:
        outcome = run_seed(Plan(seed, nodes=nodes, seconds=12.0))
        assert isinstance(outcome, SeedPassed), outcome
        assert outcome.acknowledged > 10


def test_a_node_whose_clock_is_before_1970_accepts_writes_and_raises_an_alarm():
    async def scenario(cluster):
        cluster.nodes["a"].machine.wall_offset_s = -cluster.now - 86_400  # `jump_clock` refuses this
        await cluster.restart("a")
        async with cluster.connect() as client:
            assert (await client.agent("x").append(ops.set("/n", 1))).seq == 1
        assert "CLOCK_SKEW" in (await cluster.status("a")).alarms

    with SimCluster(nodes=1) as cluster:
        cluster.run(scenario)


@pytest.mark.slow
def test_start_without_names_starts_the_nodes_that_are_down() -> None:
    async def scenario(cluster: SimCluster) -> None:
        await cluster.start()
        cluster.kill("a", "c")
        await cluster.start()
        assert len(await cluster.statuses()) == 3

    with SimCluster(nodes=3, seed=7) as cluster:
        cluster.run(scenario)
