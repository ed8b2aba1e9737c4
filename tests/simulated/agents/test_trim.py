"""`ops.trim` in simulated clusters, through each way that writes or reads a state."""

from __future__ import annotations

import pytest

from tallystick import (
    Consistency,
    Invalid,
    Mutation,
    Operation,
    OperationKind,
    Reason,
    Unavailable,
    Undecided,
    history,
    ops,
)
from tallystick.outbox.apply_operations import apply
from tallystick_node.consensus.replica import Replica
from tallystick_node.versions import Since
from tests.simulated.agents.test_add_and_bytes import WAYS, logged
from tests.simulated.workflows.harness import simulated


async def add(agent, *items):
    for item in items:
        await agent.append(ops.append("/l", item), ops.trim("/l", keep=2))


@pytest.mark.parametrize("path", ["/l", "/a~1b/é" + "x" * 300])
def test_the_log_has_a_delete_for_each_removed_item(path):
    @simulated()
    async def scenario(cluster, client):
        agent, first = client.agent("a"), ops.delete(f"{path}/0")
        await agent.append(ops.trim(path, 0))
        assert await agent.get_state() == {}
        await agent.append(ops.set(path, [1, 2, 3]), ops.trim(path, 3))
        await agent.append(ops.append(path, 4), ops.trim(path, 2), ops.append(path, 5), cause="why")
        await agent.append_many([Mutation.of(ops.trim(path, keep)) for keep in (9, 2, 2, 0)])
        assert await logged(agent) == [
            (),
            (ops.set(path, [1, 2, 3]),),
            (ops.append(path, 4), first, first, ops.append(path, 5)),
            *[(), (first,), (), (first, first)],
        ]
        assert [(await agent.read(seq=seq, path=path)).state for seq in (2, 3, 7)] == [[1, 2, 3], [3, 4, 5], []]
        chain = history.Chain()
        async for entry in agent.log(raw=True):
            chain.follow(entry)
        assert chain.head == (await agent.read()).hash

    scenario()


@pytest.mark.slow
@simulated(nodes=3)
async def test_all_nodes_trim_alike_and_a_repeated_write_trims_once(cluster, client):
    agent, write = client.agent("a"), (ops.append("/l", 3), ops.trim("/l", 2))
    await add(agent, 1, 2)
    first = await agent.append(*write, idempotency_key="k")
    await agent.append(ops.append("/l", 4))
    cluster.kill(*cluster.node_ids)
    await cluster.start(*cluster.node_ids)
    assert (await agent.append(*write, idempotency_key="k")).hash == first.hash
    await cluster.wait_equal()
    assert await agent.get_state(consistency=Consistency.LOCAL) == {"l": [2, 3, 4]}


@simulated()
async def test_an_offline_client_trims_as_the_nodes_do(cluster, client):
    agent, state = client.agent("a"), {"l": [[1, 2], {}, 3], "n": 1, "null": None}
    for path in ["", "/l", "/l/0", "/l/1", "/l/1/a/b", "/l/3", "/l/-", "/n", "/n/a", "/new", "/new/a", "/null"]:
        for keep in (0, 1, 5):
            await agent.append(ops.replace(state))
            try:
                expected = apply(state, [Mutation.of(ops.trim(path, keep))])
            except Invalid:
                with pytest.raises(Invalid):
                    await agent.append(ops.trim(path, keep))
            else:
                await agent.append(ops.trim(path, keep))
                assert await agent.get_state() == expected


@pytest.mark.parametrize("keep", [-1, 1.0, True, "1", None])
def test_keep_is_a_whole_number(keep):
    @simulated()
    async def scenario(cluster, client):
        with pytest.raises(Invalid) as refused:
            await client.agent("a").append(Operation(OperationKind.TRIM, "/l", ops.set("", keep).value_json))
        assert refused.value.reason is Reason.INVALID_OPERATION

    with pytest.raises(Invalid):
        ops.trim("/l", keep)
    scenario()


@simulated()
async def test_a_trim_that_is_too_large_for_the_log_changes_nothing(cluster, client):
    agent, long = client.agent("a"), "/" + "x" * 1000
    await agent.append(ops.set("/l", [0] * 10_002), ops.set(long, [0] * 2000))
    for trims in ([ops.trim("/l", 1)], [ops.trim("/l", 10_000), ops.trim("/l", 1)], [ops.trim(long, 0)]):
        with pytest.raises(Invalid) as refused:
            await agent.append_many([Mutation.of(each) for each in trims])
        assert refused.value.reason is Reason.TOO_LARGE
    assert [len(each) for each in (await agent.get_state()).values()] == [10_002, 2000]


@pytest.mark.slow(keep=1)
@pytest.mark.parametrize("write", WAYS)
def test_each_way_to_write_trims_once_all_nodes_can_and_before_the_schema_is_checked(write, monkeypatch):
    @simulated()
    async def scenario(cluster, client):
        agent = client.agent("a")
        await client.schemas.register("state of a", {"properties": {"l": {"minItems": 1, "maxItems": 2}}})
        await add(agent, 1, 2, 3)
        with monkeypatch.context() as patch:
            patch.setattr(Replica, "version", Since.TRIMMED_LISTS - 1)
            with pytest.raises((Unavailable, Undecided)):
                await write(client, ops.trim("/l", 2))
        with pytest.raises(Invalid):
            await write(client, ops.trim("/l", 0))
        await write(client, ops.trim("/l", 1))
        assert [each for each in await logged(agent) if each][-1] == (ops.delete("/l/0"),)

    scenario()


@simulated()
async def test_undo_brings_the_removed_items_back_and_a_merge_trims_too(cluster, client):
    agent = client.agent("a")
    await add(agent, "a", "b", "c")
    await agent.history.undo()
    assert await agent.get_state() == {"l": ["a", "b"]}
    await add(await agent.fork("other"), "d")
    await agent.append(ops.set("/n", 1))
    await agent.history.merge("other")
    assert await agent.get_state() == {"l": ["b", "d"], "n": 1}


@simulated()
async def test_an_outbox_trims_the_list_as_the_nodes_have_it(cluster, client, tmp_path):
    agent = client.agent("a")
    await add(agent, 1, 2)
    async with agent.outbox(tmp_path / "outbox") as outbox:
        await add(outbox, 3, 4)
        assert outbox.state == {"l": [3, 4]}
        await outbox.flush()
    assert await agent.get_state() == {"l": [3, 4]}
