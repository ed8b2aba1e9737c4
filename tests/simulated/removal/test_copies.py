"""`Agent.copy_to` makes an agent that reads like its source, and shares nothing with it."""

from __future__ import annotations

import asyncio
from copy import replace

import pytest

from tallystick import Compacted, Mutation, Reason, ops
from tallystick_node.core import limits
from tests.simulated.harness.removal import (
    START,
    checkpoint_names,
    events,
    kinds,
    names,
    play,
    refused,
    seqs,
    stored,
    tables_with,
)


async def written(client, turns=4):
    agent = client.agent("a")
    for turn in range(1, turns + 1):
        await agent.append(ops.append("/said", turn), checkpoint=f"c{turn}", metadata={"turn": turn})
    return agent


async def state_at(agent, seq):
    try:
        read = await agent.read(seq=seq)
    except Compacted:
        return None
    return read.state, read.hash, read.time_unix_ms


async def seen(agent):
    """All that reads show of a log, without revisions."""
    head = await agent.read()
    return (
        (head.seq, head.hash, head.time_unix_ms, head.state, head.checkpoint and head.checkpoint.name),
        [replace(mutation, revision=START) async for mutation in agent.log()],
        [replace(taken, revision=START) async for taken in agent.checkpoints()],
        [await state_at(agent, seq) for seq in range(head.seq + 1)],
    )


@pytest.mark.long
def test_the_copy_reads_like_its_source_and_outlives_it():
    async def scenario(cluster, client):
        agent, file = await written(client), await client.payloads.put(b"file")
        await agent.pin("c2")
        async with cluster.connect(actor="another") as other:
            await other.agent("a").append_many([Mutation.of(ops.increment("/n")) for _ in range(130)])
        await agent.append(ops.set("/file", file))
        expected = await seen(agent)
        copy = await agent.copy_to("b")
        assert await seen(copy) == expected == await seen(agent)
        await agent.delete()
        assert await tables_with(cluster, "said") == {"events", "snapshots"}
        assert await seen(copy) == expected
        assert await stored(cluster, client, file) == [True]
        await copy.append_many([Mutation.of(ops.increment("/n")) for _ in range(130)], expected_seq=135)
        assert (await copy.read()).state["n"] == 260
        await copy.delete()
        assert await stored(cluster, client, file) == [False]

    play(scenario, nodes=3)


def test_watches_get_the_history_of_the_copy():
    async def scenario(_, client):
        agent = await written(client, 2)
        await agent.pin("c1")
        watching = asyncio.create_task(events(client, agent="b"))
        await agent.copy_to("b")
        assert kinds(await watching) == ["Mutation", "Checkpoint", "Mutation", "Checkpoint", "Pinned"]
        assert await events(client, agent="b") == watching.result()

    play(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("before", [3, 4])
def test_a_compacted_source(before):
    async def scenario(cluster, client):
        files = [await client.payloads.put(content) for content in (b"pinned", b"anchor")]
        agent = client.agent("a")
        await agent.append(ops.set("/file", files[0]), checkpoint="pinned")
        await agent.pin("pinned")
        await agent.append(ops.set("/file", files[1]), checkpoint="removed")
        await agent.append(ops.set("/n", 3), checkpoint="third")
        await agent.append(ops.set("/n", 4))
        await agent.compact(before=before)
        expected = await seen(agent)
        twice = await (await agent.copy_to("b")).copy_to("c")
        assert await seen(client.agent("b")) == expected
        assert kinds(await events(client, agent="b"))[0] == "Compacted"
        await agent.delete()
        await client.agent("b").delete()
        assert await stored(cluster, client, *files) == [True, True]
        assert await seen(twice) == expected
        await twice.append(ops.set("/n", 5))
        assert (await twice.compact()).mutations == 5 - before

    play(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("compacted", [None, "main", "trial"])
def test_a_branch_becomes_one_log(compacted):
    async def scenario(_, client):
        agent = await written(client, 3)
        await agent.pin("c1")
        branch = await agent.fork("trial")
        await agent.checkpoint("after-the-fork")
        await agent.append(ops.append("/said", 4), checkpoint="c4")
        unchanged = await branch.copy_to("unchanged")
        assert await seen(unchanged) == await seen(branch)
        await branch.append(ops.append("/said", "x"), checkpoint="own")
        await branch.append(ops.append("/said", "y"))
        if compacted is not None:
            await agent.on_branch(compacted).compact(before=2 if compacted == "main" else 4)
        copy = await branch.copy_to("b")
        assert (await seen(copy))[:2] == (await seen(branch))[:2]
        kept = ["c1", "own"] if compacted == "trial" else ["c1", "c2", "c3", "own"]
        assert await checkpoint_names(copy) == kept
        await agent.delete()
        assert (await copy.read(checkpoint="c1")).state == {"said": [1]}
        assert [each.name async for each in copy.branches()] == ["main"]

    play(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("compacts", [False, True])
def test_steps_keep_their_status_and_get_other_effect_keys(compacts):
    keys, large = [], "x" * 300_000

    def fail(effect_key):
        keys.append(effect_key)
        raise OSError

    async def scenario(cluster, client):
        agent = client.agent("a")
        async with agent.turn():
            await agent.step("done", lambda: large, change=[ops.increment("/paid")])
            with pytest.raises(OSError):  # noqa: PT011
                await agent.step("failed", fail)
        with pytest.raises(KeyError):
            async with agent.turn():
                raise KeyError
        if compacts:
            assert (await agent.compact()).oldest_seq == 6
        for _ in range(2):
            copy = await agent.copy_to("b")
            with pytest.raises(OSError):  # noqa: PT011
                await copy.step("failed", fail, on_failed="retry")
            await copy.delete()
        assert len(set(keys)) == 3
        copy = await agent.copy_to("b")
        await agent.delete()
        await stored(cluster, client)
        assert await copy.step("done", lambda: "again", change=[ops.increment("/paid")]) == large
        assert (await copy.rehydrate(at_turn=True)).seq == 6
        async with copy.turn(on_open="resume"):
            assert (await copy.read()).state == {"paid": 1}
        assert (await seqs(copy))[-1] == 8

    play(scenario)


def test_refusals_create_nothing():
    async def scenario(_, client):
        agent = await written(client)
        with refused(Reason.AGENT_EXISTS, agent="a"):
            await agent.copy_to("a")
        with refused(Reason.AGENT_NOT_FOUND):
            await client.agent("absent").copy_to("b")
        with refused(Reason.SEQ_CONFLICT):
            await agent.copy_to("b", expected_seq=1)
        with refused(Reason.INVALID_NAME):
            await agent.copy_to("")
        with refused(Reason.INVALID_REQUEST):
            await (await agent.fork("empty", at=0)).copy_to("b")
        async with client.agent("b").lease():
            with refused(Reason.STALE_OWNER):
                await agent.copy_to("b")
        assert await names(client) == ["a"]

    play(scenario)


@pytest.mark.parametrize(("limit", "value", "unit"), [("COPIED_RECORDS", 7, "records"), ("COPIED_BYTES", 100, "bytes")])
def test_a_history_above_the_limit_must_be_compacted_first(monkeypatch, limit, value, unit):
    monkeypatch.setattr(limits, limit, value)

    async def scenario(_, client):
        agent = await written(client)
        with refused(Reason.COPY_QUOTA, unit=unit):
            await agent.copy_to("b")
        await agent.compact(before=3)
        assert await seqs(await agent.copy_to("b")) == [4]
        await agent.append(ops.set("/large", "x" * 100))
        await agent.compact()
        if unit == "bytes":
            with refused(Reason.COPY_QUOTA):
                await agent.copy_to("c")

    play(scenario)


def test_of_two_at_once_one_copies_and_a_retry_does_not_copy_again():
    async def scenario(_, client):
        agent = await written(client)
        both = await asyncio.gather(*[agent.copy_to("b", idempotency_key=key) for key in "xy"], return_exceptions=True)
        assert both[1].reason is Reason.AGENT_EXISTS
        await agent.copy_to("b", idempotency_key="x")
        await both[0].delete()
        await agent.copy_to("b", idempotency_key="x")
        assert await names(client) == ["a"]

    play(scenario)


def test_the_copy_keeps_the_schema_version_and_does_not_evade_another_schema():
    async def scenario(_, client):
        await client.schemas.register("state of typed/", {"properties": {"n": {"type": "integer"}}})
        agent = client.agent("typed/a")
        await agent.append(ops.set("/n", 1))
        copy = await agent.copy_to("typed/b")
        assert (await copy.read()).state_version == 1
        with refused(Reason.SCHEMA_VIOLATION):
            await copy.append(ops.set("/n", "text"))
        free = await agent.copy_to("free")
        await free.append(ops.set("/n", "text"))
        with refused(Reason.SCHEMA_CONFLICT, prefix="typed/"):
            await free.copy_to("typed/c")

    play(scenario)
