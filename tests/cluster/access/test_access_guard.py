"""The client library under access rules, and what the nodes log, audit and report about its calls."""

from __future__ import annotations

import asyncio
import contextlib
import shutil
from collections.abc import AsyncIterator

import grpc
import pytest
import pytest_asyncio
from grpc_health.v1 import health_pb2, health_pb2_grpc
from grpc_reflection.v1alpha import reflection_pb2, reflection_pb2_grpc

from tallystick import Denied, Reason, Revision, Undecided, ops
from tallystick.testing.wait import eventually
from tests.cluster.harness.access import AccessCluster, grant
from tests.cluster.harness.access_calls import end_of, raw_client, request_of
from tests.cluster.harness.access_methods import append, ref
from tests.unit.access.audit.helpers import lines

pytestmark = pytest.mark.asyncio(loop_scope="module")

WAIT_S = 30.0


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def access_cluster(tmp_path_factory) -> AsyncIterator[AccessCluster]:
    async with AccessCluster(tmp_path_factory.mktemp("guard"), flags=["--audit"]) as running:
        yield running


@pytest_asyncio.fixture(loop_scope="module")
async def cluster(access_cluster) -> AccessCluster:
    return await access_cluster.begin()


def _audit_folder(cluster, node_id):
    return cluster.nodes[node_id].plan.data_folder / "audit"


async def _audited(cluster, count: int, *fields: str) -> list[tuple]:
    """These fields of node a's lines about the test's namespace, once there are so many."""

    async def look():
        found = [line for line in lines(_audit_folder(cluster, "a")) if line.get("ns") == cluster.namespace]
        return [tuple(line.get(field) for field in fields) for line in found] if len(found) >= count else None

    return await eventually(look, within_s=WAIT_S, what=f"{count} audit lines")


async def test_a_client_with_read_and_write_alone_works_through_a_failover(cluster) -> None:
    await cluster.set_rules(grant("ann", ["read", "write"], cluster.namespace, agents=["{me}"]))
    async with cluster.connect_as("ann") as ann:
        agent = ann.agent("ann")
        await agent.append(ops.set("/n", 1))
        cluster.kill(await cluster.wait_for_leader())
        async with agent.lease(ttl_s=30), agent.stream() as stream:
            await stream.append(ops.set("/n", 2))
        assert (await agent.read()).state == {"n": 2}


async def test_a_refusal_is_the_same_whether_the_agent_exists_or_not(cluster) -> None:
    await cluster.set_rules()
    refusals = []
    async with cluster.connect_as("ann") as ann, cluster.connect() as admin:
        for _ in range(2):
            with pytest.raises(Denied) as refused:
                await ann.agent("x").read()
            refusals.append((refused.value.message, refused.value.metadata))
            await admin.agent("x").append(ops.set("/n", 1))
    assert refusals[0] == refusals[1]
    assert refusals[0][0].endswith(f"tallystick access grant ann read {cluster.namespace} --agent x")
    assert refusals[0][1].items() >= {"right": "read", "namespace": cluster.namespace, "object": "x"}.items()


async def test_calls_in_one_message_are_decided_each_by_itself(cluster) -> None:
    await cluster.set_rules(grant("ann", ["read", "write"], cluster.namespace, agents=["a", "b"]))
    async with raw_client(cluster, cluster.endpoint("a"), "ann") as ann:
        appends = [("Append", request_of("Append", **append(name, cluster.namespace))) for name in "axb"]
        reads = [("Read", request_of("Read", agent=ref(name, cluster.namespace))) for name in "axb"]
        for calls in (appends, reads):
            assert [answer.reason for answer in await ann.together(calls)] == ["", "DENIED", ""]
    assert sorted(await _audited(cluster, 6, "call", "names", "result", "who", "from")) == [
        (call, [name], "DENIED" if name == "x" else "OK", "ann", "127.0.0.1")
        for call in ("Append", "Read")
        for name in "abx"
    ]


async def test_writers_beside_a_revoked_one_notice_nothing(cluster) -> None:
    own = grant("*", ["read", "write"], cluster.namespace, agents=["{me}/*"])
    await cluster.set_rules(own)
    stop, written = asyncio.Event(), {}

    async def write(client, agent: str) -> None:
        while not stop.is_set():
            with contextlib.suppress(*([Denied] if agent.startswith("bob") else [])):
                await client.agent(agent).append(ops.set("/n", 1))
                written[agent] = written.get(agent, 0) + 1

    async with cluster.connect_as("ann") as ann, cluster.connect_as("bob") as bob, cluster.connect() as admin:
        async with asyncio.TaskGroup() as tasks:
            for n in range(8):
                tasks.create_task(write(ann, f"ann/{n}"))
                tasks.create_task(write(bob, f"bob/{n}"))
            for turn in range(20):
                blocked = ["bob"] if turn % 2 else []
                await admin.access.set(
                    {"format": 1, "mode": "enforce", "grants": [own], "blocked": blocked},
                    expected=(await admin.access.get()).revision,
                )
            stop.set()
        assert {info.name: info.seq async for info in admin.agents()} == written


async def test_each_request_of_an_append_stream_is_checked(cluster) -> None:
    await cluster.set_rules(grant("ann", "write", cluster.namespace, agents=["a"]))
    async with raw_client(cluster, cluster.endpoint("a"), "ann") as ann:
        requests = [request_of("AppendStream", **append(name, cluster.namespace)) for name in "axa"]
        stream = await ann.open("AppendStream", *requests)
        answers = [await stream.read() for _ in requests]
        assert [each.error.reason or each.response.last_seq for each in answers] == [1, "DENIED", 2]
        await cluster.set_rules()
        assert (await end_of(stream)).summary == "DENIED write"
    assert await _audited(cluster, 3, "stream", "names", "result", "received", "sent") == [
        ("opened", ["a"], "OK", None, None),
        (None, ["x"], "DENIED", None, None),
        ("ended", ["a"], "DENIED", 2, 3),
    ]
    async with cluster.connect() as admin:
        assert {info.name: info.seq async for info in admin.agents()} == {"a": 2}


@pytest.mark.parametrize("blocked", [[], ["ann"]], ids=["no grant", "blocked"])
async def test_a_client_that_is_still_sending_gets_the_refusal(cluster, blocked) -> None:
    await cluster.set_rules(blocked=blocked)

    async def send_many(agent) -> None:
        async with agent.stream() as stream:
            for n in range(80):
                await stream.append(ops.set("/n", n))

    async with cluster.connect_as("ann") as ann:
        for _ in range(3):
            # Appends that were sent on a stream which then ends are undecided, whatever ended it.
            with pytest.raises((Denied, Undecided) if blocked else Denied, match="is blocked" if blocked else "lacks"):
                await send_many(ann.agent("x"))


async def test_a_stream_that_is_refused_at_once_has_one_line(cluster) -> None:
    await cluster.set_rules()
    async with raw_client(cluster, cluster.endpoint("a"), "ann") as ann:
        await ann.stream(
            "Presence", [request_of("Presence", open={"context": {"namespace": cluster.namespace, "name": "c"}})]
        )
    assert await _audited(cluster, 1, "stream", "names", "result", "right") == [(None, ["c"], "DENIED", "read")]


async def test_a_reader_follows_a_context_and_cannot_change_it(cluster) -> None:
    await cluster.set_rules(grant("ann", "read", cluster.namespace, contexts=["plan"]))
    schema = {"roots": {"notes": {"type": "text"}}}
    more = {"roots": {**schema["roots"], "mine": {"type": "map"}}}
    async with (
        cluster.connect() as admin,
        cluster.connect_as("ann") as ann,
        admin.context("plan", schema=schema) as plan,
    ):
        before = await admin.describe_context("plan")
        with pytest.raises(Denied, match=r"grant ann write .* --context plan"):  # noqa: PT012 - closing raises it too
            async with ann.context("plan", schema=more) as followed:
                plan.text("notes").append("first")

                async def has_arrived() -> bool:
                    return followed.to_json().get("notes") == "first"

                await eventually(has_arrived, within_s=WAIT_S, what="the edit")
                followed.text("notes").append(" and mine")
                await followed.flush()
        assert (await admin.describe_context("plan")).schema_json == before.schema_json
        async with admin.context("plan") as again:
            assert again.to_json()["notes"] == "first"


async def test_only_the_revoked_lease_is_lost(cluster) -> None:
    await cluster.set_rules(grant("ann", "write", cluster.namespace, agents=["kept", "lost"]))
    async with cluster.connect_as("ann") as ann, contextlib.AsyncExitStack() as stack:
        kept, lost = [await stack.enter_async_context(ann.agent(name).lease(ttl_s=6)) for name in ("kept", "lost")]
        await cluster.set_rules(grant("ann", "write", cluster.namespace, agents=["kept"]))
        await asyncio.wait_for(lost.wait_lost(), WAIT_S)
        assert not kept.is_lost


async def test_a_dry_run_serves_and_reports(cluster) -> None:
    await cluster.set_rules(mode="log")
    async with cluster.connect_as("ann", nodes=["a"]) as ann, raw_client(cluster, cluster.endpoint("a"), "ann") as raw:
        assert (await raw.call("Append", request_of("Append", **append("x", cluster.namespace)))).reason == ""
        assert (
            await raw.call("Read", request_of("Read", agent=ref("y", cluster.namespace)))
        ).reason == "AGENT_NOT_FOUND"
        with pytest.raises(Denied):
            await ann.access.set(
                {"format": 1, "mode": "off", "grants": [grant("ann", "admin")]}, expected=Revision(1, 0)
            )
    assert await _audited(cluster, 2, "call", "result", "would_refuse", "right") == [
        ("Append", "OK", "DENIED", "write"),
        ("Read", "AGENT_NOT_FOUND", "DENIED", "read"),
    ]
    assert f"tallystick access grant ann write {cluster.namespace} --agent x" in cluster.nodes["a"].log_text()


async def test_health_is_open_to_all_and_reflection_needs_an_identity(cluster) -> None:
    await cluster.set_rules(blocked=["bob"])
    asked = [reflection_pb2.ServerReflectionRequest(list_services="")]
    async with (
        cluster.channel("ann", cluster.endpoint("a")) as ann,
        cluster.channel("bob", cluster.endpoint("a")) as bob,
    ):
        await health_pb2_grpc.HealthStub(bob).Check(health_pb2.HealthCheckRequest(), timeout=WAIT_S)
        (listed,) = [
            each async for each in reflection_pb2_grpc.ServerReflectionStub(ann).ServerReflectionInfo(iter(asked))
        ]
        assert "tallystick.v1.StateService" in [service.name for service in listed.list_services_response.service]
        refused = reflection_pb2_grpc.ServerReflectionStub(bob).ServerReflectionInfo(iter(asked))
        assert await refused.code() is grpc.StatusCode.UNAUTHENTICATED


async def test_a_node_that_cannot_audit_serves_only_its_status(cluster) -> None:
    await cluster.set_rules(mode="off")
    folder, write = _audit_folder(cluster, "b"), request_of("Append", **append("x", cluster.namespace))

    async def has_alarm() -> bool:
        return Reason.AUDIT_FAILED in (await cluster.status("b")).alarms

    async with raw_client(cluster, cluster.endpoint("b"), "ann") as ann:
        folder.rename(folder.with_name("moved"))
        folder.touch()
        try:
            await eventually(has_alarm, within_s=WAIT_S, what="the alarm")
            answers = [
                *(await ann.in_all_ways("Append", [write])).values(),
                *await ann.together([("Append", write)] * 2),
            ]
            answers.append(await ann.stream("AppendStream", [write]))
            assert {answer.reason for answer in answers} == {"AUDIT_FAILED"}
            async with cluster.connect_as("ann", nodes=["b", "c"]) as client:
                await client.agent("y").append(ops.set("/n", 1))
                assert [info.name async for info in client.agents()] == ["y"]
        finally:
            folder.unlink()

        async def works() -> bool:
            return not (await ann.call("Append", write)).reason

        await eventually(works, within_s=WAIT_S, what="calls are served again")


async def test_a_node_that_is_behind_forwards_no_change_of_members_unchecked(tmp_path) -> None:
    async with AccessCluster(tmp_path, contexts=False, proxied=True) as cluster:
        leader = await cluster.wait_for_leader()
        behind, other = cluster.others(leader)
        await cluster.set_rules(grant("ann", "operate"))
        async with raw_client(cluster, cluster.nodes[behind].plan.client_address, "ann") as ann:
            cluster.cut(leader, behind)  # the leader still hears from it
            async with cluster.connect(nodes=[leader]) as admin:
                await admin.access.set({"format": 1, "mode": "enforce"}, expected=(await admin.access.get()).revision)
            removing = asyncio.create_task(ann.call("RemoveMember", request_of("RemoveMember", node_id=other)))
            await asyncio.wait((removing,), timeout=0.3)  # time for a faulty node to forward it
            cluster.heal()
            assert (await removing).code
        await cluster.wait_equal()
        assert len((await cluster.status(leader)).members) == 3


@pytest.mark.long
async def test_a_node_without_data_joins_by_itself_and_takes_the_rules(tmp_path) -> None:
    async with AccessCluster(tmp_path, contexts=False, flags=["--auto-join"]) as cluster:
        await cluster.wait_for_leader()
        await cluster.set_rules()
        await cluster.stop("c")
        shutil.rmtree(tmp_path / "c")
        await cluster.start("c")

        async def has_joined() -> bool:
            return "cluster_joined" in cluster.nodes["c"].log_text()

        await eventually(has_joined, within_s=2 * WAIT_S, what="c joins")
        await cluster.wait_equal()
        async with raw_client(cluster, cluster.endpoint("c"), "ann") as ann:
            assert (await ann.call("Status", request_of("Status"))).summary == "DENIED status"
