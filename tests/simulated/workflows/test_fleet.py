"""The live workers, the backlog and the sums of usage, as clients and Prometheus get them."""

import asyncio
from datetime import timedelta

import orjson
import pytest

import tallystick
from tallystick.v1 import workflow_pb2
from tallystick_node.monitoring.metrics import workflow_metrics
from tallystick_node.storage import limits
from tests.simulated.workflows.harness import has_status, simulated
from tests.simulated.workflows.held_runs import deploy, paying, waiting

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def small_batches(monkeypatch):
    monkeypatch.setattr(limits, "RUNS_SUMMED_AT_ONCE", 1)


@tallystick.step(name="fleet-toil")
async def toil():
    await asyncio.sleep(3600)


@tallystick.workflow
async def chore(agent, how="returns"):
    if how == "toils":
        await toil()
    elif how == "sleeps":
        await agent.sleep(timedelta(days=7))
    elif how == "fails":
        raise ValueError(how)


@tallystick.workflow
async def spend(agent, below, pause_s=0):
    tallystick.usage(dollars=1)
    await agent.sleep(pause_s)
    if pause_s:
        tallystick.usage(late=1)
    if below:
        await (await agent.client.agent(f"{agent.name}x").start(spend, below - 1)).result()


async def metrics_of(cluster, workflow):
    (node,) = cluster.nodes.values()
    parts = node._node._parts
    return {
        sample.labels.get("status") or sample.name.removeprefix("tallystick_"): sample.value
        for family in await workflow_metrics(parts._log, parts.database.reads, parts.workers)
        for sample in family.samples
        if sample.labels["workflow"] == workflow
    }


@simulated(nodes=3)
async def test_every_node_lists_all_workers_and_tells_busy_ones_from_missing_ones(cluster, client):
    assert await client.workers() == []
    async with client.worker(chore, concurrency=1, prefix="eu/", grace_s=0) as worker:
        await has_status(await client.agent("eu/1").start(chore, "toils"), "running")
        for agent, run_id in (("eu/2", "busy"), ("eu/2", "behind"), ("us/1", "missing")):
            await client.agent(agent).start(chore, id=run_id)
        await asyncio.sleep(6)
        for node_id in cluster.nodes:
            async with cluster.connect_via(node_id) as pinned:
                (found,) = await pinned.workers()
                assert (found.name, found.workflows, found.agents) == (worker.holder, ("chore",), "eu/*")
                assert (found.running, found.concurrency) == (1, 1)
                assert [run.detail async for run in pinned.runs(status="queued")] == [
                    "no worker takes it: none runs the workflow chore for this agent",
                    "it is behind run busy, which is ready, but all workers for the workflow chore are busy",
                    "all workers for the workflow chore are busy",
                ]
        async with cluster.connect(namespace="other") as other:
            assert await other.workers() == []
        await cluster.kill(await cluster.leader())
        await asyncio.sleep(10)
        assert [each.name for each in await client.workers()] == [worker.holder]
    await asyncio.sleep(1)
    assert await client.workers() == []


@simulated()
async def test_the_backlog_has_only_what_a_further_worker_could_take(cluster, client):
    assert await metrics_of(cluster, "chore") == {}
    async with client.worker(chore, grace_s=0):
        for how, status in {"returns": "done", "fails": "failed", "sleeps": "waiting", "toils": "running"}.items():
            await has_status(await client.agent(how).start(chore, how), status)
        await client.agent("reminder").start(chore, at=timedelta(days=7))
        await client.agent("sleeps").start(chore)
        idle = {"ready_runs": 0, "oldest_ready_run_seconds": 0, "running_runs": 1, "workers": 1, "eligible_workers": 1}
        assert await metrics_of(cluster, "chore") == {**idle, "done": 1, "failed": 1, "cancelled": 0}
    for number in range(5):
        await client.agent(f"new-{number}").start("report")
    await client.agent("soon").start("report", at=30)
    await client.agent("clock").schedule("often", "report", cron="* * * * *")
    await client.agent("clock").schedule("seldom", "report", cron="0 0 29 2 *")
    await asyncio.sleep(100)
    found = await metrics_of(cluster, "report")
    assert (found["ready_runs"], found["workers"]) == (7, 0)
    assert 100 <= found["oldest_ready_run_seconds"] < 102


@simulated()
async def test_a_worker_with_another_prefix_is_not_eligible(cluster, client):
    async with client.worker(chore, concurrency=1, prefix="eu/", grace_s=0):
        await has_status(await client.agent("eu/1").start(chore, "toils"), "running")
        for agent, eligible in (("eu/2", 1), ("us/1", 0)):
            run = await client.agent(agent).start(chore)
            found = await metrics_of(cluster, "chore")
            assert (found["ready_runs"], found["workers"], found["eligible_workers"]) == (1, 1, eligible)
            await run.cancel()


@simulated()
async def test_held_runs_are_counted_for_their_agents(cluster, client):
    async def held(**agents):
        request = workflow_pb2.GetBacklogRequest(namespace=client.namespace, **agents)
        return (await client._workflows.read(lambda stub: stub.GetBacklog, request)).held

    run = await waiting(client, paying(5))
    assert await held() == 0
    await deploy(client, paying(6), run)
    assert [await held(), await held(agent="a"), await held(prefix="b")] == [1, 1, 0]


@simulated()
async def test_each_figure_of_usage_counts_once_at_the_time_of_its_report(cluster, client, monkeypatch):
    monkeypatch.setattr("tallystick_node.storage.state.run_output.USAGE_KEPT_MS", 60_000)

    async def used():
        request = workflow_pb2.GetUsageRequest(namespace=client.namespace, period_ms=60_000)
        found = await client._workflows.read(lambda stub: stub.GetUsage, request)
        return {name: orjson.loads(each) for name, each in found.usage.items()}

    assert await used() == {}
    async with client.worker(spend):
        await (await client.agent("a").start(spend, 2)).result()
        await has_status(late := await client.agent("b").start(spend, 2, 130), "waiting")
        assert await used() == {"spend": {"dollars": 4}}
        await client.team("a").delete()
        assert await used() == {"spend": {"dollars": 4}}
        await late.result()
        assert await used() == {"spend": {"dollars": 2, "late": 1}}
    (node,) = cluster.nodes.values()
    minutes = {row[0] for row in node._node._parts.database.reads.workflows._select("usage", "")}
    assert len(minutes) == 1
