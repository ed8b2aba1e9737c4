"""The report of a cluster: faults, the clients' calls, and logs."""

import asyncio
import contextlib
import json
import logging
import pickle
import warnings

import pytest

from tallystick import Conflict, ops, step
from tallystick.agents.agent import Agent
from tallystick.testing import History, SimCluster, call_log
from tallystick.testing.lasting_faults import LastingFaults
from tallystick.testing.log_lines import report_lines
from tallystick.testing.timeline import Timeline


def calls_of(report):
    """The lines of calls without their times, with single spaces."""
    lines = report.partition("outcome):\n")[2].partition("\nLogs:")[0].partition("\nWaiting:")[0].splitlines()
    return [" ".join(line.split()[4:]) for line in lines]


async def work(cluster, history=None):
    async def pay(agent):
        await agent.record("paying", "secret-1")
        return "secret-2"

    async with cluster.connect(name="booker", history=history) as client:
        agent = client.agent("trip")
        await agent.append(ops.set("/card", "secret-3"))
        with pytest.raises(Conflict):
            await agent.append(ops.set("/card", "secret-4"), expected_seq=0)
        async with agent.lease():
            await agent.step("pay", pay, agent)
        assert len([each async for each in agent.log()]) == 4
        await anext(agent.log())  # dropped without being closed
        with cluster.partitioned([await cluster.wait_for_leader()]):
            await asyncio.gather(agent.rehydrate(), client.agent("other").rehydrate())


def test_an_error_gets_one_note_with_faults_then_calls_then_logs():
    async def scenario(cluster):
        await work(cluster)
        cluster.kill("a")
        raise AssertionError("the agent did something wrong")

    with pytest.raises(AssertionError, match="something wrong") as caught, SimCluster(seed=1) as cluster:
        cluster.run(scenario)
    (note,) = caught.value.__notes__
    places = [note.index(part) for part in ("seed=1", " partition ", "end of partition", "kill a", "booker", "Logs:")]
    assert places == sorted(places)
    assert calls_of(note) == [
        "booker append trip ok, seq 1",
        "booker append trip Conflict [SEQ_CONFLICT]",
        "booker lease.enter trip ok",
        "booker step trip (pay) ok",
        "booker record trip ok, seq 3",
        "booker lease.exit trip ok",
        calls_of(note)[-3],
        "booker rehydrate trip ok, seq 4",
        "booker rehydrate other ok, seq 0",
    ]
    assert calls_of(note)[-3].startswith("booker log trip ok, item 1 (6 times until")
    assert "secret" not in note
    assert pickle.loads(pickle.dumps(caught.value)).__notes__ == [note]  # noqa: S301


def test_a_run_shows_its_steps_and_the_calls_of_its_function():
    @step
    async def pay(amount):
        return amount

    async def trip(agent):
        await pay(1)
        await agent.append(ops.set("/paid", 1))

    with SimCluster(nodes=1) as cluster:
        cluster.run(lambda cluster: cluster.connect().agent("x").run(trip))
    run, paid, appended = calls_of(cluster.timeline.report())
    assert (run, appended) == ("client run x (trip) ok", "client append x ok, seq 3")
    assert paid.startswith("client step x (") and "run:" not in paid


def test_recording_changes_no_step_of_a_simulation(monkeypatch):
    def trace(history=None):
        with SimCluster(seed=5) as cluster:
            cluster.run(lambda cluster: work(cluster, history))
            return cluster.trace_hash, cluster.now_s

    recorded = trace(History())
    monkeypatch.setattr(Timeline, "add_client", lambda *_: None)
    assert trace() == recorded


def test_calls_that_wait_are_marked_and_outlast_the_limits(monkeypatch):
    monkeypatch.setattr(call_log, "CALLS_KEPT", 8)
    monkeypatch.setattr(call_log, "LINES_SHOWN", 5)

    async def wait_for_approval(client):
        await client.agent("asker").ask("Book it?", id="book")

    async def scenario(cluster):
        client = cluster.connect()
        waiting = asyncio.create_task(wait_for_approval(client))
        for number in range(20):
            await client.agent(f"agent-{number}").rehydrate()
        assert not waiting.done()
        return cluster.timeline.report()

    with SimCluster(nodes=1) as cluster:
        report = cluster.run(scenario)
    assert "(15 other calls are left out)" in report
    assert calls_of(report)[1:3] == ["client ask asker STILL WAITING", "client rehydrate agent-15 ok, seq 0"]
    assert "1 task: wait_for_approval (" in report


def test_repeats_are_not_folded_across_a_fault_and_cancelled_calls_say_so():
    async def scenario(cluster):
        agent = cluster.connect().agent("x")
        for number in range(10):
            await agent.append(ops.increment("/n"))
            await agent.read()
            if number == 4:
                await cluster.sleep(0.1)
                cluster.heal()
        cluster.kill("a")
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(agent.read(), 1)

    with SimCluster(nodes=1) as cluster:
        cluster.run(scenario)
    assert [line.partition(" until")[0] for line in calls_of(cluster.timeline.report())] == [
        "client append x ok, seq 5 (5 times",
        "client read x ok, seq 5 (5 times",
        "client append x ok, seq 10 (5 times",
        "client read x ok, seq 10 (5 times",
        "client read x cancelled",
    ]


def test_repeats_are_not_folded_across_an_error():
    async def scenario(cluster):
        agent = cluster.connect().agent("x")
        for expected_seq in (0, 1, 2, 3, 0, 0, 0, 0, 4):
            with contextlib.suppress(Conflict):
                await agent.append(ops.increment("/n"), expected_seq=expected_seq)

    with SimCluster(nodes=1) as cluster:
        cluster.run(scenario)
    assert [line.partition(" until")[0] for line in calls_of(cluster.timeline.report())] == [
        "client append x ok, seq 4 (4 times",
        "client append x Conflict [SEQ_CONFLICT] (4 times",
        "client append x ok, seq 5",
    ]


def test_a_recorded_client_warns_at_the_line_of_the_program_and_obeys_patches(monkeypatch):
    async def patched(self):
        return "patched"

    async def scenario(cluster):
        agent = cluster.connect().agent("x")
        assert isinstance(agent, Agent)
        await agent.step("once", str, 1)
        with warnings.catch_warnings(record=True, action="always") as said:
            await agent.step("once", str, 2)
        assert [each.filename for each in said] == [__file__]
        monkeypatch.setattr(Agent, "read", patched)
        assert await agent.read() == "patched"

    with SimCluster(nodes=1) as cluster:
        cluster.run(scenario)


def test_a_later_test_sees_its_own_part_and_the_faults_in_effect():
    async def first(cluster):
        await cluster.connect().agent("earlier").rehydrate()
        cluster.kill("a", "b")
        await cluster.start("a")
        cluster.delay("a", "c", 0.1)
        cluster.heal()
        cluster.cut("a", "b")
        cluster.cut("b", "a")
        cluster.mend("a", "b")
        cluster.lose("b", "c", 0.5)
        cluster.lose("b", "c", 0.25)
        with cluster.partitioned(["b"]):
            cluster.fail_next(2)
        for node in "ac":
            cluster.jump_clock(node, 5)
            cluster.fill_disk(node, 10**9)
        cluster.jump_clock("a", 0)
        cluster.heal_disk("a")
        cluster.power_cut("c")

    with SimCluster() as cluster:
        cluster.run(first)
        cluster.timeline.begin_test()
        cluster.pause("a")
        report = cluster.timeline.report().partition("Logs:")[0]
    lasting = [line.split("  ")[-2] for line in report.splitlines() if line.endswith("when this test began)")]
    beginnings = ("kill b", "cut b -> a", "lose 0.25", "jump clock of c", "fill disk of c", "power")
    assert len(lasting) == len(beginnings) and all(map(str.startswith, lasting, beginnings)), report
    assert "0.000 s  pause a\nCalls: none" in report


def test_the_end_of_an_inner_partition_leaves_an_equal_outer_one():
    lasting = LastingFaults()
    for at_s, text in enumerate(("partition a", "partition a", "end of partition a")):
        lasting.add(at_s, text)
    assert lasting.faults == [(0, "partition a")]


def test_warnings_of_nodes_are_in_the_report_and_not_printed_by_a_program_without_handlers(monkeypatch, capsys):
    async def scenario(cluster):
        cluster.kill("a")
        await cluster.sleep(2)

    monkeypatch.setattr(logging.root, "handlers", [])
    monkeypatch.setattr(logging.getLogger("tallystick_node"), "handlers", [])
    with SimCluster(seed=1) as cluster:
        cluster.run(scenario)
    assert "cannot connect to a peer" in cluster.timeline.report()
    assert capsys.readouterr().err == ""
    assert not logging.getLogger("tallystick_node").handlers


def test_a_name_is_free_in_the_next_test_unless_its_client_is_open_or_in_a_history():
    async def scenario(cluster):
        async with cluster.connect(name="open"):
            async with cluster.connect(name="closed"), cluster.connect(name="recorded", history=History()):
                pass
            cluster.timeline.begin_test()
            for name in ("closed", "open", "recorded"):
                async with cluster.connect(name=name) as client:
                    await client.agent("x").append(ops.set("/n", 1))

    with SimCluster(nodes=1) as cluster:
        cluster.run(scenario)
    assert [line.split()[0] for line in calls_of(cluster.timeline.report())] == ["closed", "open(2)", "recorded(2)"]


def test_the_log_of_a_real_node_has_the_times_of_the_report_and_keeps_other_text():
    record = {"time": "1970-01-01T00:00:03.500Z", "level": "info", "logger": "x", "message": "began", "term": 2}
    lines = report_lines("\n".join([json.dumps(record)] * 20 + ["Traceback", "7"]), zero_unix_s=1)
    assert lines == ["    2.500 s  info    began term=2"] * 15 + ["Traceback", "7"]
