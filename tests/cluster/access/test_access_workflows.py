"""Workflows under access rules: what a worker, a sender and a reader of some agents can do and see."""

from __future__ import annotations

import asyncio

import pytest
import pytest_asyncio

import tallystick
from tallystick import Denied, RunName, ops
from tallystick.testing.wait import eventually
from tallystick.v1.workflow_pb2_grpc import WorkflowServiceStub
from tests.cluster.harness.access import ADMIN, AccessCluster, grant
from tests.cluster.harness.access_calls import request_of
from tests.simulated.workflows.harness import output_of
from tests.unit.access.audit.helpers import lines
from tests.wait import WITHIN_S, until

pytestmark = pytest.mark.asyncio(loop_scope="module")


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def node(tmp_path_factory):
    folder = tmp_path_factory.mktemp("workflows")
    async with AccessCluster(folder, node_ids=("a",), contexts=False, flags=["--audit"]) as running:
        running.audit = folder / "a" / "audit"
        yield running


@pytest_asyncio.fixture(loop_scope="module")
async def cluster(node):
    namespace = (await node.begin()).namespace
    await node.set_rules(
        grant("worker", ["read", "write"], namespace, agents=["team/*"]),
        grant("single", ["read", "write"], namespace, agents=["team/solo"]),
        grant("webhook", "send", namespace, agents=["team/*"]),
        grant("person", "answer", namespace, agents=["team/*"]),
        grant("of-parent", "read", namespace, agents=["team/lead"]),
        grant("checker", "read", namespace, agents=["team/*"]),
        grant("of-child", "read", namespace, agents=["team/helper"]),
    )
    return node


@tallystick.step
async def large():
    await tallystick.emit("token")
    tallystick.usage(tokens=1)
    return "x" * 2_000_000


@tallystick.workflow
async def helper(agent):
    return await agent.receive()


@tallystick.workflow
async def lead(agent):
    await agent.append(ops.set("/size", len(await large())))
    await agent.schedule("yearly", helper, cron="0 0 1 1 *")
    await agent.sleep(0.01)
    child = await agent.client.agent("team/helper").start(helper, id="child")
    return [await child.result(), await agent.ask("May I?"), await agent.get_state()]


@tallystick.workflow
async def stray(agent):
    await agent.client.agent("other").start(helper)


@tallystick.workflow
async def solo(agent):
    return len(await large())


async def is_waiting(run):
    async def look():
        return await run.status() == "waiting"

    await eventually(look, within_s=WITHIN_S, what="the run waits")


async def test_a_listing_by_tag_needs_the_right_to_read_all_that_it_covers(cluster):
    tags = {"customer": "acme"}
    async with cluster.connect() as admin, cluster.connect_as("checker") as checker:
        for name in ("team/solo", "other"):
            await admin.agent(name).start(solo.with_options(tags=tags))
        assert [run.agent async for run in checker.runs(prefix="team/", tags=tags, values=True)] == ["team/solo"]
        for scope in ({}, {"agent": "other"}):
            with pytest.raises(Denied):
                await anext(checker.runs(tags=tags, **scope))


async def test_a_worker_with_a_prefix_does_all_that_a_workflow_does(cluster, monkeypatch):
    monkeypatch.setattr("tallystick.workflows.execution.WAITING_S", 0.05)
    async with (
        cluster.connect_as("worker") as client,
        cluster.connect_as("webhook") as webhook,
        cluster.connect_as("person") as person,
        client.worker(lead, helper, stray, prefix="team/"),
    ):
        run = await client.agent("team/lead").start(lead, id="r")
        await is_waiting(run)
        await webhook.agent("team/helper").send("hello")
        async with asyncio.timeout(WITHIN_S):
            while not (questions := [each async for each in person.questions()]):  # noqa: ASYNC110
                await asyncio.sleep(0.02)
        await is_waiting(run)
        await person.answer(questions[0].id, value=True, agent="team/lead")
        assert await run.result(timeout_s=WITHIN_S) == ["hello", True, {"size": 2_000_000}]
        assert [event.value async for event in run.output()] == ["token", "done"]
        assert (await run.info()).recoveries == 0
        with pytest.raises(Denied, match="'other'"):
            await (await client.agent("team/stray").start(stray)).result(timeout_s=WITHIN_S)
    async with cluster.connect_as("single") as single:
        assert await single.agent("team/solo").run(solo) == 2_000_000

    def audited(call):
        own = [line for line in lines(cluster.audit) if line.get("ns") == cluster.namespace]
        return {tuple(line["names"]) for line in own if line["call"] == call}

    await until(lambda: ("team/solo",) in audited("EndRun"))
    assert audited("ClaimRuns") == audited("WatchWork") == {("team/*",), ("team/solo",)}
    assert audited("SendMessage") == audited("TakeMessage") == {("team/helper",)}
    assert ("team/helper", "team/lead") in audited("StartRun")
    assert "hello" not in str(lines(cluster.audit))


async def test_a_reader_sees_no_names_of_other_agents(cluster, monkeypatch):
    monkeypatch.setattr("tallystick.workflows.execution.WAITING_S", 0.05)
    async with (
        cluster.connect_as("worker") as client,
        cluster.connect_as("of-parent") as of_parent,
        cluster.connect_as("of-child") as of_child,
    ):
        async with client.worker(lead, prefix="team/"):
            run = await client.agent("team/lead").start(lead, id="r")
            await is_waiting(run)
        assert (await run.info()).awaited == (RunName("team/helper", "child"),)
        assert (await client.agent("team/helper").get_run("child").info()).parent == RunName("team/lead", "r")

        assert (await of_child.agent("team/helper").get_run("child").info()).parent is None
        (listed,) = [each async for each in of_parent.runs(agent="team/lead")]
        assert listed.awaited == (RunName("", ""),)
        request = request_of("FollowRun", agent={"namespace": cluster.namespace, "agent": "team/lead"}, id="r")
        async with cluster.channel("of-parent", cluster.endpoint("a")) as channel:
            stream = channel.unary_stream("/tallystick.v1.WorkflowService/FollowRun")(request.SerializeToString())
            first = await stream.read()
            assert b"team/lead" in first and b"team/helper" not in first


async def test_each_reader_on_a_shared_connection_needs_and_can_lose_its_right(cluster):
    async with cluster.connect() as admin, cluster.connect_as("checker") as checker:
        names = ("team/lead", "team/helper", "other")
        runs = [await admin.agent(name).start("unserved", id="r") for name in names]
        kept, revoked, refused = [asyncio.ensure_future(output_of(checker.agent(name).get_run("r"))) for name in names]
        with pytest.raises(Denied):
            await refused
        assert not revoked.done()
        await cluster.set_rules(grant("checker", "read", cluster.namespace, agents=["team/lead"]))
        with pytest.raises(Denied):
            await asyncio.wait_for(revoked, WITHIN_S)
        await runs[0].cancel()
        assert await kept == [("end", "cancelled")]


async def test_the_claim_of_another_worker_gives_no_run_beyond_the_grant(cluster):
    async def claimed(who, prefix):
        work = {"namespace": cluster.namespace, "workflows": ["helper"], "prefix": prefix, "holder": "known"}
        request = request_of("ClaimRuns", work=work, max_recoveries=[1], claim="1", ttl_ms=60_000, limit=1)
        async with cluster.channel(who, cluster.endpoint("a")) as channel:
            return [run.agent for run in (await WorkflowServiceStub(channel).ClaimRuns(request)).runs]

    async with cluster.connect() as admin:
        await admin.agent("other").start(helper)
    assert await claimed(ADMIN, "") == ["other"]
    assert await claimed("worker", "team/") == []


async def test_a_pushed_run_needs_the_rights_of_its_worker_and_not_those_of_its_caller(cluster):
    def claim(key):
        fields = {"max_recoveries": [1], "claim": key, "next_claim": f"{key}+", "ttl_ms": 60_000, "limit": 2}
        return request_of("ClaimRuns", work=work, **fields)

    work = {"namespace": cluster.namespace, "workflows": ["helper"], "prefix": "team/", "holder": "pushed"}
    async with cluster.connect() as admin, cluster.channel("worker", cluster.endpoint("a")) as channel:
        stub = WorkflowServiceStub(channel)
        news = stub.WatchWork(request_of("WatchWork", work=work))
        await news.read()
        await stub.ClaimRuns(claim("1"))
        starting = asyncio.gather(*(admin.agent(name).start(helper) for name in ("other", "team/a")))
        while not ((new := await news.read()).has_pushed or new.has_work):
            pass
        assert [run.agent for run in (await stub.ClaimRuns(claim("1+"))).runs] == ["team/a"]
        await starting
        await cluster.set_rules(grant("worker", "read", cluster.namespace, agents=["team/*"]))
        assert await (await admin.agent("team/b").start(helper)).status() == "queued"
        assert (await admin.agent("team/b").describe_lease()).epoch == 0
        news.cancel()


async def test_send_allows_only_sending(cluster):
    async with cluster.connect() as admin, cluster.connect_as("webhook") as webhook:
        await admin.agent("team/a").start(helper, id="r")
        agent = webhook.agent("team/a")
        await agent.send("hello")
        run = agent.get_run("r")
        for call in (agent.read, run.info, run.cancel, lambda: agent.start(helper), lambda: webhook.agent("b").send(1)):
            with pytest.raises(Denied):
                await call()
        assert [name async for name in webhook.namespaces()] == []


async def test_a_worker_stops_when_it_loses_its_rights(cluster):
    async with cluster.connect_as("worker") as client:
        with pytest.raises(Denied, match="all agents"):
            await client.worker(helper).__aenter__()
        async with client.worker(helper, prefix="team/") as worker:
            await cluster.set_rules()
            with pytest.raises(Denied):
                await asyncio.wait_for(worker.wait(), WITHIN_S)


async def test_the_right_to_read_is_enough_to_check_runs(cluster, monkeypatch):
    monkeypatch.setattr("tallystick.workflows.execution.WAITING_S", 0.05)
    async with cluster.connect_as("worker") as client, cluster.connect_as("checker") as reader:
        async with client.worker(lead, prefix="team/"):
            run = await client.agent("team/lead").start(lead)

            async def awaits_child():
                return (await run.info()).awaited

            await until(awaits_child)
        assert [(each.id, each.is_unchanged) for each in await reader.check_runs(lead, prefix="team/lead")] == [
            (run.id, True)
        ]
