"""Rights to questions and pauses, whose names have only a digest of their agent."""

from __future__ import annotations

import asyncio
from contextlib import aclosing

import grpc
import pytest
import pytest_asyncio

import tallystick
from tallystick import Conflict, Denied, Mutation, NotFound, Question, ops
from tallystick._model.owned_names import owned
from tallystick.runs.pause import PauseLeases
from tallystick.runs.questions import asking, prefix_of_questions, question_log
from tallystick.testing.wait import eventually
from tallystick.v1 import common_pb2, lease_pb2, lease_pb2_grpc
from tests.cluster.harness.access import AccessCluster, grant
from tests.unit.access.audit.helpers import lines

pytestmark = pytest.mark.asyncio(loop_scope="module")


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def node(tmp_path_factory):
    async with AccessCluster(tmp_path_factory.mktemp("questions"), node_ids=("a",), contexts=False) as running:
        yield running


@pytest_asyncio.fixture(loop_scope="module")
async def cluster(node):
    namespace = (await node.begin()).namespace
    await node.set_rules(
        grant(["ann", "bob"], ["read", "write"], namespace, agents=["{me}", "{me}/*"]),
        grant("person", "answer", namespace, agents=["ann", "ann/*"]),
        grant("named", "answer", namespace, agents=["ann"]),
        grant("writer", ["read", "write", "delete", "manage"], namespace),
        grant("pauser", "write", namespace, agents=["ann", "ann/*"]),
        grant("tim", ["read", "write", "delete"], namespace, agents=["t*"]),
        grant("tom", ["read", "write", "delete"], namespace, agents=["tallystick.questions/*"]),
    )
    return node


async def leave_open(client, agent, id_="q"):
    with pytest.raises(TimeoutError):
        await client.agent(agent).ask("May I?", id=id_, timeout_s=0)


def question(agent, id_="q"):
    return Question(id_, agent, "main", "", "May I?")


async def keys(client, **options):
    return [each.key async for each in client.questions(**options)]


@pytest.mark.parametrize(("name", "who"), [("ann", "named"), ("ann", "person"), ("ann/helper", "person")])
async def test_an_agent_asks_and_a_person_answers(cluster, name, who):
    async with (
        cluster.connect_as("ann") as ann,
        cluster.connect_as("bob") as bob,
        cluster.connect_as(who) as person,
        aclosing(person.questions(follow=True)) as followed,
        asyncio.timeout(30),
    ):
        await leave_open(bob, "bob")
        await leave_open(ann, name, "first")
        assert (await anext(followed)).key == (name, "first")
        await ann.withdraw("first", agent=name)
        await leave_open(bob, "bob", "second")
        waiting = asyncio.create_task(ann.agent(name).ask("May I?", id="q"))
        assert (await anext(followed)).key == (name, "q")
        assert await keys(person) == await keys(ann) == await keys(person, agent=name) == [(name, "q")]
        assert [await keys(person, prefix=each) for each in "ab"] == [[(name, "q")], []]
        assert await keys(person, agent="bob") == []
        await person.answer("q", value=True)
        assert await waiting is True
        with pytest.raises(Conflict, match="already answered"):
            await person.answer("q", value=False)
        with pytest.raises(NotFound):
            await person.answer("second", value=True, agent="bob")
        await ann.withdraw("q", agent=name)
        assert await keys(bob) == [("bob", "q"), ("bob", "second")]


async def test_a_person_can_only_answer(cluster):
    async with cluster.connect_as("ann") as ann, cluster.connect_as("person") as person:
        await ann.agent("ann").append(ops.set("/n", 1))
        await leave_open(ann, "ann")
        log, answer = person.agent(question_log("ann", "q")), ops.set("/answer", value=False)
        refused = [
            lambda: person.agent("ann").read(),
            lambda: person.agent("ann").append(ops.set("/n", 2)),
            lambda: person.agent("ann").ask("May I?", id="new", timeout_s=0),
            lambda: person.withdraw("q", agent="ann"),
            lambda: anext(person.watch()),
            lambda: anext(person.states()),
            lambda: log.append(answer),
            lambda: log.append(ops.set("/question/value", "Other"), expected_seq=1),
            lambda: log.append(answer, ops.set("/question/value", "Other"), expected_seq=1),
            lambda: log.append_many([Mutation.of(answer), Mutation.of(answer)], expected_seq=1),
            lambda: log.append(ops.merge("/answer", {}), expected_seq=1),
            lambda: log.append(answer, expected_seq=1, checkpoint="taken"),
            lambda: log.on_branch("side").append(answer, expected_seq=1),
        ]
        for call in refused:
            with pytest.raises(Denied):
                await call()
        assert [info async for info in person.agents()] == []
        await person.answer("q", value=True)
        with pytest.raises(Denied):
            await log.append(answer, expected_seq=2)
        with pytest.raises(Conflict):
            await log.append(answer, expected_seq=1)
        assert await ann.agent("ann").ask("May I?", id="q") is True


@pytest.mark.parametrize("who", ["ann", "writer"])
async def test_write_does_not_answer(cluster, who):
    async with cluster.connect_as(who) as client:
        await leave_open(client, "ann")
        with pytest.raises(Denied, match=f"access grant {who} answer {cluster.namespace} --agent ann "):
            await client.answer("q", value=True)
        log, new, answer = (
            client.agent(question_log("ann", "q")),
            question_log("ann", "new"),
            ops.set("/answer", value=True),
        )
        await client.agent("ann").append(asking(question("ann", "new")), answer)

        async def in_transaction():
            async with client.transaction() as team:
                team.agent(question_log("ann", "q"), expected_seq=1).append(answer)

        async def in_stream():
            async with log.stream() as stream:
                await (await stream.append(answer))

        async def effect():
            return None

        refused = [
            lambda: log.append(answer),
            lambda: log.append(ops.replace({"answer": True}), expected_seq=1),
            lambda: client.agent(new).append(asking(question("ann", "new")), answer, expected_seq=0),
            lambda: client.agent(new).append(answer, expected_seq=0),
            lambda: client.agent("ann").copy_to(new),
            lambda: log.step("answer", effect),
            lambda: log.fork("side"),
            lambda: log.lease().__aenter__(),
            in_transaction,
            in_stream,
        ]
        for call in refused:
            with pytest.raises(Denied):
                await call()
        assert await keys(client) == [("ann", "q")]


@pytest.mark.parametrize("who", ["bob", "tim", "tom"])
async def test_others_neither_plant_nor_read_nor_end_questions(cluster, who):
    """The last two have a pattern that matches the stored names."""
    async with cluster.connect_as("ann") as ann, cluster.connect_as(who) as other:
        await leave_open(ann, "ann")
        for claimed in ("ann", who, ""):
            stored, new = (owned(question_log("ann", id_), claimed) for id_ in ("q", "new"))
            refusals = []
            for name in (stored, new):
                with pytest.raises(Denied) as refusal:
                    await other.agent(name).read()
                refusals.append(refusal.value.message)
            assert refusals[0] == refusals[1]
            for asker in ("ann", who):
                with pytest.raises(Denied):
                    await other.agent(new).append(asking(question(asker, "new")), expected_seq=0)
            with pytest.raises(Denied):
                await other.agent(stored).delete()
            with pytest.raises(Denied):
                await other.team(owned(prefix_of_questions("ann"), claimed)).delete()
            with pytest.raises(Denied):
                await anext(other.watch(agent=stored))
        with pytest.raises(Denied):
            await other.agent(question_log(who, "new")).append(asking(question("ann", "new")), expected_seq=0)
        with pytest.raises(Denied):
            await other.fork_team("t", "side")
        assert await keys(other) == []
        assert [each async for each in other.states(prefix="tallystick.questions/")] == []
        assert await keys(ann) == [("ann", "q")]


@pytest.mark.parametrize("change", [{"id": "other"}, {"asked_unix_ms": "now"}, {"asked_unix_ms": 2**62}, {"run": None}])
async def test_a_question_that_would_break_listings_is_refused(cluster, change):
    async with cluster.connect_as("ann") as ann:
        with pytest.raises(Denied):
            await ann.agent(question_log("ann", "q")).append(
                ops.set("/question", question("ann").to_json() | change), expected_seq=0
            )


async def test_requests_without_an_owner_work_with_full_names(cluster):
    """As older clients send them."""
    async with cluster.connect_as("ann") as ann, cluster.connect_as("named") as person:
        name = "".join(question_log("ann", "q"))
        await ann.agent(name).append(asking(question("ann")), expected_seq=0)
        await person.agent(name).append(ops.set("/answer", value=True), expected_seq=1)
        assert (await ann.agent(name).read()).state["answer"] is True
        await ann.agent(name).delete()


async def test_questions_are_listed_after_a_restart_and_end_with_their_agent(cluster):
    async with cluster.connect_as("ann") as ann:
        for number in range(6):
            await ann.agent(f"ann/{number}").append(ops.set("/n", 1))
            await leave_open(ann, f"ann/{number}")
    cluster.kill("a")
    await cluster.start("a")
    await cluster.set_rules(grant("ann", ["read", "delete"], cluster.namespace, agents=["ann/*"]))
    async with cluster.connect_as("ann") as ann, cluster.connect() as admin:
        assert len(await keys(ann)) == 6
        await ann.agent("ann/0").delete()
        assert await ann.team("ann/").delete() == 5
        assert await keys(admin) == []


@pytest.mark.parametrize(("name", "branch"), [("ann", "main"), ("ann/helper", "side")])
async def test_a_writer_pauses_a_run(cluster, name, branch):
    started, edited = asyncio.Event(), asyncio.Event()

    @tallystick.step
    async def tick():
        await asyncio.sleep(0.05)

    async def work(agent):
        started.set()
        while not edited.is_set():
            await tick()
        return (await agent.read()).state["n"]

    async def pause_and_edit(agent):
        async with agent.pause():
            await agent.append(ops.increment("/n", 1))

    async with (
        cluster.connect_as("ann") as ann,
        cluster.connect_as("pauser") as pauser,
        cluster.connect_as("bob") as bob,
        asyncio.timeout(60),
    ):
        await ann.agent(name).append(ops.set("/n", 0))
        if branch != "main":
            await ann.agent(name).fork(branch)
        running = asyncio.create_task(ann.agent(name, branch=branch).run(work))
        await started.wait()
        with pytest.raises(Denied, match=f"access grant bob write {cluster.namespace} --agent {name} "):
            await pause_and_edit(bob.agent(name, branch=branch))
        await asyncio.gather(*(pause_and_edit(pauser.agent(name, branch=branch)) for _ in range(2)))
        edited.set()
        assert await running == 2


@pytest.mark.parametrize("who", ["bob", "tim"])
async def test_a_false_owner_pauses_nothing(cluster, who):
    async with cluster.connect() as admin, cluster.channel(who, cluster.endpoint("a")) as channel:
        ref = PauseLeases(admin._calls, common_pb2.AgentRef(namespace=cluster.namespace, agent="ann"), "").asked
        ref.owner.agent = who
        with pytest.raises(grpc.aio.AioRpcError) as refusal:
            await lease_pb2_grpc.LeaseServiceStub(channel).AcquireLease(
                lease_pb2.AcquireLeaseRequest(agent=ref, holder="h", ttl_ms=1000)
            )
        assert refusal.value.code() is grpc.StatusCode.PERMISSION_DENIED


async def test_the_audit_log_names_the_question_not_its_agent(tmp_path):
    async with AccessCluster(tmp_path, node_ids=("a",), flags=["--audit"], contexts=False) as cluster:
        async with cluster.connect() as admin:
            await leave_open(admin, "ann")

        async def appended():
            attempts = [line for line in lines(tmp_path / "a" / "audit") if line.get("call") == "Append"]
            return attempts if any(line["result"] == "OK" for line in attempts) else None

        attempts = await eventually(appended, within_s=30, what="the line is written")
        # A node that has just started may refuse the first attempts, and each of them has a line.
        assert [line["names"] for line in attempts] == [[question_log("ann", "q")]] * len(attempts)
        assert [line["result"] for line in attempts].count("OK") == 1
