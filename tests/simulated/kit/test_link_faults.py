"""The faults that `SimCluster` shares with `LocalCluster`, named and placed clients, and the report of a failed run."""

import asyncio
import logging

import pytest

from tallystick import Consistency, Unavailable, Undecided, ops
from tallystick.testing import SimCluster


def simulate(scenario, nodes=3):
    with SimCluster(nodes=nodes, seed=1) as cluster:
        cluster.run(scenario)
        return cluster.trace_hash


async def reached(cluster, client):
    """Returns the names of the nodes that answer the client."""
    await cluster.sleep(0.7)  # longer than the client's pause between attempts to connect
    asked = (client.status(cluster.endpoint(node_id), timeout_s=0.3) for node_id in cluster.node_ids)
    answers = await asyncio.gather(*asked, return_exceptions=True)
    assert all(isinstance(each, Unavailable) for each in answers if isinstance(each, BaseException))
    return "".join(each.node_id for each in answers if not isinstance(each, BaseException))


def cut_links(cluster):
    ends = cluster.node_ids
    return {source + target for source in ends for target in ends if cluster.network.is_cut(source, target)}


def faults_of(cluster):
    return [text for _, text in cluster.timeline._faults]


@pytest.mark.slow
def test_awaiting_a_fault_changes_nothing():
    def faults(cluster):
        yield cluster.partition(["a"])
        yield cluster.mend("a", "b")
        yield cluster.cut("b", "c")
        yield cluster.drop("b", "c")
        yield cluster.delay("b", "c", 0.1)
        yield cluster.lose("c", "b", 0.5)
        yield cluster.fail_next()
        yield cluster.pause("a")
        yield cluster.resume("a")
        yield cluster.jump_clock("a", 5)
        yield cluster.fill_disk("a")
        yield cluster.heal_disk("a")
        yield cluster.kill("a")
        yield cluster.power_cut("b")
        yield cluster.heal()

    async def awaited(cluster):
        for fault in faults(cluster):
            assert await fault is None
        await cluster.sleep(0.5)
        assert len(faults_of(cluster)) == 15

    async def not_awaited(cluster):
        list(faults(cluster))
        await cluster.sleep(0.5)

    assert simulate(awaited) == simulate(not_awaited)


@pytest.mark.slow
def test_a_named_client_is_cut_off_alone_and_with_all_clients():
    async def scenario(cluster):
        booker, payer, plain = cluster.connect(name="booker"), cluster.connect(name="payer"), cluster.connect()

        async def all_reached():
            return await asyncio.gather(*(reached(cluster, client) for client in (booker, payer, plain)))

        assert await all_reached() == ["abc", "abc", "abc"]
        with cluster.partitioned(["booker"]):
            assert await all_reached() == ["", "abc", "abc"]
        with cluster.partitioned(["a", "booker"], ["b", "c", "clients"]):
            assert await all_reached() == ["a", "bc", "bc"]
        cluster.cut("clients", "a")
        cluster.cut("b", "payer")
        cluster.mend("booker", "a")
        assert await all_reached() == ["abc", "c", "bc"]
        assert await reached(cluster, cluster.connect(name="payer")) == "c"

    simulate(scenario)


@pytest.mark.slow
def test_a_later_client_gets_the_faults_of_its_place():
    async def scenario(cluster):
        cluster.delay("clients", "b", 1.0, 1.0)
        cluster.lose("c", "clients", 1.0)
        with cluster.partitioned(["a"], ["b", "c", "clients"]):
            late = cluster.connect(name="late")
            assert await reached(cluster, late) == ""
        await cluster.sleep(1.0)
        assert await reached(cluster, late) == "a"
        cluster.heal()
        await cluster.sleep(1.0)
        assert await reached(cluster, late) == "abc"

    simulate(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["", "beside"])
def test_a_placed_client_is_on_the_side_of_its_node_and_outlives_it(name):
    async def scenario(cluster):
        placed, via = cluster.connect(place="a", name=name), cluster.connect_via("a", name=name)
        with cluster.partitioned(["clients"]):
            assert (await reached(cluster, placed), await reached(cluster, via)) == ("abc", "a")
        with cluster.partitioned(["a"]):
            assert await reached(cluster, placed) == "a"
        cluster.cut("b", "a")
        assert await reached(cluster, placed) == "ac"
        cluster.heal()
        for seq, end in enumerate((cluster.kill, cluster.power_cut), 1):
            end("a")
            assert await reached(cluster, placed) == "bc"
            await cluster.start("a")
            assert (await via.agent("x").append(ops.set("/n", 1))).seq == seq

    simulate(scenario)


def test_the_end_of_a_block_mends_only_its_own_cuts():
    async def scenario(cluster):
        cluster.cut("a", "b")
        async with cluster.partitioned(["a"]):
            with pytest.raises(KeyError), cluster.partitioned(["c"]):
                raise KeyError
            assert cut_links(cluster) == {"ab", "ba", "ac", "ca"}
            cluster.cut("c", "a")
        assert cut_links(cluster) == {"ab", "ca"}
        cluster.heal()

        first, second = cluster.partitioned(["a"]), cluster.partitioned(["b"])  # as in two tasks
        first.__enter__()
        with second:
            first.__exit__(None, None, None)
            assert cut_links(cluster) == {"ab", "ba", "bc", "cb"}
        assert cut_links(cluster) == set()

        with first:
            cluster.heal()
            cluster.cut("a", "c")
        assert cut_links(cluster) == {"ac"}

    simulate(scenario)


@pytest.mark.slow
def test_lost_messages_break_connections_and_no_append_is_lost_or_doubled():
    async def scenario(cluster):
        agent = cluster.connect().agent("x")
        for node_id in cluster.node_ids:
            cluster.lose(node_id, "clients", 0.2)
            cluster.lose(node_id, cluster.others(node_id)[0], 0.05)
        for number in range(25):
            await agent.append(ops.append("/list", number))
        assert sum("a message was lost" in line for line in cluster.trace.tail(2000)) >= 3
        assert (await agent.read()).state == {"list": list(range(25))}

    assert simulate(scenario) == simulate(scenario)


@pytest.mark.slow
def test_a_loss_has_a_direction_and_an_end():
    async def scenario(cluster):
        agent, other = cluster.connect(name="booker", timeout_s=1).agent("x"), cluster.connect().agent("x")
        cluster.lose("a", "booker", 1)
        with pytest.raises(Undecided):
            await agent.append(ops.set("/n", 1))
        assert (await other.read(consistency=Consistency.LOCAL)).state == {"n": 1}
        cluster.lose("a", "booker", 0)
        assert (await agent.append(ops.set("/n", 2), timeout_s=5)).seq == 2

    simulate(scenario, nodes=1)


@pytest.mark.slow
def test_a_rolling_restart_takes_the_leader_last_and_waits_for_each_node():
    async def scenario(cluster):
        agent = cluster.connect().agent("x")
        leader = await cluster.wait_for_leader()
        slow, other = cluster.others(leader)
        cluster.delay(leader, slow, 0.2, 0.2)
        cluster.pause(slow)
        await agent.append(ops.append("/list", 0))
        missed = (await cluster.status(leader)).commit_index
        restart = asyncio.create_task(cluster.rolling_restart())
        count = 1
        while f"stop {other}" not in faults_of(cluster):
            await agent.append(ops.append("/list", count))
            await cluster.sleep(0.05)
            count += 1
        assert (await cluster.status(slow)).applied_index >= missed
        await restart
        assert faults_of(cluster)[-6:] == [f"{step} {n}" for n in (slow, other, leader) for step in ("stop", "start")]
        assert (await agent.read()).state == {"list": list(range(count))}

    simulate(scenario)


@pytest.mark.slow
def test_a_rolling_restart_passes_over_nodes_that_are_down_or_no_members():
    async def scenario(cluster):
        down = cluster.others(await cluster.wait_for_leader())[0]
        await cluster.add_node("d")
        cluster.kill(down)
        await cluster.rolling_restart()
        assert {status.node_id for status in await cluster.statuses()} == set(cluster.others(down))

    simulate(scenario)


def test_wrong_arguments_are_refused_before_anything_happens():
    async def scenario(cluster):
        cluster.connect(name="booker")
        for refused, text in (
            (lambda: cluster.connect(name="a"), "name of a node"),
            (lambda: cluster.connect(name="clients"), "name of a node"),
            (lambda: cluster.connect_via("a", name="booker"), "have the place 'clients'"),
            (lambda: cluster.connect_via("z"), "none of a"),
            (lambda: cluster.cut("payer", "a"), "none of a, clients, booker"),
            (lambda: cluster.partitioned(["booker"], ["booker"]).__enter__(), "twice"),
            (lambda: cluster.lose("clients", "a", 10), "between 0 and 1"),
            (lambda: cluster.lose("clients", "a", float("nan")), "between 0 and 1"),
            (lambda: cluster.fill_disk("a", -1), "0 or more"),
            (lambda: cluster.jump_clock("a", float("nan")), "1970 to 9998"),
            (lambda: cluster.jump_clock("a", -cluster.now - 1), "1970 to 9998"),
            (lambda: cluster.jump_clock("a", 1e17), "1970 to 9998"),
            (lambda: cluster.fail_next(-1), "whole number"),
            (lambda: cluster.fail_next(client="a"), "clients, booker"),
            (lambda: cluster.kill("a", "booker"), "none of a"),
        ):
            with pytest.raises(ValueError, match=text):
                refused()
        with pytest.raises(ValueError, match="new name"):
            await cluster.add_node("booker")
        assert faults_of(cluster) == []

    simulate(scenario, nodes=1)


def test_now_is_the_time_that_nodes_store():
    async def scenario(cluster):
        agent = cluster.connect().agent("x")
        await cluster.sleep(2)
        appended = await agent.append(ops.set("/n", 1))
        assert cluster.now == pytest.approx(appended.time_unix_ms / 1000, abs=0.1, rel=0)

    simulate(scenario, nodes=1)


@pytest.mark.slow
def test_a_failed_run_shows_the_seed_the_faults_and_the_logs(caplog):
    async def scenario(cluster):
        cluster.partition([await cluster.wait_for_leader()])
        await cluster.sleep(5)
        cluster.heal()
        raise AssertionError("the agent did something wrong")

    with pytest.raises(AssertionError, match="something wrong") as failed:
        simulate(scenario)
    (note,) = failed.value.__notes__
    places = [note.index(text) for text in ("seed=1", "partition ", "heal", "--- node a", "--- node b", "--- node c")]
    assert places == sorted(places)
    assert "has a new leader" in note.partition("--- node c")[2]
    assert {record.levelno for record in caplog.records} == {logging.WARNING}
    assert not logging.getLogger("tallystick_node.runtime.node").isEnabledFor(logging.INFO)
