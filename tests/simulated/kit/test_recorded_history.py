"""`cluster.connect(history=...)`: the checkers accept what a right store answered, and notice a wrong one."""

import asyncio
import contextlib
from dataclasses import replace

import pytest

from tallystick import Conflict, Consistency, TallystickError, Unavailable, Undecided, ops
from tallystick.agents.agent import Agent
from tallystick.testing import (
    History,
    SimCluster,
    agent_log,
    check_linearizability,
    check_revisions,
    check_sessions,
    flaky,
)


def verdicts(history, **model):
    reports = check_linearizability(history, agent_log(**model)), check_revisions(history, agent_log(**model))
    return [report.verdict.name for report in (*reports, check_sessions(history))]


VALID = ["VALID"] * 3


def recorded(scenario, **arguments):
    history = History()
    with SimCluster(**{"nodes": 1, **arguments}) as cluster:
        cluster.run(lambda cluster: scenario(cluster, history))
    return history


@pytest.mark.slow
def test_concurrent_tasks_under_faults_are_separate_processes(tmp_path):
    async def count(client):
        agent = client.agent("counter")
        for _ in range(8):
            with contextlib.suppress(TallystickError):
                await agent.append(ops.increment("/n"), expected_seq=(await agent.rehydrate()).seq)
                await agent.record("counted")
            await asyncio.sleep(0.3)

    async def scenario(cluster, history):
        clients = [cluster.connect(history=history, timeout_s=0.5) for _ in range(2)]
        counting = asyncio.gather(*(count(client) for client in clients * 2))
        await cluster.sleep(0.5)
        with cluster.partitioned([await cluster.wait_for_leader()]):
            await cluster.sleep(2)
        await counting

    history = recorded(scenario, nodes=3, seed=3)
    assert {op.process for op in history} == {"client", "client#2", "client(2)", "client(2)#2"}
    assert {"ok", "failed"} <= {op.outcome for op in history if op.kind == "append"}
    history.save(tmp_path / "history.jsonl")
    assert verdicts(History.load(tmp_path / "history.jsonl")) == VALID


def test_refused_undecided_cancelled_and_retried_appends():
    async def scenario(cluster, history):
        agent = cluster.connect(history=history, timeout_s=1).agent("x")
        await agent.append(ops.set("/secret", 1))
        with pytest.raises(Conflict):
            await agent.append(ops.set("/n", 1), expected_seq=0)
        cluster.cut("a", "clients")
        with pytest.raises(Undecided) as lost:
            await agent.append(ops.increment("/n"))
        assert history[-1].outcome == "undecided"
        cluster.heal()
        await cluster.sleep(3)
        assert (await agent.read()).seq == 2
        assert verdicts(history) == VALID
        for _ in range(2):
            again = await agent.append(ops.increment("/n"), idempotency_key=lost.value.metadata["idempotency_key"])
            assert again.replayed
        cluster.cut("a", "clients")
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(agent.append(ops.increment("/n")), 0.5)
        cluster.heal()
        assert (await agent.read()).seq == 3
        cluster.kill("a")
        await cluster.sleep(1)
        with pytest.raises(Unavailable):
            await agent.append(ops.increment("/n"))

    history = recorded(scenario)
    assert [op.outcome for op in history if op.kind == "append"] == ["ok", "failed", "ok", "undecided", "failed"]
    assert "secret" not in repr(list(history))
    assert verdicts(history) == VALID


def test_the_checkers_notice_a_stale_read(monkeypatch):
    paged = Agent._paged

    def stale(self, _consistency, timeout_s):
        return paged(self, Consistency.LOCAL, timeout_s)

    async def scenario(cluster, history):
        behind = cluster.others(await cluster.wait_for_leader())[0]
        agent = cluster.connect(history=history, nodes=[behind]).agent("x")
        await agent.append(ops.set("/n", 1))
        await cluster.wait_equal()
        cluster.partition([behind])
        await agent.append(ops.set("/n", 2))
        monkeypatch.setattr(Agent, "_paged", stale)
        cluster.pause(*cluster.others(behind))
        assert (await agent.read()).state == {"n": 1}

    history = recorded(scenario, nodes=3)
    assert verdicts(history) == verdicts(history, other_writers=True) == ["INVALID"] * 3


async def two_appends_and_a_read(cluster, history):
    agent = cluster.connect(history=history).agent("x")
    await agent.append(ops.set("/n", 1))
    await agent.save({"n": 2}, merge=False)
    await agent.read()


def test_the_checkers_notice_a_lost_a_doubled_and_a_changed_write():
    *before, append, read = recorded(two_appends_and_a_read)
    assert verdicts([*before, append, read]) == VALID
    for wrong in (
        [replace(append, result={**append.result, "seq": 1})],
        [replace(append, result={**append.result, "seq": 3})],
        [replace(append, argument={"mutations": 1, "expected_seq": 0})],
        [append, replace(read, result={**read.result, "hash": "00"})],
        [append, replace(read, result={**read.result, "seq": 3})],
    ):
        assert verdicts([*before, *wrong])[:2] == ["INVALID"] * 2
    lost = replace(append, result={**append.result, "seq": 1})
    assert verdicts([*before, lost], other_writers=True)[:2] == ["INVALID"] * 2


def test_other_kinds_of_writes_raise_no_false_alarm():
    async def step(client, agent):
        await agent.step("once", str)

    async def turn(client, agent):
        async with agent.turn():
            pass

    async def stream(client, agent):
        async with agent.stream() as appends:
            await appends.append(ops.increment("/n"))

    async def transaction(client, agent):
        async with client.transaction() as team:
            team.agent(agent.name).append(ops.increment("/n"))

    async def delete(client, agent):
        await agent.delete()

    async def branch(client, agent):
        await (await agent.fork("trial")).append(ops.increment("/n"))
        await agent.read(seq=1)

    async def scenario(cluster, history):
        for other in (step, turn, stream, transaction, delete, branch):
            client = cluster.connect(other.__name__, history=history)
            agent = client.agent("x")
            await agent.append(ops.set("/n", 1))
            await agent.append(ops.set("/n", 2))
            await other(client, agent)
            await agent.rehydrate()
            await agent.append(ops.set("/n", 3))
            await agent.read(path="/n")
            await agent.read(consistency=Consistency.SESSION)

    assert verdicts(recorded(scenario)) == VALID


def test_writers_without_the_history_need_the_argument():
    async def scenario(cluster, history):
        await cluster.connect().agent("x").append(ops.set("/n", 0))
        await two_appends_and_a_read(cluster, history)
        with pytest.raises(TypeError, match=r"History\(\), not list"):
            cluster.connect(history=[])

    history = recorded(scenario)
    assert verdicts(history)[0] == "INVALID"
    assert verdicts(history, other_writers=True) == VALID


def test_a_flaky_client_is_recorded_like_its_original():
    async def scenario(cluster, history):
        agent = flaky(cluster.connect(name="booker", history=history), seed=1, rate=0.4).agent("x")
        for _ in range(40):
            with contextlib.suppress(TallystickError):
                await agent.append(ops.increment("/n"), expected_seq=(await agent.rehydrate()).seq)
        assert "Conflict [SEQ_CONFLICT]" in cluster.timeline.report()

    history = recorded(scenario)
    assert {op.outcome for op in history if op.kind == "append"} == {"ok", "failed", "undecided"}
    assert verdicts(history) == VALID
