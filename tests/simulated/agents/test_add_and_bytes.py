"""`ops.add`, large mutations and bytes in simulated clusters, through each way that writes or reads a state."""

from __future__ import annotations

import asyncio
import io

import pytest
from pydantic import BaseModel

import tallystick
from tallystick import Consistency, Invalid, Mutation, Reason, history, ops
from tallystick.outbox.apply_operations import apply
from tallystick.testing import SimCluster

NOISE = bytes(range(256))


def run(scenario, nodes=1):
    async def with_client(cluster):
        async with cluster.connect() as client:
            await scenario(cluster, client)

    with SimCluster(nodes=nodes, seed=1) as cluster:
        cluster.run(with_client)


async def logged(agent):
    return [entry.mutation.operations async for entry in agent.log()]


def test_the_log_has_a_set_for_an_add_or_nothing():
    async def scenario(cluster, client):
        agent, long = client.agent("a"), "x" * 20_000
        await agent.append(ops.add("/a/b", long), ops.add("/a/b", 2), ops.set("/null", None), cause="first")
        await agent.append(ops.add("/null", 1), ops.add("", 1))
        await agent.append_many([Mutation.of(ops.add("/n", 1)), Mutation.of(ops.increment("/n"), ops.add("/n", 9))])
        assert await logged(agent) == [
            (ops.set("/a/b", long), ops.set("/null", None)),
            (),
            (ops.set("/n", 1),),
            (ops.increment("/n"),),
        ]
        assert (await anext(agent.log())).mutation.cause == "first"
        assert (await agent.read(seq=3)).state == {"a": {"b": long}, "null": None, "n": 1}
        chain = history.Chain()
        async for entry in agent.log(raw=True):
            chain.follow(entry)
        assert chain.head == (await agent.read()).hash

    run(scenario)


@pytest.mark.slow
def test_of_writers_that_add_at_once_the_first_wins_on_all_nodes_also_after_a_restart():
    async def scenario(cluster, client):
        agent = client.agent("a")
        done = await asyncio.gather(*(agent.append(ops.add("/by", n), idempotency_key=f"k{n}") for n in range(5)))
        first = [each.seq for each in done].index(1)
        await agent.append(ops.delete("/by"))
        cluster.kill(*cluster.node_ids)
        await cluster.start(*cluster.node_ids)
        again = await agent.append(ops.add("/by", 4), idempotency_key="k4")
        assert (again.replayed, again.hash) == (True, done[4].hash)
        await cluster.wait_equal()
        assert (await agent.read(seq=5, consistency=Consistency.LOCAL)).state == {"by": first}
        assert await agent.get_state() == {}

    run(scenario, nodes=3)


@pytest.mark.slow(keep=2)
@pytest.mark.parametrize("path", ["", "/list/0", "/list/1", "/list/-", "/list/0/a", "/n/a", "/new/a", "/null", "/-"])
def test_an_offline_client_adds_as_the_nodes_do(path):
    async def scenario(cluster, client):
        agent, state = client.agent("a"), {"list": [{}], "n": 1, "null": None}
        await agent.append(ops.replace(state))
        try:
            expected = apply(state, [Mutation.of(ops.add(path, 7))])
        except Invalid:
            with pytest.raises(Invalid):
                await agent.append(ops.set("/n", 1), ops.add(path, 7))
        else:
            await agent.append(ops.add(path, 7))
            assert await agent.get_state() == expected

    run(scenario)


async def by_append(client, operation):
    await client.agent("a").append(operation)


async def by_stream(client, operation):
    async with client.agent("a").stream() as stream:
        await (await stream.append(operation))


async def by_transaction(client, operation):
    async with client.transaction() as team:
        team.agent("a").append(operation)


async def by_step(client, operation):
    await client.agent("a").step(f"add-{operation.value}", lambda: None, change=[operation])


WAYS = [by_append, by_stream, by_transaction, by_step]


@pytest.mark.slow(keep=1)
@pytest.mark.parametrize("write", WAYS)
@pytest.mark.parametrize("has_schema", [False, True])
def test_each_way_to_write_adds(write, has_schema):
    async def scenario(cluster, client):
        if has_schema:
            await client.schemas.register("state of a", {"properties": {"n": {"maximum": 1}}})
        await write(client, ops.add("/n", 1))
        await write(client, ops.add("/n", 2))
        assert [each for each in await logged(client.agent("a")) if each] == [(ops.set("/n", 1),)]

    run(scenario)


def test_undo_takes_back_only_the_adds_that_had_an_effect():
    async def scenario(cluster, client):
        agent = client.agent("a")
        await agent.append(ops.add("/n", 1))
        await agent.append(ops.add("/n", 2), ops.add("/m", 2))
        await agent.history.undo()
        assert await agent.get_state() == {"n": 1}

    run(scenario)


@pytest.mark.slow
def test_a_mutation_has_up_to_10_000_operations():
    async def scenario(cluster, client):
        agent, many = client.agent("a"), [ops.set(f"/{n}", n) for n in range(10_001)]
        with pytest.raises(Invalid) as refused:
            await agent.append(*many)
        assert (refused.value.reason, refused.value.metadata["limit"]) == (Reason.TOO_LARGE, "10000")
        assert (await agent.append(*many[1:])).seq == 1
        assert len(await agent.get_state()) == 10_000

    run(scenario)


def test_bytes_come_back_from_states_events_checkpoints_and_steps():
    async def scenario(cluster, client):
        agent = client.agent("a")
        await agent.append(ops.set("/a", {"x": 1}), ops.append("/list", b""), checkpoint="c", metadata={"m": NOISE})
        await agent.append(ops.merge("", {"a": b"text"}))
        await agent.record("file", [NOISE])
        snapshot = await agent.rehydrate()
        assert snapshot.state == {"a": b"text", "list": [b""]}
        assert snapshot.checkpoint.metadata == {"m": NOISE}
        assert snapshot.tail[-1].mutation.payload == [NOISE]
        for _ in range(2):
            assert await client.agent("a").step("fetch", lambda: NOISE) == NOISE
        assert history.digest(snapshot.state) == (await agent.state_digest()).digest
        with pytest.raises(Invalid, match="only objects and lists"):
            await agent.append(ops.set("/a/x", 1))
        file = io.BytesIO(b"".join([line async for line in history.export(agent)]))
        assert any(getattr(record, "name", "") == "c" for record in history.ExportReader(file))

    run(scenario)


@pytest.mark.slow
def test_bytes_are_saved_merged_and_undone():
    async def scenario(cluster, client):
        agent = client.agent("a")
        await agent.save({"a": b"one", "b": b"one"})
        assert await client.agent("a").save({"a": b"one", "b": b"one"}) is None
        branch = await agent.fork("trial")
        await branch.save({"a": NOISE, "b": b"one"}, merge=False)
        await agent.save({"a": b"one", "b": "one"})
        await agent.history.merge("trial")
        assert await agent.get_state() == {"a": NOISE, "b": "one"}
        await agent.history.undo()
        assert await agent.get_state() == {"a": b"one", "b": "one"}

    run(scenario)


class Picture(BaseModel):
    data: bytes


def test_steps_of_a_run_keep_bytes_in_results_and_states():
    @tallystick.step
    async def draw(state) -> Picture:
        state["count"] = 1
        return Picture(data=NOISE)

    async def work(agent):
        return await draw()

    async def scenario(cluster, client):
        agent = client.agent("a")
        await agent.update({"old": b"text"})
        assert await agent.run(work) == Picture(data=NOISE)
        assert await agent.get_state() == {"old": b"text", "count": 1}

    run(scenario)
