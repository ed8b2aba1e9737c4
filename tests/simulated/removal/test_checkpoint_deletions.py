"""A deleted checkpoint is in no answer and no row, and retries neither bring it back nor delete a newer one."""

from __future__ import annotations

from contextlib import closing

import pytest

from tallystick import Reason, ops
from tallystick.history import export
from tallystick_node.storage.state.database import Database
from tests.simulated.harness.removal import (
    checkpoint_names,
    database_path,
    events,
    kinds,
    play,
    refused,
    stored,
    tables_with,
)


async def with_checkpoints(client, *names):
    agent = client.agent("a")
    for name in names:
        await agent.append(ops.set("/at", name), checkpoint=name, metadata={"note": f"planted-{name}"})
    return agent


@pytest.mark.slow
@pytest.mark.parametrize("restarts", [False, True])
def test_no_call_shows_it(restarts):
    async def scenario(cluster, client):
        agent = await with_checkpoints(client, "c1", "c2")
        branch = await agent.fork("trial")
        await agent.append(ops.set("/n", 1))
        assert (await agent.read()).checkpoint.name == "c2"
        taken = await agent.get_checkpoint("c2")
        revision = await agent.delete_checkpoint("c2")
        if restarts:
            assert await tables_with(cluster, "planted-c2") == set()
        for each in (agent, branch):
            assert await checkpoint_names(each) == ["c1"]
            assert (await each.read()).checkpoint.name == "c1"
            assert (await each.read(seq=2)).state == {"at": "c2"}
            assert b"planted-c2" not in b"".join([line async for line in export(each)])
            for call in (each.get_checkpoint("c2"), each.read(checkpoint="c2"), each.fork("late", at="c2")):
                with refused(Reason.CHECKPOINT_NOT_FOUND):
                    await call
        assert [info.checkpoint async for info in client.agents()] == ["c1"]
        assert [info.checkpoint async for info in agent.branches()] == ["c1", "c1"]
        *earlier, last = await events(client)
        assert kinds(earlier) == ["Mutation", "Checkpoint", "Mutation", "Forked", "Mutation"]
        assert (last.name, last.seq, last.taken, last.revision) == ("c2", 2, taken.revision, revision)

    play(scenario, nodes=3)


def test_the_name_is_free_again():
    async def scenario(_, client):
        agent = await with_checkpoints(client, "c")
        await agent.append(ops.set("/n", 1))
        await agent.read()
        await agent.delete_checkpoint("c", idempotency_key="first")
        await agent.checkpoint("c", metadata={"is_new": True})
        await agent.append(ops.set("/n", 2))
        await agent.delete_checkpoint("c", idempotency_key="first")
        assert (await agent.read()).checkpoint.metadata == {"is_new": True}
        with refused(Reason.KEY_REUSED):
            await agent.delete_checkpoint("other", idempotency_key="first")
        await agent.delete()
        assert kinds(await events(client))[-1] == "Deleted"

    play(scenario)


def test_reads_have_the_time_of_the_mutation_after_the_newest_checkpoint_is_deleted():
    async def scenario(cluster, client):
        agent = client.agent("a")
        appended = await agent.append(ops.set("/n", 1))
        await cluster.sleep(5.0)
        await agent.checkpoint("late")
        await agent.delete_checkpoint("late")
        assert [(await agent.read()).time_unix_ms for _ in range(2)] == [appended.time_unix_ms] * 2

    play(scenario)


def test_several_are_deleted_all_or_none():
    async def scenario(_, client):
        agent = await with_checkpoints(client, "c1", "c2", "c3")
        with refused(Reason.CHECKPOINT_NOT_FOUND, checkpoint="c9"):
            await agent.delete_checkpoints(["c1", "c9"])
        with refused(Reason.SEQ_CONFLICT):
            await agent.delete_checkpoints(["c1"], expected_seq=2)
        with refused(Reason.INVALID_REQUEST):
            await agent.delete_checkpoints("c1")
        with refused(Reason.TOO_LARGE):
            await agent.delete_checkpoints([f"c{number}" for number in range(10_001)], missing_ok=True)
        with refused(Reason.AGENT_NOT_FOUND):
            await client.agent("absent").delete_checkpoints(["c1"], missing_ok=True)
        assert await agent.delete_checkpoints([]) == 0
        assert await checkpoint_names(agent) == ["c1", "c2", "c3"]
        for _ in range(2):
            assert await agent.delete_checkpoints(["c3", "c1", "c9", "c1"], missing_ok=True, idempotency_key="k") == 2
        assert await checkpoint_names(agent) == ["c2"]

    play(scenario)


def test_a_retry_of_its_creation_does_not_bring_it_back():
    async def write(agent):
        appended = await agent.append(ops.increment("/n"), checkpoint="c1", metadata={"a": 1}, idempotency_key="k1")
        taken = await agent.checkpoint("c2", metadata={"a": 2}, idempotency_key="k2")
        return appended.seq, appended.revision, appended.checkpoint.revision, taken.seq, taken.revision

    async def scenario(cluster, client):
        agent = client.agent("a")
        first = await write(agent)
        await agent.delete_checkpoints(["c1", "c2"])
        assert await write(agent) == first
        await agent.append(ops.set("/later", 1))
        await agent.compact()
        await cluster.restart("a")
        assert await write(agent) == first
        with refused(Reason.KEY_REUSED):
            await agent.append(ops.increment("/n"), checkpoint="c3", idempotency_key="k1")
        assert (await checkpoint_names(agent), (await agent.read()).state) == ([], {"n": 1, "later": 1})

    play(scenario)


def test_a_branch_deletes_only_its_own():
    async def scenario(_, client):
        agent = await with_checkpoints(client, "shared")
        branch = await agent.fork("trial")
        await branch.checkpoint("own")
        await agent.checkpoint("own")
        with refused(Reason.INVALID_REQUEST, branch="main"):
            await branch.delete_checkpoint("shared", missing_ok=True)
        await branch.delete_checkpoint("own")
        assert (await checkpoint_names(agent), await checkpoint_names(branch)) == (["shared", "own"], ["shared"])
        await branch.delete_branch()

    play(scenario)


def test_only_the_holder_of_a_lease_deletes():
    async def scenario(_, client):
        agent = await with_checkpoints(client, "c")
        async with agent.lease():
            with refused(Reason.STALE_OWNER):
                await client.agent("a").delete_checkpoint("c")
            assert await agent.delete_checkpoints(["c"]) == 1

    play(scenario)


def test_its_payloads_go_unless_something_else_at_its_seq_needs_them():
    async def scenario(cluster, client):
        own, of_state, of_other = refs = [await client.payloads.put(content) for content in (b"1", b"2", b"3")]
        agent = client.agent("a")
        await agent.append(ops.set("/file", of_state), checkpoint="c", metadata={"files": refs})
        await agent.checkpoint("other", pending_calls=[of_other])
        await agent.delete_checkpoint("c")
        assert await stored(cluster, client, own, of_state, of_other) == [False, True, True]

    play(scenario)


def test_the_state_of_a_pinned_one_goes_with_the_last_that_needs_it():
    async def scenario(cluster, client):
        agent, file = client.agent("a"), await client.payloads.put(b"file")
        await agent.append(ops.set("/text", ["planted", file]))
        for name in ("p1", "p2"):
            await agent.checkpoint(name, metadata={"file": file} if name == "p1" else {})
            await agent.pin(name)
        await agent.append(ops.delete("/text"))
        await agent.compact()
        await agent.delete_checkpoint("p1")
        assert (await agent.read(checkpoint="p2")).state["text"][0] == "planted"
        assert await stored(cluster, client, file) == [True]
        await agent.delete_checkpoint("p2")
        assert await tables_with(cluster, "planted") == set()
        assert await stored(cluster, client, file) == [False]

    play(scenario)


def test_a_watch_that_is_too_old_does_not_skip_the_deletion():
    async def scenario(cluster, client):
        agent = await with_checkpoints(client, "c")
        cursor = (await agent.append(ops.set("/n", 1))).revision.position
        deleted = await agent.delete_checkpoint("c")
        await cluster.stop("a")
        with closing(Database.open(database_path(cluster, "a"))) as database:
            gaps = [(cursor, deleted.position), (deleted.position, deleted.position + 1)]
            assert [database.reads.may_have_events("demo", "a", None, *gap) for gap in gaps] == [True, False]
        await cluster.start("a")

    play(scenario)
