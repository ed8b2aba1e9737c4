"""Each feature of the client works under the rule sets of the docs, and under the narrowest one, or says why not."""

from __future__ import annotations

import asyncio
import json
import os
from contextlib import aclosing, contextmanager

import pytest
import pytest_asyncio
from click.testing import CliRunner

import tallystick
from tallystick import Denied, Question, ops
from tallystick.runs.questions import asking, prefix_of_questions, question_log
from tallystick.schemas import upcaster
from tallystick.testing.wait import eventually
from tallystick_node.cli import main
from tests.cluster.harness.access import AccessCluster, grant

pytestmark = pytest.mark.asyncio(loop_scope="module")

OWN = {"agents": ["{me}", "{me}/*"], "contexts": ["{me}/*"]}
ALL = ["read", "write", "delete", "manage"]


def rule_sets(namespace):
    return {
        "one team": [grant(["ann", "bob"], ALL, namespace), grant("person", ["read", "answer"], namespace)],
        "several teams": [
            grant("ann", ALL, namespace),
            grant("bob", ALL, f"{namespace}-other"),
            grant("person", "answer", namespace),
            grant("operator", ["operate", "backup"]),
        ],
        "own": [
            grant(["ann", "bob"], "read", namespace),
            grant(["ann", "bob"], ["write", "delete"], namespace, **OWN),
            grant("person", "answer", namespace),
        ],
        "alone": [
            grant(["ann", "bob"], ["read", "write"], namespace, agents=["{me}"]),
            grant("person", "answer", namespace, agents=["ann"]),
        ],
        "alone with helpers": [
            grant(["ann", "bob"], ["read", "write", "delete"], namespace, **OWN),
            grant("person", "answer", namespace, agents=["ann*"]),
        ],
    }


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def node(tmp_path_factory):
    async with AccessCluster(tmp_path_factory.mktemp("features"), node_ids=("a",)) as running:
        yield running


@pytest_asyncio.fixture(loop_scope="module")
async def cluster(node):
    """With an agent and a context of another user."""
    async with (await node.begin()).connect() as admin:
        await admin.agent("ann2").append(ops.set("/n", 1))
        await admin.create_context("plan")
    return node


@pytest.fixture(params=list(rule_sets("")))
def rules(request):
    return request.param


@pytest_asyncio.fixture(loop_scope="module")
async def ann(cluster, rules):
    await cluster.set_rules(*rule_sets(cluster.namespace)[rules])
    async with cluster.connect_as("ann") as client:
        yield client


@contextmanager
def refused_if(is_refused, right, name):
    if not is_refused:
        yield
        return
    with pytest.raises(Denied, match=f"tallystick access grant ann {right} ") as refusal:
        yield
    assert refusal.value.metadata["object"] == name


def sees_all(rules):
    return not rules.startswith("alone")


async def test_logs_branches_and_history(ann, rules):
    agent = ann.agent("ann")
    start = await agent.rehydrate()
    assert (start.state, start.seq) == ({}, 0)
    await agent.append(ops.set("/n", 1), checkpoint="first")
    async with agent.turn():
        await agent.save({"n": 2}, merge=False)
    async with agent.stream() as stream:
        await (await stream.append(ops.set("/n", 3)))
    trial = await agent.fork("trial")
    await trial.append(ops.set("/tried", 1))
    await agent.history.merge("trial")
    assert await agent.get_state() == {"n": 3, "tried": 1}
    await agent.history.undo()
    assert (await agent.rehydrate()).state == {"n": 3}
    assert [each.name async for each in agent.checkpoints()] == ["first"]
    assert not await ann.changed()
    async with aclosing(ann.watch(after=start.revision)) as events:
        assert (await anext(events)).agent == "ann"
    names = ["ann", "ann2"] if sees_all(rules) else ["ann"]
    assert [info.name async for info in ann.agents()] == names
    assert [each.name async for each in ann.states(prefix="a", path="/n")] == names
    with refused_if("team" not in rules, "manage", "ann"):
        await agent.pin("first")
    with refused_if(rules == "alone", "write", "ann/copy"):
        await agent.copy_to("ann/copy")
    for remove in (trial.delete_branch, agent.compact, agent.delete):
        with refused_if(rules == "alone", "delete", "ann"):
            await remove()


async def test_runs_with_large_results_and_a_question(cluster, ann):
    large = os.urandom(600_000).hex()

    @tallystick.step
    async def fetch():
        return large

    async def work(agent):
        return await fetch() == large and await agent.ask("Send it?")

    async with cluster.connect_as("person") as person, asyncio.timeout(30):
        running = asyncio.create_task(ann.agent("ann").run(work))
        async with aclosing(person.questions(follow=True)) as questions:
            await person.answer((await anext(questions)).id, value=True)
        assert await running is True
        assert [each async for each in ann.questions()] == []
    await ann.changed()
    assert await ann.payloads.get(await ann.payloads.put(b"bytes")) == b"bytes"


async def test_transactions_and_teams(ann, rules):
    with refused_if(rules == "alone", "write", "ann/a"):
        async with ann.transaction() as team:
            for name in ("ann", "ann/a", "ann/b/1", "ann/c"):
                team.agent(name).append(ops.set("/n", 1))
    with refused_if("team" not in rules, "write", "ann2"):
        async with ann.transaction() as team:
            for name in ("ann", "ann2"):
                team.agent(name).append(ops.set("/n", 2))
    if rules == "alone":
        assert [info async for info in ann.agents()] == []
        return
    await ann.team("ann/").checkpoint("cut")
    with refused_if(not sees_all(rules), "read", ""):
        await ann.team("ann/").roll_back("cut")
    assert len(await ann.fork_team("ann/", "side")) == 3
    with pytest.raises(TimeoutError):
        await ann.agent("ann/a").ask("?", id="q", timeout_s=0)
    await ann.agent("ann/c").read()
    assert not await ann.changed()
    async with aclosing(ann.watch_changed()) as changes:
        waiting = asyncio.ensure_future(anext(changes))
        await ann.agent("ann/c").append(ops.set("/n", 3))
        assert [each.agent for each in (await asyncio.wait_for(waiting, 30)).logs] == ["ann/c"]
    async with ann.transaction() as team:
        team.agent("ann/c").delete()
        team.delete_prefix("ann/b/")
    assert await ann.team("ann/").delete() == 1
    assert [each async for each in ann.questions()] == []


async def test_the_calls_of_the_langgraph_saver(cluster):

    graph = "langgraph/1/graph"
    await cluster.set_rules(grant("ann", ["read", "write", "delete"], cluster.namespace, agents=["langgraph/*"]))
    async with cluster.connect_as("ann") as ann:
        async with ann.transaction() as team:
            team.agent(graph).append(ops.set("/n", 1))
            for id_ in ("p", "q"):
                asked = asking(Question(id_, graph, "main", "", "?"))
                team.agent(question_log(graph, id_), expected_seq=0).append(asked)
        async with ann.transaction() as team:
            team.agent(graph).append(ops.set("/n", 2))
            team.agent(question_log(graph, "p")).delete(missing_ok=True)
        assert [each.id async for each in ann.questions()] == ["q"]
        async with ann.transaction() as team:
            team.delete_prefix("langgraph/1/")
            team.delete_prefix(prefix_of_questions(graph))
        assert len(team.result.deleted) == 2
        assert await ann.team(prefix_of_questions(graph)).delete() == 0


async def test_leases(ann):
    agent = ann.agent("ann")
    async with asyncio.timeout(30), agent.lease(ttl_s=5) as lease:
        await lease.renew()
        assert [info.agent async for info in ann.leases()] == ["ann"]
        await agent.append(ops.set("/n", 1))
    assert await ann.agent("ann").get_state() == {"n": 1}


async def test_a_revoked_lease_ends_alone(cluster):
    await cluster.set_rules(grant("ann", "write", cluster.namespace, agents=["a", "b"]))
    async with (
        cluster.connect_as("ann") as ann,
        ann.agent("a").lease(ttl_s=6) as kept,
        ann.agent("b").lease(ttl_s=6) as revoked,
        asyncio.timeout(30),
    ):
        await cluster.set_rules(grant("ann", "write", cluster.namespace, agents=["a"]))
        assert await revoked.wait_lost()
        await kept.renew()
        assert kept.is_held


async def test_an_outbox(ann, tmp_path):
    async with ann.agent("ann").outbox(tmp_path / "box") as box:
        await box.append(ops.set("/n", 1))
        await box.go_offline()
        await box.append(ops.set("/n", 2))
        await ann.agent("ann").append(ops.set("/n", 3))
        report = await box.reconcile()
    assert await ann.agent("ann", branch=report.branch).get_state() == {"n": 2}


async def test_an_outbox_keeps_its_entries_while_access_is_denied(cluster, tmp_path):
    async def may(*rights):
        await cluster.set_rules(grant("ann", rights, cluster.namespace, agents=["ann"]))

    await may("read")
    async with cluster.connect_as("ann") as ann, ann.agent("ann").outbox(tmp_path / "box") as box:
        with pytest.raises(Denied):
            await box.append(ops.set("/refused", 1))
        await box.go_offline()
        for number in (1, 2):
            await box.append(ops.increment("/n", number))
        for send in (box.flush, box.reconcile):
            with pytest.raises(Denied, match="lacks the right `write`"):
                await send()
        assert (len(box.queued), box.refused) == (2, ())
        await may("read", "write")
        await box.reconcile()
        assert await ann.agent("ann").get_state() == {"n": 3}


async def test_schemas(cluster, ann, rules):
    @upcaster("state of ann", from_version=1)
    def with_title(state):
        return {**state, "title": ""}

    async with cluster.connect() as admin:
        await admin.schemas.register("state of ann", {"type": "object"})
        await ann.agent("ann").append(ops.set("/n", 1))
        await admin.schemas.register("state of ann", {"type": "object", "title": "second"})
    with refused_if("team" not in rules, "manage", ""):
        await ann.schemas.register("event note", {"type": "object"})
    async with cluster.connect_as("ann", schemas=[with_title]) as newer:
        await newer.agent("ann").append(ops.set("/n", 2))
        assert await newer.agent("ann").get_state() == {"n": 2, "title": ""}
        with pytest.raises(TimeoutError):
            await newer.agent("ann").ask("?", id="q", timeout_s=0)


async def test_contexts(ann, rules):
    with refused_if(rules == "alone", "read", "ann/notes"):
        async with ann.context("ann/notes") as notes:
            notes.map("m")["k"] = 1
            await notes.flush()
            await notes.save_version("v1")
            assert await notes.show("v1") == {"m": {"k": 1}}
    expected = ["ann/notes"] * (rules != "alone") + ["plan"] * sees_all(rules)
    assert [info.name async for info in ann.contexts()] == expected
    with refused_if(not sees_all(rules), "read", "plan"):
        async with ann.context("plan") as plan:
            assert plan.to_json() == {}


async def test_a_reader_follows_a_context_and_cannot_edit_it(cluster, tmp_path):
    await cluster.set_rules(grant("ann", "read", cluster.namespace, contexts=["plan"]))
    async with (
        cluster.connect() as admin,
        cluster.connect_as("ann") as ann,
        admin.context("plan") as edited,
        ann.context("plan", store=tmp_path / "plan.db") as plan,
    ):
        edited.map("m")["k"] = 1
        await edited.flush()

        async def has_followed():
            return plan.to_json() == {"m": {"k": 1}}

        await eventually(has_followed, within_s=30, what="the reader gets the edit")
        plan.map("m")["k"] = 2
        with pytest.raises(Denied, match="lacks the right `write` to context 'plan'"):
            await plan.flush()


async def test_the_command_line(cluster, ann, rules):
    def options(who):
        cert, key = cluster.certificate(who)
        tls = ["--tls-ca", cluster.certs / "ca.pem", "--tls-cert", cert, "--tls-key", key]
        return [*map(str, ["-e", cluster.endpoint("a"), "-n", cluster.namespace, *tls])]

    async def run(who, *words, **environment):
        unset = {name: None for name in os.environ if name.startswith("TALLYSTICK_")}
        runner = CliRunner(env=unset | environment)
        return await asyncio.to_thread(runner.invoke, main, [*words, *options(who)], prog_name="tallystick")

    await ann.agent("ann").append(ops.set("/n", 1))
    with pytest.raises(TimeoutError):
        await ann.agent("ann").ask("May I?", id="q", timeout_s=0)
    assert ("ann2" in (await run("ann", "agent", "list")).stdout) == sees_all(rules)
    assert "/n" in (await run("ann", "agent", "log", "ann")).stdout
    assert json.loads((await run("ann", "agent", "show", "ann", "--json")).stdout)["state"] == {"n": 1}
    assert "May I?" in (await run("person", "questions")).stdout
    assert "tallystick access grant ann answer" in (await run("ann", "answer", "q", "yes")).stderr
    assert (await run("person", "answer", "q", "yes")).exit_code == 0
    assert await ann.agent("ann").ask("May I?", id="q") is True

    words = ["tallystick", "agent", "show", *options("ann"), "a"]
    completing = {"COMP_WORDS": " ".join(words), "COMP_CWORD": str(len(words) - 1)}
    completed = await run("ann", _TALLYSTICK_COMPLETE="bash_complete", **completing)
    assert completed.stdout.split() == ["plain,ann", *["plain,ann2"] * sees_all(rules)]
